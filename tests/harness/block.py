"""Loop-backed block devices and file systems for use as storage pool sources."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@contextmanager
def loop_device(directory: Path, size: int = 512 << 20) -> Iterator[str]:
    """Provide an empty loop device of `size` bytes, on a sparse file."""
    (directory / "disk").touch()
    os.truncate(directory / "disk", size)
    device = subprocess.check_output(["losetup", "--find", "--show", directory / "disk"], text=True).strip()
    try:
        yield device
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@contextmanager
def mounted_with_project_quotas(top: Path) -> Iterator[None]:
    """Mount an ext4 file system with project quotas on a new directory, or skip the test."""
    top.mkdir()
    with loop_device(top) as device:
        subprocess.run(["mkfs.ext4", "-q", "-I", "256", "-O", "project,quota", device], check=True)
        if subprocess.run(["mount", "-o", "prjquota", device, top]).returncode:
            pytest.skip("this kernel has no project quotas")
        try:
            yield
        finally:
            subprocess.run(["umount", "--lazy", top], check=True)


@contextmanager
def mounted_btrfs(directory: Path) -> Iterator[Path]:
    """Provide the mount point of a btrfs file system that lxd-node does not own."""
    with loop_device(directory) as device:
        (directory / "top").mkdir()
        subprocess.run(["mkfs.btrfs", "--quiet", device], check=True)
        subprocess.run(["mount", device, directory / "top"], check=True)
        try:
            yield directory / "top"
        finally:
            subprocess.run(["umount", directory / "top"], check=True)
