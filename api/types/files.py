"""Response types for the directories of instances and backups."""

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
