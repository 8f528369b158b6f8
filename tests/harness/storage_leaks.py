"""Detect leaked or missing LVM, ZFS and Ceph resources by comparing the host with the API.

The volume group, zpool or OSD pool must have the same name as the storage pool.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from urllib.parse import quote

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.lvm.names import name_of
from tests.harness.daemons import Daemon
from tests.harness.namespaces import run


def mismatches(server: Daemon, pool: str) -> Iterator[str]:
    """Yield a message for each mismatch between the host's resources and the volumes that the API lists."""
    listed = server.get(f"/1.0/storage-pools/{pool}/volumes?recursion=1")
    volumes = [_on_host(volume["type"], volume["name"]) for volume in listed]
    top = f"{server.directory}/storage-pools/{pool}/"
    yield from _compare("mount", _mounts(top), (f"{top}{volume.path}" for volume in _in_use(volumes)))
    driver = server.get(f"/1.0/storage-pools/{pool}")["driver"]
    yield from {"lvm": _lvm, "zfs": _zfs, "ceph": _ceph}[driver](pool, volumes)


def leaks(server: Daemon) -> Iterator[str]:
    """Yield a message for each storage resource left on a host that has no pools."""
    yield from _compare("mount", _mounts(f"{server.directory}/storage-pools/"), [])
    yield from _compare("file", map(str, server.directory.glob("disks/*")), [])
    yield from _compare("device", [*_loops(), *_nodes(), *_mappings()], [])


def _on_host(kind: str, name: str) -> Volume:
    return Volume(Kind.SNAPSHOT if "/" in name else Kind(kind), f"default_{name}" if kind == "custom" else name)


def _compare(what: str, found: Iterable[str], wanted: Iterable[str]) -> Iterator[str]:
    present, needed = Counter(found), Counter(wanted)
    yield from (f"{what} left over: {name}" for name in present - needed)
    yield from (f"{what} lost: {name}" for name in needed - present)


def _in_use(volumes: list[Volume]) -> list[Volume]:
    return [volume for volume in volumes if volume.kind in (Kind.CONTAINER, Kind.CUSTOM)]


def _lvm(pool: str, volumes: list[Volume]) -> Iterator[str]:
    names = [name_of(volume) for volume in volumes]
    result = run("lvs", "--noheadings", "--options", "lv_name", "--select", "segtype!=thin-pool", pool).split()
    yield from _compare("logical volume", result, names)
    nodes = (node for node in _nodes() if node.startswith(f"{pool}-") and "ThinPool" not in node)
    yield from _compare("dm node", nodes, (f"{pool}-{name.replace('-', '--')}" for name in names))
    yield from _compare("loop device", (loop for loop in _loops() if loop == f"{pool}.img"), [f"{pool}.img"])


def _zfs(pool: str, volumes: list[Volume]) -> Iterator[str]:
    result = run("zfs", "list", "-H", "-r", "-o", "name", pool).split()
    datasets = (line.replace(":", "/") for line in result if line.count("/") > 1)
    yield from _compare("dataset", datasets, (f"{pool}/{volume.path}" for volume in volumes))
    snapshots = run("zfs", "list", "-H", "-r", "-t", "snapshot", "-o", "name,defer_destroy", pool).splitlines()
    yield from _compare("snapshot of ZFS", (snapshot for snapshot in snapshots if snapshot.endswith("off")), [])


def _ceph(pool: str, volumes: list[Volume]) -> Iterator[str]:
    def name(volume: Volume) -> str:
        return f"{volume.kind}_{quote(volume.name, safe='')}"

    long = json.loads(run("rbd", "ls", "--long", "--format", "json", pool, check=False))
    origins = {entry["parent"]["image"] for entry in long if "parent" in entry}
    result = (re.sub(r"^(image_\w{64})_\w+", r"\1", line) for line in run("rbd", "ls", pool).split())
    wanted = [*map(name, volumes), f"lxd_{pool}", *(origin for origin in origins if origin.startswith("zombie_"))]
    yield from _compare("RBD image", result, wanted)
    yield from _compare("snapshot of RBD", (entry["image"] for entry in long if "snapshot" in entry), [])
    yield from _compare("mapping", _mappings(), map(name, _in_use(volumes)))


def _mounts(below: str) -> list[str]:
    points = (line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines())
    return [point for point in points if point.startswith(below)]


def _loops() -> list[str]:
    return [Path(path).name for path in _read_sysfs("block/loop*/loop/backing_file")]


def _nodes() -> list[str]:
    return _read_sysfs("block/dm-*/dm/name")


def _mappings() -> list[str]:
    return _read_sysfs("bus/rbd/devices/*/name")


def _read_sysfs(pattern: str) -> list[str]:
    return [file.read_text().strip() for file in Path("/sys").glob(pattern)]
