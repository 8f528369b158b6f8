"""Skip storage tests when the host lacks a required feature."""

import shutil
import subprocess

import pytest


def require_thin_pools() -> None:
    """Skip the test if the kernel does not support LVM thin pools."""
    if subprocess.run(["modprobe", "dm_thin_pool"], capture_output=True).returncode:
        pytest.skip("this kernel has no thin pools")


def require_zfs() -> None:
    """Skip the test if ZFS is unavailable."""
    if not shutil.which("zfs") or subprocess.run(["modprobe", "zfs"], capture_output=True).returncode:
        pytest.skip("this host has no ZFS")


def require_ceph_tools() -> None:
    """Skip the test if the Ceph daemons are not installed."""
    if not shutil.which("ceph-osd"):
        pytest.skip("this host has no Ceph")


def require_ceph() -> None:
    """Skip the test if the Ceph daemons or the rbd kernel module are unavailable."""
    require_ceph_tools()
    if subprocess.run(["modprobe", "rbd"], capture_output=True).returncode:
        pytest.skip("this kernel has no rbd")


def has_module(name: str) -> bool:
    """Return whether a kernel module can be loaded."""
    try:
        return subprocess.run(["modprobe", "--dry-run", name], capture_output=True).returncode == 0
    except FileNotFoundError:
        return False
