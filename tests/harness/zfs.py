"""Helpers for the tests of ZFS quotas and restores."""

import errno
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from lxdnode.drivers.storage.zfs.driver import Zfs

MIB = 1 << 20


@asynccontextmanager
async def made(directory: Path, name: str) -> AsyncIterator[Zfs]:
    """Yield a loop-backed pool whose zpool has a unique name."""
    created = Zfs(directory, name, {"size": "256MiB", "zfs.pool_name": f"lxdn-{name}"})
    created = Zfs(directory, name, await created.create())
    try:
        yield created
    finally:
        await created.delete()


def run(*arguments: str | Path) -> list[str]:
    """Run a command and return its output lines."""
    return subprocess.run(arguments, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def number(dataset: str, name: str) -> int:
    """Return a numeric property of a dataset."""
    return int(run("zfs", "get", "-Hpo", "value", name, dataset)[0])


def fill(file: Path, most: int = 32) -> float:
    """Write incompressible data until the quota is exceeded or `most` MiB are written, and return the MiB written."""
    written = 0
    try:
        with file.open("wb", buffering=0) as stream:
            while written < most * MIB:
                written += stream.write(os.urandom(MIB // 2))
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise
    run("zpool", "sync")
    return written / MIB


def assert_room(directory: Path, expected: int) -> None:
    """Assert that writing to a volume fails after `expected` MiB, give or take one."""
    written = fill(directory / "probe")
    (directory / "probe").unlink(missing_ok=True)
    run("zpool", "sync")
    assert abs(written - expected) <= 1, f"{written} MiB fit, instead of {expected}"
