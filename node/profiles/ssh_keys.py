"""Validate the `cloud-init.ssh-keys.*` keys, and merge them into the cloud-config that a guest reads.

The documents are edited as YAML nodes, so no untrusted value is constructed and every scalar keeps its meaning.
"""

import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache

import yaml

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.images.metadata import load_untrusted_yaml

PREFIX = "cloud-init.ssh-keys."
_NAME = re.compile(r"[\w.@-]+", re.ASCII)
_VALUE = re.compile(r"\w[\w.@-]{0,63}:((gh|lp):[\w.+-]+|(.* )?(ssh|ecdsa|sk)-[\w.@-]+ AAAA.+)", re.ASCII)
_HEADER = re.compile(r"\s*#cloud-config(?!\S)")
_TAG = "tag:yaml.org,2002:"


def check_value(value: str) -> None:
    """Raise ValueError unless a value is `USER:KEY` or `none`. The message omits it, as it may be a private key."""
    if value not in ("", "none") and not (value.strip().isprintable() and _VALUE.fullmatch(value.strip())):
        raise ValueError(
            'Invalid SSH key: expected "USER:PUBLIC KEY" on one line, "USER:gh:ID", "USER:lp:ID" or "none"'
        )


def validate(config: Mapping[str, str]) -> None:
    """Raise InvalidKey if an SSH key has a name that cloud-init cannot request, or no document can take it."""
    for key in config:
        if key.startswith(PREFIX) and not _NAME.fullmatch(key):
            raise InvalidKey(f'Invalid key "{key}": use only letters, digits and ".@_-" in its name')
    if configured(config) and not any(_HEADER.match(text) for text in _documents(config).values()):
        raise InvalidKey(f"Cannot add {PREFIX}*: the user data or the vendor data must be unset or a #cloud-config")


def configured(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the sorted `USER:KEY` values of a configuration."""
    return tuple(sorted({value.strip() for key, value in config.items() if key.startswith(PREFIX) and ":" in value}))


def merge(config: Mapping[str, str]) -> dict[str, str]:
    """Return an expanded configuration with the SSH keys in its user or vendor data. Call from a worker thread."""
    keys = configured(config)
    return dict(config) | (_merge(tuple(_documents(config).items()), keys) if keys else {})


def _documents(config: Mapping[str, str]) -> dict[str, str]:
    """Return the user data and the vendor data, in this order, by the keys that are in effect."""
    documents = {}
    for name in ("user-data", "vendor-data"):
        key = next(filter(config.get, (f"cloud-init.{name}", f"user.{name}")), f"cloud-init.{name}")
        documents[key] = config.get(key) or "#cloud-config"
    return documents


@lru_cache(maxsize=4)  # A guest requests each of its keys separately.
def _merge(documents: tuple[tuple[str, str], ...], keys: tuple[str, ...]) -> dict[str, str]:
    """Change the first document that has `users`, because cloud-init uses only that list, or else the last one."""
    parsed = [(key, root) for key, text in documents if (root := _parse(text))]
    if not parsed:
        return {}
    key, root = next((item for item in parsed if _find(item[1], "users")), parsed[-1])
    _add_keys(root, keys)
    return {key: "#cloud-config\n" + yaml.serialize(root, Dumper=yaml.CSafeDumper, allow_unicode=True)}


def _parse(text: str) -> yaml.MappingNode | None:
    """Return the root of a cloud-config, or None if the text is anything else or cannot be edited."""
    if _HEADER.match(text):
        with suppress(yaml.YAMLError):
            load_untrusted_yaml(text.encode())  # Enforces the limits.
            root = yaml.compose(text, Loader=yaml.CSafeLoader) or yaml.MappingNode(_TAG + "map", [])
            if isinstance(root, yaml.MappingNode) and not isinstance(_find(root, "users"), yaml.MappingNode):
                return root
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
