"""What a volume was that no document knows any more: a store that this member had before says it, or its files do.

Owns where either is found, and the words that say so; refuses to write anything (`unknown.py` does)."""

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
_GUESSED = "guessed by its files, {}: look at it before it starts"


@dataclass(frozen=True)
class Former:
    """What a volume was, and how that is known. `id`: that of the container. `volume`: the name of the custom volume
    of a snapshot."""

    was: Saved | Custom | VolumeSnapshot
    source: str
    id: str = ""
    volume: str = ""


@dataclass(frozen=True)
class Store:
    """A store of before; `member`: the number of this server in it. One that `is_old` was older than its host. It
    says nothing of ephemeral containers, or those with rights on the host: their files may be another one's by now."""

    name: str
    view: View
    member: int
    is_old: bool

    def find(self, pool: str, volume: Volume) -> Former | None:
        """What it says of a volume of this server."""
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
        """Whether this server sees what a member had in a pool."""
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
    """Those that are kept in a state directory, the newest first. Blocks: each is read and verified."""
    kept = [path for _number, path in sorted(kept_stores(directory).items(), reverse=True)]
    is_old = any((path / OLD).exists() for path in kept)  # Older versions have not numbered them in order.
    for path in kept:
        try:
            contents = recovery.read(path)
        except (OSError, Damaged) as error:
            logger.warning("a store of before cannot be read", directory=str(path), error=str(error))
        else:
            yield Store(path.name, View(contents.state), contents.identity.member, is_old)


def recall(pool: str, volume: Volume, path: Path, known: Sequence[Store], host: Range | None) -> Former:
    """What a volume was, by the first store that knows it, else by its files below `path`. DriverError when these are
    none of a container. Blocks."""
    for store in known:
        if found := store.find(pool, volume):
            return _with_owners_found(found, path, host) if store.is_old else found
    if volume.kind is Kind.CUSTOM_SNAPSHOT:
        raise DriverError("no store of before says of which volume it is a snapshot: save what you need, and forget it")
    if volume.kind is Kind.CUSTOM:
        shifted = _map_on_disk(path, host)
        config = dict.fromkeys(MAPS, shifted) if idmap.decode(shifted) else {}
        name = volume.name.removeprefix(PREFIX) or volume.name
        custom = Custom(name=name, member=0, config=config, prefix=volume.name.removesuffix(name))
        return Former(custom, "without configuration")
    guessed = _guess(volume.name, path, host)
    if any(store.is_old for store in known):  # The profile default may be old too, with rights that it has lost.
        return Former(msgspec.structs.replace(guessed, profiles=[]), _GUESSED.format("without profiles"))
    return Former(guessed, _GUESSED.format("with the profile default"))


def _with_owners_found(former: Former, path: Path, host: Range | None) -> Former:
    """With the id map that the files have: by an older one they would be shifted twice."""
    was = former.was
    if isinstance(was, Saved):
        key = "volatile.last_state.idmap"
        maps = {key: _map_on_disk(root_of(path), host, was.config.get(key, ""))}
    else:
        maps = dict.fromkeys(MAPS, _map_on_disk(path, host, was.config.get(LAST_MAP, "")))
    return replace(former, was=msgspec.structs.replace(was, config={**was.config, **maps}))


def _guess(name: str, volume: Path, host: Range | None) -> Saved:
    """A container by its image's metadata and the owner of its files."""
    rootfs = root_of(volume)
    architecture, properties = host_architectures()[0], dict[str, str]()
    try:
        told = metadata.decode(metadata.text_in(volume) or b"")
        properties = {f"image.{key}": value for key, value in told.properties.items() if key}
        architecture = canonical(told.architecture)
    except (DriverError, ValueError) as error:
        logger.info("an image's metadata say nothing", volume=str(volume), error=str(error))
    return Saved(
        name=name,
        architecture=architecture,
        config=properties | {"volatile.last_state.idmap": _map_on_disk(rootfs, host)},
        profiles=["default"],
        created_at=datetime.fromtimestamp(volume.stat().st_ctime, UTC),
    )


def _map_on_disk(root: Path, host: Range | None, recorded: str = "") -> str:
    """Where files are shifted, their directory has one of the ids that this host gives to containers. That of a volume
    is often a user's: the `recorded` map stays if it has such a user."""
    owner, known = root.stat().st_uid, idmap.decode(recorded)
    if idmap.holds(known, owner):
        user = idmap.to_container(known, owner, owner)[0]
        if user == 0 or user % SMALLEST_RANGE:  # At the other multiples the ids of isolated containers begin.
            return recorded
    if host is None or owner < host.base:
        return idmap.encode(())
    return idmap.encode(host.whole() if owner < host.base + SMALLEST_RANGE else host.part(owner, SMALLEST_RANGE))
