"""Recover the configuration of an orphaned volume, from a previous database of this member or from its files.

This module only reads.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import idmap
from lxdnode.drivers.host.idmap import SMALLEST_RANGE, Range
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.architectures import canonical, host_architectures
from lxdnode.drivers.storage.base import Kind, Volume, root_of
from lxdnode.drivers.storage.keys import LAST_MAP, MAPS
from lxdnode.drivers.storage.registry import find as find_driver
from lxdnode.node.cluster.sessions import OLD, kept_stores
from lxdnode.node.containers.backups import format as backup_format
from lxdnode.node.containers.backups.format import Saved
from lxdnode.node.containers.backups.rights import granted_to
from lxdnode.node.containers.records import CONTAINERS, expand
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import NotFound
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import POOLS, PREFIX, VOLUME_SNAPSHOTS, VolumeSnapshot, on_host
from lxdnode.node.storage.records import Volume as Custom
from lxdnode.node.store.documents import View
from lxdnode.raft import recovery
from lxdnode.raft.framing import Damaged

logger = structlog.get_logger(__name__)
_GUESSED = "inferred from its files, {}: review it before starting it"


@dataclass(frozen=True)
class Former:
    """The recovered metadata of an orphaned volume.

    Attributes:
        was: The container, custom volume or volume snapshot that it was.
        source: Description of where the metadata came from.
        id: ID of the container.
        volume: For a volume snapshot, the name of its custom volume.
    """

    was: Saved | Custom | VolumeSnapshot
    source: str
    id: str = ""
    volume: str = ""


@dataclass(frozen=True)
class Store:
    """A previous database that was kept in the state directory.

    Attributes:
        member: This server's member ID in that database.
        is_old: The database was older than the host's state. It is then not used for ephemeral containers or those with
            host privileges, because their files may belong to a different container by now.
    """

    name: str
    view: View
    member: int
    is_old: bool

    def find(self, pool: str, volume: Volume) -> Former | None:
        """Return this database's metadata for a volume on this server, or None."""
        try:
            if volume.kind is Kind.CUSTOM:
                there = volume_rules.all_volumes(self.view, self.view.named(POOLS, pool)[0])
                was = next(one for _id, one in there if on_host(one) == volume and self._has(pool, one.member))
                return Former(was, f"as in {self.name}")
            if volume.kind is Kind.CUSTOM_SNAPSHOT:
                return self._find_snapshot(pool, volume.name)
            return self._find_container(pool, *volume.name.split("/"))
        except (NotFound, StopIteration):
            return None

    def _has(self, pool: str, member: int) -> bool:
        """Return whether this server can access the volumes that a member had in a pool."""
        return member == self.member or find_driver(self.view.named(POOLS, pool)[1].driver).is_shared

    def _find_snapshot(self, pool: str, id: str) -> Former | None:
        for owner, volume in volume_rules.all_volumes(self.view, self.view.named(POOLS, pool)[0]):
            snapshot = self.view.get(VOLUME_SNAPSHOTS, id, owner)
            if snapshot is not None and snapshot.phase == "created":
                return Former(snapshot, f"{volume.name}/{snapshot.name}, as in {self.name}", volume=volume.name)
        return None

    def _find_container(self, pool: str, name: str, snapshot: str = "") -> Former | None:
        id, record = self.view.named(CONTAINERS, name)
        if record.pool != pool or not self._has(pool, record.member):
            return None
        found = expand(self.view, id)
        if snapshot:
            found = snapshot_rules.as_container(self.view, id, snapshot_rules.find(self.view, id, snapshot)[1])
        if self.is_old and (found.container.ephemeral or granted_to(self.view, found)):
            return None
        return Former(backup_format.saved(found), f"as in {self.name}", id)


