"""Read a container's effective limits from its cgroup v1 or v2 files.

Cgroups are found by PID, because other daemons may have a container with the same name.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from lxdnode.drivers.linux.cgroup import ContainerCgroups, detect
from lxdnode.drivers.linux.process import parent
from lxdnode.drivers.lxc.config_file import PAYLOAD_PREFIX
from tests.harness.daemons import Daemon, within

_FILES = {
    "cpu": ("cpu.shares", "cpu.cfs_quota_us", "cpu.cfs_period_us", "cpu.weight", "cpu.max"),
    "cpuset": ("cpuset.cpus",),
    "memory": (
        *("memory.limit_in_bytes", "memory.soft_limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.swappiness"),
        *("memory.max", "memory.low", "memory.swap.max"),
    ),
    "blkio": ("blkio.weight",),
    "io": ("io.weight",),
    "pids": ("pids.max",),
}


def cgroups_of(daemon: Daemon, name: str) -> ContainerCgroups:
    """Return the cgroups of a running container."""
    monitor = parent(daemon.get(f"/1.0/containers/{name}/state")["pid"])
    assert monitor is not None
    return ContainerCgroups(detect(), monitor, PAYLOAD_PREFIX)


def limits_of(daemon: Daemon, name: str) -> dict[str, str]:
    """Return the content of each limit file that exists on this host."""
    groups = cgroups_of(daemon, name)
    result = {file: groups.read(controller, file) for controller, files in _FILES.items() for file in files}
    return {file: text for file, text in result.items() if text is not None}


@contextmanager
def dentry_evictor(process: int) -> Iterator[Callable[[], None]]:
    """Yield a function that evicts the dentries cached by a host process during the block, as memory pressure does."""
    layout = detect()
    top = layout.hierarchies.get("memory") or layout.unified
    assert top is not None
    own = top / f"lxd-node.test.{process}"
    own.mkdir()
    (own / "cgroup.procs").write_text(str(process))

    def forget() -> None:
        with suppress(OSError):  # Less memory than requested was reclaimed.
            if layout.version("memory") == 1:
                (own / "memory.force_empty").write_text("0")
            else:
                (own / "memory.reclaim").write_text("1G")

    def leave() -> bool:
        """Move the process and its descendants out of the cgroup, then remove it."""
        for process in (own / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (top / "cgroup.procs").write_text(process)
        own.rmdir()
        return True

    try:
        yield forget
    finally:
        within(5, f"{own} is empty", leave)
