"""Macaroons as the clients of httpbakery know them: made to be discharged by an identity server, and read when they
come back.

Owns their format and what makes one valid; refuses to know settings (`trust.py` does, and imports this module only
when a client logs in: the library takes 20 MB)."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import structlog
from macaroonbakery import bakery, checkers, httpbakery

logger = structlog.get_logger(__name__)

_COOKIE = "auth"
_OWN = re.compile(f'(?:^|; *)macaroon-{_COOKIE}="?([^;,"]*)')
"""Rejected: Python's parser of cookies, which the library would use. It takes ten seconds for 16,000 equals signs."""
_LONGEST = 16 * 2**10
"""Bytes of a login that are looked at: each caveat in them costs the loop some 50 us, also for strangers. Thousands of
other cookies, or of logins, would cost it 30 ms: they are not looked at."""
_NAME = re.compile(r"[!-~]+")
"""Names go into histories and headers."""


def offer(
    headers: Mapping[str, str], server: str, public_key: str, secret: str, seconds: int
) -> tuple[int, bytes, dict[str, str]]:
    """(status, body, headers) of the answer that makes a client log in at `server`, for so many seconds."""
    known = bakery.ThirdPartyStore()
    known.add_info(server, bakery.ThirdPartyInfo(bakery.LATEST_VERSION, bakery.PublicKey.deserialize(public_key)))
    user = checkers.Caveat(location=server, condition="is-authenticated-user")
    asked = {httpbakery.BAKERY_PROTOCOL_HEADER: headers.get(httpbakery.BAKERY_PROTOCOL_HEADER.lower())}
    made = _oven(secret, key=bakery.generate_key(), location=server, locator=known).macaroon(
        max(1, httpbakery.request_version(asked)),  # The library makes none of version 0.
        datetime.now(UTC).replace(tzinfo=None) + timedelta(seconds=seconds),
        [checkers.need_declared_caveat(user, ["username"])],
        [bakery.LOGIN_OP],
    )
    return 401, *httpbakery.discharge_required_response(made, "/", _COOKIE)


def user(headers: Mapping[str, str], secret: str) -> str:
    """Who has logged in, as the identity server calls them; "" when nothing in a request's headers proves it."""
    cookie = _OWN.search(headers.get("cookie", ""))
    shown = ",".join((cookie[1] if cookie else "", headers.get("macaroons", "").partition(",")[0]))
    if len(shown) > _LONGEST:
        return ""
    try:
        logins = httpbakery.extract_macaroons({"Macaroons": shown})
        return next((name for one in logins if (name := _user(one, secret))), "")
    except Exception as error:  # The library raises whatever its parsers do, and the text is a stranger's.
        logger.debug("what a client shows is no macaroon", error=repr(error))
        return ""


def _user(macaroons: list[Any], secret: str) -> str:
    thirds = [one.caveat_id_bytes for macaroon in macaroons for one in macaroon.caveats if not one.first_party()]
    if len(set(thirds)) != len(thirds):
        # The library follows each mention: 30 discharges that name the next one twice would take it for years.
        return ""
    operations, conditions = _oven(secret).macaroon_ops(macaroons)
    checker = checkers.Checker()
    declared = checkers.infer_declared_from_conditions(conditions, checker.namespace())
    context = checkers.context_with_operations(checkers.AuthContext(), [bakery.LOGIN_OP.action])
    context = checkers.context_with_declared(context, declared)
    refused = [why for one in conditions if (why := checker.check_first_party_caveat(context, one))]
    name: str = declared.get("username", "")
    if refused or operations != [bakery.LOGIN_OP] or not _NAME.fullmatch(name):
        logger.debug("a login is not valid", name=name, why=refused)
        return ""
    return name


def _oven(secret: str, **options: Any) -> Any:
    """What bakes and tastes macaroons. All members have the secret, so that each knows those of the others."""
    store = bakery.MemoryKeyStore(bytes.fromhex(secret))
    return bakery.Oven(root_keystore_for_ops=lambda _operations: store, **options)
