"""Unpacks an image into a directory: `metadata.yaml`, `templates/` and `rootfs/` (spec/images.md 1).

Owns the file formats of images, told by their first bytes and not by a name, which tool unpacks which and what its
failure means, and the plain form of the small image that was unpacked last: decompressing it takes tar most of its
time, and containers are made of the same image again and again. Refuses to shift owners, and to know storage."""

import errno
import gzip
import os
import shutil
import zlib
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import trio

from lxdnode.drivers import jail
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import STATE, is_directory

_ATTRIBUTES = ("--numeric-owner", "-p", "--acls", "--xattrs", "--xattrs-include=*")
_DEVICES = tuple(f"--exclude={path}" for path in ("dev/*", "./dev/*", "rootfs/dev/*", "./rootfs/dev/*"))
LIMIT = 32 << 20
"""Bytes of the largest plain form that is kept: above it writing the files costs more than decompressing them."""
_BLOCK = 1 << 20
_HEAD = 512
_ENDS_WELL = r"""test "$(
    { tar "$0" -tf /image --ignore-zeros --block-number 2>&1 || echo failed; } | sed -nE '
        /: trailing garbage after EOF|^failed$/ { p; q }
        s/^block [0-9]+: \*\* Block of NULs \*\*$/zeros/p
        /^block [0-9]+: \*\* End of File \*\*$/d
        s/^block .*/files/p
    ' | uniq | head -3 | tr -d '\n')" = fileszeros"""
"""Files, the zeros that end a tarball, and nothing more. bzip2 only warns of what follows its own end."""
_HAS_FILES = 'tar "$0" -tf /image | grep -qE "^[./]*rootfs/."'
"""It ends at the first such name. With `--occurrence` tar would read all of the image."""
_HAS_ROOT = f'{_HAS_FILES} || {{ tar "$0" -tf /image | grep -qE "^[./]*rootfs/?$" && {_ENDS_WELL}; }}'
"""An empty root counts only when nothing follows the tarball: a first half may have one too."""


@dataclass(frozen=True)
class Format:
    """`extension` as in the name of an export; `signatures`: (offset, bytes), any of which tells the format.

    `tar`: the option that makes tar read it (tar itself does not know lzma by its bytes)."""

    extension: str
    signatures: tuple[tuple[int, bytes], ...]
    tar: str = ""
    squashfs: bool = False

    def matches(self, head: bytes) -> bool:
        """Whether a file that begins with `head` is of this format."""
        return any(head.startswith(magic, offset) for offset, magic in self.signatures)


# The first that matches counts: xz and lzma share a part of their signature.
FORMATS = (
    Format(".tar.bz2", ((0, b"BZ"),), "--bzip2"),
    Format(".tar.gz", ((0, b"\x1f\x8b"),), "--gzip"),
    Format(".tar.xz", ((0, b"\xfd7zXZ"),), "--xz"),
    Format(".tar.zst", ((0, b"\x28\xb5\x2f\xfd"),), "--zstd"),
    Format(".tar.lzma", ((1, b"7zXZ"), (0, b"\x5d\x00\x00")), "--lzma"),
    Format(".tar", ((257, b"ustar"),), "--no-auto-compress"),
    Format(".squashfs", ((0, b"hsqs"),), squashfs=True),
)


def detect(path: Path) -> Format:
    """The format of a file. DriverError `Unsupported compression` for anything else."""
    with path.open("rb") as file:
        head = file.read(_HEAD)
    for known in FORMATS:
        if known.matches(head):
            return known
    raise DriverError("Unsupported compression")


async def check_halves(image: Path, rootfs: Path | None) -> None:
    """DriverError when the bytes of an image are cut into files at another place than its maker's. Its fingerprint is
    the same then. A unified one has a root; the first half of a split one ends where its tarball does."""
    words = "The halves of the image are not whole" if rootfs else "Image is missing a rootfs"
    try:
        kind = detect(image)
        await jail.run("sh", "-c", _ENDS_WELL if rootfs else _HAS_ROOT, kind.tar, reads={"/image": image})
        detect(rootfs or image)
    except DriverError as error:
        raise DriverError(words) from error
    if rootfs and kind.extension == ".tar" and (await trio.Path(image).stat()).st_size % _HEAD:
        raise DriverError(words)  # tar passes over a part of a block.


