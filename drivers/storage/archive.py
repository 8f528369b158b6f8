"""Create, sign and extract the backup tarballs of containers and custom volumes in LXD's layout.

tar runs in the sandbox, so nothing is extracted outside the target volume.
"""

import hmac
import os
import shlex
import subprocess
import tempfile
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import IO

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import compressors
from lxdnode.drivers.images.unpack import detect, is_plain_tar
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.linux.acl_aliases import TAR_ATTRIBUTES
from lxdnode.drivers.storage import tar_transfer

Count = Callable[[int], None]
"""Called with the size of each decompressed block before it is written. It raises to refuse the block."""
Target = Path | int
"""Where a tarball goes: a file to create and sync, or the descriptor of a pipe."""
INDEX, BACKUP_YAML = "backup/index.yaml", "backup/container/backup.yaml"
HEADER = "backup/optimized_header.yaml"
CONTAINER, SNAPSHOTS = "backup/container", "backup/snapshots"
_ATTRIBUTES = ("--numeric-owner", *TAR_ATTRIBUTES)
LITERAL_NAMES = ("--no-wildcards", "--no-unquote")
"""Makes tar take the following names literally. A snapshot name may contain `*` or a backslash."""
_DECOMPRESSORS = {"--gzip": compressors.GZIP, "--lzma": ("xz",)} | {
    f"--{name}": (name,) for name in ("xz", "bzip2", "zstd")
}
_TEXT_LIMIT = 4 << 20
"""Maximum size in bytes of a metadata file in an untrusted tarball, since it is read into memory."""
_SIGNATURE_PREFIX = b"lxd-node backup hmac-sha256 "
_SIGNATURE_SIZE = 512
"""The signature is one tar block after the end-of-archive marker, where tar and LXD ignore it."""
_FILES_CHANGED = 1
"""tar's exit code when a file changed or vanished while it was read."""
_READ_SIZE = 256 << 10
_LARGE_RECORDS = "--record-size=128K"
"""The most that tar reads or writes at once. The default is only 10 KiB."""


async def pack(
    target: Target,
    container: Path,
    snapshots: Mapping[str, Path],
    texts: Mapping[str, bytes],
    compressor: str,
    key: bytes,
) -> None:
    """Write a signed backup tarball of a container's volume and its snapshots.

    Any `backup.yaml` in the volumes is omitted, because `texts` has the current one.

    Args:
        snapshots: Snapshot volume paths by snapshot name.
        texts: Metadata file contents by path in the tarball.
        compressor: Compression algorithm, such as `gzip` or `none`.
        key: HMAC key for the signature.

    Raises:
        DriverError: Packing failed. A partial `target` may remain.
    """
    volumes = {"/container": container} | {f"/snapshots/{name}": path for name, path in snapshots.items()}
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        write_files(Path(scratch), texts)
        argv = _tar_command([name.removeprefix("/") for name in volumes], list(texts))
        await write_tarball(target, argv, {"/texts": Path(scratch), **volumes}, compressor, key)


def volume_member(snapshot: str) -> str:
    """Return the path in a backup of a custom volume's snapshot, or of the volume itself if `snapshot` is ""."""
    return f"backup/volume-snapshots/{snapshot}" if snapshot else "backup/volume"


async def pack_volume(
    target: Target, volumes: Mapping[str, Path], index: bytes, compressor: str, *, is_block: bool
) -> None:
    """Write a backup tarball of a custom volume and its snapshots. Files may change meanwhile.

    Args:
        volumes: Paths of the snapshots by name, and of the volume under "". With `is_block`, those of their disks.
        index: Contents of `index.yaml`.

    Raises:
        DriverError: Packing failed. A partial `target` may remain.
    """
    members = {volume_member(name) + (".img" if is_block else ""): path for name, path in volumes.items()}
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        write_files(Path(scratch), {INDEX: index})
        options = ("--format=posix", "--sort=name", "--sparse", *_ATTRIBUTES, *LITERAL_NAMES)
        argv = ("tar", *options, "-cf", "-", "-C", "/texts", INDEX, "-C", "/", *members)
        reads = {"/texts": Path(scratch)} | {f"/{member}": path for member, path in members.items()}
        await write_tarball(target, argv, reads, compressor, None, allowed=(0, _FILES_CHANGED))


