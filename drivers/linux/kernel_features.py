"""Detect the optional kernel features that LXD lists in `GET /1.0`, without starting a process."""

import os
import re
from pathlib import Path

from lxdnode.drivers.hardware.sysfs import text
from lxdnode.drivers.linux import mount_api


def detect() -> dict[str, bool]:
    """Return whether the kernel has each feature.

    Features that are not configurable, and can only be tried in a new namespace, are derived from the kernel version.
    """
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    has_listener = "user_notif" in text(Path("/proc/sys/kernel/seccomp/actions_avail")).split()
    return {
        "idmapped_mounts": mount_api.has_mount_setattr(),
        "netnsid_getifaddrs": version >= (4, 20),
        "seccomp_listener": has_listener,
        "seccomp_listener_continue": has_listener and version >= (5, 5),
        "shiftfs": "shiftfs" in text(Path("/proc/filesystems")).split(),
        "uevent_injection": version >= (4, 17),
        "unpriv_fscaps": version >= (4, 14),
    }
