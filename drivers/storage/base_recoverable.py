"""Base class for the mounting drivers that can take over existing data (`source.recover`): ZFS, LVM and Ceph.

Such a pool has no file system of its own, so the description of each custom volume and snapshot is an attribute of
its dataset, logical volume or RBD image.
"""

import base64
import zlib
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import ClassVar

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mountinfo
from lxdnode.drivers.linux.process import pids
from lxdnode.drivers.storage.base import POOLS, Kind, Volume
from lxdnode.drivers.storage.base_mounted import MountingDriver
from lxdnode.drivers.suggestions import quote_word

DescribeLxdSnapshot = Callable[[str, str, float], tuple[Volume, bytes]]
"""Returns the volume and the description for LXD's snapshot of a custom volume.

The arguments are the custom volume's name in the pool, the snapshot's name, and its creation time.
"""


class RecoverableDriver(MountingDriver):
    """A mounting driver whose pool is enough to recover its volumes. Methods raise `DriverError` on failure."""

    _max_description: ClassVar[int]
    """Maximum length of an encoded description."""

    @abstractmethod
    async def recover(self, describe: DescribeLxdSnapshot) -> dict[str, str]:
        """Like `create`, but take over the existing pool of another server or of LXD.

        All checks precede the first change. After a failure or crash, the volumes remain and the call can be repeated.
        """

    @abstractmethod
    async def _encoded_descriptions(self, volumes: Collection[Volume]) -> dict[Volume, str]:
        """Return the stored description of each of `volumes` that exists, or "" if it has none."""

    @abstractmethod
    async def _store_description(self, volume: Volume, encoded: str) -> None:
        """Replace the stored description of a volume."""

    async def descriptions(self, volumes: Collection[Volume]) -> dict[Volume, bytes]:
        """Return the description of each of `volumes` that exists, or b"" if it has none."""
        return {volume: _decode(encoded) for volume, encoded in (await self._encoded_descriptions(volumes)).items()}

    def can_store(self, description: bytes) -> bool:
        """Return whether a description is short enough for `describe`."""
        return len(encode_description(description)) <= self._max_description

    async def describe(self, volume: Volume, description: bytes) -> None:
        """Store a description with a volume. It follows a rename, and is deleted with the volume."""
        await self._store_description(volume, encode_description(description))

    @asynccontextmanager
    async def _replacing(self, volume: Volume, source: Volume) -> AsyncIterator[Volume]:
        async with super()._replacing(volume, source) as fresh:
            if volume.kind is Kind.CUSTOM and (encoded := (await self._encoded_descriptions([volume])).get(volume)):
                await self._store_description(fresh, encoded)
            yield fresh


def encode_description(description: bytes) -> str:
    """Encode a description with the characters that an LVM tag allows."""
    return base64.b64encode(zlib.compress(description)).decode()


def _decode(encoded: str) -> bytes:
    try:
        return zlib.decompress(base64.b64decode(encoded))
    except (ValueError, zlib.error):
        return b""


async def host_mounts() -> dict[tuple[Path, Path], int]:
    """Map (mount point, source) of the mounts in all mount namespaces to a process that sees them.

    LXD's snap and running containers each have their own namespace.
    """
    return await trio.to_thread.run_sync(_host_mounts)


def _host_mounts() -> dict[tuple[Path, Path], int]:
    seen, mounts = set[tuple[Path, Path]](), dict[tuple[Path, Path], int]()
    for pid in pids():
        with suppress(OSError):  # The process has exited.
            # A process in a chroot sees only part of its namespace.
            view = (Path(f"/proc/{pid}/ns/mnt").readlink(), Path(f"/proc/{pid}/root").readlink())
            if view not in seen:
                for mount in mountinfo.mounts(pid):
                    mounts.setdefault(mount, pid)
                seen.add(view)
    return mounts


async def require_owner_inactive(driver: str, is_owner: Callable[[Path, str], bool]) -> None:
    """Raise `DriverError` if the pool that has claimed some data is mounted on this host.

    Args:
        is_owner: Returns whether a state directory and pool name are those of the claim.
    """
    for (point, source), pid in (await host_mounts()).items():
        if str(source) == driver and point.parent.name == POOLS and is_owner(point.parent.parent, point.name):
            raise DriverError(
                f"Cannot recover the pool: it is in use by the storage pool mounted at {point} (process {pid}). "
                f'Shut that server down, and run "umount --recursive {quote_word(str(point))}"'
            )


def unsupported(name: str) -> DriverError:
    """Return the error for a pool of LXD that has a volume which cannot be recovered."""
    return DriverError(
        f"Cannot recover the pool: {name} is a virtual machine, block volume or bucket, which cannot be recovered "
        "from a pool of LXD. Move it out of the pool first"
    )
