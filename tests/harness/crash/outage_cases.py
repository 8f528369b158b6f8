"""The operations that the storage outage test interrupts, with the volumes before and after each."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lxdnode.drivers.linux.fsync import sync_file_system
from scripts.lib.busybox import find_busybox
from tests.harness.daemons import Daemon

OTHER_POOL = "aside"
"""Name of a secondary pool that uses the `dir` driver."""
VolumeMarks = Mapping[str, str]
"""Maps a volume's `POOL KIND NAME` to the content of its `mark` file, or to "" if it has none."""
_TIMEOUT = 300
"""Timeout in seconds for an operation that shares a CPU with dozens of others."""


def root(pool: str) -> dict[str, Any]:
    """Return the container fields that put its root disk in `pool`."""
    return {"devices": {"root": {"type": "disk", "path": "/", "pool": pool}}}


@dataclass(frozen=True)
class Operation:
    """An API request with the volumes expected before and after it."""

    request: tuple[str, str, object]
    before: VolumeMarks
    after: VolumeMarks


def operations(pool: str = "", name: str = "") -> dict[str, Operation]:
    """Return all operations by kind. They act on objects named NAME-a and NAME-b in `pool`."""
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
        "move-in": Operation(("POST", url, {"migration": True, "pool": pool}), pair(OTHER_POOL, a), both),
        "move-out": Operation(("POST", url, {"migration": True, "pool": OTHER_POOL}), both, pair(OTHER_POOL, a)),
        "delete": Operation(("DELETE", url, None), both, {}),
        "volume-create": Operation(("POST", volumes, {"name": a}), {}, {f"{pool} custom {a}": ""}),
        "volume-copy": Operation(("POST", volumes, volume_copy), volume, volume | {f"{pool} custom {b}": "old"}),
        "volume-delete": Operation(("DELETE", f"{volumes}/{a}", None), volume, {}),
    }


@dataclass(frozen=True)
class Case:
    """An operation in a pool. `label` distinguishes cases of the same kind."""

    pool: str
    kind: str
    label: str

    def __str__(self) -> str:
        return f"{self.pool}-{self.kind}-{self.label}"

    @property
    def operation(self) -> Operation:
        return operations(self.pool, str(self))[self.kind]

    def prepare(self, server: Daemon) -> None:
        """Create the initial volumes and sync their marker files to disk."""
        for number, (volume, mark) in enumerate(self.operation.before.items()):
            pool, kind, whole = volume.split()
            name, _, snapshot = whole.partition("/")
            if not number:
                server.call(*operations(pool, str(self))["volume-create" if kind == "custom" else "create"].request)
            (_files(server, pool, kind, name) / "mark").write_text(mark)
            sync_file_system(_files(server, pool, kind, name))
            if snapshot:
                server.post(f"/1.0/containers/{name}/snapshots", {"name": snapshot})

    def act(self, server: Daemon) -> None:
        """Run the operation and wait for it to complete."""
        server.call(*self.operation.request, timeout=_TIMEOUT)


def list_volumes(server: Daemon, pool: str) -> list[str]:
    """Return `POOL KIND NAME` for each volume in a pool, except image volumes."""
    result = server.get(f"/1.0/storage-pools/{pool}/volumes?recursion=1")
    return [f"{pool} {volume['type']} {volume['name']}" for volume in result if volume["type"] != "image"]


def mark_of(server: Daemon, volume: str) -> str:
    """Return the content of a volume's marker file, or "damaged" if its busybox binary is corrupt.

    A snapshot is read through a temporary copy.
    """
    pool, kind, name = volume.split()
    if "/" in name:
        copy = f"of-{name.replace('/', '-')}"
        server.post("/1.0/containers", {"name": copy, "source": {"type": "copy", "source": name}} | root(OTHER_POOL))
        mark = mark_of(server, f"{OTHER_POOL} container {copy}")
        server.delete(f"/1.0/containers/{copy}")
        return mark
    files = _files(server, pool, kind, name)
    if kind == "container" and (files / "bin/busybox").read_bytes() != find_busybox().read_bytes():
        return "damaged"
    return (files / "mark").read_text() if (files / "mark").exists() else ""


def _files(server: Daemon, pool: str, kind: str, name: str) -> Path:
    below = f"custom/default_{name}" if kind == "custom" else f"containers/{name}/rootfs"
    return server.directory / "storage-pools" / pool / below
