"""Dump, check and apply LXD preseeds."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from lxdnode.drivers.config import is_true
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.join import with_token

Preseed = dict[str, Any]
_COMMON_FIELDS = {"name", "description", "config", "project", "used_by"}
_ENTRY_FIELDS = {
    "network_acls": _COMMON_FIELDS | {"ingress", "egress"},
    "networks": _COMMON_FIELDS | {"type", "managed", "status", "locations"},
    "storage_pools": _COMMON_FIELDS | {"driver", "status", "locations"},
    "projects": _COMMON_FIELDS,
    "storage_volumes": _COMMON_FIELDS | {"pool", "type", "content_type", "source", "restore", "location", "created_at"},
    "placement_groups": _COMMON_FIELDS,
    "profiles": _COMMON_FIELDS | {"devices"},
}
"""The fields of each list section's entries. Read-only ones are ignored, so that the output of `lxc ... show` works."""
_CLUSTER_FIELDS = {
    *("enabled", "server_name", "server_address", "member_config", "witness"),
    *("cluster_address", "cluster_certificate", "cluster_certificate_path", "cluster_password", "cluster_token"),
}
_MEMBER_CONFIG_FIELDS = {"entity", "name", "key", "value", "description"}
_DUMPED_FIELDS = ("name", "description", "type", "driver", "config", "devices", "ingress", "egress")
_FEATURES = {
    "network_acls": "features.networks",
    "networks": "features.networks",
    "profiles": "features.profiles",
    "placement_groups": None,
}
"""The sections whose entries can belong to a project, with the feature that it needs for that."""


def dump(client: Client) -> Preseed:
    """Return the server's configuration and the objects of all sections as a preseed."""
    preseed: Preseed = {"config": _without_hidden(client.request("GET", "/1.0")["config"])}
    preseed |= {
        section: _dump_section(client, section, "default") for section in _ENTRY_FIELDS if section != "storage_volumes"
    }
    for project in preseed["projects"]:
        for section, feature in _FEATURES.items():
            if (name := project["name"]) != "default" and (not feature or is_true(project["config"].get(feature))):
                preseed[section] += [item | {"project": name} for item in _dump_section(client, section, name)]
    preseed["storage_volumes"] = [
        volume for pool in preseed["storage_pools"] for volume in _dump_volumes(client, pool["name"])
    ]
    for section in ("network_acls", "placement_groups", "storage_volumes"):  # LXD 5.0 has no such sections.
        if not preseed[section]:
            del preseed[section]
    return preseed


def _dump_section(client: Client, section: str, project: str) -> list[dict[str, Any]]:
    items = client.request("GET", f"/1.0/{section.replace('_', '-')}?recursion=1&project={project}")
    return [_dump_entry(item) for item in items if item.get("managed", True)]


def _dump_volumes(client: Client, pool: str) -> Iterator[dict[str, Any]]:
    """Yield the entries for a pool's custom volumes, except ISO volumes, which cannot be created empty."""
    for item in client.request("GET", f"{_volumes_url(pool)}?recursion=1&all-projects=true"):
        if "/" not in item["name"] and item["content_type"] != "iso":
            entry = _dump_entry(item) | {"pool": pool, "project": item["project"], "content_type": item["content_type"]}
            yield entry if item["location"] in ("", "none") else entry | {"location": item["location"]}


def _volumes_url(pool: str) -> str:
    return f"/1.0/storage-pools/{quote(pool, safe='')}/volumes/custom"


def _dump_entry(item: dict[str, Any]) -> dict[str, Any]:
    """Convert an API object to a preseed entry, without the keys in which the server records its own state."""
    config = {key: value for key, value in item["config"].items() if not key.startswith("volatile.")}
    return {field: item[field] for field in _DUMPED_FIELDS if field in item} | {"config": config}


def apply(client: Client, preseed: Preseed) -> None:
    """Apply a preseed to the server, rolling back all earlier steps if one fails.

    Raises:
        ApiError: A step failed, or the preseed has unknown or malformed fields. The message lists all such fields.
    """
    if problems := list(_problems(preseed)):
        separator = "\n  " if len(problems) > 1 else " "
        raise ApiError(separator.join(["Cannot apply the preseed:", *problems]), 400)
    undo: list[Callable[[], object]] = []
    try:
        _apply_config(client, preseed.get("config") or {}, undo)
        _apply_networks(client, preseed, undo, are_shared=True)
        for item in preseed.get("storage_pools") or []:
            _apply_object(client, "/1.0/storage-pools", item, undo)
        for item in preseed.get("projects") or []:
            _apply_object(client, "/1.0/projects", item, undo)
        _apply_networks(client, preseed, undo, are_shared=False)
        for item in preseed.get("storage_volumes") or []:
            _apply_object(client, _volumes_url(item["pool"]), item, undo)
        for item in preseed.get("placement_groups") or []:
            _apply_object(client, "/1.0/placement-groups", item, undo)
        for item in preseed.get("profiles") or []:
            _apply_object(client, "/1.0/profiles", item, undo)
        _apply_cluster(client, preseed.get("cluster") or {})
    except ApiError:
        for step in reversed(undo):
            step()
        raise


def _problems(preseed: Preseed) -> Iterator[str]:
    """Yield a description of each unknown, unsupported or malformed part of a preseed."""
    for section, content in preseed.items():
        if not content:  # LXD prints empty sections, and later versions have more of them.
            continue
        if section in _ENTRY_FIELDS and isinstance(content, list):
            for item in content:
                yield from _entry_problems(section, item)
        elif section in _ENTRY_FIELDS:
            yield f'section "{section}" must be a list'
        elif section not in ("config", "cluster"):
            yield f'section "{section}" is not supported'
        elif not isinstance(content, dict):
            yield f'section "{section}" must be a map'
        elif section == "cluster":
            yield from _cluster_problems(content)


