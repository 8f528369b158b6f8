"""Read and write the ZFS send streams of LXD's optimized backups and migrations.

They hold one dataset at each of its snapshots: a full stream followed by incremental ones. This module validates
the streams and converts that snapshot chain into this driver's clones.

An export builds the chain with rsync, so a changed file is included in full. Rejected: our origin snapshots, which form
no chain after a restore, copy or plain import.
"""

import re
import struct
import subprocess
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, fsutil, tar_transfer
from lxdnode.drivers.storage.base import Freezer
from lxdnode.drivers.storage.stream_format import (
    Consumer,
    Fetch,
    Fits,
    History,
    Stream,
    StreamFormat,
    Subvolume,
    Validate,
    member_name,
    write_backup_yaml,
)
from lxdnode.drivers.storage.zfs.cli import send_command, zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets
from lxdnode.drivers.storage.zfs.driver import Zfs, dataset_name
from lxdnode.drivers.storage.zfs.ownership import MARK, MARKED
from lxdnode.drivers.storage.zfs.streams import temporary_volume

_HEADER = struct.Struct("=8xQQ8xIIQQ")
"""Stream header: magic number, version flags, dataset type, flags, and the GUIDs of its snapshot and of its base."""
_MAGIC, _FILE_SYSTEM, _CLONE = 0x2F5BACBAC, 2, 1
_STREAM_TYPE_MASK, _SINGLE = 3, 1
_SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,100}")
"""The snapshot names that can be part of the name of a ZFS snapshot."""


class ZfsFormat(StreamFormat):
    """ZFS send streams, which the kernel receives without validating the file system in them."""

    needs_trust = True

    @property
    def _datasets(self) -> Datasets:
        if not isinstance(self._pool, Zfs):
            raise DriverError(
                f'The backup contains ZFS send streams, but storage pool "{self._pool.pool}" is not a ZFS pool. '
                "Select a ZFS pool, or export it again without --optimized-storage"
            )
        return self._pool.datasets

    def can_migrate(self, snapshots: Iterable[str]) -> bool:
        return all(map(_SNAPSHOT_NAME.fullmatch, snapshots))

    @asynccontextmanager
    async def sending(
        self, volumes: History, fits: Fits, freezer: Freezer | None = None, description: bytes = b""
    ) -> AsyncIterator[list[Stream]]:
        pool = self._pool
        copies = {name: temporary_volume() for name in volumes}
        chain = next(iter(copies.values()))
        taken: list[str] = []

        async def prepare(name: str) -> list[str]:
            """Give the first copy the files of the next one, and return the command that sends the difference."""
            if taken:
                async with pool.mounted(copies[name]) as source, pool.mounted(chain) as target:
                    await fsutil.restore(source, target)
            # After a migration, LXD keeps only the ZFS snapshots that are named like its own.
            label = f"snapshot-{name}" if self.can_migrate([name]) else uuid.uuid4().hex
            snapshot = f"{self._datasets.path(dataset_name(chain))}@{label}"
            await zfs("snapshot", *MARKED, snapshot)
            base = taken[-1] if taken else ""
            taken.append(snapshot)
            return send_command(snapshot, base)

        async def read(name: str) -> AsyncGenerator[bytes, None]:
            argv = await prepare(name)
            async with command.running(*argv, name=f"sending {volumes[name]}", stdout=subprocess.PIPE) as process:
                async for block in tar_transfer.blocks(process):
                    yield bytes(block)

        async def save(name: str, file: Path) -> None:
            with archive.open_private(file) as descriptor:
                await command.run(*await prepare(name), stdout=descriptor)

        await pool.copy_volumes(list(volumes.values()), list(copies.values()), freezer=freezer)
        try:
            if description:
                async with pool.mounted(copies[""]) as path:
                    await write_backup_yaml(path, description)
            yield [Stream(Subvolume("/", name), partial(read, name), partial(save, name)) for name in volumes]
        finally:
            with trio.CancelScope(shield=True):
                await pool.delete_volumes(list(copies.values()))

    async def receive(self, volumes: History, listed: Sequence[Subvolume], fetch: Fetch, validate: Validate) -> None:
        datasets = self._datasets
        chain = dataset_name(temporary_volume())
        snapshots = {name: f"{datasets.path(chain)}@{uuid.uuid4().hex}" for name in volumes}
        base = 0

        async def receive_one(name: str, blocks: AsyncIterator[bytes]) -> None:
            nonlocal base
            base = await _receive(blocks, str(volumes[name]), snapshots[name], base)

        try:
            for name, volume in volumes.items():
                await fetch(Subvolume("/", name), partial(receive_one, name))
                await datasets.clone_snapshot(snapshots[name], dataset_name(volume))
            await datasets.release_snapshots(snapshots.values())
        finally:
            with trio.CancelScope(shield=True):
                await datasets.delete(chain)
        if len(volumes) > 1:
            await self._pool.exempt_snapshots(volumes[""])
        for name, volume in volumes.items():
            await self._pool.activate(volume)
            await validate(name)

    async def unpack(self, volumes: History, nested: Sequence[Subvolume], tarball: Path, validate: Validate) -> None:
        async def fetch(subvolume: Subvolume, consume: Consumer) -> None:
            async with aclosing(archive.stream_member(tarball, member_name(volumes, subvolume))) as blocks:
                await consume(blocks)

        await self.receive(volumes, (), fetch, validate)


async def _receive(blocks: AsyncIterator[bytes], member: str, snapshot: str, base: int) -> int:
    head = b""
    while len(head) < _HEADER.size and (block := await anext(blocks, b"")):
        head += block
    identity = _check(head, member, base)
    argv = ("zfs", "receive", "-u", *MARKED, snapshot)
    async with (
        command.running(*argv, name=f"receiving {member}", stdin=subprocess.PIPE) as process,
        aclosing(tar_transfer.prepend(head, blocks)) as receiver,
    ):
        await tar_transfer.feed(process, receiver)
    await zfs("set", MARK, snapshot)  # `zfs receive` has marked only the dataset.
    return identity


def _check(head: bytes, member: str, base: int) -> int:
    """Validate the header of an untrusted ZFS stream and return its snapshot's GUID.

    Only a plain file system stream whose base has the GUID `base` (0 for a full stream) is accepted. A replication
    stream could set properties (mountpoint, sharenfs) and add datasets, a zvol would become a host device, and another
    base would be searched in the entire zpool.

    Raises:
        DriverError: The stream is of any other kind.
    """
    magic, form, kind, flags, identity, follows = _HEADER.unpack_from(head.ljust(_HEADER.size))
    if (magic, form & _STREAM_TYPE_MASK, kind, flags & _CLONE, follows) != (_MAGIC, _SINGLE, _FILE_SYSTEM, 0, base):
        raise DriverError(
            f"Cannot receive {member}: the stream is not a plain ZFS stream based on the previous one. Export again "
            "without --optimized-storage, or copy with backups.trusted unset"
        )
    return int(identity)
