"""The largest and deepest requests of a restricted client, generated from the route table and the request types."""

import gzip
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from msgspec import inspect

from lxdnode.api import filtering, routes
from lxdnode.api.permissions import Permission
from lxdnode.api.request import CONTAINERS_URL, JSON_LIMIT, MAX_FIELDS, MAX_JSON_VALUES, MAX_VALUE_LENGTH
from lxdnode.api.route import ANY, Route
from lxdnode.drivers.images import metadata
from lxdnode.node.profiles import bounds
from scripts.lib.busybox import Entry, archive
from tests.harness.api_paths import VOLUMES
from tests.harness.daemons import Daemon
from tests.harness.restricted import Client
from tests.harness.servers import ROOT_ALONE

PROJECT = "large"
NAME = "big"
"""The name of the tenant's container, profile, volume, snapshots, backups and alias."""
NOT_DECODED = re.compile(r"json: |The (request )?body has|The request has|The parameter|Could not parse|Invalid filter")
"""Matches the errors for input that a decoder has refused."""
_SPARE = 64
"""Keys, values or elements that are left for the rest of a document."""
_RECORD_TEXT = 200_000
"""Length of a string that still fits into a record, and so gets further than one that fills the body."""
_JSON_DEPTH = 900
"""The parser's limit is Python's recursion limit, less the frames that are in use."""
_INSTANCE = f"/1.0/instances/{NAME}"
_BINARY = {"Content-Type": "application/octet-stream"}
_SUBNETS = {"ipv4.address": "10.50.0.1/24", "ipv6.address": "none"}
_PLACEMENT = {"policy": "spread", "rigor": "strict"}
_LISTEN_ADDRESSES = {"forwards": "10.94.0.128", "load-balancers": "10.94.0.129"}
_PROFILE_USERS = 10
_FIXED_SIZE = (inspect.BoolType, inspect.IntType, inspect.FloatType, inspect.DateTimeType, inspect.LiteralType)
_LIST = bounds.MAXIMUMS[bounds.LIST_ENTRIES]


def _order(route: Route) -> tuple[int, int]:
    """Write, then read what was written, and then delete it from the inside out."""
    stage = {"GET": 1, "HEAD": 1, "DELETE": 2}.get(route.method, 0)
    return stage, -route.path.count("/") if route.method == "DELETE" else 0


def _admits_tenant(route: Route) -> bool:
    beyond_project = (Permission.ADMIN, Permission.EDIT_PROJECT, Permission.DELETE_PROJECT)
    permission = route.permission or Permission.ADMIN
    return permission not in beyond_project and permission.value.scope != "server"


ROUTES = sorted(
    (
        route
        for route in routes.declarations()
        if (_admits_tenant(route) or route.allow_untrusted)
        and not route.path.startswith(CONTAINERS_URL)  # Aliases with the same handlers.
    ),
    key=_order,
)


@dataclass(frozen=True)
class Input:
    """One request for a route.

    Attributes:
        is_valid: The request and its operation must succeed. Otherwise they only have to get past decoding.
        copies: How many times the request is sent concurrently.
    """

    label: str
    body: bytes | None = None
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    is_valid: bool = False
    copies: int = 1


def _keys(count: int, prefix: str = "user.") -> dict[str, str]:
    return {f"{prefix}{number}": "x" for number in range(count)}


def _encode(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


_STORABLE = {
    "config": _keys(bounds.MAXIMUMS[bounds.KEYS] - _SPARE),
    "devices": {f"d{number}": {"type": "none"} for number in range(bounds.MAXIMUMS[bounds.DEVICES] - 1)},
}
"""The largest values that validation accepts, by field."""
_COSTLY_DEVICES = {
    "NICs": {f"n{number}": {"type": "nic", "nictype": "p2p"} for number in range(bounds.MAXIMUMS[bounds.DEVICES] - 1)},
    "ports": {
        f"p{number}": {"type": "proxy", "listen": "tcp:10.0.0.1:1-65535", "connect": "tcp:10.0.0.2:1-65535"}
        for number in range(bounds.MAXIMUMS[bounds.DEVICES] - 1)
    },
    "VLANs": {"n": {"type": "nic", "nictype": "bridged", "parent": "br", "vlan.tagged": ",".join(["1-4094"] * _LIST)}},
    "routes": {"n": {"type": "nic", "nictype": "p2p", "ipv6.routes": ",".join(["::/0"] * _LIST)}},
}
"""Devices within the bounds whose values stand for much more than their text."""
_COSTLY_RULE = {"action": "allow", "state": "enabled", "source": ",".join(["::1"] * 5000)}


def _concrete(kind: inspect.Type) -> inspect.Type:
    """Return the first type of a union, such as `str` for `str | None`."""
    return kind.types[0] if isinstance(kind, inspect.UnionType) else kind


def _leaves(kind: inspect.Type, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], inspect.Type]]:
    """Yield the path and type of each field whose size a client chooses."""
    kind = _concrete(kind)
    if isinstance(kind, inspect.StructType):
        for field in kind.fields:
            yield from _leaves(field.type, (*path, field.encode_name))
    elif not isinstance(kind, _FIXED_SIZE):
        yield path, kind


