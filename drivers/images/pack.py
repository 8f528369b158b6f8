"""Pack an instance's volume into a unified image tarball, without modifying the volume."""

import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.images import compressors, vm_images
from lxdnode.drivers.images.metadata import NAME
from lxdnode.drivers.images.tar_unshift import unshift
from lxdnode.drivers.linux.acl_aliases import TAR_ATTRIBUTES
from lxdnode.drivers.linux.idmap import IdMap, to_container
from lxdnode.drivers.linux.walk import walk_bottom_up
from lxdnode.drivers.storage.base import is_directory

_BLOCK = 1 << 20
_OPTIONS = ("--sort=name", "--numeric-owner", *TAR_ATTRIBUTES)
# Omit tar's PID and the atime and ctime, to keep the output reproducible.
_REPRODUCIBLE_OPTIONS = ("--format=posix", "--pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime")
# Skip holes, since a 16 TB sparse file is free to create. Later format versions put tar's PID into names.
_SPARSE_OPTIONS = ("--sparse", "--sparse-version=0.0")


async def pack(
    volume: Path,
    metadata: bytes,
    compressor: str,
    write: Callable[[bytes], Awaitable[None]],
    *,
    shifted: IdMap = (),
    spool: Path | None = None,
    disk: Path | None = None,
) -> None:
    """Stream a volume as a unified image. Equal content gives identical bytes.

    Args:
        volume: Directory that contains `rootfs/` and optionally `templates/`.
        metadata: Contents of `metadata.yaml`.
        compressor: Compression algorithm, such as `gzip` or `none`.
        write: Called with each block of output.
        shifted: ID map by which the root file system is shifted on disk.
        spool: Directory for the temporary file that squashfs needs, since it cannot be streamed.
        disk: For a virtual machine, a temporary qcow2 file that takes the place of `rootfs/`.

    Raises:
        DriverError: tar or the compressor failed.
    """
    parts = [part for part in ("rootfs", "templates") if is_directory(volume / part)]
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        texts = Path(scratch)
        (texts / NAME).write_bytes(metadata)
        os.utime(texts / NAME, (0, 0))
        mapped = await trio.to_thread.run_sync(_owner_maps, volume / "rootfs", shifted, texts, "/texts")
        reads = {"/texts": texts, "/volume": volume}
        if disk:
            os.utime(disk, (0, 0))
            reads[f"/{vm_images.DISK}"] = disk
            parts += ["-C", "/", vm_images.DISK]
        arguments = (
            *(*_OPTIONS, *_REPRODUCIBLE_OPTIONS, *(() if disk else _SPARSE_OPTIONS), *mapped),
            *("-cf", "-", "-C", "/texts", NAME, "-C", "/volume", *parts),
        )
        packing = partial(_packing, arguments, reads, compressor, shifted)
        if compressor == compressors.SQUASHFS:
            with tempfile.TemporaryFile(dir=spool) as file:
                async with packing(file.fileno()):
                    pass
                while data := await trio.to_thread.run_sync(file.read, _BLOCK):
                    await write(data)
            return
        async with packing(subprocess.PIPE) as process:
            assert process.stdout is not None
            while block := await process.stdout.receive_some(_BLOCK):
                await write(bytes(block))


@asynccontextmanager
async def _packing(
    arguments: Sequence[str], reads: sandbox.Mounts, compressor: str, shifted: IdMap, stdout: int
) -> AsyncIterator[trio.Process]:
    """Run tar and the compressor, and yield the process that writes the image to `stdout`."""
    transform = partial(unshift, shifted=shifted) if shifted else None
    async with (
        sandbox.running(
            "tar", *arguments, name=f"packing {reads['/volume']}", reads=reads, stdout=subprocess.PIPE
        ) as tar,
        compressors.compressing(tar, compressor, stdout, transform) as writer,
    ):
        yield writer


def _owner_maps(root: Path, entries: IdMap, scratch: Path, sandbox_path: str) -> list[str]:
    """Return the tar options that unshift file ownership, or none if `entries` is empty.

    tar's owner maps do not support ranges, so every owner under `root` is listed.

    Args:
        scratch: Directory in which to write the map files.
        sandbox_path: Path of `scratch` inside the sandbox.
    """
    if not entries:
        return []
    users, groups = _owners(root)
    kinds = {
        "owner": {uid: to_container(entries, uid, 0)[0] for uid in users},
        "group": {gid: to_container(entries, 0, gid)[1] for gid in groups},
    }
    for kind, matches in kinds.items():
        (scratch / kind).write_text("".join(f"+{old} +{new}\n" for old, new in sorted(matches.items())))
    return [f"--{kind}-map={sandbox_path}/{kind}" for kind in kinds]


def _owners(root: Path) -> tuple[set[int], set[int]]:
    """Return all UIDs and GIDs that own a file under `root`."""
    users, groups = set(), set()
    for directory in walk_bottom_up(root):
        for name in chain(["."], directory.names()):
            status = os.stat(name, dir_fd=directory.descriptor, follow_symlinks=False)
            users.add(status.st_uid)
            groups.add(status.st_gid)
    return users, groups