def stream_path(snapshot: str, path: str = "/") -> str:
    """Return the path of a send stream in an optimized backup.

    Args:
        snapshot: Snapshot name, or "" for the container itself.
        path: Path of a nested subvolume, or "/" for the volume.
    """
    volume = f"{SNAPSHOTS}/{snapshot}" if snapshot else CONTAINER
    inner = path.removeprefix("/").replace("-", "--").replace("/", "-")
    return f"{volume}_{inner}.bin" if inner else f"{volume}.bin"


async def pack_streams(
    target: Target, stage: Path, streams: Iterable[str], texts: Mapping[str, bytes], compressor: str, key: bytes
) -> None:
    """Write a signed optimized backup tarball from send streams that have been saved as files.

    Args:
        stage: Directory that contains the stream files.
        streams: Paths of the stream files, relative to `stage`.
        texts: Metadata file contents by path in the tarball.
        compressor: Compression algorithm, such as `gzip` or `none`.
        key: HMAC key for the signature.
    """
    write_files(stage, texts)
    argv = ("tar", "--format=posix", *LITERAL_NAMES, "-cf", "-", "-C", "/stage", *texts, *streams)
    await write_tarball(target, argv, {"/stage": stage}, compressor, key)


async def write_tarball(
    target: Target,
    argv: Sequence[str],
    reads: sandbox.Mounts,
    compressor: str,
    key: bytes | None,
    allowed: Sequence[int] = (0,),
) -> None:
    """Run the tar command `argv`, sign its output if there is a `key`, and compress the result into `target`."""
    sign = None if key is None else partial(_signed, key=key)
    with open_private(target) if isinstance(target, Path) else nullcontext(target) as descriptor:
        async with (
            sandbox.running(
                *argv, _LARGE_RECORDS, name="tar", reads=reads, stdout=subprocess.PIPE, allowed=allowed
            ) as tar,
            compressors.compressing(tar, compressor, descriptor, sign),
        ):
            pass
        if isinstance(target, Path):
            await trio.to_thread.run_sync(os.fdatasync, descriptor)


def _signed(source: IO[bytes], key: bytes) -> Iterator[bytes]:
    mac = hmac.new(key, digestmod="sha256")
    while chunk := source.read(_READ_SIZE):
        mac.update(chunk)
        yield chunk
    yield _signature(mac)


def _signature(mac: hmac.HMAC) -> bytes:
    return (_SIGNATURE_PREFIX + mac.hexdigest().encode()).ljust(_SIGNATURE_SIZE, b"\0")


def is_signed(plain: Path, key: bytes) -> bool:
    """Return whether an uncompressed backup tarball has a valid HMAC signature for `key`. Blocks."""
    with open(plain, "rb") as file:
        remaining = max(os.fstat(file.fileno()).st_size - _SIGNATURE_SIZE, 0)
        signature = os.pread(file.fileno(), _SIGNATURE_SIZE, remaining)
        if not signature.startswith(_SIGNATURE_PREFIX):
            return False
        mac = hmac.new(key, digestmod="sha256")
        while chunk := file.read(min(remaining, _READ_SIZE)):
            mac.update(chunk)
            remaining -= len(chunk)
    return hmac.compare_digest(signature, _signature(mac))


def write_files(scratch: Path, texts: Mapping[str, bytes]) -> None:
    """Create small files in a directory, given their contents by relative path."""
    for path, text in texts.items():
        file = scratch / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text)


