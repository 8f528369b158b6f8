"""The settings of logins by an identity server: what fits together, and the secret that signs the logins.

Refuses to know what a login looks like (`node/members/trust.py`)."""

import secrets
from collections.abc import Callable, Collection, Mapping
from urllib.parse import urlsplit

from lxdnode.node.errors import Invalid
from lxdnode.node.settings.keys import LOGIN_SECRET
from lxdnode.node.settings.records import SECRET_GROUP, SETTINGS, Setting
from lxdnode.node.store.documents import Draft, View

KEYS = frozenset("candid.api.url candid.api.key candid.domains candid.expiry core.macaroon.endpoint".split())
_NEAR = ("localhost", "127.0.0.1", "::1")


def identity_server(setting: Callable[[str], str | None]) -> str:
    """The URL of the identity server, "" for none. `setting` gives the value of a key."""
    return setting("candid.api.url") or setting("core.macaroon.endpoint") or ""


def secret(view: View) -> tuple[str, int]:
    """(what signs logins, its revision); ("", 0) when nobody has asked for one yet."""
    found = view.get(SETTINGS, LOGIN_SECRET, SECRET_GROUP)
    return (found.value if found else "", view.revision(SETTINGS, LOGIN_SECRET, SECRET_GROUP))


def make_secret(draft: Draft) -> str:
    """The secret, made when there is none."""
    value, _revision = secret(draft)
    if not value:
        value = secrets.token_hex(32)
        draft.put(SETTINGS, LOGIN_SECRET, Setting(value=value), SECRET_GROUP)
    return value


def end_if_changed(draft: Draft, changed: Collection[str], config: Mapping[str, str]) -> None:
    """Ends all logins when their settings have changed. Invalid for settings that let others log in."""
    if not KEYS.intersection(changed):
        return
    server = urlsplit(identity_server(config.get))
    if server.scheme == "http" and server.hostname not in _NEAR and not config.get("candid.api.key"):
        raise Invalid(
            f"Whoever is between this server and {server.geturl()} could log in as anybody: set candid.api.key to the "
            "public key of the identity server first, or use https"
        )
    end_all(draft)


def end_all(draft: Draft) -> None:
    """Ends all logins: who knows the secret can make some, under any name."""
    if secret(draft)[0]:
        draft.delete(SETTINGS, LOGIN_SECRET, SECRET_GROUP)
