"""Inspect the local files that a stack mounts, and pack them as the backup of a volume.

The import of a backup either creates a volume with its keys and all of its files, or creates nothing. A volume that
exists is therefore complete, and an interrupted `up` need not remember how far it has copied.
"""

import fcntl
import hashlib
import io
import json
import os
import socket
import stat
import tarfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from lxdnode.node.cli.compose import edits
from lxdnode.node.cli.compose.edits import FileState

FILE = "file"
"""The name under which a single local file is stored in the volume that holds its read-only copy."""
FILES = "files"
"""The name under which a writable bind mount's files are stored in its volume. Services mount only this part."""
RECORD = "copied.json"
"""The name of the file, in the volume of a writable copy, that lists the local files as they were last copied."""
_CHUNK = 2**20
_MAX_HASHED = 2**20
"""A larger file of a read-only copy counts as changed if its time has, because reading it would slow down each `up`."""
_FS_IOC_GETVERSION = 0x80087601
_KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


@dataclass(frozen=True)
class Content:
    """The content to fill a volume with: the local file or directory at the real `path`, or a single file with `text`.

    Attributes:
        owner: The (UID, GID, mode) to give to a secret, or to the file with `text`.
        excluded: The directories within `path` whose files are left out, as relative paths.
        origin: Identifies the project's directory if the copy is writable, and is "" if it is not.
        mounted: The parts of `path` that services mount, as relative paths. No other files are read.
    """

    path: str = ""
    owner: tuple[int, int, int] | None = None
    text: str = ""
    excluded: tuple[str, ...] = ()
    origin: str = ""
    mounted: tuple[str, ...] = ("",)

    def covers(self, name: str) -> bool:
        """Return whether a relative path is copied: services mount the path, its parent, or something below it."""
        return any(edits.is_within(name, part) or edits.is_within(part, name) for part in self.mounted)


class LocalFiles:
    """Access to the files of the computer that runs the command. The methods may raise OSError."""

    def kind(self, path: str) -> str:
        """Return `file`, `directory`, `missing` or `other`, following symlinks."""
        if Path(path).is_file():
            return "file"
        if Path(path).is_dir():
            return "directory"
        return "other" if Path(path).exists() else "missing"

    def resolve(self, path: str) -> str:
        """Return a path without symlinks and `..`. It need not exist."""
        return os.path.realpath(path)

    def version(self, content: Content) -> str:
        """Return a value that changes whenever the local files do, for the name of the volume with their copy."""
        return _version(content)

    def identity(self, directory: str) -> str:
        """Return an ID of a directory that differs for every other checkout, even a later one at the same path."""
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            generation = b""
            with suppress(OSError):  # ext4 and XFS reuse the numbers of inodes, but count that.
                generation = fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(8))
            parts = (socket.gethostname(), os.fstat(descriptor).st_ino, generation)
        finally:
            os.close(descriptor)
        return hashlib.sha256(repr(parts).encode()).hexdigest()[:12]


@cache
def _version(content: Content) -> str:
    digest = hashlib.sha256(repr((content.owner, content.excluded)).encode())
    if not content.path:  # Slowly, because whoever lists the volumes could otherwise try many passwords.
        return hashlib.scrypt(os.fsencode(content.text), salt=digest.digest(), n=2**14, r=8, p=1).hex()
    for name, path, status in _walk(content):
        size = 0 if stat.S_ISDIR(status.st_mode) else status.st_size
        digest.update(repr((name, status.st_mode, status.st_uid, status.st_gid, size)).encode())
        # With a digest of a secret's text, whoever lists the volumes could guess a password.
        is_timed = content.owner or size > _MAX_HASHED
        digest.update(os.fsencode(str(status.st_mtime_ns) if is_timed else _summary(path, status)))
    return digest.hexdigest()


def _walk(content: Content) -> Iterator[tuple[str, str, os.stat_result]]:
    """Yield the relative path, full path and status of each directory, regular file and symlink, parents first."""
    entries = [("", content.path)] if os.path.lexists(content.path) else []
    for name, path in entries:
        status = os.lstat(path)
        if stat.S_IFMT(status.st_mode) in _KINDS:
            yield name, path, status
        if stat.S_ISDIR(status.st_mode) and name not in content.excluded:
            children = sorted(
                child.name for child in Path(path).iterdir() if content.covers(edits.join(name, child.name))
            )
            entries.extend((edits.join(name, child), f"{path}/{child}") for child in children)


def _summary(path: str, status: os.stat_result) -> str:
    """Return the SHA-256 of a regular file, the target of a symlink, or "" for a directory."""
    if stat.S_ISREG(status.st_mode):
        with _open(path) as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    return os.readlink(path) if stat.S_ISLNK(status.st_mode) else ""  # noqa: PTH115 - a Path would drop "./"


def _open(path: str) -> io.FileIO:
    return io.FileIO(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))


def _entry(content: Content, status: os.stat_result, summary: str = "") -> FileState:
    kind = _KINDS[stat.S_IFMT(status.st_mode)]
    size = status.st_size if kind == "file" else 0
    stamp = "" if kind == "directory" else f"{status.st_mtime_ns:x}-{status.st_ctime_ns:x}"
    return FileState(kind, summary, size, status.st_uid, status.st_gid, status.st_mode & 0o777, stamp, content.origin)