def _entry(kind: inspect.Type, number: int) -> object:
    """Return a small entry of a list or map."""
    if isinstance(kind, inspect.StrType):
        return f"e{number}"
    if isinstance(kind, inspect.LiteralType):
        return kind.values[0]
    if isinstance(kind, inspect.StructType):
        required = {field.encode_name: _entry(field.type, number) for field in kind.fields if field.required}
        return {"name": f"e{number}", **required}
    return {"type": "none"}


def _largest(kind: inspect.Type) -> object:
    if isinstance(kind, inspect.StrType):
        return "a" * (kind.max_length or _RECORD_TEXT)
    assert isinstance(kind, inspect.ListType | inspect.DictType), f"Cannot generate a value of {kind} yet"
    inner = _concrete(kind.item_type if isinstance(kind, inspect.ListType) else kind.value_type)
    sample = _entry(inner, 0)
    count = kind.max_length or (MAX_JSON_VALUES - _SPARE) // (1 + len(sample) if isinstance(sample, dict) else 1)
    entries = [_entry(inner, number) for number in range(count)]
    return entries if isinstance(kind, inspect.ListType) else dict(zip(_keys(count), entries, strict=True))


def _with(document: Mapping[str, Any], path: Sequence[str], value: object) -> dict[str, Any]:
    return {**document, path[0]: _with(document.get(path[0], {}), path[1:], value) if path[1:] else value}


def _tarball(name: str, document: dict[str, Any], *directories: str) -> bytes:
    """Return an archive with a YAML file that is padded to the greatest depth and number of elements."""
    document = document | {
        "deep": json.loads("[" * (metadata.MAX_YAML_DEPTH - 1) + "]" * (metadata.MAX_YAML_DEPTH - 1))
    }
    used = sum(map(_encode(document).count, (b",", b":", b"[", b"]", b"{", b"}")))
    text = json.dumps(document | {"wide": [0] * (metadata.MAX_YAML_NODES - used - _SPARE)}).encode()
    return gzip.compress(archive([Entry(name, 0o644, text), *map(Entry, directories)]), 1)


def _uploads(route: Route) -> Iterator[Input]:
    """Yield the inputs that are not JSON, and that therefore no request type describes."""
    index = {"name": "imported", "backend": "dir", "pool": "default"}
    if route.path == "/1.0/images":
        image = {"architecture": "x86_64", "creation_date": 1, "properties": _keys(8000)}
        yield Input("image", _tarball("metadata.yaml", image, "rootfs"), headers=_BINARY, is_valid=True)
    elif route.path == "/1.0/instances":
        container = {"name": "imported", "profiles": ["default"], "config": _STORABLE["config"]}
        directories = ("backup/container", "backup/container/rootfs")
        backup = _tarball("backup/index.yaml", index | {"config": {"container": container}}, *directories)
        yield Input("backup", backup, headers=_BINARY, is_valid=True)
    elif route.path.endswith("/volumes/<type>"):
        loops = '{% for a in "abcdefghijklm" %}' * 2 + "{% endfor %}" * 2
        snapshots = [{"name": f"s{n}", "config": {"snapshots.pattern": f"{loops}s{n}"}} for n in range(1500)]
        snapshots.append({"name": ".."})  # Fails after the others are validated, before 1,500 volumes are created.
        volume = {"type": "custom", "config": {"volume": {"name": "imported"}, "volume_snapshots": snapshots}}
        yield Input("backup", _tarball("backup/index.yaml", index | volume, "backup/volume"), headers=_BINARY)


