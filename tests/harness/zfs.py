"""Helpers for the tests of ZFS pools."""

import errno
import os
import subprocess
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from lxdnode.drivers.storage import archive
from lxdnode.drivers.storage.stream_format import History
from lxdnode.drivers.storage.zfs.backups import ZfsFormat
from lxdnode.drivers.storage.zfs.driver import Zfs

MIB = 1 << 20


@contextmanager
def zpool(directory: Path, name: str, *options: str, key: bool = False) -> Iterator[None]:
    """Create a zpool in a file, with options of `zpool create`. With `key`, it is encrypted with a key file."""
    file = directory / f"{name}.img"
    run("truncate", "--size=256M", file)
    if key:
        key_file = file.with_suffix(".key")
        key_file.write_bytes(os.urandom(32))
        options += ("-O", "encryption=on", "-O", "keyformat=raw", "-O", f"keylocation=file://{key_file}")
    run("zpool", "create", "-m", "none", *options, name, file)
    try:
        yield
    finally:
        run("zpool", "destroy", name)


@asynccontextmanager
async def made_in_zpool(directory: Path, name: str, *options: str, key: bool = False) -> AsyncIterator[Zfs]:
    """Yield a pool in the dataset `lxdn-NAME/pool` of a new `zpool`."""
    with zpool(directory, f"lxdn-{name}", *options, key=key):
        created = Zfs(directory, name, await Zfs(directory, name, {"source": f"lxdn-{name}/pool"}).create())
        try:
            yield created
        finally:
            await created.unmount()


@asynccontextmanager
async def made(directory: Path, name: str) -> AsyncIterator[Zfs]:
    """Yield a loop-backed pool whose zpool has a unique name."""
    created = Zfs(directory, name, {"size": "256MiB", "zfs.pool_name": f"lxdn-{name}"})
    created = Zfs(directory, name, await created.create())
    try:
        yield created
    finally:
        await created.delete()


async def receive_backup(pool: Zfs, files: list[Path], volumes: History) -> None:
    """Create volumes from an optimized backup that consists of the send streams in `files`."""

    async def accept(_name: str) -> None:
        """Validate nothing."""

    backup = files[0].with_name("backup")
    with tarfile.open(backup, "w") as tarball:
        for file, name in zip(files, volumes, strict=True):
            tarball.add(file, archive.stream_path(name))
    await ZfsFormat(pool, backup.parent).unpack(volumes, (), backup, accept)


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