def scan(content: Content, record: Mapping[str, FileState]) -> dict[str, FileState]:
    """Return the state of each local file of a writable bind mount, by relative path.

    A file is not read again if `record`, the result of the last copy, shows that the file is unchanged.
    """
    found = {}
    for name, path, status in _walk(content):
        known = record.get(name)
        is_known = known is not None and known == _entry(content, status, known.content)
        found[name] = known if known and is_known else _entry(content, status, _summary(path, status))
    return found


def size(content: Content) -> int:
    """Return the total size of the content's regular files in bytes. Raises OSError if a file cannot be read."""
    total = 0
    for _name, path, status in _walk(content):
        if stat.S_ISREG(status.st_mode):
            _open(path).close()
            total += status.st_size
    return total


def read(path: str, size: int, seen: Callable[[bytes], object]) -> Iterator[bytes]:
    """Yield the first `size` bytes of a regular file, and pass each part to `seen` too."""
    with _open(path) as file:
        while size:
            part = file.read(min(size, _CHUNK))
            if not part:
                raise OSError(f"{path} has changed while it was being copied. Repeat the command")
            size -= len(part)
            seen(part)
            yield part


def pack(content: Content, volume: str, config: Mapping[str, str], count: Callable[[int], None]) -> Iterator[bytes]:
    """Yield the backup tarball of a volume with this content, name and configuration, in parts of about 1 MiB.

    Args:
        count: Gets the number of bytes whenever a part of a local file has been read.
    """
    index = {"name": volume, "type": "custom", "backend": "dir", "config": {"volume": {"config": dict(config)}}}
    buffer = bytearray(_member("backup/index.yaml", json.dumps(index).encode(), (0, 0, 0o644)))
    for part in _pack_volume(content, count):
        buffer += part
        if len(buffer) >= _CHUNK:
            yield bytes(buffer)
            buffer.clear()
    yield bytes(buffer) + bytes(2 * tarfile.BLOCKSIZE)


def _pack_volume(content: Content, count: Callable[[int], None]) -> Iterator[bytes]:
    top = "backup/volume"
    if content.origin or not content.path or Path(content.path).is_file():
        yield _member(top, None, (0, 0, 0o755))
        top += f"/{FILES if content.origin else FILE}"
    if not content.path:
        yield _member(top, os.fsencode(content.text), content.owner or (0, 0, 0o644))
        return
    record = dict[str, FileState]()
    yield from _pack_files(content, top, record, count)
    if not content.origin:
        for name in _missing_mount_points(content, record):
            yield _member(f"{top}/{name}".rstrip("/"), None, (0, 0, 0o755))
    if content.origin and not record:
        yield _member(top, None, (0, 0, 0o755))
        record[""] = edits.CREATED_DIRECTORY
    if content.origin:
        yield _member(f"backup/volume/{RECORD}", edits.encode(record), (0, 0, 0o600))


def _missing_mount_points(content: Content, packed: Collection[str]) -> list[str]:
    """Return the excluded directories that do not exist, with their parents. A read-only mount cannot add them."""
    parts = [path.split("/") for path in content.excluded]
    return sorted({"/".join(names[:count]) for names in parts for count in range(len(names) + 1)}.difference(packed))


def _pack_files(
    content: Content, top: str, record: dict[str, FileState], count: Callable[[int], None]
) -> Iterator[bytes]:
    """Yield the members for the local files, and add what was sent to `record`."""
    inodes: dict[tuple[int, int], str] = {}
    for name, path, status in _walk(content):
        info = tarfile.TarInfo(f"{top}/{name}".rstrip("/"))
        info.uid, info.gid, info.mode = content.owner or (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
        info.mtime = int(status.st_mtime)
        first = inodes.setdefault((status.st_dev, status.st_ino), name) if status.st_nlink > 1 else name
        if not stat.S_ISREG(status.st_mode):
            summary = _summary(path, status)
            info.type = tarfile.SYMTYPE if summary else tarfile.DIRTYPE
            info.linkname = summary
            yield info.tobuf()
        elif first != name:
            summary = record[first].content
            info.type = tarfile.LNKTYPE
            info.linkname = f"{top}/{first}"
            yield info.tobuf()
            count(status.st_size)
        else:
            info.size = status.st_size
            yield info.tobuf()
            digest = hashlib.sha256()
            for part in read(path, info.size, digest.update):
                count(len(part))
                yield part
            yield bytes(-info.size % tarfile.BLOCKSIZE)
            summary = digest.hexdigest()
        record[name] = _entry(content, status, summary)


def _member(name: str, data: bytes | None, owner: tuple[int, int, int]) -> bytes:
    """Return the member of a tarball for a file with some data, or for a directory."""
    info = tarfile.TarInfo(name)
    info.uid, info.gid, info.mode = owner
    info.type = tarfile.DIRTYPE if data is None else tarfile.REGTYPE
    info.size = len(data or b"")
    return info.tobuf() + (data or b"") + bytes(-info.size % tarfile.BLOCKSIZE)
