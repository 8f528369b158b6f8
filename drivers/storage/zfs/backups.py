"""Read and write the ZFS send streams of LXD's optimized backups and migrations.

They hold one dataset at each of its snapshots: a full stream followed by incremental ones. This module validates
the streams and converts that snapshot chain into this driver's clones.

Another lxd-node server gets the ZFS snapshots that our clones were made from, so that both sides have the same GUIDs
for a later refresh. Those snapshots have names that LXD would not keep, and may form no chain after a restore, copy or
import. The chain is then built with rsync, so a changed file is included in full.
"""

import re
import struct
import subprocess
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, fsutil, tar_transfer
from lxdnode.drivers.storage.base import Freezer, Volume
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
from lxdnode.drivers.storage.zfs.cli import dataset_of, send_command, zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets, Origin
from lxdnode.drivers.storage.zfs.driver import Zfs, dataset_name
from lxdnode.drivers.storage.zfs.ownership import MARK, MARKED
from lxdnode.drivers.storage.zfs.streams import is_ancestor, temporary_volume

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
        self,
        volumes: History,
        fits: Fits,
        freezer: Freezer | None = None,
        description: bytes = b"",
        *,
        base: Volume | None = None,
        keeps_ids: bool = False,
    ) -> AsyncIterator[list[Stream]]:
        pool = self._pool
        copies = {name: temporary_volume() for name in volumes}
        sources = [base, *volumes.values()] if base else list(volumes.values())
        clones = [temporary_volume(), *copies.values()] if base else list(copies.values())
        chain = clones[0]
        start = (await self._origin(base)).snapshot if base else ""
        sent = [start]

        async def extend_chain(name: str) -> str:
            """Give the first clone the files of the next volume, and return a new ZFS snapshot of them."""
            if copies[name] != chain:
                async with pool.mounted(copies[name]) as source, pool.mounted(chain) as target:
                    await fsutil.restore(source, target)
            # After a migration, LXD keeps only the ZFS snapshots that are named like its own.
            label = f"snapshot-{name}" if self.can_migrate([name]) else uuid.uuid4().hex
            snapshot = f"{self._datasets.path(dataset_name(chain))}@{label}"
            await zfs("snapshot", *MARKED, snapshot)
            return snapshot

        async def prepare(name: str) -> list[str]:
            """Return the command that sends the difference between the previous volume and the next one."""
            sent.append(existing.get(name) or await extend_chain(name))
            return send_command(sent[-1], sent[-2])

        async def read(name: str) -> AsyncGenerator[bytes, None]:
            argv = await prepare(name)
            async with command.running(*argv, name=f"sending {volumes[name]}", stdout=subprocess.PIPE) as process:
                async for block in tar_transfer.blocks(process):
                    yield bytes(block)

        async def save(name: str, file: Path) -> None:
            with archive.open_private(file) as descriptor:
                await command.run(*await prepare(name), stdout=descriptor)

        await pool.copy_volumes(sources, clones, freezer=freezer)
        try:
            existing = await self._existing_chain({**volumes, "": copies[""]}, start) if keeps_ids else {}
            if description:
                async with pool.mounted(copies[""]) as path:
                    await write_backup_yaml(path, description)
            yield [Stream(Subvolume("/", name), partial(read, name), partial(save, name)) for name in volumes]
        finally:
            with trio.CancelScope(shield=True):
                await pool.delete_volumes(clones)

    async def _origin(self, base: Volume) -> Origin:
        name = dataset_name(base)
        if origin := (await self._datasets.origins([name])).get(name):
            return origin
        raise DriverError(f"Cannot refresh: the ZFS origin of {base} has changed meanwhile. Try again")

    async def _existing_chain(self, clones: History, start: str) -> dict[str, str]:
        """Return the origins of some clones if they have the same files and can be sent in this order, or else {}.

        Args:
            start: The ZFS snapshot from which the first stream starts, or "".
        """
        datasets = self._datasets
        names = {key: dataset_name(clone) for key, clone in clones.items()}
        origins = await datasets.origins(names.values())
        chain = [origins[name] for name in names.values() if name in origins]
        if len(chain) < len(names) or not is_chain(chain):
            return {}
        if start and (start == chain[0].snapshot or not await is_ancestor(datasets, start, chain[0].snapshot)):
            return {}
        for key, name in names.items():  # The volume's clone has only just been made.
            if key and not await datasets.is_unchanged(name, origins[name].snapshot):
                return {}
        return {key: origins[name].snapshot for key, name in names.items()}

    async def receive(
        self,
        volumes: History,
        listed: Sequence[Subvolume],
        fetch: Fetch,
        validate: Validate,
        base: Volume | None = None,
    ) -> None:
        datasets = self._datasets
        chain = dataset_name(temporary_volume())
        snapshots = {name: f"{datasets.path(chain)}@{uuid.uuid4().hex}" for name in volumes}
        origin, guid, _created = await self._origin(base) if base else ("", 0, 0)

        async def receive_one(name: str, blocks: AsyncIterator[bytes]) -> None:
            nonlocal origin, guid
            guid = await _receive(blocks, str(volumes[name]), snapshots[name], guid, origin)
            origin = ""

        try:
            for name, volume in volumes.items():
                await fetch(Subvolume("/", name), partial(receive_one, name))
                await datasets.clone_snapshot(snapshots[name], dataset_name(volume))
            await datasets.release_snapshots(snapshots.values())
        finally:
            with trio.CancelScope(shield=True):
                await datasets.delete(chain)
        if len(volumes) > 1 and not base:
            await self._pool.exempt_snapshots(volumes[""])
        for name, volume in volumes.items():
            await self._pool.activate(volume)
            await validate(name)

    async def unpack(self, volumes: History, nested: Sequence[Subvolume], tarball: Path, validate: Validate) -> None:
        async def fetch(subvolume: Subvolume, consume: Consumer) -> None:
            async with aclosing(archive.stream_member(tarball, member_name(volumes, subvolume))) as blocks:
                await consume(blocks)

        await self.receive(volumes, (), fetch, validate)


