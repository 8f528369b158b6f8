"""The tarball of a backup: all below `backup/`, as LXD lays it out (spec/containers.md 12).

Owns the tools and their options, and that nothing is unpacked outside its volume; refuses to know what `index.yaml`
and `backup.yaml` say."""

import fcntl
import hmac
import os
import subprocess
import tempfile
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from pathlib import Path

import trio

from lxdnode.drivers import jail
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import compressors
from lxdnode.drivers.images.unpack import detect
from lxdnode.drivers.storage import stream

INDEX, DESCRIPTION = "backup/index.yaml", "backup/container/backup.yaml"
HEADER = "backup/optimized_header.yaml"
CONTAINER, SNAPSHOTS = "backup/container", "backup/snapshots"
_ATTRIBUTES = ("--numeric-owner", "--acls", "--xattrs", "--xattrs-include=*")
_LITERALLY = ("--no-wildcards", "--no-unquote")
"""Has tar take the names that follow as they are. That of a snapshot may have a star or a backslash."""
_DECOMPRESSORS = {"--xz": "xz", "--lzma": "xz", "--gzip": "gzip", "--bzip2": "bzip2", "--zstd": "zstd"}
_TEXT_LIMIT = 4 << 20
"""Bytes of a text in the tarball: it is read into memory, and whoever made the tarball chose its size."""
_SIGNATURE_PREFIX = b"lxd-node backup hmac-sha256 "
_SIGNATURE_SIZE = 512
"""The signature is one tar block after the end-of-archive marker, where tar and LXD ignore it."""
_READ_SIZE = 1 << 20
_LARGE_RECORDS = "--record-size=128K"
"""Each write of tar wakes the event loop, and tar's default is 10 KiB."""


async def pack(
    target: Path,
    container: Path,
    snapshots: Mapping[str, Path],
    texts: Mapping[str, bytes],
    compressor: str,
    key: bytes,
) -> None:
    """Writes a tarball of the volume of a container, those of its snapshots by name, and `texts` by their paths in it.
    `compressor`: see `images/compressors.py`. `key` signs the tarball: see `is_signed`.

    A `backup.yaml` of a volume is left out: it says what was, and `texts` what is. DriverError; `target` may be there
    in part then."""
    volumes = {"/container": container} | {f"/snapshots/{name}": path for name, path in snapshots.items()}
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        _lay_out(Path(scratch), texts)
        argv = _packing([name.removeprefix("/") for name in volumes], list(texts))
        await _write_signed(target, argv, {"/texts": Path(scratch), **volumes}, compressor, key)


def stream_of(snapshot: str, path: str = "/") -> str:
    """Where a tarball has the stream of a snapshot, or of the container (""), or of the subvolume at a path in it."""
    volume = f"{SNAPSHOTS}/{snapshot}" if snapshot else CONTAINER
    inner = path.removeprefix("/").replace("-", "--").replace("/", "-")
    return f"{volume}_{inner}.bin" if inner else f"{volume}.bin"


async def pack_streams(
    target: Path, stage: Path, streams: Iterable[str], texts: Mapping[str, bytes], compressor: str, key: bytes
) -> None:
    """Writes a tarball of `texts` and of the `streams` that lie in the directory `stage`, by their paths in it. As
    `pack`."""
    _lay_out(stage, texts)
    argv = ("tar", "--format=posix", *_LITERALLY, "-cf", "-", "-C", "/stage", *texts, *streams)
    await _write_signed(target, argv, {"/stage": stage}, compressor, key)


async def _write_signed(target: Path, argv: Sequence[str], reads: jail.Trees, compressor: str, key: bytes) -> None:
    """Run the tar command `argv`, and write its output and a signature to `target` through a compressor."""
    compress = compressors.command(compressor) or ("cat",)
    with writing(target) as descriptor:
        async with (
            jail.running(*argv, _LARGE_RECORDS, name="tar", reads=reads, stdout=subprocess.PIPE) as tar,
            jail.running(*compress, name=compress[0], stdin=subprocess.PIPE, stdout=descriptor) as writer,
        ):
            assert isinstance(tar.stdout, trio.lowlevel.FdStream) and isinstance(writer.stdin, trio.lowlevel.FdStream)
            for pipe in (tar.stdout, writer.stdin):
                with suppress(PermissionError):  # The host limits the size of pipes.
                    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _READ_SIZE)
            async with aclosing(_signed(tar.stdout, key)) as signed:
                await stream.feed(writer, signed)
        await trio.to_thread.run_sync(os.fdatasync, descriptor)


