"""Validate the `cloud-init.ssh-keys.*` keys, and merge them into the cloud-config that a guest reads.

The documents are edited as YAML nodes, so no untrusted value is constructed and every scalar keeps its meaning.
"""

import io
import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache

import yaml

from lxdnode.drivers.config import InvalidKey, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.metadata import load_untrusted_yaml

PREFIX = "cloud-init.ssh-keys."
_NAME = re.compile(r"[\w.@-]+", re.ASCII)
_VALUE = re.compile(r"\w[\w.@-]{0,63}:((gh|lp):[\w.+-]+|(.* )?(ssh|ecdsa|sk)-[\w.@-]+ AAAA.+)", re.ASCII)
_HEADER = re.compile(r"\s*#cloud-config(?!\S)")
_TAG = "tag:yaml.org,2002:"
_SCRIPT = re.compile(r"\s*(## *template: *jinja\s+)?#(!|cloud-boothook)")
_MAY_OVERRIDE = re.compile(r"""\b(users|vendor_data)["']? *:|#include|x-include|transfer-encoding: *base64""", re.I)
"""Matches text that defines users, turns off the vendor data, or has parts that could do so unseen."""
_ANCHOR = re.compile(r"[\s\[{,]&([\w-]+)")
_ALIAS = re.compile(r"[\s\[{,]\*([\w-]+)")
_MAX_MERGED = 2 << 20
_NO_DOCUMENT = f"Cannot add {PREFIX}*: the user data or the vendor data must be unset or a #cloud-config"
_CONFLICT = (
    f"Cannot add {PREFIX}*: {{}} may define users, and cannot be edited. Put the SSH keys there instead, "
    "or make it a plain #cloud-config with a list of users and no YAML aliases"
)


def check_value(value: str) -> None:
    """Raise ValueError unless a value is `USER:KEY` or `none`. The message omits it, as it may be a private key."""
    if value not in ("", "none") and not (value.strip().isprintable() and _VALUE.fullmatch(value.strip())):
        raise ValueError(
            'Invalid SSH key: expected "USER:PUBLIC KEY" on one line, "USER:gh:ID", "USER:lp:ID" or "none"'
        )


def validate(config: Mapping[str, str]) -> None:
    """Raise InvalidKey if an SSH key has a name that cloud-init cannot request, or no document can take it.

    Parsing would block the event loop, so only `merge` finds the rarer obstacles, at an update or a start.
    """
    for key in config:
        if key.startswith(PREFIX) and not _NAME.fullmatch(key):
            raise InvalidKey(f'Invalid key "{key}": use only letters, digits and ".@_-" in its name')
    if not configured(config):
        return
    documents = _documents(config)
    if not any(map(_looks_editable, documents.values())):
        raise InvalidKey(_NO_DOCUMENT)
    deciding = next((key for key, text in documents.items() if _may_override(text)), None)
    if deciding and not _looks_editable(documents[deciding]):
        raise InvalidKey(_CONFLICT.format(deciding))


def _looks_editable(text: str) -> bool:
    return bool(_HEADER.match(text)) and set(_ANCHOR.findall(text)).isdisjoint(_ALIAS.findall(text))


def _may_override(text: str) -> bool:
    return not _SCRIPT.match(text) and bool(_MAY_OVERRIDE.search(text))


