"""Translate LXD's `limits.*` keys into cgroup v1 or v2 settings, and balance containers across CPUs.

The functions only compute the settings. Callers write them. TCP buffers are unlimited on cgroup v1, because child
cgroups do not inherit `memory.kmem.tcp.limit_in_bytes`.
"""

import socket
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.config import is_false, parse_integer, parse_size
from lxdnode.drivers.hardware import memory as host_memory
from lxdnode.drivers.linux.cgroup import Layout, Setting

Allowance = tuple[int, int] | int
"""A CPU allowance: (quota, period) in milliseconds, or a percentage."""
HARMLESS_RLIMITS = frozenset(
    "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rttime sigpending stack".split()
)
"""All resource limits except `rtprio`, which LXC also accepts by number. Real-time processes can monopolize all CPUs
regardless of `limits.cpu` and similar keys.
"""
HUGE_PAGE_SIZES = ("64KB", "1MB", "2MB", "1GB")
"""The page sizes of `limits.hugepages.*`, named as in the cgroup files. Their units are binary."""
_MAX_PRIORITY = 10
_DEFAULT_SHARES = 1024


def cpu_time(layout: Layout, allowance: Allowance | None, priority: str) -> list[Setting]:
    """Return the cgroup settings for `limits.cpu.allowance` and `limits.cpu.priority`. Unset gives kernel defaults."""
    lower = _MAX_PRIORITY - (parse_integer(priority) if priority else _MAX_PRIORITY)
    shares, quota, period = _DEFAULT_SHARES - lower, -1, 100_000
    if isinstance(allowance, tuple):
        quota, period = allowance[0] * 1000, allowance[1] * 1000
    elif allowance is not None:
        shares = 10 * allowance + 24 - lower
    if layout.version("cpu") == 1:
        return [
            Setting("cpu", "cpu.shares", str(max(shares, 0))),
            Setting("cpu", "cpu.cfs_period_us", str(period)),
            Setting("cpu", "cpu.cfs_quota_us", str(quota)),
        ]
    return [
        Setting("cpu", "cpu.weight", str(min(max(1, round(shares * 100 / _DEFAULT_SHARES)), 10_000))),
        Setting("cpu", "cpu.max", f"{quota if quota >= 0 else 'max'} {period}"),
    ]


def cpus(chosen: str) -> list[Setting]:
    """Return the cgroup setting that pins a container to a CPU list such as `0-1,4`."""
    return [Setting("cpuset", "cpuset.cpus", chosen)]


def processes(limit: str) -> list[Setting]:
    """Return the cgroup setting for `limits.processes`, using the default limit if the key is unset."""
    return [Setting("pids", "pids.max", limit or str(default_process_limit()))]


def huge_pages(layout: Layout, page: str, limit: str) -> list[Setting]:
    """Return the cgroup settings for `limits.hugepages.PAGE`, or none if the host has no such pages or controller.

    Reservations are limited too, so that mmap fails instead of a later page fault, which would kill the process.
    """
    kilobytes = parse_size(f"{page[:-1]}iB") // 1024
    if not layout.version("hugetlb") or not Path(f"/sys/kernel/mm/hugepages/hugepages-{kilobytes}kB").exists():
        return []
    file, unlimited = ("limit_in_bytes", "-1") if layout.version("hugetlb") == 1 else ("max", "max")
    value = str(parse_size(limit)) if limit else unlimited
    return [Setting("hugetlb", f"hugetlb.{page}.{name}", value) for name in (file, f"rsvd.{file}")]


def default_process_limit() -> int:
    """Return the default process limit: a quarter of the host's maximum.

    If a container used up all PIDs, neither the daemon nor an administrator could stop it.
    """
    return min(int(Path("/proc/sys/kernel", name).read_text()) for name in ("pid_max", "threads-max")) // 4


