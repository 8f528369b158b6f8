"""Recognize and unpack the images of virtual machines, which have a qcow2 disk in place of a root file system.

The disk is the second file of a split image, or `rootfs.img` in a unified one.
"""

import os
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import disks, metadata
from lxdnode.drivers.images.unpack import Format, detect, extract
from lxdnode.drivers.storage import fsutil, vm_volumes

DISK = "rootfs.img"
_FIRST_ROOT = r"""grep -m1 -oE '^(\./|squashfs-root/)?rootfs(/|\.img$)'"""


async def disk_size(image: Path, rootfs: Path | None) -> int:
    """Return the size in bytes of an image's disk, or 0 if the image is for containers.

    Raises:
        DriverError: The disk cannot be used.
    """
    if rootfs:
        return (await disks.inspect(rootfs)).size if disks.format_of(rootfs) == disks.QCOW2 else 0
    kind = detect(image)
    if not (member := await _find_disk(image, kind)):
        return 0
    return disks.qcow2_size(await _first_output(image, kind, _cat(kind, member)))


async def _find_disk(image: Path, kind: Format) -> str:
    """Return the name of the disk in a unified image, or "" if there is none before a root file system."""
    listing = "unsquashfs -l /image" if kind.squashfs else f"tar {kind.tar} -tf /image"
    name = (await _first_output(image, kind, f"{listing} | {_FIRST_ROOT}")).strip().removeprefix(b"squashfs-root/")
    return next((known for known in (DISK, f"./{DISK}") if known.encode() == name), "")


def _cat(kind: Format, member: str) -> str:
    return (
        f"unsquashfs -cat /image {member}" if kind.squashfs else f"tar {kind.tar} --occurrence=1 -xOf /image {member}"
    )


async def _first_output(image: Path, kind: Format, script: str) -> bytes:
    out = os.memfd_create("output")
    try:
        await _run(image, kind, f"{script} | head -c {disks.HEAD_SIZE}", out)
        return os.pread(out, disks.HEAD_SIZE, 0)
    finally:
        os.close(out)


async def _run(image: Path, kind: Format, script: str, stdout: int) -> None:
    await sandbox.run("sh", "-c", script, reads={"/image": image}, stdout=stdout, memory=kind.memory)


async def unpack(image: Path, target: Path, *, rootfs: Path | None = None) -> None:
    """Fill the empty volume `target` with an image's disk, `metadata.yaml` and `templates/`.

    Raises:
        DriverError: Unpacking failed. The caller must remove the partial result.
    """
    await extract(image, target, without=DISK)
    for path in await trio.Path(target).iterdir():  # An image must not bring firmware variables or saved memory.
        if path.name not in (metadata.NAME, metadata.TEMPLATES):
            await fsutil.remove_in_threads(Path(path))
    if rootfs:
        await disks.convert(await disks.inspect(rootfs), target)
    else:
        with disks.spool_file(image.parent) as spool:
            await _extract_disk(image, spool)
            await disks.convert(await disks.inspect(spool), target)
    await vm_volumes.sanitize(target)


async def _extract_disk(image: Path, spool: Path) -> None:
    kind = detect(image)
    script = f"prlimit --fsize={disks.spool_limit(spool)} {_cat(kind, await _find_disk(image, kind) or DISK)}"
    try:
        async with await trio.open_file(spool, "wb") as file:
            await _run(image, kind, script, file.fileno())
    except DriverError as error:
        raise DriverError(
            f"Failed to extract {DISK}, which may take half of the free space in {spool.parent}: {error}"
        ) from None
