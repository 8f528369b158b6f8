"""The server configuration keys of single sign-on."""

import re
from collections.abc import Callable
from urllib.parse import urlsplit

import msgspec

from lxdnode.drivers.config import Key, between, boolean, is_true

ISSUER = "oidc.issuer"
CLIENT_ID = "oidc.client.id"
CLIENT_SECRET = "oidc.client.secret"
DEVICE_CLIENT_ID = "oidc.device.client.id"
AUDIENCE = "oidc.audience"
SCOPES = "oidc.scopes"
GROUPS_CLAIM = "oidc.groups.claim"
CONNECTION_GRACE = "oidc.connection_grace"
TRUST_EMAIL = "oidc.trust_email"
TRUST_KEYS = frozenset({ISSUER, CLIENT_ID, DEVICE_CLIENT_ID, AUDIENCE, GROUPS_CLAIM})
"""The keys that decide who can log in, and with which groups."""
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")


def is_secure_url(url: str) -> bool:
    """Return whether a URL is safe for an identity provider, because nobody on the network can impersonate it."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    is_local = parts.scheme == "http" and parts.hostname in LOOPBACK_HOSTS
    return is_local or (parts.scheme == "https" and bool(parts.hostname))


def _word(value: str) -> None:
    # These values are sent in HTTP headers.
    if not re.fullmatch(r"[!-~]{0,1000}", value):
        raise ValueError("value must have at most 1000 ASCII characters, and no spaces")


def _issuer(value: str) -> None:
    _word(value)
    if value and (not is_secure_url(value) or re.search(r"[?#@]|/\.well-known/", value)):
        raise ValueError("value must be the provider's https URL, without a query or /.well-known/openid-configuration")


def _scopes(value: str) -> None:
    if value and ("," in value or "openid" not in value.split() or not re.fullmatch(r"[ -~]{0,1000}", value)):
        raise ValueError("value must be a space-separated list of scopes that includes openid")


KEYS = (
    Key(
        AUDIENCE,
        _word,
        live=True,
        extension="oidc",
        doc="Audience that access tokens must name, if that is not the client ID",
    ),
    Key(CLIENT_ID, _word, live=True, extension="oidc", doc="ID of this cluster's client at the identity provider"),
    Key(
        CLIENT_SECRET,
        live=True,
        secret=True,
        extension="oidc_client_secret",
        doc="Secret of that client. The command line cannot use it, and then needs `oidc.device.client.id`",
    ),
    Key(
        CONNECTION_GRACE,
        between("number of seconds", 0, 7 * 86400),
        "3600",
        live=True,
        doc="Seconds for which a new terminal or stream of a command-line client stays open after its token expires",
    ),
    Key(
        DEVICE_CLIENT_ID,
        _word,
        live=True,
        extension="oidc_device_client_id",
        doc="Client ID for the command line, if different from `oidc.client.id`",
    ),
    Key(GROUPS_CLAIM, _word, live=True, extension="oidc_groups_claim", doc="Claim that lists the groups of a user"),
    Key(ISSUER, _issuer, live=True, extension="oidc", doc="URL of the OpenID Connect provider at which users log in"),
    Key(
        SCOPES,
        _scopes,
        "openid email profile offline_access",
        live=True,
        extension="oidc_scopes",
        doc="Space-separated scopes to request from the identity provider",
    ),
    Key(
        TRUST_EMAIL,
        boolean,
        "false",
        live=True,
        doc="Let an email address name its user even if the provider does not say that it is verified",
    ),
)


class OidcSettings(msgspec.Struct, frozen=True):
    """The values of the keys that describe the provider. `device_client_id` defaults to `client_id`."""

    issuer: str
    client_id: str
    client_secret: str
    device_client_id: str
    audience: str
    scopes: tuple[str, ...]
    groups_claim: str
    trusts_email: bool = False


def read(setting: Callable[[str], str]) -> OidcSettings | None:
    """Return the settings, or None if single sign-on is off. `setting` looks up a server configuration key."""
    if not (setting(ISSUER) and setting(CLIENT_ID)):
        return None
    return OidcSettings(
        issuer=setting(ISSUER),
        client_id=setting(CLIENT_ID),
        client_secret=setting(CLIENT_SECRET),
        device_client_id=setting(DEVICE_CLIENT_ID) or setting(CLIENT_ID),
        audience=setting(AUDIENCE),
        scopes=tuple(setting(SCOPES).split()),
        groups_claim=setting(GROUPS_CLAIM),
        trusts_email=is_true(setting(TRUST_EMAIL)),
    )