def disk_weight(layout: Layout, priority: str) -> list[Setting]:
    """Return the cgroup setting for `limits.disk.priority`.

    Unset gives the kernel's default: priority 5 in cgroup v1, 1 in v2. Returns no setting if the I/O scheduler has no
    weights (v1 without BFQ).
    """
    if layout.version("blkio") == 1:
        weight = str(max(parse_integer(priority or "5") * 100, 10))
        return [Setting("blkio", "blkio.weight", weight)] if layout.has("blkio", "blkio.weight") else []
    return [Setting("io", "io.weight", str(max(parse_integer(priority or "1") * 100, 10)))]


@dataclass(frozen=True)
class Rates:
    """Disk I/O limits: `read` and `write` in bytes per second, `reads` and `writes` in IOPS. 0 means unlimited."""

    read: int = 0
    write: int = 0
    reads: int = 0
    writes: int = 0


def parse_rates(read: str, write: str, both: str) -> Rates:
    """Parse a disk's `limits.read`, `limits.write` and `limits.max`. The last overrides the other two."""
    parsed = [_parse_rate(both or value) for value in (read, write)]
    return Rates(parsed[0][0], parsed[1][0], parsed[0][1], parsed[1][1])


def _parse_rate(value: str) -> tuple[int, int]:
    """Parse one I/O limit into (bytes per second, IOPS)."""
    if value.endswith("iops"):
        return 0, parse_integer(value.removesuffix("iops"))
    return parse_size(value), 0


def disk_rates(layout: Layout, rates: Mapping[str, Sequence[Rates]]) -> list[Setting]:
    """Return the cgroup I/O settings for block devices.

    Args:
        rates: For each block device (`8:0`), the limits of all disks on it. They are averaged, as in LXD.
    """
    settings: list[Setting] = []
    for device, device_rates in sorted(rates.items()):
        means = {
            name: _mean(getattr(stat_result, name) for stat_result in device_rates)
            for name in ("read", "write", "reads", "writes")
        }
        if layout.version("blkio") == 1:
            settings += [Setting("blkio", f"blkio.throttle.{_V1[name]}", f"{device} {n}") for name, n in means.items()]
        else:
            fields = " ".join(f"{_V2[name]}={n or 'max'}" for name, n in means.items())
            settings.append(Setting("io", "io.max", f"{device} {fields}"))
    return settings


_V1 = {
    "read": "read_bps_device",
    "write": "write_bps_device",
    "reads": "read_iops_device",
    "writes": "write_iops_device",
}
_V2 = {"read": "rbps", "write": "wbps", "reads": "riops", "writes": "wiops"}


def _mean(values: Iterable[int]) -> int:
    given = [value for value in values if value]
    return sum(given) // len(given) if given else 0


def network_priority(layout: Layout, priority: str) -> list[Setting]:
    """Return the cgroup settings that apply `limits.network.priority` to every host interface.

    The list is empty if the host lacks the net_prio controller.
    """
    if layout.version("net_prio") != 1:
        return []
    names = sorted(name for _, name in socket.if_nameindex())
    return [Setting("net_prio", "net_prio.ifpriomap", f"{name} {priority or 0}") for name in names]


def memory_size(limit: str) -> int | None:
    """Convert `limits.memory` to bytes, or return None if it is unset.

    A percentage refers to the host's total memory. LXD grants 2.4% less because it reads MemTotal's kB as 1000 bytes;
    that is not reproduced.
    """
    if not limit:
        return None
    return host_memory.usable() * parse_integer(limit[:-1]) // 100 if limit.endswith("%") else parse_size(limit)


def swappiness() -> int:
    """Return the host's `vm.swappiness`, which is the default for v1 cgroups."""
    return int(Path("/proc/sys/vm/swappiness").read_text())


def memory(
    layout: Layout, limit: int | None, soft: bool, swap: str, swap_priority: str, swappiness: int
) -> list[Setting]:
    """Return the cgroup settings for the `limits.memory*` keys, in an order that the kernel always accepts.

    Args:
        swappiness: The host's swappiness, used if `swap_priority` is unset.
    """
    if layout.version("memory") == 1:
        return _memory_v1(layout, limit, soft, swap, swap_priority, swappiness)
    hard = str(limit) if limit is not None and not soft else "max"
    return [
        # Under memory pressure, the kernel first reclaims what exceeds memory.low, as with the soft limit of v1.
        Setting("memory", "memory.low", str(limit) if limit is not None and soft else "0"),
        # memory.high is not used, because it stalls a container even on an idle host.
        Setting("memory", "memory.max", hard),
        # cgroup v2 accounts swap separately. Approximate LXD's combined limit by allowing as much swap as memory.
        Setting("memory", "memory.swap.max", "0" if is_false(swap) else hard),
    ]


