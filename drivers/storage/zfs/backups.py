"""Read and write the ZFS send streams of LXD's optimized backups.

A backup holds one dataset at each of its snapshots: a full stream followed by incremental ones. This module validates
the streams and converts that snapshot chain into this driver's clones.
"""

import struct
import subprocess
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from pathlib import Path

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, tar_transfer
from lxdnode.drivers.storage.zfs.cli import zfs
from lxdnode.drivers.storage.zfs.datasets import Datasets
from lxdnode.drivers.storage.zfs.streams import temporary_volume

_HEADER = struct.Struct("=8xQQ8xIIQQ")
"""Stream header: magic number, version flags, dataset type, flags, and the GUIDs of its snapshot and of its base."""
_MAGIC, _FILE_SYSTEM, _CLONE = 0x2F5BACBAC, 2, 1
_STREAM_TYPE_MASK, _SINGLE = 3, 1


async def unpack(datasets: Datasets, tarball: Path, names: Mapping[str, str]) -> None:
    """Create datasets from the streams in an uncompressed backup tarball.

    Args:
        names: Dataset name for each stream's path in the tarball, oldest first.

    Raises:
        DriverError: A stream is invalid. The caller must delete what was created.
    """
    chain, base = str(temporary_volume().path), 0
    snapshots = [f"{datasets.path(chain)}@{uuid.uuid4().hex}" for _ in names]
    try:
        for (member, name), snapshot in zip(names.items(), snapshots, strict=True):
            async with aclosing(archive.stream_member(tarball, member)) as blocks:
                base = await _receive(blocks, member, snapshot, base)
            await zfs("clone", snapshot, datasets.path(name))
        await datasets.release_snapshots(snapshots)
    finally:
        with trio.CancelScope(shield=True):
            await datasets.delete(chain)


async def _receive(blocks: AsyncIterator[bytes], member: str, snapshot: str, base: int) -> int:
    head = b""
    while len(head) < _HEADER.size and (block := await anext(blocks, b"")):
        head += block
    identity = _check(head, member, base)
    async with (
        command.running("zfs", "receive", "-u", snapshot, name=f"receiving {member}", stdin=subprocess.PIPE) as process,
        aclosing(tar_transfer.prepend(head, blocks)) as receiver,
    ):
        await tar_transfer.feed(process, receiver)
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
            f"{member} is not a plain ZFS stream based on the previous one in the backup. Export the "
            "container again without --optimized-storage"
        )
    return int(identity)


async def save(snapshot: str, base: str, file: Path) -> None:
    """Write a snapshot's send stream to a new file, incremental from `base` unless that is ""."""
    with archive.open_private(file) as descriptor:
        await command.run("zfs", "send", *(("-i", base) if base else ()), snapshot, stdout=descriptor)
