"""Read the CPU topology."""

import os
from collections import defaultdict
from pathlib import Path

from lxdnode.drivers.hardware.sysfs import SYS, entries, number, suffix_number, text
from lxdnode.drivers.hardware.types import Cache, Core, Processors, Socket, Thread

_CPUS = SYS / "devices/system/cpu"


def processors() -> Processors:
    """Return the CPUs that have a topology in sysfs, grouped into sockets and cores."""
    cpus = [path.parent for path in entries(_CPUS, "cpu[0-9]*/topology")]
    packages = defaultdict(list)
    for cpu in cpus:
        packages[number(cpu / "topology/physical_package_id")].append(cpu)
    descriptions, isolated = _cpuinfo(), _isolated()
    sockets = [
        _socket(id, members, descriptions.get(members[0].name, {}), isolated)
        for id, members in sorted(packages.items())
    ]
    return Processors(os.uname().machine, sockets, len(cpus))


def _socket(id: int, cpus: list[Path], description: dict[str, str], isolated: set[int]) -> Socket:
    siblings = defaultdict(list)
    for cpu in cpus:
        siblings[number(cpu / "topology/core_id"), number(cpu / "topology/die_id")].append(cpu)
    cores = [
        Core(
            core,
            die,
            [_thread(cpu, position, isolated) for position, cpu in enumerate(members)],
            _megahertz(members[0], "scaling_cur_freq"),
        )
        for (core, die), members in sorted(siblings.items())
    ]
    return Socket(
        id,
        cores,
        name=description.get("model name") or description.get("cpu", ""),
        vendor=description.get("vendor_id", ""),
        cache=[_cache(path) for path in entries(cpus[0], "cache/index*")],
        frequency=sum(core.frequency for core in cores) // len(cores),
        frequency_minimum=_megahertz(cpus[0], "cpuinfo_min_freq"),
        frequency_turbo=_megahertz(cpus[0], "cpuinfo_max_freq"),
    )


def _thread(cpu: Path, position: int, isolated: set[int]) -> Thread:
    id, node = suffix_number(cpu), next(map(suffix_number, cpu.glob("node[0-9]*")), 0)
    return Thread(id, position, node, online=text(cpu / "online") != "0", isolated=id in isolated)


def _cache(path: Path) -> Cache:
    size = int(text(path / "size").removesuffix("K") or 0) * 1024
    return Cache(number(path / "level"), text(path / "type") or "Unknown", size)


def _megahertz(cpu: Path, attribute: str) -> int:
    return number(cpu / "cpufreq" / attribute) // 1000


def _isolated() -> set[int]:
    """Return the CPUs that the `isolcpus` kernel parameter reserves."""
    ranges = (part.split("-") for part in text(_CPUS / "isolated").split(",") if part)
    return {cpu for bounds in ranges for cpu in range(int(bounds[0]), int(bounds[-1]) + 1)}


def _cpuinfo() -> dict[str, dict[str, str]]:
    """Return the fields of /proc/cpuinfo for each CPU, by its name in sysfs."""
    blocks = (
        {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in block.splitlines())}
        for block in text(Path("/proc/cpuinfo")).split("\n\n")
    )
    return {f"cpu{block['processor']}": block for block in blocks if "processor" in block}