@contextmanager
def open_private(path: Path) -> Iterator[int]:
    """Create or truncate a root-only file and yield its descriptor."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _tar_command(volumes: list[str], texts: list[str]) -> list[str]:
    """Return the tar command for a backup. `volumes` are paths in the sandbox, and `texts` paths in the tarball."""
    return [
        *("tar", "--format=posix", "--sort=name", "--sparse", *_ATTRIBUTES),
        *("--transform=s,^\\(container\\|snapshots\\)\\(/\\|$\\),backup/\\1\\2,S", "--anchored", *LITERAL_NAMES),
        *(f"--exclude={volume}/backup.yaml" for volume in volumes),
        *("-cf", "-", "-C", "/texts", *texts),
        *("-C", "/", *volumes),
    ]


async def read(archive: Path, member: str) -> bytes | None:
    """Return the contents of a small file in a tarball, or None if it is missing.

    Raises:
        DriverError: The tarball is invalid or the file is too large.
    """
    option = detect(archive).tar
    out = os.memfd_create("member")
    try:
        # The file size limit kills tar if the member is too large. `--occurrence` stops it at the first match.
        argv = ("prlimit", f"--fsize={_TEXT_LIMIT}", "tar", option, "--occurrence=1", "-O", "-xf", "/archive", member)
        await sandbox.run(*argv, reads={"/archive": archive}, stdout=out, memory=sandbox.TAR_MEMORY)
        return os.pread(out, _TEXT_LIMIT, 0)
    except DriverError as error:
        if "Not found in archive" in str(error):
            return None
        raise
    finally:
        os.close(out)


async def decompress(archive: Path, target: Path, count: Count | None = None) -> Path:
    """Decompress a tarball into `target` and return that path, or return `archive` if it is not compressed.

    This avoids decompressing it again for each volume.

    Raises:
        DriverError: The data is corrupt or would fill the disk.
    """
    option = detect(archive).tar
    plain = archive
    if option in _DECOMPRESSORS:
        await _convert(archive, target, count, "decompressing the backup", *_DECOMPRESSORS[option], "-c", "-d", "-f")
        plain = target
    if not is_plain_tar(plain):  # A second layer would be unpacked without being counted.
        raise DriverError("The backup is compressed twice or has an unsupported format. Export it again")
    return plain


async def convert_squashfs(archive: Path, count: Count | None = None) -> None:
    """Replace a backup in squashfs format with an uncompressed tarball. Other formats are left as they are.

    Raises:
        DriverError: The data is corrupt or would fill the disk.
    """
    if not detect(archive).squashfs:
        return
    plain = archive.with_name(f"{archive.name}.tar")
    try:
        await _convert(archive, plain, count, "sqfs2tar", "sqfs2tar")
        await trio.Path(plain).replace(archive)
    finally:
        large_files.unlink(plain)


async def _convert(archive: Path, target: Path, count: Count | None, name: str, *command: str) -> None:
    sandboxed = partial(sandbox.running, name=name, reads={"/archive": archive, **compressors.GZIP_FILES})
    with open_private(target) as descriptor:
        if count is None:
            space = os.statvfs(target.parent)
            max_size = space.f_bavail * space.f_frsize * 9 // 10  # Guard against decompression bombs.
            async with sandboxed("prlimit", f"--fsize={max_size}", *command, "/archive", stdout=descriptor):
                return
        async with (
            await trio.open_file(descriptor, "wb", closefd=False) as file,
            sandboxed(*command, "/archive", stdout=subprocess.PIPE) as process,
        ):
            async for block in tar_transfer.blocks(process):
                count(len(block))
                await file.write(block)


async def stream_member(plain: Path, member: str) -> AsyncGenerator[bytes, None]:
    """Stream a file from an uncompressed tarball.

    Raises:
        DriverError: Extraction failed, possibly after some blocks were yielded.
    """
    argv = ("tar", *LITERAL_NAMES, "--occurrence=1", "-xOf", "/archive", member)
    async with (
        sandbox.running(
            *argv,
            name=f"reading {member}",
            reads={"/archive": plain},
            stdout=subprocess.PIPE,
            memory=sandbox.TAR_MEMORY,
        ) as process,
    ):
        async for block in tar_transfer.blocks(process):
            yield bytes(block)


async def unpack(archive: Path, member: str, volume: Path, *, with_top: bool = False) -> None:
    """Extract the directory `member` of a tarball into an existing volume directory.

    Args:
        with_top: Also give `volume` the owner, mode and attributes of `member`. The top directory of a custom volume
            belongs to the guest, and that of a container's volume to the host.
    """
    depth = member.count("/") + 1
    # tar skips a member whose whole name is stripped. The flag S leaves the targets of symlinks alone.
    rename = f"--transform=s,^{'/'.join(['[^/]*'] * depth)},.,S" if with_top else f"--strip-components={depth}"
    option = detect(archive).tar
    decompress = ("-I", shlex.join(compressors.GZIP)) if option == "--gzip" else (option,)
    options = (*decompress, _LARGE_RECORDS, "-p", *_ATTRIBUTES, rename, *LITERAL_NAMES, "-C", "/volume")
    await sandbox.run(
        "tar",
        *options,
        "-xf",
        "/archive",
        member,
        reads={"/archive": archive, **compressors.GZIP_FILES},
        writes={"/volume": volume},
        memory=sandbox.TAR_MEMORY,
    )
