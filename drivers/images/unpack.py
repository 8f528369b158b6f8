"""Detect an image's format from its magic bytes, and unpack it into `metadata.yaml`, `templates/` and `rootfs/`.

Archives are untrusted, so only commands in a sandbox parse them. File ownership is not shifted.
"""

import errno
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.images import disks
from lxdnode.drivers.linux.acl_aliases import TAR_ATTRIBUTES
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import BACKUP_YAML, STATE, is_directory

_ATTRIBUTES = ("--numeric-owner", "-p", *TAR_ATTRIBUTES)
_RECORD_SIZE = "--record-size=128K"
"""The most that tar reads or writes at once. With the default of 10 KiB, large files take half as long again."""
_DEVICES = tuple(f"--exclude={path}" for path in ("dev/*", "./dev/*", "rootfs/dev/*", "./rootfs/dev/*"))
_HEAD = 512
_NO_TRAILING_DATA = r"""test "$(
    { tar "$0" -tf /image --ignore-zeros --block-number 2>&1 || echo failed; } | sed -nE '
        /: trailing garbage after EOF|^failed$/ { p; q }
        s/^block [0-9]+: \*\* Block of NULs \*\*$/zeros/p
        /^block [0-9]+: \*\* End of File \*\*$/d
        s/^block .*/files/p
    ' | uniq | head -3 | tr -d '\n')" = fileszeros"""
"""Checks for files, tar's end-of-archive blocks, and nothing else. bzip2 only warns about trailing data."""
_HAS_FILES = 'tar "$0" -tf /image | grep -qE "^[./]*rootfs/."'
"""Stops at the first match. With `--occurrence`, tar would read the entire image."""
_HAS_ROOT = f'{_HAS_FILES} || {{ tar "$0" -tf /image | grep -qE "^[./]*rootfs/?$" && {_NO_TRAILING_DATA}; }}'
"""An empty rootfs counts only if nothing follows the tarball, since a metadata tarball may contain one too."""
_SQUASHFS_HAS_ROOT = 'unsquashfs -l /image rootfs | grep -q "^squashfs-root/rootfs"'
_ENDS_PROPERLY = 'set -o pipefail; tar "$0" -tf /image --block-number | tail -n 1 | grep -qE ": .. ($1) ..$"'
_SQUASHFS_SIZE = slice(40, 48)
"""The field of a squashfs superblock that has the size of the file system in bytes."""


@dataclass(frozen=True)
class Format:
    """An image file format.

    Attributes:
        extension: File name extension used for exports.
        signatures: (offset, magic bytes) pairs, any of which identifies the format.
        tar: Option that makes tar read the format. tar cannot detect lzma itself.
    """

    extension: str
    signatures: tuple[tuple[int, bytes], ...]
    tar: str = ""
    squashfs: bool = False

    @property
    def memory(self) -> int | None:
        """The sandbox's memory limit for reading this format."""
        return None if self.squashfs else sandbox.TAR_MEMORY

    def matches(self, head: bytes) -> bool:
        """Return whether a file that begins with `head` has this format."""
        return any(head.startswith(magic, offset) for offset, magic in self.signatures)


# The first match wins: the xz and lzma signatures overlap.
FORMATS = (
    Format(".tar.bz2", ((0, b"BZ"),), "--bzip2"),
    Format(".tar.gz", ((0, b"\x1f\x8b"),), "--gzip"),
    Format(".tar.xz", ((0, b"\xfd7zXZ"),), "--xz"),
    Format(".tar.zst", ((0, b"\x28\xb5\x2f\xfd"),), "--zstd"),
    Format(".tar.lzma", ((1, b"7zXZ"), (0, b"\x5d\x00\x00")), "--lzma"),
    Format(".tar", ((257, b"ustar"),), "--no-auto-compress"),
    Format(".squashfs", ((0, b"hsqs"),), squashfs=True),
)
_OTHER_COMPRESSION = (b"\x1f\x9d", b"LZIP", b"\x89LZO", b"\xffLZMA")
"""Signatures of the further formats that tar decompresses without being asked to."""


def _read_head(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_HEAD)


def detect(path: Path) -> Format:
    """Detect the format of an image file.

    Raises:
        DriverError: The format is not supported.
    """
    head = _read_head(path)
    for known in FORMATS:
        if known.matches(head):
            return known
    raise DriverError(
        with_remedy(
            "Unsupported compression", "The image is not a squashfs file or a tar archive in a known compression format"
        )
    )


def is_archive(path: Path) -> bool:
    """Return whether `detect` knows the format of a file."""
    head = _read_head(path)
    return any(known.matches(head) for known in FORMATS)


def extension_of(path: Path) -> str:
    """Return the file name extension for an image file, which may be a disk. Raises DriverError as `detect` does."""
    return ".qcow2" if disks.format_of(path) == disks.QCOW2 else detect(path).extension


def is_plain_tar(path: Path) -> bool:
    """Return whether a file is a tarball that neither `detect` nor tar itself would take for a compressed one."""
    head = _read_head(path)
    matches = [known.extension for known in FORMATS if known.matches(head)]
    return matches == [".tar"] and not head.startswith(_OTHER_COMPRESSION)


