"""Packs a container's volume into a unified image (spec/containers.md 11).

Owns the tool and its options, also those by which owners that are shifted on the disk are stored as the container sees
them; refuses to change any file, and to hash or to keep what comes out."""

import os
import subprocess
import tempfile
from collections.abc import Awaitable, Callable
from itertools import chain
from pathlib import Path

import trio

from lxdnode.drivers import jail
from lxdnode.drivers.host.idmap import IdMap, to_container
from lxdnode.drivers.host.walk import upwards
from lxdnode.drivers.images import compressors
from lxdnode.drivers.images.metadata import NAME
from lxdnode.drivers.storage.base import is_directory

_BLOCK = 1 << 20
_OPTIONS = ("--sort=name", "--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")
# What tar adds to the files' own data by itself: its process id in names, and times of reading.
_PLAIN = ("--format=posix", "--pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime")
# Holes are not written out: a file of 16 TB costs its owner nothing. Later versions put tar's process id into names.
_HOLES = ("--sparse", "--sparse-version=0.0")


async def pack(
    volume: Path,
    metadata: bytes,
    compressor: str,
    write: Callable[[bytes], Awaitable[None]],
    *,
    shifted: IdMap = (),
) -> None:
    """Gives an image of `volume` (a directory with `rootfs/`, perhaps `templates/`) to `write`, in blocks.

    `metadata`: the text of its metadata.yaml. `compressor`: see `compressors.py`.
    `shifted`: the map that the root file system is shifted by. Equal content gives equal bytes. DriverError with the
    tools' words."""
    parts = [part for part in ("rootfs", "templates") if is_directory(volume / part)]
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        texts = Path(scratch)
        (texts / NAME).write_bytes(metadata)
        os.utime(texts / NAME, (0, 0))
        mapped = await trio.to_thread.run_sync(_owner_maps, volume / "rootfs", shifted, texts, "/texts")
        async with jail.running(
            *("tar", *compressors.for_tar(compressor), *_OPTIONS, *_PLAIN, *_HOLES, *mapped),
            *("-cf", "-", "-C", "/texts", NAME, "-C", "/volume", *parts),
            name=f"packing {volume}",
            reads={"/texts": texts, "/volume": volume},
            stdout=subprocess.PIPE,
        ) as process:
            assert process.stdout is not None
            while block := await process.stdout.receive_some(_BLOCK):
                await write(bytes(block))


def _owner_maps(root: Path, entries: IdMap, scratch: Path, seen: str) -> list[str]:
    """tar's options that store the owners below `root` as the container of `entries` sees them; none when nothing is
    shifted. The maps are written into `scratch`, which tar has as `seen`. tar takes no ranges, so that every owner that
    occurs is named."""
    if not entries:
        return []
    users, groups = _owners(root)
    kinds = {
        "owner": {uid: to_container(entries, uid, 0)[0] for uid in users},
        "group": {gid: to_container(entries, 0, gid)[1] for gid in groups},
    }
    for kind, found in kinds.items():
        (scratch / kind).write_text("".join(f"+{old} +{new}\n" for old, new in sorted(found.items())))
    return [f"--{kind}-map={seen}/{kind}" for kind in kinds]


def _owners(root: Path) -> tuple[set[int], set[int]]:
    """All users and groups that own something below `root`."""
    users, groups = set(), set()
    for directory in upwards(root):
        for name in chain(["."], directory.names()):
            status = os.stat(name, dir_fd=directory.descriptor, follow_symlinks=False)
            users.add(status.st_uid)
            groups.add(status.st_gid)
    return users, groups