class Tenant:
    """A restricted client whose project has one object of each kind on `member`, and a large profile in use."""

    def __init__(self, member: Daemon, directory: Path, image: bytes) -> None:
        self._member = member
        self._created = 0
        self._is_running = False
        config = {"restricted": "true"} | {f"restricted.{key}": "allow" for key in ("snapshots", "backups")}
        config |= {"features.networks": "true", "restricted.networks.subnets": "10.94.0.128/25"}
        member.post("/1.0/projects", {"name": PROJECT, "config": config})
        self.client = Client.generate(directory).trust([member], [PROJECT])
        query = f"?project={PROJECT}"
        here = f"{query}&target={member.name}" if member.get("/1.0/cluster")["enabled"] else query
        member.put(f"/1.0/profiles/default{query}", ROOT_ALONE)
        member.post(f"/1.0/profiles{query}", {"name": NAME})
        self._image = member.call("POST", f"/1.0/images{query}", image)["metadata"]["fingerprint"]
        member.post(f"/1.0/images/aliases{query}", {"name": NAME, "target": self._image})
        member.post(f"/1.0/instances{here}", {"name": NAME, "source": {"type": "image", "alias": NAME}})
        for number in range(_PROFILE_USERS):
            user = {"name": f"user{number}", "source": {"type": "none"}, "profiles": ["default", NAME]}
            member.post(f"/1.0/instances{query}", user)
        member.post(f"{VOLUMES}{here}", {"name": NAME})
        member.post(f"/1.0/networks{query}", {"name": NAME, "config": _SUBNETS})
        member.post(f"/1.0/network-acls{query}", {"name": NAME})
        member.post(f"/1.0/placement-groups{query}", {"name": NAME, "config": _PLACEMENT})
        for kind, address in _LISTEN_ADDRESSES.items():
            member.post(f"/1.0/networks/{NAME}/{kind}{query}", {"listen_address": address})
        for parent in (_INSTANCE, f"{VOLUMES}/{NAME}"):
            for kind in ("snapshots", "backups"):
                member.post(f"{parent}/{kind}{query}", {"name": NAME})
        member.patch(f"/1.0/projects/{PROJECT}", {"config": {"trash.retention": "1d"}})
        member.post(f"/1.0/instances{here}", {"name": "deleted", "source": {"type": "none"}})
        member.delete(f"/1.0/instances/deleted{query}")
        self._trashed = member.get(f"/1.0/trash{query}&recursion=1")[0]["id"]

    def inputs(self, route: Route) -> Iterator[Input]:
        """Yield the largest inputs of a route. Each must be sent before the next one is requested."""
        self._set_running(route.path.endswith(("/exec", "/console")))
        clauses = [f'config.{"a." * (filtering.MAX_DOTS - 1)}b ne "(a|b)*c"'] * filtering.MAX_CLAUSES
        query = _keys(MAX_FIELDS - 5, "q") | {"recursion": "2", "filter": " and ".join(clauses), "path": NAME}
        query["long"] = "a" * MAX_VALUE_LENGTH
        if route.body is None or not _admits_tenant(route):
            is_file = route.path.endswith(("/files", "/templates"))
            body = b"a" * metadata.MAX_FILE_SIZE if route.method in ("POST", "PUT") and is_file else None
            yield Input("query", body, query, copies=4 if route.method == "GET" and not route.websocket else 1)
            return
        # Otherwise an error that comes earlier, such as a missing object, would look like a decoded body.
        error = self.request(route, Input("malformed", b"{"))[1]
        assert NOT_DECODED.search(error), f"{route.method} {route.path} does not reach its decoder: {error}"
        nested = b',"deep":' + b"[" * _JSON_DEPTH + b"]" * _JSON_DEPTH + b"}"
        yield Input("deepest", _encode(self._base(route) | {"null": None})[:-1] + nested, query)
        yield from self._bodies(route)
        yield from _uploads(route) if route.method == "POST" else ()

    def _bodies(self, route: Route) -> Iterator[Input]:
        leaves = dict(_leaves(inspect.type_info(route.body)))
        for path, kind in leaves.items():
            yield Input(".".join(path), _encode(_with(self._base(route), path, _largest(kind))))
        strings = [
            path for path, kind in leaves.items() if isinstance(kind, inspect.StrType) and not kind.max_length
        ] or [("unknown",)]
        longest = self._base(route)
        for path in strings:
            longest = _with(longest, path, "a" * ((JSON_LIMIT - 1024) // len(strings)))
        yield Input("longest", _encode(longest))
        if ("ingress",) in leaves:
            yield Input("subjects", _encode(self._base(route) | {"ingress": [_COSTLY_RULE]}))
        for label, devices in _COSTLY_DEVICES.items() if ("devices",) in leaves else ():
            yield Input(label, _encode(self._base(route) | {"devices": devices}))
        if storable := {name: value for name, value in _STORABLE.items() if (name,) in leaves}:
            base = self._base(route)
            if "config" in base:
                storable["config"] = base["config"] | storable["config"]
            is_valid = not route.path.endswith("/update")  # Only an application container can be updated.
            yield Input("storable", _encode(base | storable | {"description": ""}), is_valid=is_valid)

    def _base(self, route: Route) -> dict[str, Any]:
        """Return the fields without which a handler would stop early. A type that is not listed here gets none."""
        self._created += 1
        name = f"new{self._created}"
        address = f"10.94.0.{130 + self._created % 100}"
        bases: dict[str, dict[str, Any]] = {
            "AliasesPost": {"name": name, "target": self._image},
            "AliasPut": {"target": self._image},
            "InstancePost": {"migration": True, "project": PROJECT},
            "InstancePut": {"profiles": ["default"]},
            "InstancesPost": {"name": name, "source": {"type": "none"}},
            "ExecPost": {"command": ["true"]},
            "ImagesPost": {"source": {"type": "container", "name": "user0"}},
            "NetworksPost": {"name": name, "config": _SUBNETS},
            "NetworkPut": {"config": _SUBNETS},
            "NetworkAclsPost": {"name": name},
            "NetworkForwardsPost": {"listen_address": address},
            "NetworkLoadBalancersPost": {"listen_address": address},
            "PlacementGroupsPost": {"name": name, "config": _PLACEMENT},
            "PlacementGroupPut": {"config": _PLACEMENT},
            "ProfilesPost": {"name": name},
            "VolumesPost": {"name": name, "type": "custom"},
        }
        return bases.get(route.body.__name__, {}) if route.body else {}

    def _set_running(self, is_wanted: bool) -> None:
        path = f"{_INSTANCE}/state?project={PROJECT}"
        if is_wanted != self._is_running:
            self._member.put(path, {"action": "start" if is_wanted else "stop", "force": True})
            self._is_running = is_wanted

    def send(self, route: Route, sent: Input) -> None:
        """Send an input, wait for its operation, and assert that it got past decoding."""
        with ThreadPoolExecutor(sent.copies) as threads:
            for status, error in threads.map(lambda _: self.request(route, sent), range(sent.copies)):
                summary = f"{route.method} {route.path} ({sent.label}): {status} {error[:300]}"
                if error.startswith("Too many failed logins"):  # This limit applies after decoding.
                    continue
                assert status not in (414, 429, 431, 503) and not NOT_DECODED.search(error[:300]), summary
                assert not (sent.is_valid and error) and "Internal error" not in error, summary

    def request(self, route: Route, sent: Input) -> tuple[int, str]:
        """Send an input once, and return the HTTP status and the error of the request or its operation, or ""."""
        method = "GET" if route.method == ANY else route.method
        url = f"{self._path(route)}?{urlencode({'project': PROJECT, **sent.query})}"
        if route.websocket and route.permission is Permission.PROJECT_LIST:
            with self.client.websocket(self._member, url):
                return 101, ""
        status, text = self.client.request(self._member, method, url, sent.body, sent.headers)
        if status == 202 and (operation := json.loads(text)["metadata"])["class"] == "task":
            done = json.loads(self.client.request(self._member, "GET", f"/1.0/operations/{operation['id']}/wait")[1])
            return status, done["error"] or done["metadata"]["err"]
        return status, json.loads(text)["error"] if status >= 400 and text else ""

    def _path(self, route: Route) -> str:
        path = route.path.replace("/storage-pools/<name>", "/storage-pools/<pool>")
        path = path.replace("/projects/<name>", f"/projects/{PROJECT}")
        path = path.replace("/trash/<id>", f"/trash/{self._trashed}")
        for kind, address in _LISTEN_ADDRESSES.items():
            path = path.replace(f"/{kind}/<address>", f"/{kind}/{address}")
        fingerprint = self.client.fingerprint if "/certificates/" in path else self._image
        values = {"<pool>": "default", "<type>": "custom", "<fingerprint>": fingerprint}
        return re.sub("<[^>]+>", lambda match: values.get(match[0], NAME), path)
