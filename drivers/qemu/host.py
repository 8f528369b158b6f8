"""Find QEMU, its optional parts, the guest agent and KVM on this host."""

import os
import platform
import re
import shutil
import stat
from pathlib import Path
from typing import Literal

from lxdnode.drivers import command
from lxdnode.drivers.errors import InvalidSetting

QEMU = Path("/usr/bin/qemu-system-x86_64")
KVM = Path("/dev/kvm")
_AGENT_DIRECTORIES = ("/usr/libexec/incus", "/usr/lib/incus", "/opt/incus/agent")
Hypervisor = Literal["", "emulation", "kvm"]


def hypervisor() -> Hypervisor:
    """Return the best way in which this host can run virtual machines, or "" if it cannot."""
    if platform.machine() != "x86_64" or not QEMU.exists():
        return ""
    return "kvm" if is_usable(KVM) else "emulation"


def is_usable(device: Path) -> bool:
    """Return whether QEMU could open a device. It does not run as root, and gets access through the device's group."""
    try:
        os.close(os.open(device, os.O_RDWR | os.O_CLOEXEC))
        mode = device.stat().st_mode
    except OSError:
        return False
    return bool(mode & stat.S_IRGRP and mode & stat.S_IWGRP)


async def version() -> str:
    """Return QEMU's version, such as `7.2.19`. Raises DriverError."""
    match = re.search(rb"version ([\d.]+)", await command.run(QEMU, "--version", timeout=60))
    return match[1].decode() if match else "unknown"


def find_agent() -> Path | None:
    """Return the packaged agent, or None. Incus's is preferred, because lxd-agent 5.0 loses terminal output."""
    path = os.pathsep.join([*os.get_exec_path(), *_AGENT_DIRECTORIES])
    names = ("incus-agent", f"incus-agent.linux.{os.uname().machine}", "lxd-agent")
    return next((Path(found).resolve() for name in names if (found := shutil.which(name, path=path))), None)


def has_spice() -> bool:
    """Return whether QEMU's module for SPICE is installed."""
    return any(Path("/usr/lib").glob("*-linux-gnu/qemu/ui-spice-core.so"))


def require(package: str, *paths: str | Path) -> Path:
    """Return the first of `paths` that exists, or raise InvalidSetting with the Debian package that provides it."""
    for path in map(Path, paths):
        if path.exists():
            return path
    raise InvalidSetting(f"{paths[0]} is not installed on this host. Run: apt install {package}")
