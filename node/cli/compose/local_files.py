"""Inspect the files that a stack mounts, and pack them as the backup of a volume.

The import of a backup creates a volume with its keys and all of its files, or not at all. So a volume that exists is
complete, and an interrupted `up` needs no record of how far it has copied.
"""

import hashlib
import io
import json
import os
import tarfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

FILE = "file"
"""The name of a single file in its volume."""
MAX_SIZE = 1 << 30
"""Bytes in one copy, which is built in memory."""


@dataclass(frozen=True)
class Content:
    """The local file or directory at `path`. `owner` is the (UID, GID, mode) that replace those of a secret."""

    path: str
    owner: tuple[int, int, int] | None = None


class LocalFiles:
    """The client's file system. Methods may raise OSError."""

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
        """Return a text that changes with the content. It becomes part of a volume's name."""
        return _version(content)


@cache
def _version(content: Content) -> str:
    digest = hashlib.sha256(repr(content.owner).encode())
    for name, path in _walk(content):
        status = path.lstat()
        digest.update(repr((name, status.st_mode, status.st_uid, status.st_gid, status.st_size)).encode())
        if content.owner:  # With a digest of its text, whoever lists the volumes could guess a password.
            digest.update(str(status.st_mtime_ns).encode())
        elif path.is_symlink():
            digest.update(os.fsencode(path.readlink()))
        elif path.is_file():
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _walk(content: Content) -> Iterator[tuple[str, Path]]:
    """Yield the name in the volume and the path of each directory, regular file and symlink, parents first."""
    top = Path(content.path).resolve()
    entries = [("" if top.is_dir() else f"/{FILE}", top)]
    for name, path in entries:
        if path.is_symlink() or path.is_file():
            yield name, path
        elif path.is_dir():
            yield name, path
            entries.extend((f"{name}/{child.name}", child) for child in sorted(path.iterdir()))


def size(content: Content) -> int:
    """Return the bytes of all files."""
    return sum(path.lstat().st_size for _name, path in _walk(content))


def pack(content: Content, volume: str, config: Mapping[str, str]) -> bytes:
    """Return the backup tarball of a volume with this content, name and configuration."""
    index = {"name": volume, "type": "custom", "backend": "dir", "config": {"volume": {"config": dict(config)}}}
    text = json.dumps(index).encode()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        info = tarfile.TarInfo("backup/index.yaml")
        info.size = len(text)
        archive.addfile(info, io.BytesIO(text))
        if not Path(content.path).is_dir():
            info = tarfile.TarInfo("backup/volume")
            info.type = tarfile.DIRTYPE
            info.mode = 0o755
            archive.addfile(info)
        for name, path in _walk(content):
            info = archive.gettarinfo(path, f"backup/volume{name}")
            info.uname = ""
            info.gname = ""
            if content.owner:
                info.uid, info.gid, info.mode = content.owner
            if info.isreg():
                with path.open("rb") as file:
                    archive.addfile(info, file)
            else:
                archive.addfile(info)
    return buffer.getvalue()