def is_chain(origins: Sequence[Origin]) -> bool:
    """Return whether ZFS snapshots are of one dataset, and each is newer than the previous one."""
    return all(
        dataset_of(older.snapshot) == dataset_of(newer.snapshot) and older.created < newer.created
        for older, newer in pairwise(origins)
    )


async def _receive(blocks: AsyncIterator[bytes], member: str, snapshot: str, base: int, origin: str) -> int:
    """Receive a stream as `snapshot`, and return its GUID. With an `origin`, its dataset is a new clone of that."""
    head = b""
    while len(head) < _HEADER.size and (block := await anext(blocks, b"")):
        head += block
    identity = _check(head, member, base, is_clone=bool(origin))
    argv = ("zfs", "receive", "-u", *MARKED, *(("-o", f"origin={origin}") if origin else ()), snapshot)
    async with (
        command.running(*argv, name=f"receiving {member}", stdin=subprocess.PIPE) as process,
        aclosing(tar_transfer.prepend(head, blocks)) as receiver,
    ):
        await tar_transfer.feed(process, receiver)
    await zfs("set", MARK, snapshot)  # `zfs receive` has marked only the dataset.
    return identity


def _check(head: bytes, member: str, base: int, *, is_clone: bool = False) -> int:
    """Validate the header of an untrusted ZFS stream and return its snapshot's GUID.

    Only a plain file system stream whose base has the GUID `base` (0 for a full stream) is accepted. A replication
    stream could set properties (mountpoint, sharenfs) and add datasets, a zvol would become a host device, and another
    base would be searched in the entire zpool.

    Args:
        is_clone: The stream is received with an explicit origin, so it may be that of a clone.

    Raises:
        DriverError: The stream is of any other kind.
    """
    magic, form, kind, flags, identity, follows = _HEADER.unpack_from(head.ljust(_HEADER.size))
    is_plain = (magic, form & _STREAM_TYPE_MASK, kind, follows) == (_MAGIC, _SINGLE, _FILE_SYSTEM, base)
    if not is_plain or (flags & _CLONE and not is_clone):
        raise DriverError(
            f"Cannot receive {member}: the stream is not a plain ZFS stream based on the previous one. Export again "
            "without --optimized-storage, or copy with backups.trusted unset"
        )
    return int(identity)
