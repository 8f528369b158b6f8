"""Read the size and usage of the memory, in total and per NUMA node."""

import re
from collections import Counter
from pathlib import Path

from lxdnode.drivers.hardware.sysfs import SYS, entries, number, suffix_number, text
from lxdnode.drivers.hardware.types import Memory, MemoryNode

_MEMINFO = Path("/proc/meminfo")
_BLOCKS = SYS / "devices/system/memory"


def usable() -> int:
    """Return the bytes of memory that processes can use, which excludes what the kernel and firmware reserve."""
    return _meminfo(_MEMINFO)["MemTotal"]


def available() -> int:
    """Return the kernel's estimate of the bytes that new processes can use without swapping."""
    return _meminfo(_MEMINFO)["MemAvailable"]


def memory() -> Memory:
    """Return the installed memory. Reserved memory counts as used, while the page cache and buffers do not."""
    info = _meminfo(_MEMINFO)
    page, total = info["Hugepagesize"], _installed(_BLOCKS) or info["MemTotal"]
    nodes = [_node(path, page) for path in entries(SYS / "devices/system/node", "node[0-9]*")]
    used = total - info["MemFree"] - info["Cached"] - info["Buffers"]
    return Memory(page, *_huge_pages(info, page), used, total, nodes)


def _node(path: Path, page: int) -> MemoryNode:
    info = _meminfo(path / "meminfo")
    total = _installed(path) or info["MemTotal"]
    return MemoryNode(suffix_number(path), *_huge_pages(info, page), info["MemUsed"], total)


def _huge_pages(info: Counter[str], page: int) -> tuple[int, int]:
    """Return the used and total bytes in huge pages."""
    return (info["HugePages_Total"] - info["HugePages_Free"]) * page, info["HugePages_Total"] * page


def _installed(directory: Path) -> int:
    """Return the bytes in the online memory blocks below a directory, or 0 on a kernel without memory hotplug."""
    blocks = sum(number(path) for path in directory.glob("memory[0-9]*/online"))
    return blocks * number(_BLOCKS / "block_size_bytes", 16)


def _meminfo(path: Path) -> Counter[str]:
    """Return the values in a meminfo file, with sizes in bytes. A missing value is 0."""
    fields = re.findall(r"(\S+): +(\d+)( kB)?", text(path))
    return Counter({name: int(value) * (1024 if unit else 1) for name, value, unit in fields})
