"""The interface to the send streams that LXD defines for optimized backups and migrations.

There is one stream for each snapshot and one for the volume. Each holds only the difference from the previous one. In
a refresh, the first holds the difference from a base: a snapshot that both sides have (`Driver.snapshot_ids`).
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar
from uuid import UUID

import msgspec

from lxdnode.drivers.storage import archive, fsutil
from lxdnode.drivers.storage.base import BACKUP_YAML, Driver, Freezer, Kind, Volume


class Subvolume(msgspec.Struct, frozen=True):
    """Identifies one send stream in a migration or backup.

    Attributes:
        path: "/" for the volume itself, or the path of a nested btrfs subvolume.
        snapshot: Snapshot name, or "" for the current files.
        parent: The UUID by which a btrfs stream refers to the base of a refresh, if it does.
    """

    path: str = "/"
    snapshot: str = ""
    readonly: bool = False
    parent: UUID | msgspec.UnsetType = msgspec.UNSET


@dataclass(frozen=True)
class Stream:
    """A stream that is ready to be either read, or saved in a new file."""

    subvolume: Subvolume
    read: Callable[[], AsyncGenerator[bytes, None]]
    save: Callable[[Path], Awaitable[None]]


History = Mapping[str, Volume]
"""A volume's snapshots by name, oldest first, followed by the volume itself under ""."""
Fits = Callable[[list[Subvolume]], bool]
"""Returns whether a list of streams can be announced to the receiver."""
Consumer = Callable[[AsyncIterator[bytes]], Awaitable[None]]
Fetch = Callable[[Subvolume, Consumer], Awaitable[None]]
"""Passes the next stream of a migration to a consumer."""
Copy = Callable[[Driver, Sequence[Volume], Sequence[Volume]], Awaitable[None]]
"""Copies snapshots and then their volume from the given pool, keeping their data shared."""
Validate = Callable[[str], Awaitable[None]]
"""Validates the volume that was created for a key of the `History`, and raises to reject it."""


class StreamFormat(ABC):
    """Writes and reads one format of streams in a pool.

    Methods raise `DriverError`. The caller must then delete any volumes that were created.

    Args:
        scratch: Directory for temporary data outside the pool.
        copy: Brings volumes into the pool, if it cannot receive the streams itself.
    """

    needs_trust: ClassVar[bool] = False
    """Whether a crafted stream could attack the host, because it cannot be received in the sandbox."""

    def __init__(self, pool: Driver, scratch: Path, copy: Copy | None = None) -> None:
        self._pool = pool
        self._copy = copy
        self._scratch = scratch

    def can_migrate(self, snapshots: Iterable[str]) -> bool:
        """Return whether snapshots with the given names can be sent to another server."""
        return True

    @abstractmethod
    def sending(
        self,
        volumes: History,
        fits: Fits,
        freezer: Freezer | None = None,
        description: bytes = b"",
        *,
        base: Volume | None = None,
        keeps_ids: bool = False,
    ) -> AbstractAsyncContextManager[list[Stream]]:
        """Capture the current state of volumes, and yield their streams, which must be used in order.

        Args:
            fits: If this refuses the list of streams, nested subvolumes become directories.
            freezer: Freezes a container that runs on the last volume.
            description: Contents of the `backup.yaml` to send with the files, if any.
            base: A snapshot of the volume that the receiver has too.
            keeps_ids: The receiver is lxd-node, whose snapshots are to get the IDs of these.
        """

    @abstractmethod
    async def receive(
        self,
        volumes: History,
        listed: Sequence[Subvolume],
        fetch: Fetch,
        validate: Validate,
        base: Volume | None = None,
    ) -> None:
        """Create volumes from the streams that another server has `listed`.

        Args:
            base: This pool's copy of the sender's `base`. It is left unchanged.
        """

    @abstractmethod
    async def unpack(self, volumes: History, nested: Sequence[Subvolume], tarball: Path, validate: Validate) -> None:
        """Create volumes from an uncompressed backup, which has further streams for the `nested` subvolumes."""

    @classmethod  # noqa: B027  # Not every format needs the directory.
    async def delete_scratch(cls, scratch: Path) -> None:
        """Delete what a previous daemon process left in the scratch directory."""


def member_name(volumes: History, subvolume: Subvolume) -> str:
    """Return the path of a stream in the backup of a container or custom volume."""
    if volumes[""].kind is Kind.CONTAINER:
        return archive.stream_path(subvolume.snapshot, subvolume.path)
    return f"{archive.volume_member(subvolume.snapshot)}.bin"


async def write_backup_yaml(path: Path, description: bytes) -> None:
    """Replace the `backup.yaml` in the temporary copy of a container's volume."""
    await fsutil.remove(path / BACKUP_YAML)  # An untrusted image may have put a symlink there.
    (path / BACKUP_YAML).write_bytes(description)
