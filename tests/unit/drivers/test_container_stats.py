"""Container statistics from the files of cgroup v1 and v2, whichever of them this host has."""

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lxdnode.drivers.linux import container_stats
from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout

MIB = 2**20
V1 = {
    "cpuacct.usage_all": "cpu user system\n0 1500000000 250000000\n99999 0 0\n",
    "memory.stat": f"cache 1\ntotal_cache {2 * MIB}\ntotal_rss 7\ntotal_active_anon 3\ntotal_active_file 4\n"
    "total_swap 5\n",
    "memory.limit_in_bytes": f"{16 * MIB}\n",
    "memory.usage_in_bytes": f"{6 * MIB}\n",
    "blkio.throttle.io_service_bytes_recursive": "8:0 Read 4096\n8:0 Write 8192\n8:0 Total 12288\nTotal 12288\n",
    "blkio.throttle.io_serviced_recursive": "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n",
    "pids.current": "9\n",
}
V2 = {
    "cpu.stat": "usage_usec 1750000\nuser_usec 1500000\nsystem_usec 250000\n",
    "memory.stat": f"anon 7\nfile {2 * MIB}\nactive_anon 3\nactive_file 4\n",
    "memory.max": f"{16 * MIB}\n",
    "memory.current": f"{6 * MIB}\n",
    "memory.swap.current": "5\n",
    "io.stat": "7:0 8:0 rbytes=4096 wbytes=8192 rios=1 wios=2 dbytes=0 dios=0\n7:1 \n",
    "pids.current": "9\n",
}


def read(mount: Path, version: int, files: dict[str, str]) -> container_stats.Stats:
    """Read the statistics of this process, with a directory of `files` as its cgroup."""
    layout = Layout(dict.fromkeys(("cpuacct", "memory", "blkio", "pids"), mount), None, frozenset())
    if version == 2:
        layout = Layout({}, mount, frozenset({"cpu", "memory", "io", "pids"}))
    (group := mount / "payload.web").mkdir()
    for name, text in files.items():
        (group / name).write_text(text)
    descriptor = os.open(group, os.O_RDONLY)
    try:
        groups = ContainerCgroups(layout, os.getpid(), "payload.")
    finally:
        os.close(descriptor)
    init = cast(Any, SimpleNamespace(pid=os.getpid(), check=lambda: None))
    return container_stats.read(init, groups, layout, ["/", "/missing"])


@pytest.mark.parametrize(("version", "files"), [(1, V1), (2, V2)])
def test_both_versions_give_the_same_figures(tmp_path: Path, version: int, files: dict[str, str]) -> None:
    stats = read(tmp_path, version, files)
    assert stats.cpus == {0: (1.5, 0.25)}
    assert stats.disks == {"8:0": (4096, 1, 8192, 2)}
    assert stats.processes == 9
    assert {name: size for name, size in stats.memory.items() if size} == {
        "Active_anon": 3,
        "Active_file": 4,
        "Active": 7,
        "Cached": 2 * MIB,
        "RSS": 7,
        "Swap": 5,
        "MemTotal": 16 * MIB,
        "MemFree": 10 * MIB,
        "MemAvailable": 12 * MIB,
    }
    assert list(stats.file_systems) == ["/"]


def test_unlimited_memory_is_that_of_the_host(tmp_path: Path) -> None:
    stats = read(tmp_path, 2, V2 | {"memory.max": "max\n"})
    assert stats.memory["MemTotal"] == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("version", [1, 2])
def test_missing_controllers_are_left_out(tmp_path: Path, version: int) -> None:
    stats = read(tmp_path, version, {})
    assert (stats.cpus, stats.memory, stats.disks) == ({}, {}, {})
