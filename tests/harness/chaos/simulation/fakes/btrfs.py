"""The btrfs file system below the real driver. A subvolume is a directory in a tmpfs, with its IDs in an attribute.

There are no quotas and no nested subvolumes.
"""

import os
import shutil
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import restrict_to_root
from lxdnode.drivers.storage.btrfs import driver, nesting, quotas, replicas, space, streams, subvolumes
from lxdnode.drivers.storage.replicas import Captured
from lxdnode.drivers.storage.usage import Space
from tests.harness.chaos.simulation import disk, trees
from tests.harness.chaos.simulation.fakes import transfers
from tests.harness.chaos.simulation.fakes.patches import Patches, returning, returning_soon
from tests.harness.chaos.simulation.world import pause, world


class _Subvolume(NamedTuple):
    """The IDs of a subvolume. `birth` is equal for all that descend from one, as the real birth time is."""

    uuid: str
    birth: str
    parent: str = ""
    received: str = ""


class _SendStream(NamedTuple):
    """What `btrfs send` says. `base` is the tree that an incremental stream expects in its parent."""

    name: str
    uuid: str
    tree: trees.Node
    parent: str
    base: trees.Node | None


def _identify(path: Path) -> _Subvolume:
    with subvolumes.wrap_errors(f"Failed to read btrfs subvolume {path}"):
        return _Subvolume(*os.getxattr(path, trees.SUBVOLUME, follow_symlinks=False).decode().split(","))


def _mark(path: Path, subvolume: _Subvolume) -> None:
    os.setxattr(path, trees.SUBVOLUME, ",".join(subvolume).encode())


def _is_subvolume(path: Path) -> bool:
    try:
        return bool(_identify(path))
    except DriverError:
        return False


def _create(path: Path, tree: trees.Node | None = None, birth: str = "", parent: str = "", received: str = "") -> None:
    """Create a subvolume atomically."""
    uuid = (os.urandom(8) * 2).hex()
    with subvolumes.wrap_errors(f"Failed to create btrfs subvolume {path}"):
        path.mkdir()
        try:
            _mark(path, _Subvolume(uuid, birth or uuid, parent, received))
            if tree:
                trees.write(tree, path)
        except OSError:
            shutil.rmtree(path)
            raise


def _snapshot(source: Path, target: Path) -> None:
    original = _identify(source)
    _create(target, trees.read(source), original.birth, parent=original.uuid)
    _sync(target)  # The kernel commits a transaction for each snapshot.


def _mark_received(path: Path) -> None:
    own = _identify(path)
    with subvolumes.wrap_errors(f"Failed to mark btrfs subvolume {path} as received"):
        _mark(path, own._replace(received=own.received or own.uuid))


def _source_uuid(path: Path) -> UUID | None:
    received = _identify(path).received
    return UUID(received) if received else None


def _set_source_uuid(path: Path, source: UUID) -> None:
    own = _identify(path)
    with subvolumes.wrap_errors(f"Failed to mark btrfs subvolume {path} as received"):
        _mark(path, own._replace(received=source.hex))
    _sync(path)  # The kernel commits a transaction.


def _delete(path: Path) -> None:
    with subvolumes.wrap_errors(f"Failed to delete btrfs subvolume {path}"):
        trees.remove(path)


def _sync(path: Path) -> None:
    disk.sync(path, whole_file_system=True)


async def _send(path: Path, base: Path | None) -> AsyncGenerator[bytes, None]:
    await pause(0.005, 0.03)
    own = _identify(path)
    parent = base and _identify(base)
    tree = trees.read(path)
    base_tree = trees.read(base) if base else None
    stream = _SendStream(
        path.name, own.received or own.uuid, tree, parent.received or parent.uuid if parent else "", base_tree
    )
    for block in transfers.encode(stream, tree.bytes_beyond(base_tree)):
        yield block


async def _receive(chunks: AsyncIterator[bytes], staging: Path, directory: str, *, in_place: bool = False) -> None:
    await trio.Path(staging / directory).mkdir()
    world.received_copies.add((str(staging.parent), directory))
    for stream in await transfers.decode_all(chunks, _SendStream):
        await pause(0.005, 0.04)
        birth = _identify(_find_parent(staging, stream)).birth if stream.parent else ""
        _create(staging / directory / stream.name, stream.tree, birth, received=stream.uuid)


