"""Apply an LXD preseed in order: configuration, networks, storage pools, profiles, then clustering."""

from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from lxdnode.node.cli.client import ApiError, Client

Preseed = dict[str, Any]
_SECTIONS = ("config", "networks", "storage_pools", "profiles", "cluster")
_COMMON_FIELDS = {"name", "description", "config", "project", "used_by"}
_FIELDS = {
    "networks": _COMMON_FIELDS | {"type", "managed", "status", "locations"},
    "storage_pools": _COMMON_FIELDS | {"driver", "status", "locations"},
    "profiles": _COMMON_FIELDS | {"devices"},
}
"""The fields of each section's entries. Read-only ones are ignored, so that the output of `lxc ... show` works."""


def apply(client: Client, preseed: Preseed) -> None:
    """Apply a preseed to the server, rolling back all earlier steps if one fails.

    Raises:
        ApiError: A step failed, or the preseed has an unsupported section.
    """
    for section, content in preseed.items():
        if content and section not in _SECTIONS:
            raise ApiError(f'Cannot apply the preseed: section "{section}" is not supported. Remove it', 400)
    for section, fields in _FIELDS.items():
        for item in preseed.get(section) or []:
            _check_entry(section, item, fields)
    undo: list[Callable[[], object]] = []
    try:
        _apply_config(client, preseed.get("config") or {}, undo)
        for item in preseed.get("networks") or []:
            _apply_object(client, "/1.0/networks", {"type": "bridge", **item}, undo)
        for item in preseed.get("storage_pools") or []:
            _apply_object(client, "/1.0/storage-pools", item, undo)
        for item in preseed.get("profiles") or []:
            _apply_object(client, "/1.0/profiles", item, undo)
        _apply_cluster(client, preseed.get("cluster") or {})
    except ApiError:
        for step in reversed(undo):
            step()
        raise


def _check_entry(section: str, item: object, fields: set[str]) -> None:
    if not isinstance(item, dict) or not isinstance(item.get("name"), str):
        raise ApiError(f'Cannot apply the preseed: every entry of "{section}" needs a name', 400)
    entry = f'Cannot apply the preseed: entry "{item["name"]}" of "{section}"'
    if unknown := sorted(map(str, item.keys() - fields)):
        raise ApiError(f'{entry} has the unknown field "{unknown[0]}"', 400)
    if (item.get("project") or "default") != "default":
        raise ApiError(f'{entry} is in project "{item["project"]}", but only "default" is supported', 400)


def _apply_config(client: Client, config: dict[str, Any], undo: list[Callable[[], object]]) -> None:
    if not config:
        return
    before = client.request("GET", "/1.0")["config"]
    undo.append(lambda: client.request("PUT", "/1.0", {"config": before}))
    client.request("PATCH", "/1.0", {"config": {key: _text(value) for key, value in config.items()}})


def _apply_object(client: Client, collection: str, item: dict[str, Any], undo: list[Callable[[], object]]) -> None:
    """Create a network, pool or profile from a preseed entry, or merge the entry into an existing one."""
    url = f"{collection}/{quote(item['name'], safe='')}"
    wanted = {**item, "config": {key: _text(value) for key, value in (item.get("config") or {}).items()}}
    if not client.exists(url):
        undo.append(lambda: client.request("DELETE", url))
        try:
            client.request("POST", collection, wanted)
        except ApiError:
            undo.pop()
            raise
        return
    before = client.request("GET", url)
    undo.append(lambda: client.request("PUT", url, before))
    changed = {
        "config": before["config"] | wanted["config"],
        "description": item.get("description", before["description"]),
    }
    if "devices" in before:
        changed["devices"] = before["devices"] | (item.get("devices") or {})
    client.request("PUT", url, changed)


def _apply_cluster(client: Client, section: dict[str, Any]) -> None:
    """Bootstrap or join a cluster as the preseed specifies. Does nothing if the server is already clustered."""
    if not section.get("enabled") or client.request("GET", "/1.0/cluster")["enabled"]:
        return
    try:
        client.request("PUT", "/1.0/cluster", section)
    except ApiError as error:
        raise ApiError(f"Failed to configure cluster: {error}", error.code) from error


def _text(value: object) -> str:
    """Convert a YAML scalar to the string form that the API expects."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else str(value)
