"""Observe the cluster through its API and on its hosts. Only this module knows the layout of a state directory."""

import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from tests.harness.chaos.random_workload.model import MEMBERS, POOLS, Disk, Item, Markers, Snapshot, Tree
from tests.harness.chaos.random_workload.site import NETWORK, Site, call
from tests.harness.container_leaks import host_resources
from tests.harness.daemons import ApiError, Daemon
from tests.harness.namespaces import run
from tests.harness.servers import host_of

SUBPATH = "sub"
ROOT_MARKERS = "/wl"
"""The directory of the markers in a root file system."""
BLOCK_SIZE = 4096
"""The first bytes of a block volume, which list its markers."""
_TREES = {"containers/*": "instance", "snapshots/*/*": "instance", "custom/*": "volume", "custom-snapshots/*": "volume"}
_FILES = ("storage-pools/*/*/*", "containers/*", "snapshots/*", "devices/*", "backups/*", "shmounts/*", "notes/*/*")
_KEPT = re.compile(r"/images/[0-9a-f]{64}$|/(shmounts|devlxd|lxcfs)$|notes/profile-sizes/")
"""Paths that a member creates on first use, or for a profile, and keeps."""
_MACHINE_CHECKS = re.compile("clock|memory|load|stall")
"""The checks of `doctor` that depend on the machine."""


def marker_size(name: str) -> int:
    """Return the size of a marker, between 1 byte and 512 KiB."""
    return 1 << zlib.crc32(name.encode()) % 20


