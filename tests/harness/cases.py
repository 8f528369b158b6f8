"""The operations that `outage.py` breaks off, each on containers and volumes of its own.

Owns what there is before and after each, and how that is made and read; refuses to know how it is broken off."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lxdnode.drivers.host.syncing import sync_file_system
from scripts.busybox import find_busybox
from tests.harness.daemons import Daemon

ASIDE = "aside"
"""A pool of the driver `dir`."""
Holdings = Mapping[str, str]
"""`POOL KIND NAME` of volumes -> what the file `mark` in each says, "" without one."""
_LONG = 300
"""Seconds for an operation that shares its processor with dozens."""


def root(pool: str) -> dict[str, Any]:
    """The fields of a container that put it into a pool."""
    return {"devices": {"root": {"type": "disk", "path": "/", "pool": pool}}}


@dataclass(frozen=True)
class Operation:
    """A request, with what there is before and after it."""

    request: tuple[str, str, object]
    before: Holdings
    after: Holdings


def operations(pool: str = "", name: str = "") -> dict[str, Operation]:
    """All of them, about things in a pool that are called NAME-a and NAME-b."""
    a, b, containers, volumes = f"{name}-a", f"{name}-b", "/1.0/containers", f"/1.0/storage-pools/{pool}/volumes/custom"

    def pair(where: str, container: str, mark: str = "new") -> dict[str, str]:
        return {f"{where} container {container}/s": "old", f"{where} container {container}": mark}

    url, both, volume = f"{containers}/{a}", pair(pool, a), {f"{pool} custom {a}": "old"}
    create = {"name": a, "source": {"type": "image", "alias": "bb"}} | root(pool)
    copy = {"name": b, "source": {"type": "copy", "source": a}} | root(pool)
    volume_copy = {"name": b, "source": {"type": "copy", "pool": pool, "name": a}}
    alone = {f"{pool} container {a}": "old"}
    return {
        "create": Operation(("POST", containers, create), {}, {f"{pool} container {a}": ""}),
        "copy": Operation(("POST", containers, copy), both, both | pair(pool, b)),
        "snapshot": Operation(("POST", f"{url}/snapshots", {"name": "s"}), alone, pair(pool, a, "old")),
        "restore": Operation(("PUT", url, {"restore": "s"}), both, pair(pool, a, "old")),
        "rename": Operation(("POST", url, {"name": b}), both, pair(pool, b)),
        "move-in": Operation(("POST", url, {"migration": True, "pool": pool}), pair(ASIDE, a), both),
        "move-out": Operation(("POST", url, {"migration": True, "pool": ASIDE}), both, pair(ASIDE, a)),
        "delete": Operation(("DELETE", url, None), both, {}),
        "volume-create": Operation(("POST", volumes, {"name": a}), {}, {f"{pool} custom {a}": ""}),
        "volume-copy": Operation(("POST", volumes, volume_copy), volume, volume | {f"{pool} custom {b}": "old"}),
        "volume-delete": Operation(("DELETE", f"{volumes}/{a}", None), volume, {}),
    }


@dataclass(frozen=True)
class Case:
    """An operation in a pool. `label` tells it from others of its kind."""

    pool: str
    kind: str
    label: str

    def __str__(self) -> str:
        return f"{self.pool}-{self.kind}-{self.label}"

    @property
    def operation(self) -> Operation:
        return operations(self.pool, str(self))[self.kind]

    def prepare(self, server: Daemon) -> None:
        """Makes what there is before, and has its marks on the disk."""
        for number, (volume, mark) in enumerate(self.operation.before.items()):
            pool, kind, whole = volume.split()
            name, _, snapshot = whole.partition("/")
            if not number:
                server.ask(*operations(pool, str(self))["volume-create" if kind == "custom" else "create"].request)
            (_files(server, pool, kind, name) / "mark").write_text(mark)
            sync_file_system(_files(server, pool, kind, name))
            if snapshot:
                server.post(f"/1.0/containers/{name}/snapshots", {"name": snapshot})

    def act(self, server: Daemon) -> None:
        """Returns when the server has said that it is done."""
        server.ask(*self.operation.request, timeout=_LONG)


def listed(server: Daemon, pool: str) -> list[str]:
    """`POOL KIND NAME` of the volumes in a pool, but those of images."""
    found = server.get(f"/1.0/storage-pools/{pool}/volumes?recursion=1")
    return [f"{pool} {one['type']} {one['name']}" for one in found if one["type"] != "image"]


def mark_of(server: Daemon, volume: str) -> str:
    """What the mark in a volume says, or that the program of its image is damaged. A snapshot is copied for it."""
    pool, kind, name = volume.split()
    if "/" in name:
        copy = f"of-{name.replace('/', '-')}"
        server.post("/1.0/containers", {"name": copy, "source": {"type": "copy", "source": name}} | root(ASIDE))
        mark = mark_of(server, f"{ASIDE} container {copy}")
        server.delete(f"/1.0/containers/{copy}")
        return mark
    files = _files(server, pool, kind, name)
    if kind == "container" and (files / "bin/busybox").read_bytes() != find_busybox().read_bytes():
        return "damaged"
    return (files / "mark").read_text() if (files / "mark").exists() else ""


def _files(server: Daemon, pool: str, kind: str, name: str) -> Path:
    below = f"custom/default_{name}" if kind == "custom" else f"containers/{name}/rootfs"
    return server.directory / "storage-pools" / pool / below
