"""Block devices and file systems in files, for pools to stand on."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def loop_device(directory: Path) -> Iterator[str]:
    """An empty block device."""
    (directory / "disk").touch()
    os.truncate(directory / "disk", 512 << 20)
    device = subprocess.check_output(["losetup", "--find", "--show", directory / "disk"], text=True).strip()
    try:
        yield device
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)


@contextmanager
def mounted_btrfs(directory: Path) -> Iterator[Path]:
    """The top of a btrfs that somebody else uses as well."""
    with loop_device(directory) as device:
        (directory / "top").mkdir()
        subprocess.run(["mkfs.btrfs", "--quiet", device], check=True)
        subprocess.run(["mount", device, directory / "top"], check=True)
        try:
            yield directory / "top"
        finally:
            subprocess.run(["umount", directory / "top"], check=True)
