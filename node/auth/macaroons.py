"""Issue and verify macaroons for Candid authentication, using the httpbakery protocol.

Import this module lazily, because its library takes 20 MB of memory.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import structlog
from macaroonbakery import bakery, checkers, httpbakery

logger = structlog.get_logger(__name__)

_COOKIE = "auth"
_LOGIN_COOKIE = re.compile(f'(?:^|; *)macaroon-{_COOKIE}="?([^;,"]*)')
"""Matches the login cookie. Python's cookie parser is avoided: it takes ten seconds for 16,000 equals signs."""
_MAX_LOGIN_BYTES = 16 * 2**10
"""Maximum size in bytes of a login. Each caveat blocks the event loop for about 50 us, even for untrusted clients.

Other cookies and further logins are ignored, since thousands of them would take 30 ms.
"""
_NAME = re.compile(r"[!-~]+")
"""Allowed user names. They are written to the history and to HTTP headers."""


def discharge_required(
    headers: Mapping[str, str], server: str, public_key: str, secret: str, seconds: int
) -> tuple[int, bytes, dict[str, str]]:
    """Build the discharge-required response that makes a client log in at the identity server `server`.

    Args:
        seconds: Lifetime of the login.

    Returns:
        The response's status, body and headers.
    """
    known = bakery.ThirdPartyStore()
    known.add_info(server, bakery.ThirdPartyInfo(bakery.LATEST_VERSION, bakery.PublicKey.deserialize(public_key)))
    user = checkers.Caveat(location=server, condition="is-authenticated-user")
    requested = {httpbakery.BAKERY_PROTOCOL_HEADER: headers.get(httpbakery.BAKERY_PROTOCOL_HEADER.lower())}
    macaroon = _oven(secret, key=bakery.generate_key(), location=server, locator=known).macaroon(
        max(1, httpbakery.request_version(requested)),  # The library cannot create version 0 macaroons.
        datetime.now(UTC).replace(tzinfo=None) + timedelta(seconds=seconds),
        [checkers.need_declared_caveat(user, ["username"])],
        [bakery.LOGIN_OP],
    )
    return 401, *httpbakery.discharge_required_response(macaroon, "/", _COOKIE)


def authenticated_user(headers: Mapping[str, str], secret: str) -> str:
    """Return the user name proven by the macaroons in a request's headers, or "" if there is no valid login."""
    cookie = _LOGIN_COOKIE.search(headers.get("cookie", ""))
    presented = ",".join((cookie[1] if cookie else "", headers.get("macaroons", "").partition(",")[0]))
    if len(presented) > _MAX_LOGIN_BYTES:
        return ""
    try:
        logins = httpbakery.extract_macaroons({"Macaroons": presented})
        return next((name for login in logins if (name := _user(login, secret))), "")
    except Exception as error:  # The input is untrusted, and the library's parsers can raise anything.
        logger.debug("client sent a malformed macaroon", error=repr(error))
        return ""


def _user(macaroons: list[Any], secret: str) -> str:
    thirds = [
        caveat.caveat_id_bytes for macaroon in macaroons for caveat in macaroon.caveats if not caveat.first_party()
    ]
    if len(set(thirds)) != len(thirds):
        # The library follows every reference: 30 discharges that each name the next one twice would take years.
        return ""
    operations, conditions = _oven(secret).macaroon_ops(macaroons)
    checker = checkers.Checker()
    declared = checkers.infer_declared_from_conditions(conditions, checker.namespace())
    context = checkers.context_with_operations(checkers.AuthContext(), [bakery.LOGIN_OP.action])
    context = checkers.context_with_declared(context, declared)
    refused = [failure for condition in conditions if (failure := checker.check_first_party_caveat(context, condition))]
    name: str = declared.get("username", "")
    if refused or operations != [bakery.LOGIN_OP] or not _NAME.fullmatch(name):
        logger.debug("invalid login macaroon", name=name, reason=refused)
        return ""
    return name


def _oven(secret: str, **options: Any) -> Any:
    """Return a bakery oven that issues and verifies macaroons. All members share the root key `secret`."""
    store = bakery.MemoryKeyStore(bytes.fromhex(secret))
    return bakery.Oven(root_keystore_for_ops=lambda _operations: store, **options)