def _find_parent(staging: Path, stream: _SendStream) -> Path:
    for path in sorted(staging.glob("*/*")):
        if _is_subvolume(path) and _identify(path).received == stream.parent:
            if trees.read(path) != stream.base:
                world.violate("corrupt replica", f"an incremental stream was applied to {path}, which has other files")
            return path
    raise DriverError(f"receiving {staging} failed: cannot find parent subvolume")


def _is_unchanged(pool_replicas: replicas.BtrfsReplicas, copy: Captured) -> bool:
    """Compare the files of a copy and its volume, since a tmpfs has no transaction IDs."""
    volume = pool_replicas._pool.path(copy.volume)
    top = pool_replicas._area(copy.set_name).path / copy.name / replicas._TOP
    with suppress(DriverError, OSError):
        is_sent = top.with_name(replicas._LAYOUT).exists()
        return is_sent and _identify(top).parent == _identify(volume).uuid and trees.read(top) == trees.read(volume)
    return False


async def _create_pool(pool: driver.Btrfs) -> dict[str, str]:
    await pool.mount()
    return {**pool.config, "source": str(pool._file), "size": "5GiB"}


async def _space(pool: driver.Btrfs) -> Space:
    """A tmpfs is made full by shrinking it, but a real pool would keep its size, and so its reserve."""
    return Space(disk.POOL_BYTES, (await pool._own_space()).free)


async def _mount_pool(pool: driver.Btrfs) -> None:
    await pause(0.005, 0.05)
    pool.mount_point.mkdir(parents=True, exist_ok=True)
    restrict_to_root(pool.mount_point)
    disk.mounted_pools.add(pool.mount_point)


async def _unmount_pool(pool: driver.Btrfs) -> None:
    await pause(0.005, 0.05)
    disk.mounted_pools.discard(pool.mount_point)


def install(patches: Patches) -> None:
    patches.replace(subvolumes.create, _create)
    patches.replace(subvolumes.snapshot, _snapshot)
    patches.replace(subvolumes.mark_received, _mark_received)
    patches.replace(subvolumes.own_uuid, lambda path: UUID(_identify(path).uuid))
    patches.replace(subvolumes.source_uuid, _source_uuid)
    patches.replace(subvolumes.set_source_uuid, _set_source_uuid)
    patches.replace(subvolumes.delete, _delete)
    patches.replace(subvolumes.sync, _sync)
    patches.replace(subvolumes.is_subvolume, _is_subvolume)
    patches.replace(subvolumes.birth_time, lambda path: _identify(path).birth)
    patches.replace(subvolumes.file_system, str)
    patches.replace(subvolumes.has_nested, returning(False))
    patches.replace(nesting.find, returning({}))
    patches.replace(nesting.read_only_ids, returning([]))
    for function in (subvolumes.make_read_only, subvolumes.set_read_only, subvolumes.delete_below):
        patches.replace(function, returning(None))
    patches.replace(streams.send, _send)
    patches.replace(streams.receive_one, _receive)
    for quota_function in (quotas.delete_stale_qgroups, quotas.rescan_after_snapshot, quotas.resume):
        patches.replace(quota_function, returning(None))
    for async_function in (quotas.usage, quotas.measure, quotas.limit, space.reclaim):
        patches.replace(async_function, returning_soon(0))
    patches.replace(space.by_category, returning_soon({}))
    patches.set(replicas.BtrfsReplicas, "_is_unchanged", _is_unchanged)
    patches.set(replicas.BtrfsReplicas, "size", returning_soon(0))
    patches.set(driver.Btrfs, "create", _create_pool)
    patches.set(driver.Btrfs, "mount", _mount_pool)
    patches.set(driver.Btrfs, "unmount", _unmount_pool)
    patches.set(driver.Btrfs, "grow", returning_soon(None))
    patches.set(driver.Btrfs, "backing_file_gauges", returning_soon([]))
    patches.set(driver.Btrfs, "space", _space)
    patches.set(driver.Btrfs, "is_mounted", property(lambda pool: pool.mount_point in disk.mounted_pools))
