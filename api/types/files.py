"""Response types for the directories of instances and backups, and the files of volumes."""

from datetime import datetime

import msgspec

MAX_ENTRIES = 5000


class DirectoryEntry(msgspec.Struct):
    """A file. `type` is file, directory, symlink or special. What is unknown is null or empty.

    Attributes:
        size: Bytes of a regular file.
        target: That of a symlink.
        is_directory: It is a directory, or a symlink that can be listed as one.
    """

    name: str
    type: str
    size: int | None = None
    modified_at: datetime | None = None
    target: str = ""
    is_directory: bool = False


class Directory(msgspec.Struct):
    """The first 5,000 `entries` of a directory by name, and the `total` number."""

    entries: list[DirectoryEntry]
    total: int


class VolumeFileStatus(msgspec.Struct):
    """A file in a custom volume, with its owner as containers see it. `type` is file, directory, symlink or special.

    Attributes:
        version: Changes whenever the file does.
        target: That of a symlink.
        sha256: That of a regular file, if it was requested.
        names: The entries of a directory, if they were requested.
    """

    type: str
    uid: int
    gid: int
    mode: int
    size: int
    version: str
    target: str = ""
    sha256: str = ""
    names: list[str] = []
