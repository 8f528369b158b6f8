"""Read the detailed statistics of a running container for its metrics, under both cgroup v1 and v2."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout
from lxdnode.drivers.linux.files import file_system_type
from lxdnode.drivers.linux.limits import parse_cpus
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.procfs import root_of
from lxdnode.drivers.linux.usage import count_processes, read_number, total_memory

MAX_INTERFACES = 32
"""Maximum interfaces reported per container. Container root can create any number, and each adds time series."""
_MAX_INTERFACES_READ = 1024
_MEMORY_STAT = {
    "Active_anon": ("total_active_anon", "active_anon"),
    "Active_file": ("total_active_file", "active_file"),
    "Cached": ("total_cache", "file"),
    "Dirty": ("total_dirty", "file_dirty"),
    "Inactive_anon": ("total_inactive_anon", "inactive_anon"),
    "Inactive_file": ("total_inactive_file", "inactive_file"),
    "Mapped": ("total_mapped_file", "file_mapped"),
    "RSS": ("total_rss", "anon"),
    "Shmem": ("total_shmem", "shmem"),
    "Unevictable": ("total_unevictable", "unevictable"),
    "Writeback": ("total_writeback", "file_writeback"),
}
"""The keys of memory.stat in cgroup v1 and v2, by the name of the figure."""
_FILE_SYSTEMS = {
    0xEF53: "ext4",
    0x58465342: "xfs",
    0x9123683E: "btrfs",
    0x2FC12FC1: "zfs",
    0x01021994: "tmpfs",
    0x6969: "nfs",
    0x00C36400: "ceph",
    0x65735546: "fuse",
    0x794C7630: "overlay",
}
"""Names of file systems by their statfs magic number."""


class CpuTime(NamedTuple):
    """CPU time in seconds."""

    user: float
    system: float


class DiskCounters(NamedTuple):
    """I/O of a container on one block device."""

    read_bytes: int
    reads: int
    written_bytes: int
    writes: int


class InterfaceCounters(NamedTuple):
    """Traffic of one network interface, with the column names of /proc/net/dev."""

    receive_bytes: int
    receive_packets: int
    receive_errs: int
    receive_drop: int
    transmit_bytes: int
    transmit_packets: int
    transmit_errs: int
    transmit_drop: int


class FileSystem(NamedTuple):
    """Type and space, in bytes, of a mounted file system."""

    type: str
    size: int
    free: int
    available: int


@dataclass(frozen=True)
class Stats:
    """Statistics of a container. Figures that the kernel does not provide are left out.

    Attributes:
        cpus: By CPU number.
        memory: Bytes, by names modelled on /proc/meminfo.
        disks: By `MAJOR:MINOR`.
        interfaces: By name.
        file_systems: By mount point in the container.
    """

    cpus: Mapping[int, CpuTime]
    memory: Mapping[str, int]
    disks: Mapping[str, DiskCounters]
    interfaces: Mapping[str, InterfaceCounters]
    file_systems: Mapping[str, FileSystem]
    processes: int
    effective_cpus: int | None = None
    oom_kills: int | None = None


def read(init: Process, groups: ContainerCgroups, layout: Layout, mount_points: Iterable[str]) -> Stats:
    """Return a container's statistics. Container root can block this, so call it through `run_blocking`.

    Raises:
        OSError: The container has exited.
    """
    return Stats(
        cpus=_cpus_v1(groups) if layout.version("cpuacct") == 1 else _cpus_v2(groups),
        memory=_memory(groups, is_v1=layout.version("memory") == 1),
        disks=_disks_v1(groups) if layout.version("blkio") == 1 else _disks_v2(groups),
        interfaces=_interfaces(init),
        file_systems=dict(_file_systems(init, mount_points)),
        processes=count_processes(groups, layout),
        effective_cpus=_effective_cpus(groups, is_v1=layout.version("cpuset") == 1),
        oom_kills=_oom_kills(groups, is_v1=layout.version("memory") == 1),
    )


def block_device_names() -> dict[str, str]:
    """Return the names of the host's block devices by `MAJOR:MINOR`."""
    rows = (line.split() for line in Path("/proc/partitions").read_text().splitlines()[2:])
    return {f"{major}:{minor}": name for major, minor, _blocks, name in rows}


def _rows(groups: ContainerCgroups, controller: str, file: str) -> list[list[str]]:
    return [line.split() for line in (groups.read(controller, file) or "").splitlines()]


def _key_values(groups: ContainerCgroups, controller: str, file: str) -> dict[str, str]:
    fields = (groups.read(controller, file) or "").split()
    return dict(zip(fields[::2], fields[1::2], strict=True))


