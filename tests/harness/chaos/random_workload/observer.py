"""Observe the cluster through its API and on its hosts. Only this module knows the layout of a state directory."""

import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from tests.harness import failover
from tests.harness.chaos.random_workload.model import (
    DIVERGED,
    MEMBERS,
    POOLS,
    PROFILE,
    Disk,
    Diverged,
    Item,
    Markers,
    Snapshot,
    Tree,
)
from tests.harness.chaos.random_workload.site import Site, call
from tests.harness.daemons import ApiError, Daemon

SUBPATH = "sub"
ALIASES = "dns.aliases"
"""The key of a NIC. The workload gives it at most one alias."""
ROOT_MARKERS = "/wl"
"""The directory of the markers in a root file system."""
BLOCK_SIZE = 4096
"""The first bytes of a block volume, which list its markers."""
MARKER_SIZES = 20
"""The number of sizes that markers have: the powers of two from 1 byte on."""
_TREES = {"containers/*": "instance", "snapshots/*/*": "instance", "custom/*": "volume", "custom-snapshots/*": "volume"}
_FILES = ("storage-pools/*/*/*", "containers/*", "snapshots/*", "devices/*", "backups/*", "shmounts/*", "notes/*/*")
_KEPT = re.compile(r"/images/[0-9a-f]{64}$|/(shmounts|devlxd|lxcfs)$|notes/profile-sizes/")
"""Paths that a member creates on first use, or for a profile, and keeps."""
_MACHINE_CHECKS = re.compile("clock|memory|load|stall")
"""The checks of `doctor` that depend on the machine."""


def marker_size(name: str) -> int:
    """Return the size of a marker in bytes."""
    return 1 << zlib.crc32(name.encode()) % MARKER_SIZES


