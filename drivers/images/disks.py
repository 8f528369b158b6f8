"""Inspect untrusted qcow2, VMDK and raw disk images, and convert them with qemu-img in the sandbox.

qemu-img is always told the format. It would otherwise take a raw disk for whatever a guest has written to its start.
"""

import json
import os
import shutil
import struct
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.storage import block_volume_files

QCOW2 = "qcow2"
ISO = "iso"
HEAD_SIZE = 33 << 10
_SIGNATURES = (
    (0, b"QFI\xfb", QCOW2),
    (0, b"KDMV", "vmdk"),
    (0, b"# Disk DescriptorFile", "vmdk"),
    (32769, b"CD001", ISO),
    (510, b"\x55\xaa", "raw"),
)
_QCOW2_HEADER = struct.Struct("!4xIQ8xQI36xQ")
"""Version, offset of the backing file's name, virtual size, encryption method and incompatible features."""
_EXTERNAL_DATA_FILE = 1 << 2
_LEAKED_CLUSTERS = 3
"""The exit code of `qemu-img check` for an image that only wastes space."""
_MAX_INFO_SIZE = 64 << 10


@dataclass(frozen=True)
class DiskImage:
    """A self-contained disk image, with `ISO` or qemu-img's name of its format, and the disk's size in bytes."""

    path: Path
    format: str
    size: int


def format_of(path: Path) -> str:
    """Return the format of a disk image, or "". A raw disk is recognized by its partition table."""
    return _format(_read_head(path))


def _format(head: bytes) -> str:
    return next((name for offset, magic, name in _SIGNATURES if head.startswith(magic, offset)), "")


def _read_head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(HEAD_SIZE)


def qcow2_size(head: bytes) -> int:
    """Return the size in bytes of the disk in a qcow2 image, given the start of the file.

    Raises:
        DriverError: The image has another format, needs other files or a key, or is too large.
    """
    if _format(head) != QCOW2 or len(head) < _QCOW2_HEADER.size:
        raise DriverError("The disk of the image is not in qcow2 format")
    version, backing_file, size, encryption, features = _QCOW2_HEADER.unpack_from(head)
    if backing_file:
        raise _unsupported("a backing file")
    if version > 2 and features & _EXTERNAL_DATA_FILE:
        raise _unsupported("an external data file")
    if encryption:
        raise _unsupported("encryption")
    return check_size(size)


def check_size(size: int) -> int:
    """Return the size in bytes of an untrusted disk, or raise DriverError if it is out of range."""
    if not 0 < size <= block_volume_files.MAX_SIZE:
        raise DriverError(
            f"The disk has {size} bytes: it must not be empty or exceed {format_size(block_volume_files.MAX_SIZE)}"
        )
    return size


def _unsupported(what: str) -> DriverError:
    return DriverError(f'Cannot use a disk image with {what}. Make it self-contained with "qemu-img convert -O qcow2"')


async def inspect(path: Path, kind: str = "") -> DiskImage:
    """Describe a file of the format `kind`, or that of `format_of`. Raises DriverError as `qcow2_size` does."""
    head = _read_head(path)
    kind = kind or _format(head)
    if kind in ("raw", ISO):
        return DiskImage(path, kind, check_size((await trio.Path(path).stat()).st_size))
    return DiskImage(path, kind, await _vmdk_size(path, head) if kind == "vmdk" else qcow2_size(head))


async def _vmdk_size(path: Path, head: bytes) -> int:
    # Without a capacity in the header, QEMU opens the files that the embedded descriptor lists.
    if not head.startswith(b"KDMV") or not any(head[12:20]):
        raise _unsupported("VMDK extents in other files")
    out = os.memfd_create("info")
    try:
        await _qemu_img("info", "-f", "vmdk", "--output=json", "/disk", disk=path, stdout=out, max_size=_MAX_INFO_SIZE)
        info = json.loads(os.pread(out, _MAX_INFO_SIZE, 0))
    finally:
        os.close(out)
    if "backing-filename" in info:
        raise _unsupported("a backing file")
    return check_size(info["virtual-size"])


async def convert(image: DiskImage, volume: Path) -> None:
    """Create the sparse disk of a volume that has none from a disk image. The caller must sync the volume.

    Raises:
        DriverError: The image is damaged, or the volume is full.
    """
    if image.format == QCOW2:  # The missing part of a truncated file would be read as zeros.
        await _qemu_img("check", "-q", "-f", QCOW2, "/disk", disk=image.path, allowed=(0, _LEAKED_CLUSTERS))
    size = block_volume_files.size_of({"size": str(image.size)})
    await block_volume_files.grow(volume, size)
    argv = ("convert", "-n", "--target-is-zero", "-f", image.format, "-O", "raw", "/disk", "/target")
    await _qemu_img(*argv, disk=image.path, target=volume / block_volume_files.FILE, max_size=size)


async def to_qcow2(volume: Path, target: Path) -> None:
    """Write a volume's disk to a `spool_file` in qcow2 format, or raise DriverError."""
    argv = ("convert", "-f", "raw", "-O", QCOW2, "/disk", "/target")
    await _qemu_img(*argv, disk=volume / block_volume_files.FILE, target=target, max_size=spool_limit(target))


@contextmanager
def spool_file(directory: Path) -> Iterator[Path]:
    """Yield an empty temporary file in the directory of the images, where the next daemon deletes a leftover."""
    path = directory / f".incoming-{uuid.uuid4()}"
    path.touch(mode=0o600)
    try:
        yield path
    finally:
        large_files.unlink(path)


def spool_limit(path: Path) -> int:
    """Return the bytes that a `spool_file` may take: half of the free space, which the database needs too."""
    return shutil.disk_usage(path).free // 2


async def _qemu_img(
    *argv: str,
    disk: Path,
    target: Path | None = None,
    stdout: int | None = None,
    max_size: int = 0,
    allowed: tuple[int, ...] = (0,),
) -> None:
    if shutil.which("qemu-img", path=sandbox.PATH) is None:
        raise DriverError("Cannot convert the disk image: qemu-img is missing. Install the package qemu-utils")
    async with (
        sandbox.running(
            *("prlimit", f"--fsize={max_size}", "qemu-img", *argv),
            name=f"qemu-img {argv[0]}",
            reads={"/disk": disk},
            writes={"/target": target} if target else None,
            stdout=stdout,
            allowed=allowed,
        ),
    ):
        pass
