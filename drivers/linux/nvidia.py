"""Locate the LXC hook and `nvidia-container-cli`, which pass NVIDIA driver files into containers."""

import os
import shutil
from pathlib import Path

from lxdnode.drivers.errors import DriverError

_HOOKS_DIRECTORY = Path("/usr/share/lxc/hooks")
ENVIRONMENT = {"NVIDIA_VISIBLE_DEVICES": "none", "NVIDIA_DRIVER_CAPABILITIES": "compute,utility"}
"""Environment for the hook. It passes only the driver files; GPUs are added as `gpu` devices."""


def find_hook() -> Path:
    """Return the path of LXC's NVIDIA hook, in $LXD_LXC_HOOK or the default hook directory.

    Raises:
        DriverError: The hook or `nvidia-container-cli` is not installed.
    """
    hook = Path(os.environ.get("LXD_LXC_HOOK") or _HOOKS_DIRECTORY, "nvidia")
    if not hook.exists():
        raise DriverError("The NVIDIA LXC hook couldn't be found: nvidia.runtime requires liblxc's nvidia hook")
    if shutil.which("nvidia-container-cli") is None:
        raise DriverError("The NVIDIA container tools couldn't be found: install nvidia-container-cli")
    return hook