def stores(directory: Path) -> Iterator[Store]:
    """Yield the previous databases in a state directory, newest first. This blocks while each is read and verified."""
    kept = [path for _number, path in sorted(kept_stores(directory).items(), reverse=True)]
    is_old = any((path / OLD).exists() for path in kept)  # Earlier versions did not number them in order.
    for path in kept:
        try:
            contents = recovery.read(path)
        except (OSError, Damaged) as error:
            logger.warning("failed to read a previous database", directory=str(path), error=str(error))
        else:
            yield Store(path.name, View(contents.state), contents.identity.member, is_old)


def recall(pool: str, volume: Volume, path: Path, known: Sequence[Store], host: Range | None) -> Former:
    """Recover an orphaned volume's metadata from the first database that has it, or else from its files at `path`.

    This call blocks.

    Raises:
        DriverError: A container volume has no valid rootfs, or no database knows a volume snapshot.
    """
    for store in known:
        if found := store.find(pool, volume):
            return _with_owners_found(found, path, host) if store.is_old else found
    if volume.kind is Kind.CUSTOM_SNAPSHOT:
        raise DriverError(
            "no previous database records which volume this snapshot belongs to: save any data you need, then "
            "delete it with lxd-node forget"
        )
    if volume.kind is Kind.CUSTOM:
        shifted = _map_on_disk(path, host)
        config = dict.fromkeys(MAPS, shifted) if idmap.decode(shifted) else {}
        name = volume.name.removeprefix(PREFIX) or volume.name
        custom = Custom(name=name, member=0, config=config, prefix=volume.name.removesuffix(name))
        return Former(custom, "without configuration")
    guessed = _guess(volume.name, path, host)
    # The default profile may be stale too, with privileges that were since removed.
    if any(store.is_old for store in known):
        return Former(msgspec.structs.replace(guessed, profiles=[]), _GUESSED.format("without profiles"))
    return Former(guessed, _GUESSED.format("with the profile default"))


def _with_owners_found(former: Former, path: Path, host: Range | None) -> Former:
    """Return recovered metadata with the ID map that the files actually have. A stale map would shift them twice."""
    was = former.was
    if isinstance(was, Saved):
        key = "volatile.last_state.idmap"
        maps = {key: _map_on_disk(root_of(path), host, was.config.get(key, ""))}
    else:
        maps = dict.fromkeys(MAPS, _map_on_disk(path, host, was.config.get(LAST_MAP, "")))
    return replace(former, was=msgspec.structs.replace(was, config={**was.config, **maps}))


def _guess(name: str, volume: Path, host: Range | None) -> Saved:
    """Infer a container's configuration from its image metadata and the ownership of its files."""
    rootfs = root_of(volume)
    architecture, properties = host_architectures()[0], dict[str, str]()
    try:
        told = metadata.decode(metadata.text_in(volume) or b"")
        properties = {f"image.{key}": value for key, value in told.properties.items() if key}
        architecture = canonical(told.architecture)
    except (DriverError, ValueError) as error:
        logger.info("failed to read image metadata of orphaned volume", volume=str(volume), error=str(error))
    return Saved(
        name=name,
        architecture=architecture,
        config=properties | {"volatile.last_state.idmap": _map_on_disk(rootfs, host)},
        profiles=["default"],
        created_at=datetime.fromtimestamp(volume.stat().st_ctime, UTC),
    )


def _map_on_disk(root: Path, host: Range | None, recorded: str = "") -> str:
    """Infer the on-disk ID map from the owner of a volume's root directory.

    Shifted files have an owner in the host's container ID range. A custom volume is often owned by a regular user, so
    the `recorded` map is kept if it contains that owner.
    """
    owner, known = root.stat().st_uid, idmap.decode(recorded)
    if idmap.holds(known, owner):
        user = idmap.to_container(known, owner, owner)[0]
        if user == 0 or user % SMALLEST_RANGE:  # Other multiples are the first IDs of isolated containers.
            return recorded
    if host is None or owner < host.base:
        return idmap.encode(())
    return idmap.encode(host.whole() if owner < host.base + SMALLEST_RANGE else host.part(owner, SMALLEST_RANGE))