def _cpus_v1(groups: ContainerCgroups) -> dict[int, CpuTime]:
    # The file lists every CPU that could be hotplugged, of which virtual machines have hundreds.
    online = os.cpu_count() or 1
    return {
        int(cpu): CpuTime(int(user) / 1e9, int(system) / 1e9)
        for cpu, user, system in _rows(groups, "cpuacct", "cpuacct.usage_all")[1:]
        if int(cpu) < online or (user, system) != ("0", "0")
    }


def _cpus_v2(groups: ContainerCgroups) -> dict[int, CpuTime]:
    stat = _key_values(groups, "", "cpu.stat")
    return {0: CpuTime(int(stat["user_usec"]) / 1e6, int(stat["system_usec"]) / 1e6)} if stat else {}


def _effective_cpus(groups: ContainerCgroups, *, is_v1: bool) -> int | None:
    cpus = groups.read("cpuset", "cpuset.effective_cpus" if is_v1 else "cpuset.cpus.effective")
    return len(parse_cpus(cpus)) if cpus else os.cpu_count()


def _oom_kills(groups: ContainerCgroups, *, is_v1: bool) -> int | None:
    kills = _key_values(groups, "memory", "memory.oom_control" if is_v1 else "memory.events").get("oom_kill")
    return int(kills) if kills else None


def _memory(groups: ContainerCgroups, *, is_v1: bool) -> dict[str, int]:
    stat = _key_values(groups, "memory", "memory.stat")
    if not stat:
        return {}
    keys = {name: v1 if is_v1 else v2 for name, (v1, v2) in _MEMORY_STAT.items()}
    memory = {name: int(stat.get(key, 0)) for name, key in keys.items()}
    used = read_number(groups, "memory", "memory.usage_in_bytes" if is_v1 else "memory.current") or 0
    swap = stat.get("total_swap") if is_v1 else groups.read("memory", "memory.swap.current")
    total = total_memory(groups, is_v1=is_v1)
    free = max(total - used, 0)
    return memory | {
        "Active": memory["Active_anon"] + memory["Active_file"],
        "Inactive": memory["Inactive_anon"] + memory["Inactive_file"],
        "MemTotal": total,
        "MemFree": free,
        "MemAvailable": min(free + memory["Cached"], total),
        "Swap": int(swap or 0),
    }


def _disks_v1(groups: ContainerCgroups) -> dict[str, DiskCounters]:
    def counters(file: str) -> dict[tuple[str, str], int]:
        rows = _rows(groups, "blkio", f"blkio.throttle.{file}_recursive")
        return {(row[0], row[1]): int(row[2]) for row in rows if len(row) == 3}

    sizes = counters("io_service_bytes")
    requests = counters("io_serviced") if sizes else {}
    return {
        device: DiskCounters(
            sizes[device, "Read"], requests[device, "Read"], sizes[device, "Write"], requests[device, "Write"]
        )
        for device, kind in sizes
        if kind == "Read" and (device, kind) in requests
    }


def _disks_v2(groups: ContainerCgroups) -> dict[str, DiskCounters]:
    disks = {}
    for row in _rows(groups, "io", "io.stat"):
        # Some kernels print a device without I/O at the start of the next device's line.
        devices = [field for field in row if "=" not in field]
        values = dict(field.split("=", 1) for field in row if "=" in field)
        if "rbytes" in values:
            disks[devices[-1]] = DiskCounters(*(int(values[key]) for key in ("rbytes", "rios", "wbytes", "wios")))
    return disks


def _interfaces(init: Process) -> dict[str, InterfaceCounters]:
    with open(f"/proc/{init.pid}/net/dev", "rb") as file:
        init.check()
        rows = [line.strip().rpartition(b":") for line in islice(file, 2, 2 + _MAX_INTERFACES_READ)]
    # Nested containers add veth interfaces, which must not displace the container's own.
    rows.sort(key=lambda row: row[0].startswith(b"veth"))
    interfaces = {}
    for name, _colon, text in rows[:MAX_INTERFACES]:
        columns = text.split()
        interfaces[name.decode(errors="replace")] = InterfaceCounters(*map(int, columns[:4] + columns[8:12]))
    return interfaces


def _file_systems(init: Process, mount_points: Iterable[str]) -> Iterator[tuple[str, FileSystem]]:
    """Yield the file systems at the given paths in a container, skipping the paths that do not exist."""
    with root_of(init) as root:
        for path in mount_points:
            with suppress(OSError), root.open_path(path) as descriptor:
                space, magic = os.fstatvfs(descriptor), file_system_type(descriptor)
                sizes = (blocks * space.f_frsize for blocks in (space.f_blocks, space.f_bfree, space.f_bavail))
                yield path, FileSystem(_FILE_SYSTEMS.get(magic, hex(magic)), *sizes)