def configured(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the sorted `USER:KEY` values of a configuration."""
    return tuple(sorted({value.strip() for key, value in config.items() if key.startswith(PREFIX) and ":" in value}))


def merge(config: Mapping[str, str]) -> dict[str, str]:
    """Return an expanded configuration with the SSH keys in its user or vendor data. Call from a worker thread.

    Raises:
        DriverError: The keys would have no effect, or would displace other users.
    """
    keys = configured(config)
    merged = _merge(tuple(_documents(config).items()), keys) if keys else {}
    if isinstance(merged, str):
        raise DriverError(merged)
    return dict(config) | merged


def _documents(config: Mapping[str, str]) -> dict[str, str]:
    """Return the user data and the vendor data, in this order, by the keys that are in effect."""
    documents = {}
    for name in ("user-data", "vendor-data"):
        key = next(filter(config.get, (f"cloud-init.{name}", f"user.{name}")), f"cloud-init.{name}")
        documents[key] = config.get(key) or "#cloud-config"
    return documents


@lru_cache(maxsize=4)  # A guest requests each of its keys separately.
def _merge(documents: tuple[tuple[str, str], ...], keys: tuple[str, ...]) -> dict[str, str] | str:
    """Change the first document that has `users`, because cloud-init uses only that list, or else the last one.

    An error is returned as its message, so that it is cached too.
    """
    editable = []
    for key, text in documents:
        if root := _parse(text):
            editable.append((key, root))
            if _find(root, "users") or _disables_vendor_data(root):
                break
        elif _may_override(text):
            return _CONFLICT.format(key)
    if not editable:
        return _NO_DOCUMENT
    key, root = editable[-1]
    _add_keys(root, keys)
    output = _BoundedText()
    try:
        yaml.serialize(root, output, Dumper=yaml.CSafeDumper, allow_unicode=True)
    except OverflowError:
        return f"Cannot add {PREFIX}*: {key} would become too large. Put the SSH keys there instead"
    return {key: "#cloud-config\n" + output.getvalue()}


class _BoundedText(io.StringIO):
    """Raises OverflowError when it is full. Indentation can make a deeply nested document a hundred times larger."""

    def write(self, text: str) -> int:
        if self.tell() + len(text) > _MAX_MERGED:
            raise OverflowError
        return super().write(text)


def _disables_vendor_data(root: yaml.MappingNode) -> bool:
    settings = _find(root, "vendor_data")
    enabled = _find(settings, "enabled") if isinstance(settings, yaml.MappingNode) else None
    return isinstance(enabled, yaml.ScalarNode) and not is_true(enabled.value)


def _parse(text: str) -> yaml.MappingNode | None:
    """Return the root of a cloud-config, or None if the text is anything else or cannot be edited."""
    if _HEADER.match(text):
        with suppress(yaml.YAMLError):
            load_untrusted_yaml(text.encode())  # Enforces the limits.
            root = yaml.compose(text, Loader=yaml.CSafeLoader) or yaml.MappingNode(_TAG + "map", [])
            if isinstance(root, yaml.MappingNode) and not isinstance(_find(root, "users"), yaml.MappingNode):
                return None if _find(root, "<<") else root
    return None


def _add_keys(root: yaml.MappingNode, keys: tuple[str, ...]) -> None:
    wanted = defaultdict[tuple[str, str], list[yaml.Node]](list)
    for user, _, key in (value.partition(":") for value in keys):
        wanted[user, "ssh_import_id" if key.startswith(("gh:", "lp:")) else "ssh_authorized_keys"].append(_string(key))
    has_users = _find(root, "users") is not None
    users = _list(root, "users")
    if not has_users:
        users.append(_string("default"))  # A list replaces the image's, which has its default user.
    entries = {
        name.value: entry
        for entry in reversed(users)
        if isinstance(entry, yaml.MappingNode) and isinstance(name := _find(entry, "name"), yaml.ScalarNode)
    }
    for (user, field), values in wanted.items():
        if user not in entries:
            entries[user] = yaml.MappingNode(_TAG + "map", [(_string("name"), _string(user))])
            users.append(entries[user])
        _list(entries[user], field).extend(values)


def _find(mapping: yaml.MappingNode, name: str) -> yaml.Node | None:
    """Return the value of a field. cloud-init also accepts hyphens for underscores."""
    return next((value for key, value in reversed(mapping.value) if key.value in (name, name.replace("_", "-"))), None)


def _list(mapping: yaml.MappingNode, name: str) -> list[yaml.Node]:
    """Turn a field into a list if it is missing or a single string, and return that list for modification."""
    old = _find(mapping, name)
    items: list[yaml.Node] = []
    if isinstance(old, yaml.SequenceNode):
        items = old.value
    elif old and old.tag == _TAG + "str":
        items = [old]
    mapping.value = [pair for pair in mapping.value if pair[1] is not old]
    mapping.value.append((_string(name), yaml.SequenceNode(_TAG + "seq", items)))
    return items


def _string(text: str) -> yaml.ScalarNode:
    return yaml.ScalarNode(_TAG + "str", text)
