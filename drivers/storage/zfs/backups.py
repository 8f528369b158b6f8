"""The streams in LXD's backups with optimized storage: one dataset at each of its snapshots, the first whole, each
further one as the difference to the one before.

Owns which streams the kernel is given, and the way between that line of snapshots and our clones."""

import struct
import subprocess
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from pathlib import Path

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, stream
from lxdnode.drivers.storage.zfs.datasets import Datasets, zfs
from lxdnode.drivers.storage.zfs.streams import spare_volume

_BEGINNING = struct.Struct("=8xQQ8xIIQQ")
"""Of a stream: magic number, form, type of dataset, flags, its snapshot, and the one that it is the difference to."""
_MAGIC, _FILE_SYSTEM, _CLONE = 0x2F5BACBAC, 2, 1
_FORMS, _SINGLE = 3, 1


async def unpack(datasets: Datasets, tarball: Path, names: Mapping[str, str]) -> None:
    """Makes datasets of the streams in a plain tarball; `names` has them by their paths in it, the oldest first.
    DriverError; what was made stays then, for the caller to remove."""
    line, base = str(spare_volume().path), 0
    snapshots = [f"{datasets.path(line)}@{uuid.uuid4().hex}" for _ in names]
    try:
        for (member, name), snapshot in zip(names.items(), snapshots, strict=True):
            async with aclosing(archive.blocks(tarball, member)) as blocks:
                base = await _receive(blocks, member, snapshot, base)
            await zfs("clone", snapshot, datasets.path(name))
        await datasets.let_go(snapshots)
    finally:
        with trio.CancelScope(shield=True):
            await datasets.delete(line)


async def _receive(blocks: AsyncIterator[bytes], member: str, snapshot: str, base: int) -> int:
    head = b""
    while len(head) < _BEGINNING.size and (block := await anext(blocks, b"")):
        head += block
    identity = _check(head, member, base)
    async with (
        command.running("zfs", "receive", "-u", snapshot, name=f"receiving {member}", stdin=subprocess.PIPE) as tool,
        aclosing(stream.joined(head, blocks)) as whole,
    ):
        await stream.feed(tool, whole)
    return identity


def _check(head: bytes, member: str, base: int) -> int:
    """Returns the identity of the snapshot in a stream that follows the one with `base`, 0 for none.

    DriverError for any other. A package of streams brings properties (mountpoint, sharenfs) and further datasets, a
    zvol becomes a device of the host, and `zfs receive` looks for another base among all datasets of the zpool."""
    magic, form, kind, flags, identity, follows = _BEGINNING.unpack_from(head.ljust(_BEGINNING.size))
    if (magic, form & _FORMS, kind, flags & _CLONE, follows) != (_MAGIC, _SINGLE, _FILE_SYSTEM, 0, base):
        raise DriverError(
            f"{member} is not a plain stream of ZFS that follows those before it in the backup: export the container "
            "again without --optimized-storage"
        )
    return int(identity)


async def save(snapshot: str, base: str, file: Path) -> None:
    """Writes a snapshot into a new file: the difference to `base`, or all of it for "". DriverError."""
    with archive.writing(file) as descriptor:
        await command.run("zfs", "send", *(("-i", base) if base else ()), snapshot, stdout=descriptor)
