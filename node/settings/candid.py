"""Validate the Candid settings and manage the root key that signs login macaroons."""

import secrets
from collections.abc import Callable, Collection, Mapping
from urllib.parse import urlsplit

from lxdnode.node.errors import Invalid
from lxdnode.node.records.settings import SECRET_GROUP, SETTINGS, Setting
from lxdnode.node.settings.keys import LOGIN_SECRET
from lxdnode.node.settings.oidc import LOOPBACK_HOSTS
from lxdnode.node.store.tables import Tx, View

KEYS = frozenset("candid.api.url candid.api.key candid.domains candid.expiry core.macaroon.endpoint".split())


def identity_server(setting: Callable[[str], str | None]) -> str:
    """Return the URL of the Candid identity server, or "". `setting` looks up a server configuration key."""
    return setting("candid.api.url") or setting("core.macaroon.endpoint") or ""


def secret(view: View) -> tuple[str, int]:
    """Return the key that signs logins and its revision, or ("", 0) if none has been generated yet."""
    setting = view.get(SETTINGS, LOGIN_SECRET, SECRET_GROUP)
    return (setting.value if setting else "", view.revision(SETTINGS, LOGIN_SECRET, SECRET_GROUP))


def ensure_secret(tx: Tx) -> str:
    """Return the key that signs logins, generating it if there is none."""
    value, _revision = secret(tx)
    if not value:
        value = secrets.token_hex(32)
        tx.put(SETTINGS, LOGIN_SECRET, Setting(value=value), SECRET_GROUP)
    return value


def revoke_if_changed(tx: Tx, changed: Collection[str], config: Mapping[str, str]) -> None:
    """Revoke all Candid logins if any Candid setting has changed.

    Raises:
        Invalid: A remote identity server would be used over plain HTTP without a configured public key.
    """
    if not KEYS.intersection(changed):
        return
    server = urlsplit(identity_server(config.get))
    if server.scheme == "http" and server.hostname not in LOOPBACK_HOSTS and not config.get("candid.api.key"):
        raise Invalid(
            f"An attacker between this server and {server.geturl()} could log in as any user: set "
            "candid.api.key to the public key of the identity server first, or use https"
        )
    revoke_all(tx)


def revoke_all(tx: Tx) -> None:
    """Revoke all Candid logins by deleting their signing key, with which any login could be forged."""
    if secret(tx)[0]:
        tx.delete(SETTINGS, LOGIN_SECRET, SECRET_GROUP)