async def check_split(image: Path, rootfs: Path | None) -> None:
    """Check that an image is divided into metadata and rootfs files as its author intended.

    The fingerprint covers only the concatenated bytes, so it does not detect a moved boundary. A unified image must
    contain a rootfs, and the metadata file of a split image must end with its tarball.

    Raises:
        DriverError: The files are divided incorrectly.
    """
    message = "The metadata or rootfs file of the split image is incomplete" if rootfs else "Image is missing a rootfs"
    try:
        kind = detect(image)
        has_root = _SQUASHFS_HAS_ROOT if kind.squashfs else _HAS_ROOT
        await sandbox.run(
            "sh",
            "-c",
            _NO_TRAILING_DATA if rootfs else has_root,
            kind.tar,
            reads={"/image": image},
            memory=kind.memory,
        )
        extension_of(rootfs or image)
    except DriverError as error:
        raise DriverError(message) from error
    if rootfs and kind.extension == ".tar" and (await trio.Path(image).stat()).st_size % _HEAD:
        raise DriverError(message)  # tar ignores a trailing partial block.


async def check_complete(archive: Path) -> None:
    """Raise DriverError if an image file is truncated or damaged. A tarball is read to its end."""
    kind = detect(archive)
    message = "The image file is truncated or damaged. Download or build it again"
    if kind.squashfs:
        size = int.from_bytes(_read_head(archive)[_SQUASHFS_SIZE], "little")
        if (await trio.Path(archive).stat()).st_size < max(size, _SQUASHFS_SIZE.stop):
            raise DriverError(message)
        return
    # tar accepts a file that is cut between two members, which only a decompressor would notice.
    endings = "Block of NULs" if kind.extension == ".tar" else "Block of NULs|End of File"
    try:
        await sandbox.run(
            "bash",
            "-c",
            _ENDS_PROPERLY,
            _decompress_option(kind),
            endings,
            reads={"/image": archive},
            memory=kind.memory,
        )
    except DriverError as error:
        raise DriverError(message) from error


async def unpack(image: Path, target: Path, *, rootfs: Path | None = None) -> None:
    """Unpack a unified image, or a split image if `rootfs` is given, into the directory `target`.

    Numeric ownership, modes, ACLs and extended attributes are preserved.

    Raises:
        DriverError: Unpacking failed. The caller must remove the partial result.
    """
    await extract(image, target)
    await fsutil.remove(
        target / STATE
    )  # It could be mistaken for the container's own CRIU checkpoint, which is trusted.
    await fsutil.remove(target / BACKUP_YAML)
    if rootfs is not None:
        root = target / "rootfs"
        _make_root(root, image)
        await extract(rootfs, root)
    if not is_directory(target / "rootfs"):
        raise DriverError(f"Image is missing a rootfs: {image}")


def _make_root(root: Path, image: Path) -> None:
    """Create an empty directory into which a split image's rootfs is unpacked.

    Raises:
        DriverError: The metadata tarball contained a `rootfs` that is not an empty directory.
    """
    try:
        if os.path.lexists(root):
            root.rmdir()
        root.mkdir(mode=0o755)
    except OSError:
        raise DriverError(
            f"Unsupported image format: rootfs in metadata file {image} is not an empty directory"
        ) from None


async def extract(archive: Path, target: Path, *, without: str = "") -> None:
    """Extract an image file into a directory, except for the file `without`, or raise DriverError."""
    try:
        kind = detect(archive)
        await (_unsquash(archive, target, without) if kind.squashfs else _untar(archive, kind, target, without))
    except DriverError as error:
        raise await _explain(error, archive, target) from None


async def _unsquash(archive: Path, target: Path, without: str) -> None:
    argv = ("unsquashfs", "-f", "-n", "-d", "/target", *(("-excludes", "/image", without) if without else ("/image",)))
    await sandbox.run(*argv, reads={"/image": archive}, writes={"/target": target})


async def _untar(archive: Path, kind: Format, target: Path, without: str) -> None:
    excluded = [*(_DEVICES if _in_user_namespace() else ()), *([f"--exclude={without}"] if without else [])]
    argv = ("tar", _decompress_option(kind), _RECORD_SIZE, *_ATTRIBUTES, *excluded, "-C", "/target", "-xf", "-")
    with open(archive, "rb") as source:  # noqa: ASYNC230 - only tar reads it
        await sandbox.run(*argv, stdin=source.fileno(), writes={"/target": target}, memory=kind.memory)


def _decompress_option(kind: Format) -> str:
    """Return tar's decompression option for a format, preferring pigz, which is at least twice as fast as gzip."""
    return (
        "--use-compress-program=pigz" if kind.tar == "--gzip" and shutil.which("pigz", path=sandbox.PATH) else kind.tar
    )


async def _explain(error: DriverError, archive: Path, target: Path) -> DriverError:
    space = await trio.to_thread.run_sync(os.statvfs, target)
    if space.f_bfree < 2 or os.strerror(errno.ENOSPC) in str(error):  # btrfs reports its reserved space as free.
        return DriverError("Unable to unpack image, run out of disk space.")
    return DriverError(f"Unpack failed, {error}.  {archive}")


def _in_user_namespace() -> bool:
    """Return whether the daemon runs in a user namespace, where it cannot create device nodes."""
    return Path("/proc/self/uid_map").read_text().split() != ["0", "0", "4294967295"]