def _entry_problems(section: str, item: object) -> Iterator[str]:
    if not isinstance(item, dict) or not isinstance(item.get("name"), str):
        yield f'every entry of section "{section}" needs a name'
        return
    entry = f'entry "{item["name"]}" of section "{section}"'
    yield from _unknown_fields(entry, item, _ENTRY_FIELDS[section])
    if section == "storage_volumes":
        yield from _volume_problems(entry, item)
    elif section not in _FEATURES and (item.get("project") or "default") != "default":
        yield f'{entry} is in project "{item["project"]}", but the entries of this section belong to no project'
    config, devices = item.get("config") or {}, item.get("devices") or {}
    if not isinstance(devices, dict) or not all(isinstance(device, dict) for device in devices.values()):
        yield f'{entry} must have a map of maps as "devices"'
    if not isinstance(config, dict):
        yield f'{entry} must have a map as "config"'


def _volume_problems(entry: str, item: dict[str, Any]) -> Iterator[str]:
    if not item.get("pool") or not isinstance(item["pool"], str):
        yield f'{entry} needs a "pool"'
    if (item.get("type") or "custom") != "custom":
        yield f'{entry} must have the type "custom"'
    if item.get("restore"):
        yield f'{entry} cannot have "restore": use "lxd-node storage volume restore"'


def _cluster_problems(section: dict[str, Any]) -> Iterator[str]:
    yield from _unknown_fields('section "cluster"', section, _CLUSTER_FIELDS)
    member_config = section.get("member_config") or []
    if not isinstance(member_config, list) or not all(isinstance(item, dict) for item in member_config):
        yield '"member_config" must be a list of maps'
        return
    for item in member_config:
        yield from _unknown_fields('an entry of "member_config"', item, _MEMBER_CONFIG_FIELDS)


def _unknown_fields(subject: str, item: dict[str, Any], known: set[str]) -> Iterator[str]:
    return (f'{subject} has the unknown field "{field}"' for field in item if field not in known)


def _without_hidden(config: dict[str, Any]) -> dict[str, Any]:
    """Drop the trust password if it is `true`, which is how the API shows that one is set."""
    return {key: value for key, value in config.items() if not (key == "core.trust_password" and value is True)}


def _apply_config(client: Client, config: dict[str, Any], undo: list[Callable[[], object]]) -> None:
    if not config:
        return
    before = client.request("GET", "/1.0")["config"]
    undo.append(lambda: client.request("PUT", "/1.0", {"config": before}))
    client.request("PATCH", "/1.0", {"config": _texts(_without_hidden(config))})


def _apply_networks(client: Client, preseed: Preseed, undo: list[Callable[[], object]], *, are_shared: bool) -> None:
    """Apply the ACLs and networks of the default project, which other projects' keys can name, or else the rest."""
    for section in ("network_acls", "networks"):
        for item in preseed.get(section) or []:
            if ((item.get("project") or "default") == "default") == are_shared:
                defaults = {"type": "bridge"} if are_shared and section == "networks" else {}
                _apply_object(client, f"/1.0/{section.replace('_', '-')}", defaults | item, undo)


def _apply_object(client: Client, collection: str, item: dict[str, Any], undo: list[Callable[[], object]]) -> None:
    """Create an object from a preseed entry, or merge the entry into an existing one."""
    query = {"project": _text(item.get("project")) or "default"}
    if (member := _text(item.get("location"))) and _is_member(client, member):
        query["target"] = member
    url = f"{collection}/{quote(item['name'], safe='')}?{urlencode(query)}"
    wanted = {**item, "config": _texts(item.get("config"))}
    if "devices" in item:
        wanted["devices"] = {name: _texts(device) for name, device in (item["devices"] or {}).items()}
    if not client.exists(url):
        undo.append(lambda: client.request("DELETE", url))
        try:
            client.request("POST", f"{collection}?{urlencode(query)}", wanted)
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
    changed |= {rules: item.get(rules, before[rules]) for rules in ("ingress", "egress") if rules in before}
    if "devices" in before:
        changed["devices"] = before["devices"] | wanted.get("devices", {})
    client.request("PUT", url, changed)


def _is_member(client: Client, name: str) -> bool:
    is_clustered = client.request("GET", "/1.0/cluster")["enabled"]
    return bool(is_clustered) and client.exists(f"/1.0/cluster/members/{quote(name, safe='')}")


def _apply_cluster(client: Client, section: dict[str, Any]) -> None:
    """Bootstrap or join a cluster as the preseed specifies. Does nothing if the server is already clustered."""
    if not section.get("enabled") or client.request("GET", "/1.0/cluster")["enabled"]:
        return
    if path := section.get("cluster_certificate_path"):
        try:
            section = section | {"cluster_certificate": Path(path).read_text(errors="replace")}
        except OSError as error:
            raise ApiError(f"Cannot read cluster_certificate_path: {error}") from error
    if token := section.get("cluster_token"):
        section = with_token(client, str(token), section)
    try:
        client.request("PUT", "/1.0/cluster", section)
    except ApiError as error:
        raise ApiError(f"Failed to configure cluster: {error}", error.code) from error


def _text(value: object) -> str:
    """Convert a YAML scalar to the string form that the API expects."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return "" if value is None else str(value)


def _texts(mapping: dict[str, Any] | None) -> dict[str, str]:
    return {key: _text(value) for key, value in (mapping or {}).items()}
