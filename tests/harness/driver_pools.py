"""Small pools of any driver, with the foreign objects that share their storage, for tests without a daemon."""

import hashlib
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.registry import find
from tests.harness.block import loop_device
from tests.harness.random_files import MIB

FILLER = Volume(Kind.CUSTOM, "default_filler", {"size": "1GiB"})
_DATA = b"someone else's data\n" * 1000


def run(*argv: str | Path, stdin: bytes = b"") -> bytes:
    """Run a command and return its output."""
    return subprocess.run(argv, input=stdin, stdout=subprocess.PIPE, check=True).stdout


@asynccontextmanager
async def created_pool(directory: Path, name: str, driver: str, config: Mapping[str, str]) -> AsyncIterator[Driver]:
    """Yield a new pool with a state directory of its own, and delete it afterwards."""
    state = directory / name
    state.mkdir(exist_ok=True)
    pool = find(driver)(state, name, await find(driver)(state, name, config).create())
    try:
        yield pool
    finally:
        if pool.is_shared and pool.is_mounted:  # A shared pool is not deleted while it has volumes.
            await pool.delete_volumes(await pool.volumes())
        await pool.delete()


@contextmanager
def mounted_file_system(directory: Path, kind: str, size: int) -> Iterator[Path]:
    """Yield the mount point of a new ext4 or btrfs file system of `size` bytes."""
    top = directory / "top"
    top.mkdir(parents=True)
    with loop_device(directory, size) as device:
        run(f"mkfs.{kind}", "-q", device)
        run("mount", device, top)
        try:
            yield top
        finally:
            run("umount", top)


@contextmanager
def encrypted_dataset(directory: Path, zpool: str) -> Iterator[str]:
    """Yield the name for a pool's dataset, below an encrypted dataset of a new zpool."""
    directory.mkdir()
    key = directory / "key"
    key.write_bytes(os.urandom(32))
    with loop_device(directory, 256 * MIB) as device:
        run("zpool", "create", "-m", "none", zpool, device)
        try:
            options = ("-o", "encryption=on", "-o", "keyformat=raw", "-o", f"keylocation=file://{key}")
            run("zfs", "create", *options, f"{zpool}/secret")
            yield f"{zpool}/secret/pool"
        finally:
            run("zpool", "destroy", zpool)


@asynccontextmanager
async def nearly_full(pool: Driver, room: int) -> AsyncIterator[None]:
    """Leave only about `room` bytes of a pool free during the block."""
    if pool.config.get("lvm.use_thinpool") == "false":  # Its volumes take all their space when they are created.
        space = await pool.resources()
        await pool.create_volume(replace(FILLER, config={"size": str(space.total - space.used - room)}))
        try:
            yield
        finally:
            await pool.delete_volume(FILLER)
        return
    file = await pool.create_volume(FILLER) / "filler"
    usage = await pool.resources()
    # A file system on a thin volume learns too late that its pool is full, so that pool is filled by its numbers.
    is_thin = pool.name == "lvm"
    most = usage.total - usage.used - room if is_thin else 2 * usage.total
    reserve = file.with_name("reserve")  # A full ZFS pool can still delete a file, but cannot truncate it.
    if not is_thin:
        reserve.write_bytes(os.urandom(room))
        await fsutil.sync(file.parent)
    block = os.urandom(MIB)
    with file.open("wb", buffering=0) as stream, suppress(OSError):
        for _number in range(most // MIB):
            stream.write(block)
    await fsutil.sync(file.parent)
    if not is_thin:
        reserve.unlink()
        await fsutil.sync(file.parent)
    try:
        yield
    finally:
        await pool.delete_volume(FILLER)


Probe = Callable[[], object]
"""Describes foreign objects: their names, their contents and whether they are active."""


def add_foreign_objects(pool: Driver) -> Probe:
    """Add objects to a pool's storage whose names are like those of our volumes, as another program might."""
    add = {"dir": _add_files, "btrfs": _add_files, "zfs": _add_datasets, "lvm": _add_logical_volumes}
    return add.get(pool.name, _add_images)(pool)


def _add_files(pool: Driver) -> Probe:
    top = Path(pool.config["source"])
    files = [top / ".snapshots/1/data", top / "containers.old/c1/data", top / "images/archive/data"]
    for file in files:
        file.parent.mkdir(parents=True)
        file.write_bytes(_DATA)
    return lambda: [file.exists() and file.read_bytes() == _DATA for file in files]


def _add_datasets(pool: Driver) -> Probe:
    base = pool.config["source"]
    datasets = [f"{base}/images/archive", f"{base}/custom/default_theirs", f"{base}/containers/.c9.fresh"]
    snapshots = [f"{datasets[0]}@{'a' * 32}", f"{datasets[1]}@replica-in.a"]
    for dataset in datasets:
        run("zfs", "create", dataset)
    run("zfs", "snapshot", *snapshots)
    return lambda: run("zfs", "get", "-Hp", "guid,mounted,written,defer_destroy", *datasets, *snapshots)


def _add_logical_volumes(pool: Driver) -> Probe:
    group = pool.config["lvm.vg_name"]
    volumes = [f"{group}/{name}" for name in ("images_archive", "custom_default_theirs", "containers_.c9.fresh")]
    thin = ("--virtualsize", "4m", "--thinpool", "LXDThinPool")
    size = ("--size", "4m") if pool.config.get("lvm.use_thinpool") == "false" else thin
    for volume in volumes:
        run("lvcreate", "--yes", *size, "--name", volume.partition("/")[2], group)
    run("lvchange", "--activate", "n", *volumes)
    return lambda: run("lvs", "--noheadings", "--options", "lv_name,lv_uuid,lv_size,lv_active,lv_tags", *volumes)


def _add_images(pool: Driver) -> Probe:
    images = [f"{pool.config['source']}/{name}" for name in ("zombie_archive", "image_archive", "backups")]
    for image in images:
        run("rbd", "import", "--no-progress", "-", image, stdin=_DATA)
    return lambda: [hashlib.sha256(run("rbd", "export", "--no-progress", image, "-")).digest() for image in images]