@lru_cache(maxsize=256)
def _marker_bytes(name: str) -> bytes:
    line = f"{name}\n".encode()
    return (line * (marker_size(name) // len(line) + 1))[: marker_size(name)]


def markers_in(top: Path, kind: str) -> Markers:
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


def qualified_name(project: str, name: str) -> str:
    """Return the name of an instance on its host."""
    return name if project == "default" else f"{project}_{name}"


def volume_path(site: Site, item: Item, snapshot: str = "") -> Path:
    """Return the directory on the host of a volume, an instance or an instance's snapshot."""
    pool = site.members[item.member].mounted / "storage-pools" / item.pool
    if item.kind == "volume":
        return pool / "custom" / f"{item.project}_{item.name}"
    name = qualified_name(item.project, item.name)
    return pool / "snapshots" / name / snapshot if snapshot else pool / "containers" / name


@dataclass
class Observation:
    """What the API lists, and the trees of files in the pools. It is not atomic.

    Attributes:
        diverged_paths: Those of `paths` that belong to listed diverged data.
    """

    items: list[Item] = field(default_factory=list)
    paths: dict[Path, Tree] = field(default_factory=dict)
    diverged: list[Diverged] = field(default_factory=list)
    diverged_paths: set[Path] = field(default_factory=set)

    @property
    def trees(self) -> Counter[Tree]:
        """The trees that are no diverged data."""
        return Counter(tree for path, tree in self.paths.items() if path not in self.diverged_paths)

    @property
    def set_aside(self) -> set[Markers]:
        """The markers of each tree of diverged data."""
        return {Markers(self.paths[path].data) for path in self.diverged_paths}

    def describe(self) -> list[str]:
        trees = (f"{tree.member} {'/'.join(path.parts[-3:])} {list(tree.data)}" for path, tree in self.paths.items())
        return [
            *map(str, self.items),
            *(f"diverged {copy.name} on {copy.member}" for copy in self.diverged),
            *sorted(trees),
        ]


def observe(site: Site, api: Daemon) -> Observation:
    """Look at the cluster through one member.

    Raises:
        ApiError: A request failed, or an instance is neither running nor stopped, or diverged data is not set aside.
        OSError: A pool changed meanwhile.
    """
    paths = {
        top: Tree(member, pool, kind, tuple(sorted(markers_in(top, kind))))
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
            item.snapshots = {
                name: Snapshot(data(item, name), snapshot.disks) for name, snapshot in item.snapshots.items()
            }
    seen = Observation(items, paths)
    for entry in failover.diverged_data(api):
        _add_diverged(seen, entry)
    return seen


def _add_diverged(seen: Observation, entry: dict[str, Any]) -> None:
    """Add an entry of the API's list of diverged data to an observation."""
    if entry["problem"]:
        raise ApiError(f"the diverged data {entry['name']} is unavailable: {entry['problem']}", 0)
    project = entry["project"]
    suffix = DIVERGED + entry["name"].rpartition(DIVERGED)[2]
    # The snapshots of volumes are stored under IDs, so only the suffix shows that they are part of this failover.
    paths = [path for path, tree in seen.paths.items() if tree.member == entry["location"] and suffix in str(path)]
    seen.diverged_paths.update(paths)
    names = {qualified_name(project, name) for name in entry["opens_as"]}
    names |= {f"{project}_{volume}" for volume in entry["volumes"]}
    own = (seen.paths[path].data for path in paths if {path.name, path.parent.name} & names)
    data = Markers().union(*own)
    seen.diverged.append(
        Diverged(project, entry["name"], entry["location"], (*entry["opens_as"], *entry["volumes"]), data)
    )


def list_items(api: Daemon) -> list[Item]:
    """Return the instances, volumes and trash entries, without their data."""
    return [*_instances(api), *_volumes(api), *_trash(api)]


def _disks(devices: Mapping[str, Mapping[str, str]]) -> dict[str, Disk]:
    disks = ((name, device) for name, device in devices.items() if device.get("pool") and device.get("source"))
    return {name: Disk(device["pool"], *device["source"].split("/", 1)) for name, device in disks}


def _instances(api: Daemon) -> Iterator[Item]:
    for instance in call(api, "GET", "/1.0/instances?recursion=2&all-projects=true"):
        state = (instance["state"] or {}).get("status")
        if instance["status"] not in ("Running", "Stopped") or state != instance["status"]:
            raise ApiError(f"{instance['name']} is {instance['status']}, and its state says {state}", 0)
        yield Item(
            "instance",
            instance["project"],
            instance["name"],
            instance["expanded_devices"]["root"]["pool"],
            instance["location"],
            snapshots={
                entry["name"]: Snapshot(None, _disks(entry["expanded_devices"]))
                for entry in instance["snapshots"] or ()
            },
            is_running=state == "Running",
            is_down=state == "Stopped" and bool(instance.get("failure")),
            stack=instance.get("stack", ""),
            aliases=frozenset(filter(None, (device.get(ALIASES) for device in instance["expanded_devices"].values()))),
            disks=_disks(instance["expanded_devices"]),
            read_only=frozenset(
                name for name, device in instance["expanded_devices"].items() if device.get("readonly")
            ),
            config=instance["expanded_config"],
            has_profile=PROFILE in instance["profiles"],
        )


def _volumes(api: Daemon) -> Iterable[Item]:
    volumes: dict[tuple[str, ...], Item] = {}
    for listed_volume in call(api, "GET", "/1.0/storage-volumes/custom?recursion=1&all-projects=true"):
        name, _, snapshot = listed_volume["name"].partition("/")
        key = (listed_volume["project"], name, listed_volume["pool"], listed_volume["location"])
        volume = volumes.setdefault(key, Item("volume", *key))
        if snapshot:
            volume.snapshots[snapshot] = Snapshot()
        else:
            volume.config = listed_volume["config"]
            volume.flavor = "block" if listed_volume["content_type"] == "block" else ""
    return volumes.values()


def _trash(api: Daemon) -> Iterator[Item]:
    for entry in call(api, "GET", "/1.0/trash?recursion=1&all-projects=true"):
        snapshots = {str(number): Snapshot() for number in range(entry["snapshots"])}
        place = (entry["project"], entry["name"], entry["pool"], entry["location"])
        yield Item(entry["type"], *place, None, snapshots, is_trashed=True, entry=entry["id"])


def residue(site: Site) -> set[str]:
    """Describe what the hosts and the network have, apart from images."""
    found = {f"{member.name} {line}" for member in site.members.values() for line in _on_host(member)}
    return {line for line in found | site.kernel_objects() if not _KEPT.search(line)}


def _on_host(member: Daemon) -> Iterator[str]:
    top = member.mounted
    yield from (f"file {path.relative_to(top)}" for pattern in _FILES for path in top.glob(pattern))
    for finding in call(member, "GET", "/internal/doctor")["findings"]:
        if not _MACHINE_CHECKS.search(finding["check"]):
            yield f"doctor {finding['check']}: {finding['message']}"