async def _signed(source: trio.abc.ReceiveStream, key: bytes) -> AsyncGenerator[bytes, None]:
    mac = hmac.new(key, digestmod="sha256")
    while chunk := await source.receive_some(_READ_SIZE):
        await trio.to_thread.run_sync(mac.update, chunk)
        yield bytes(chunk)
    yield _signature(mac)


def _signature(mac: hmac.HMAC) -> bytes:
    return (_SIGNATURE_PREFIX + mac.hexdigest().encode()).ljust(_SIGNATURE_SIZE, b"\0")


def is_signed(plain: Path, key: bytes) -> bool:
    """Return whether an uncompressed tarball is exactly what `pack` or `pack_streams` wrote with `key`. Blocks."""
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


def _lay_out(scratch: Path, texts: Mapping[str, bytes]) -> None:
    for path, text in texts.items():
        file = scratch / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(text)


@contextmanager
def writing(path: Path) -> Iterator[int]:
    """The descriptor of an empty file that only root reads."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _packing(volumes: list[str], texts: list[str]) -> list[str]:
    """tar's words; volumes are named as they lie in the jail, texts as they lie in the tarball."""
    return [
        *("tar", "--format=posix", "--sort=name", "--sparse", *_ATTRIBUTES),
        *("--transform=s,^\\(container\\|snapshots\\)\\(/\\|$\\),backup/\\1\\2,S", "--anchored", *_LITERALLY),
        *(f"--exclude={volume}/backup.yaml" for volume in volumes),
        *("-cf", "-", "-C", "/texts", *texts),
        *("-C", "/", *volumes),
    ]


async def read(archive: Path, member: str) -> bytes | None:
    """A text of a tarball by its path in it; None when there is none. DriverError for what is no tarball."""
    option = detect(archive).tar
    out = os.memfd_create("member")
    try:
        # The limit ends tar when the text is larger; `--occurrence` ends it as soon as the text was found.
        argv = ("prlimit", f"--fsize={_TEXT_LIMIT}", "tar", option, "--occurrence=1", "-O", "-xf", "/archive", member)
        await jail.run(*argv, reads={"/archive": archive}, stdout=out)
        return os.pread(out, _TEXT_LIMIT, 0)
    except DriverError as error:
        if "Not found in archive" in str(error):
            return None
        raise
    finally:
        os.close(out)


async def inflate(archive: Path, target: Path) -> Path:
    """The plain form of a tarball, from which each volume is then unpacked without another decompression: `target`, or
    the tarball itself when it is plain. DriverError."""
    option = detect(archive).tar
    if option not in _DECOMPRESSORS:
        return archive
    room = os.statvfs(target.parent)
    most = room.f_bavail * room.f_frsize * 9 // 10  # A few megabytes of a stranger's can become more than any disk has.
    with writing(target) as descriptor:
        limited = ("prlimit", f"--fsize={most}")
        argv = (*limited, _DECOMPRESSORS[option], "--stdout", "--decompress", "--force", "/archive")
        await jail.run(*argv, reads={"/archive": archive}, stdout=descriptor)
    return target


async def blocks(plain: Path, member: str) -> AsyncGenerator[bytes, None]:
    """A file of a plain tarball. DriverError, perhaps after many blocks."""
    argv = ("tar", *_LITERALLY, "--occurrence=1", "-xOf", "/archive", member)
    async with jail.running(*argv, name=f"reading {member}", reads={"/archive": plain}, stdout=subprocess.PIPE) as tool:
        async for block in stream.blocks(tool):
            yield bytes(block)


async def unpack(plain: Path, member: str, volume: Path) -> None:
    """Unpacks the directory `member` of a plain tarball into a volume (a directory that exists). DriverError."""
    depth = member.count("/") + 1
    words = ("-p", *_ATTRIBUTES, f"--strip-components={depth}", *_LITERALLY, "-C", "/volume")
    await jail.run("tar", *words, "-xf", "/archive", member, reads={"/archive": plain}, writes={"/volume": volume})
    (volume / "backup.yaml").unlink(missing_ok=True)
