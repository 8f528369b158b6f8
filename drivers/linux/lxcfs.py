"""Find the lxcfs files that show each container its own memory, CPUs and uptime.

The same files are mounted as by LXD and Debian's LXC hook. lxcfs is a shared host service and is not started here.
"""

from pathlib import Path

from lxdnode.drivers.device_parts import Mount

ROOT = Path("/var/lib/lxcfs")
_SYS_CPU = "sys/devices/system/cpu"


def find() -> tuple[int, list[Mount]]:
    """Return lxcfs's device number, which changes when it restarts, and the mounts for a container.

    Blocks for as long as lxcfs hangs.

    Raises:
        OSError: lxcfs is not running.
    """
    number = (ROOT / _SYS_CPU).stat().st_dev
    names = sorted(f"proc/{path.name}" for path in (ROOT / "proc").iterdir())
    existing = [name for name in (*names, _SYS_CPU) if Path("/", name).exists()]
    return number, [Mount(ROOT / name, f"/{name}", ("bind", "optional")) for name in existing]
