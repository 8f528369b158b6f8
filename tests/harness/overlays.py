"""Overlay mounts, including one that does not support ID-mapped mounts."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import idmap


@contextmanager
def overlay(folder: Path) -> Iterator[Path]:
    """Mount an overlay below `folder` during the block, or skip the test if that fails.

    Daemons that are already running do not see the mount.
    """
    parts = [folder / name for name in ("lower", "upper", "work", "merged")]
    for part in parts:
        part.mkdir()
    options = f"lowerdir={parts[0]},upperdir={parts[1]},workdir={parts[2]}"
    done = subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, parts[3]], capture_output=True)
    if done.returncode:
        pytest.skip(f"this kernel cannot mount an overlay here: {done.stderr.decode().strip()}")
    try:
        yield parts[3]
    finally:
        subprocess.run(["umount", "-l", parts[3]], check=True)


@contextmanager
def unmappable(folder: Path) -> Iterator[Path]:
    """Mount an overlay that cannot be ID-mapped.

    Newer kernels can ID-map an overlay, but only once, so an identity mapping is applied first.
    """
    with overlay(folder) as merged, ExitStack() as stack:
        with suppress(DriverError):  # Older kernels cannot ID-map an overlay at all.
            idmap.mount(merged, merged, (idmap.IdMapEntry(True, True, 0, 0, 2**32 - 1),))
            stack.callback(subprocess.run, ["umount", "-l", str(merged)], check=True)
        yield merged
