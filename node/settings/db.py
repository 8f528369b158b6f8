"""Validate and write the server configuration."""

from collections.abc import Mapping

from lxdnode.drivers.config import HIDDEN, InvalidKey
from lxdnode.node.errors import Invalid
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.settings import SETTINGS, Setting
from lxdnode.node.settings import acme, candid
from lxdnode.node.settings.keys import (
    ADDRESS,
    CLUSTER_ADDRESS,
    METRICS_ADDRESS,
    METRICS_SCHEME,
    PASSWORD,
    SECRETS,
    SERVER_KEYS,
    covers,
    is_wildcard,
    normalise,
)
from lxdnode.node.settings.settings import effective, group_of
from lxdnode.node.store.tables import Tx

Values = Mapping[str, object]


def check(values: Values, hashed: str) -> dict[str, str]:
    """Validate the server configuration values of a request, and return them in their stored form.

    Args:
        hashed: Hash of the trust password in the request, if there is one.

    Raises:
        Invalid: A key or value is invalid. The message describes the first error and counts the rest.
    """
    stored: dict[str, str] = {}
    errors: list[str] = []
    for name in sorted(values):
        try:
            stored[name] = _check_one(name, values[name], hashed)
        except InvalidKey as error:
            errors.append(str(error))
    if errors:
        more = f" (and {len(errors) - 1} more errors)" if len(errors) > 1 else ""
        raise Invalid(errors[0] + more)
    return {name: value for name, value in stored.items() if name != PASSWORD or values[name] is not True}


_KINDS = {bool: "bool", int: "float64", float: "float64", dict: "map", list: "slice"}


def _check_one(name: str, value: object, hashed: str) -> str:
    if name == PASSWORD and value is True:
        return ""
    text = "" if value is None else value
    if not isinstance(text, str):
        raise InvalidKey(f"cannot set '{name}': invalid type {_KINDS.get(type(value), type(value).__name__)}")
    try:
        SERVER_KEYS.check(name, text)
    except InvalidKey as error:
        shown = HIDDEN if name in SECRETS else text
        raise InvalidKey(f"cannot set '{name}' to '{shown}': {error}") from None
    if name == PASSWORD:
        return hashed if text else ""
    return normalise(name, text)


def change(tx: Tx, member: int, values: Values, hashed: str, replace: bool) -> set[str]:
    """Update the server configuration, and return the names of the keys that changed.

    With `replace` (PUT), keys that are not given are reset to their defaults. Otherwise (PATCH), they are kept.
    """
    stored = check(values, hashed)
    kept = PASSWORD if values.get(PASSWORD) is True else None
    current = effective(tx, member)
    if replace:  # Keys that only a newer version knows are kept.
        stored |= {name: "" for name in current if name not in stored and name != kept and SERVER_KEYS.find(name)}
    changed = {
        name for name, value in stored.items() if value != current.get(name, "") and _differs(name, value, current)
    }
    for name in changed:
        _write(tx, member, name, stored[name])
    if changed:
        tx.event("config-updated", lifecycle_events.url())
    acme.apply_change(tx, changed)
    candid.revoke_if_changed(tx, changed, effective(tx, member))
    return changed


def advertised_address(config: Mapping[str, str]) -> str:
    """Return the address at which other members reach this member, given its effective configuration.

    Raises:
        Invalid: No address is set, or it is a wildcard address.
    """
    address = config.get(CLUSTER_ADDRESS) or config.get(ADDRESS, "")
    if not address:
        raise Invalid("no core.https_address config is set on this node")
    if is_wildcard(address):
        raise Invalid(
            f"other members cannot reach the wildcard address {address}: set core.https_address or "
            "cluster.https_address to this member's own address"
        )
    return address


def listen_addresses(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the listen addresses, from `core.https_address`, `cluster.https_address` and `core.metrics_address`.

    The cluster address is omitted if the listener on `core.https_address` already accepts connections to it. The
    metrics address is prefixed with `METRICS_SCHEME`.
    """
    address, own = config.get(ADDRESS, ""), config.get(CLUSTER_ADDRESS, "")
    metrics = config.get(METRICS_ADDRESS, "")
    if address and own and covers(address, own):
        own = ""
    return tuple(filter(None, (address, own, metrics and METRICS_SCHEME + metrics)))


def _differs(name: str, value: str, current: Mapping[str, str]) -> bool:
    key = SERVER_KEYS.find(name)
    assert key is not None
    return (value or key.default) != (current.get(name) or key.default)


def _write(tx: Tx, member: int, name: str, value: str) -> None:
    key = SERVER_KEYS.find(name)
    assert key is not None
    group = group_of(key, member)
    if value in ("", key.default):
        tx.delete(SETTINGS, name, group)
    else:
        tx.put(SETTINGS, name, Setting(value=value), group)
