"""Build the result of sysinfo(2) for a container, from its cgroups.

This module reads the files itself, because `linux/cgroup.py` imports trio, which would slow down each fork.
"""

import ctypes
import os
import struct
import time
from contextlib import suppress
from pathlib import Path

_NATIVE = struct.Struct("@l3L6LH2LI8x")
"""`struct sysinfo`: uptime, loads, six sizes, processes, two sizes of high memory, and the unit of all sizes."""
_LAYOUT_64 = struct.Struct("=q3Q6QH6x2QI4x")
_LAYOUT_32 = struct.Struct("=i3I6IH2x2II8x")
_CGROUPS = Path("/sys/fs/cgroup")
_libc = ctypes.CDLL(None)


def build(cgroup: str, monitor: int, *, is_64_bit: bool) -> bytes:
    """Return a `struct sysinfo`. The load averages, and figures that no controller provides, are the host's.

    Args:
        cgroup: The name of the container's cgroups.
        monitor: The PID of its liblxc monitor. A reboot replaces that too.
    """
    buffer = ctypes.create_string_buffer(_NATIVE.size)
    _libc.sysinfo(buffer)
    host = _NATIVE.unpack(buffer.raw)
    sizes = [size * host[-1] for size in host[4:10]]
    processes = host[10]
    for group in _directories(cgroup, monitor):
        sizes = _sizes(group, sizes)
        processes = min(_number(group / "pids.current", processes), 0xFFFF)
    started = int(Path(f"/proc/{monitor}/stat").read_bytes().rpartition(b")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")
    uptime = int(time.clock_gettime(time.CLOCK_BOOTTIME) - started) + 1  # The kernel also rounds up.
    unit = 1 if is_64_bit or max(sizes) < 1 << 32 else 4096
    layout = _LAYOUT_64 if is_64_bit else _LAYOUT_32
    return layout.pack(uptime, *host[1:4], *(size // unit for size in sizes), processes, 0, 0, unit)


def _sizes(group: Path, host: list[int]) -> list[int]:
    """Return the bytes of total, free, shared and buffer memory, and of total and free swap, given the host's."""
    try:
        stat = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
    except FileNotFoundError:
        return host
    if "total_shmem" in stat:  # cgroup v1, which limits the sum of memory and swap.
        total = min(_number(group / "memory.limit_in_bytes", host[0]), host[0])
        used = _number(group / "memory.usage_in_bytes", 0)
        shared = int(stat["total_shmem"])
        swap = _number(group / "memory.memsw.limit_in_bytes", total + host[4]) - total
        swapped = int(stat.get("total_swap", 0))
    else:
        total = min(_number(group / "memory.max", host[0]), host[0])
        used = _number(group / "memory.current", 0)
        shared = int(stat["shmem"])
        swap = _number(group / "memory.swap.max", host[4])
        swapped = _number(group / "memory.swap.current", 0)
    swap = max(min(swap, host[4]), 0)
    return [total, max(total - used, 0), shared, 0, swap, max(swap - swapped, 0)]


def _directories(cgroup: str, monitor: int) -> set[Path]:
    """Return a container's cgroup in each hierarchy. They need not be at the top, but the monitor has them open."""
    opened = set()
    for descriptor in Path(f"/proc/{monitor}/fd").iterdir():
        with suppress(FileNotFoundError):
            opened.add(descriptor.readlink())
    # The monitor also has the container's devpts open, which container root can move to any path.
    return {path for path in opened if path.name == cgroup and path.is_relative_to(_CGROUPS)}


def _number(file: Path, default: int) -> int:
    """Return the number in a cgroup file, or `default` if the file is missing or says `max`."""
    with suppress(FileNotFoundError, ValueError):
        return int(file.read_bytes())
    return default