@lru_cache(maxsize=256)
def _marker_bytes(name: str) -> bytes:
    line = f"{name}\n".encode()
    return (line * (marker_size(name) // len(line) + 1))[: marker_size(name)]


def _markers(top: Path, kind: str) -> Markers:
    """Return the markers in a volume on the host. The name of a damaged one ends with "!"."""
    if not (top / "rootfs/bin" if kind == "instance" else top).exists():
        return frozenset({"NO-FILES"})
    if kind == "instance":
        top /= f"rootfs{ROOT_MARKERS}"
    elif (top / "root.img").exists():
        with open(top / "root.img", "rb") as disk:
            return frozenset(disk.read(BLOCK_SIZE).rstrip(b"\0").decode(errors="replace").split())
    files = (*top.glob("m*"), *top.glob(f"{SUBPATH}/m*"))
    return frozenset(
        f"{file.relative_to(top)}{'!' * (file.read_bytes() != _marker_bytes(file.name))}" for file in files
    )


def volume_path(site: Site, item: Item, snapshot: str = "") -> Path:
    """Return the directory on the host of a volume, an instance or an instance's snapshot."""
    pool = site.members[item.member].mounted / "storage-pools" / item.pool
    if item.kind == "volume":
        return pool / "custom" / f"{item.project}_{item.name}"
    name = item.name if item.project == "default" else f"{item.project}_{item.name}"
    return pool / "snapshots" / name / snapshot if snapshot else pool / "containers" / name


@dataclass
class Observation:
    """What the API lists, and the trees of files in the pools. It is not atomic."""

    items: list[Item] = field(default_factory=list)
    paths: dict[Path, Tree] = field(default_factory=dict)

    @property
    def trees(self) -> Counter[Tree]:
        return Counter(self.paths.values())

    def describe(self) -> list[str]:
        trees = (f"{tree.member} {'/'.join(path.parts[-3:])} {list(tree.data)}" for path, tree in self.paths.items())
        return [*map(str, self.items), *sorted(trees)]


def observe(site: Site, api: Daemon) -> Observation:
    """Look at the cluster through one member.

    Raises:
        ApiError: A request failed, or an instance is neither running nor stopped.
        OSError: A pool changed meanwhile.
    """
    paths = {
        top: Tree(member, pool, kind, tuple(sorted(_markers(top, kind))))
        for member in MEMBERS
        for pool in POOLS
        for pattern, kind in _TREES.items()
        for top in (site.members[member].mounted / "storage-pools" / pool).glob(pattern)
    }

    def data(item: Item, snapshot: str = "") -> Markers:
        tree = paths.get(volume_path(site, item, snapshot))
        return frozenset(tree.data if tree else ["NO-FILES"])

    items = list_items(api)
    for item in items:
        if not item.is_trashed:
            item.data = data(item)
        if item.kind == "instance" and not item.is_trashed:
            item.snapshots = {name: Snapshot(data(item, name), one.disks) for name, one in item.snapshots.items()}
    return Observation(items, paths)


def list_items(api: Daemon) -> list[Item]:
    """Return the instances, volumes and trash entries, without their data."""
    return [*_instances(api), *_volumes(api), *_trash(api)]


def _disks(devices: Mapping[str, Mapping[str, str]]) -> dict[str, Disk]:
    disks = ((name, device) for name, device in devices.items() if device.get("pool") and device.get("source"))
    return {name: Disk(device["pool"], *device["source"].split("/", 1)) for name, device in disks}


def _instances(api: Daemon) -> Iterator[Item]:
    for one in call(api, "GET", "/1.0/instances?recursion=2&all-projects=true"):
        state = (one["state"] or {}).get("status")
        if one["status"] not in ("Running", "Stopped") or state != one["status"]:
            raise ApiError(f"{one['name']} is {one['status']}, and its state says {state}", 0)
        yield Item(
            "instance",
            one["project"],
            one["name"],
            one["expanded_devices"]["root"]["pool"],
            one["location"],
            snapshots={entry["name"]: Snapshot(None, _disks(entry["devices"])) for entry in one["snapshots"] or ()},
            is_running=state == "Running",
            disks=_disks(one["devices"]),
            config=one["config"],
        )


def _volumes(api: Daemon) -> Iterable[Item]:
    volumes: dict[tuple[str, ...], Item] = {}
    for one in call(api, "GET", "/1.0/storage-volumes/custom?recursion=1&all-projects=true"):
        name, _, snapshot = one["name"].partition("/")
        key = (one["project"], name, one["pool"], one["location"])
        volume = volumes.setdefault(key, Item("volume", *key))
        if snapshot:
            volume.snapshots[snapshot] = Snapshot()
        else:
            volume.config = one["config"]
    return volumes.values()


def _trash(api: Daemon) -> Iterator[Item]:
    for one in call(api, "GET", "/1.0/trash?recursion=1&all-projects=true"):
        snapshots = {str(number): Snapshot() for number in range(one["snapshots"])}
        place = (one["project"], one["name"], one["pool"], one["location"])
        yield Item(one["type"], *place, None, snapshots, is_trashed=True, entry=one["id"])


def residue(site: Site) -> set[str]:
    """Describe what the hosts and the network have, apart from images."""
    found = {f"{member.name} {line}" for member in site.members.values() for line in _on_host(member)}
    found |= {f"lease {one}" for one in call(site.api, "GET", f"{NETWORK}/leases") if one["type"] != "gateway"}
    return found | {f"network used by {one}" for one in call(site.api, "GET", NETWORK)["used_by"]}


def container_residue(site: Site, names: Iterable[str]) -> set[str]:
    """Describe the processes, cgroups and device nodes of containers with these names on the host."""
    return {line for name in names for member in site.members.values() for line in host_resources(member, name)}


def _on_host(member: Daemon) -> Iterator[str]:
    assert member.process is not None
    top = member.mounted
    pid = str(member.process.pid)
    subvolumes = run("nsenter", "-t", pid, "-m", "btrfs", "subvolume", "list", f"{member.directory}/storage-pools/fast")
    mounts = (line.split()[1] for line in Path(f"/proc/{pid}/mounts").read_text().splitlines())
    paths = [
        *(f"subvolume /{line.partition(' path ')[2]}" for line in subvolumes.splitlines()),
        *(f"file {path.relative_to(top)}" for pattern in _FILES for path in top.glob(pattern)),
        *(f"mount {path}" for path in mounts if path.startswith(f"{member.directory}/")),
    ]
    yield from (path for path in paths if not _KEPT.search(path))
    for line in run("ip", "-n", host_of(member).namespace, "-brief", "address").splitlines():
        link, _state, *addresses = line.split()
        yield f"link {link.partition('@')[0]} {[address for address in addresses if ':' not in address]}"
    for finding in call(member, "GET", "/internal/doctor")["findings"]:
        if not _MACHINE_CHECKS.search(finding["check"]):
            yield f"doctor {finding['check']}: {finding['message']}"