async def unpack(image: Path, target: Path, *, rootfs: Path | None = None) -> None:
    """Unpacks a unified image, or with `rootfs` the two halves of a split one, into the directory `target`.

    Owners, modes, ACLs and extended attributes are kept by number. DriverError with LXD's words; what was
    unpacked until then stays, for the caller to remove."""
    await _extract(image, target)
    await tree.remove(target / STATE)  # It could pass for that of the container's processes, which CRIU obeys.
    if rootfs is not None:
        root = target / "rootfs"
        _make_root(root, image)
        await _extract(rootfs, root)
    if not is_directory(target / "rootfs"):
        raise DriverError(f"Image is missing a rootfs: {image}")


def _make_root(root: Path, image: Path) -> None:
    """An empty directory for the root half, which is to meet nothing of the other half: that one may bring an empty
    `rootfs/` at most."""
    try:
        if os.path.lexists(root):
            root.rmdir()
        root.mkdir(mode=0o755)
    except OSError:
        raise DriverError(f"Unsupported image format: {image} has a rootfs that is no empty directory") from None


async def _extract(archive: Path, target: Path) -> None:
    try:
        kind = detect(archive)
        await (_unsquash(archive, target) if kind.squashfs else _untar(archive, kind, target))
    except DriverError as error:
        raise await _explain(error, archive, target) from None


async def _unsquash(archive: Path, target: Path) -> None:
    argv = ("unsquashfs", "-f", "-n", "-d", "/target", "/image")
    await jail.run(*argv, reads={"/image": archive}, writes={"/target": target})


async def _untar(archive: Path, kind: Format, target: Path) -> None:
    plain = await trio.to_thread.run_sync(inflate, archive) if kind.extension == ".tar.gz" else None
    excluded = _DEVICES if _in_user_namespace() else ()
    option = "--no-auto-compress" if plain else _fastest(kind)
    argv = ("tar", option, *_ATTRIBUTES, *excluded, "-C", "/target", "-xf", "-")
    async with await trio.open_file(plain.path if plain else archive, "rb") as source:
        await jail.run(*argv, stdin=source.fileno(), writes={"/target": target})


def _fastest(kind: Format) -> str:
    """The option of tar for a format. pigz reads what gzip has written in half the time or less."""
    return "--use-compress-program=pigz" if kind.tar == "--gzip" and shutil.which("pigz", path=jail.PATH) else kind.tar


async def _explain(error: DriverError, archive: Path, target: Path) -> DriverError:
    space = await trio.to_thread.run_sync(os.statvfs, target)
    if space.f_bfree < 2 or os.strerror(errno.ENOSPC) in str(error):  # btrfs counts what it keeps for itself as free.
        return DriverError("Unable to unpack image, run out of disk space.")
    return DriverError(f"Unpack failed, {error}.  {archive}")


def _in_user_namespace() -> bool:
    """Whether this daemon runs in a container, where no device node can be made."""
    return Path("/proc/self/uid_map").read_text().split() != ["0", "0", "4294967295"]


class Memory:
    """Bytes in memory that other processes can open by `path`, for as long as this object is held."""

    def __init__(self) -> None:
        self._descriptor = os.memfd_create("image")
        self.size = 0

    @property
    def path(self) -> Path:
        """Where it is opened."""
        return Path(f"/proc/{os.getpid()}/fd/{self._descriptor}")

    def write(self, data: bytes) -> None:
        """Appends bytes."""
        self.size += os.write(self._descriptor, data)

    def __del__(self) -> None:
        os.close(self._descriptor)


def inflate(archive: Path) -> Memory | None:
    """The plain form of a gzip file; None when it is too large, or broken (tar then finds the words for it).

    Blocks for some ms the first time; call it from a worker thread."""
    found = archive.stat()
    if found.st_size > LIMIT:  # Python passes over zeros behind the end one by one, and counts none of them.
        return None
    return _inflate(archive, found.st_ino, found.st_size, found.st_mtime_ns)


@lru_cache(maxsize=1)
def _inflate(archive: Path, *_identity: int) -> Memory | None:
    memory = Memory()
    try:
        with gzip.open(archive) as file:
            while data := file.read(_BLOCK):
                memory.write(data)
                if memory.size > LIMIT:
                    return None
    except (OSError, EOFError, zlib.error):
        return None
    return memory
