"""Overlays, and a file system whose owners the kernel cannot map by a mount."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import idmap


@contextmanager
def overlay(folder: Path) -> Iterator[Path]:
    """One that is mounted below a directory for the block; skips the test where there is none to be had. Daemons that
    run already do not see it."""
    parts = [folder / name for name in ("lower", "upper", "work", "merged")]
    for part in parts:
        part.mkdir()
    options = f"lowerdir={parts[0]},upperdir={parts[1]},workdir={parts[2]}"
    done = subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, parts[3]], capture_output=True)
    if done.returncode:
        pytest.skip(f"no overlay here: {done.stderr.decode().strip()}")
    try:
        yield parts[3]
    finally:
        subprocess.run(["umount", "-l", parts[3]], check=True)


@contextmanager
def unmappable(folder: Path) -> Iterator[Path]:
    """As `overlay`. Newer kernels can map the owners of one, but not twice: there each id is mapped to itself."""
    with overlay(folder) as merged, ExitStack() as stack:
        with suppress(DriverError):  # An older kernel.
            idmap.mount(merged, merged, (idmap.Entry(True, True, 0, 0, 2**32 - 1),))
            stack.callback(subprocess.run, ["umount", "-l", str(merged)], check=True)
        yield merged
