"""Read the host's CPU topology and memory size from /proc and /sys."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

_CPUINFO = Path("/proc/cpuinfo")
_SYS_CPU = Path("/sys/devices/system/cpu")


@dataclass(frozen=True)
class Socket:
    """A CPU socket. `frequency` and `turbo` are in MHz. Unknown values are 0 or empty."""

    cores: int
    threads: int
    frequency: int = 0
    turbo: int = 0
    vendor: str = ""
    model: str = ""


def sockets() -> list[Socket]:
    """Return the sockets of the online CPUs."""
    chips: dict[str, list[Mapping[str, str]]] = {}
    for block in _CPUINFO.read_text().strip().split("\n\n"):
        fields = {
            name.strip(): value.strip() for name, _, value in (line.partition(":") for line in block.splitlines())
        }
        if "processor" in fields:
            chips.setdefault(_topology(fields["processor"], "physical_package_id"), []).append(fields)
    return [_socket(threads) for _, threads in sorted(chips.items())]


def _socket(threads: list[Mapping[str, str]]) -> Socket:
    first = threads[0]
    return Socket(
        cores=len({_topology(thread["processor"], "core_cpus_list") for thread in threads}),
        threads=len(threads),
        frequency=round(max(float(thread.get("cpu MHz", 0)) for thread in threads)),
        turbo=round(max(_turbo(thread["processor"]) for thread in threads)),
        vendor=first.get("vendor_id", ""),
        model=first.get("model name", ""),
    )


def _topology(processor: str, name: str) -> str:
    return (_SYS_CPU / f"cpu{processor}" / "topology" / name).read_text().strip()


def _turbo(processor: str) -> float:
    """Return a CPU's maximum frequency in MHz, or 0 if unknown."""
    path = _SYS_CPU / f"cpu{processor}" / "cpufreq" / "cpuinfo_max_freq"
    return int(path.read_text()) / 1000 if path.exists() else 0


def memory() -> int:
    """Return the host's total memory in bytes."""
    return _meminfo()["MemTotal"]


def memory_usage() -> tuple[int, int]:
    """Return the host's used and total memory in bytes. Page cache and buffers do not count as used."""
    meminfo = _meminfo()
    return meminfo["MemTotal"] - meminfo["MemFree"] - meminfo["Cached"] - meminfo["Buffers"], meminfo["MemTotal"]


def _meminfo() -> dict[str, int]:
    """Return the sizes in /proc/meminfo, in bytes."""
    lines = (line.split() for line in Path("/proc/meminfo").read_text().splitlines())
    return {fields[0].rstrip(":"): int(fields[1]) * 1024 for fields in lines if fields[2:] == ["kB"]}