def _memory_v1(
    layout: Layout, limit: int | None, soft: bool, swap: str, swap_priority: str, swappiness: int
) -> list[Setting]:
    counts_swap = layout.has("memory", "memory.memsw.limit_in_bytes")
    hard = limit is not None and not soft
    settings = [Setting("memory", "memory.memsw.limit_in_bytes", "-1")] if counts_swap else []
    settings.append(Setting("memory", "memory.limit_in_bytes", str(limit) if hard else "-1"))
    if hard and counts_swap and not is_false(swap):
        settings.append(Setting("memory", "memory.memsw.limit_in_bytes", str(limit)))
    low = "-1" if limit is None else str(limit if soft else limit * 9 // 10)
    settings.append(Setting("memory", "memory.soft_limit_in_bytes", low))
    if is_false(swap):
        swappiness = 0
    elif swap_priority:
        swappiness = 50 + parse_integer(swap_priority)
    return [*settings, Setting("memory", "memory.swappiness", str(swappiness))]


def parse_cpus(text: str) -> set[int]:
    """Parse a CPU list such as `0-3,5`, or raise `ValueError`."""
    return {number for numbers in _ranges(text) for number in numbers}


def _ranges(text: str) -> Iterator[range]:
    for part in filter(None, text.strip().split(",")):
        first, dash, last = part.partition("-")
        yield range(int(first), int(last if dash else first) + 1)


def render_cpus(chosen: set[int]) -> str:
    """Format a set of CPUs as a cpuset list such as `0,1,10`."""
    return ",".join(map(str, sorted(chosen)))


def usable_cpus(layout: Layout) -> set[int]:
    """Return the CPUs available to containers: those of the root cgroup, minus isolated CPUs."""
    mount = layout.hierarchies.get("cpuset") or layout.unified
    isolated = _read_cpus(Path("/sys/devices/system/cpu/isolated"))
    for name in ("cpuset.effective_cpus", "cpuset.cpus.effective", "cpuset.cpus"):
        if mount and (cpus := _read_cpus(mount / name)):
            return cpus - isolated
    return _read_cpus(Path("/sys/devices/system/cpu/online")) - isolated


def _read_cpus(path: Path) -> set[int]:
    return parse_cpus(path.read_text()) if path.exists() else set()


def pinned_cpus(limit: str, available: set[int]) -> set[int] | None:
    """Return the available CPUs that `limits.cpu` lists, or None if it is a count, unset or invalid.

    Ranges are not expanded, because they may be huge.
    """
    if not limit or limit.isdigit():
        return None
    try:
        named = list(_ranges(limit))
    except ValueError:
        return None
    return {cpu for cpu in available if any(cpu in numbers for numbers in named)}


def balance_cpus(limits: Mapping[str, str], available: set[int]) -> dict[str, set[int]]:
    """Assign CPUs to containers according to their `limits.cpu`.

    A list pins those CPUs, a count takes the least used CPUs (pinned use included), and an unset limit takes all.

    Args:
        limits: The limit of each container, such as `{"c1": "2", "c2": "0-1", "c3": ""}`.
    """
    chosen: dict[str, set[int]] = {}
    use: Counter[int] = Counter()
    for name, limit in limits.items():
        named = pinned_cpus(limit, available)
        if named is not None:
            chosen[name] = named or available
            use.update(chosen[name])
    for name, limit in sorted(limits.items()):
        if name in chosen:
            continue
        count = int(limit) if limit.isdigit() and int(limit) else len(available)
        chosen[name] = set(sorted(available, key=lambda cpu: (use[cpu], cpu))[:count])
        if len(chosen[name]) < len(available):
            use.update(chosen[name])
    return chosen
