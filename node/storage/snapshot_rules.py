"""What may be written about the snapshots of custom volumes, and the names of all snapshots.

Volumes and snapshots are given by id."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from lxdnode.drivers.storage.block import size_of
from lxdnode.drivers.storage.keys import MAPS
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import KIND, VOLUME_SNAPSHOTS, VOLUMES, Volume, VolumeSnapshot
from lxdnode.node.store.documents import Draft, View


def check_name(name: str) -> None:
    """Refuses names that cannot be the second part of `NAME/SNAP`, or a directory. Invalid."""
    if not name:
        raise Invalid("Snapshot name must not be empty")
    if "/" in name:
        raise Invalid("Snapshot names may not contain slashes")
    if name in (".", "..") or re.search(r"[\x00-\x1f\x7f]", name) or len(name.encode()) > 255:
        raise Invalid(f"Invalid snapshot name: {name!r}")


def name_after(names: Iterable[str]) -> str:
    """`snapN` with the number after the highest among some names."""
    matches = (re.fullmatch(r"snap(\d+)", name) for name in names)
    return f"snap{max((int(match[1]) + 1 for match in matches if match), default=0)}"


def all_of(view: View, volume: str) -> dict[str, VolumeSnapshot]:
    """The snapshots of a volume that are ready, by id, the oldest first."""
    found = (pair for pair in view.all(VOLUME_SNAPSHOTS, volume) if pair[1].phase == "created")
    return dict(sorted(found, key=lambda pair: (pair[1].created_at, pair[1].name)))


def find(view: View, volume: str, name: str) -> tuple[str, VolumeSnapshot]:
    """(id, record) of the snapshot that bears a name. NotFound."""
    for id, snapshot in all_of(view, volume).items():
        if snapshot.name == name:
            return id, snapshot
    raise NotFound(f"Snapshot '{name}' of volume '{volume_rules.locate(view, volume)[1].name}' not found")


def listed(view: View, pool_id: str, volume: str) -> Iterator[Volume]:
    """A volume, and its snapshots as lists of volumes have them: named `VOLUME/SNAP`."""
    yield (record := volume_rules.get(view, pool_id, volume))
    for one in all_of(view, volume).values():
        name = f"{record.name}/{one.name}"
        yield msgspec.structs.replace(record, name=name, description=one.description, config=one.config)


def check_free(view: View, volume: str, name: str) -> None:
    """Invalid or AlreadyExists unless a snapshot of a volume can get a name."""
    check_name(name)
    if any(snapshot.name == name for snapshot in all_of(view, volume).values()):
        raise AlreadyExists(f'Snapshot "{name}" already in use')


def reserve(draft: Draft, volume: str, snapshots: Mapping[str, VolumeSnapshot]) -> None:
    """Writes snapshots whose data are made next. NotFound when the volume has gone."""
    volume_rules.locate(draft, volume)
    for id, snapshot in snapshots.items():
        draft.put(VOLUME_SNAPSHOTS, id, msgspec.structs.replace(snapshot, phase="pending"), volume)


def change(draft: Draft, volume: str, ids: Iterable[str], **fields: Any) -> None:
    """Sets fields of some snapshots. NotFound."""
    for id in ids:
        if (snapshot := draft.get(VOLUME_SNAPSHOTS, id, volume)) is None:
            raise NotFound("A snapshot of the volume was deleted meanwhile")
        draft.put(VOLUME_SNAPSHOTS, id, msgspec.structs.replace(snapshot, **fields), volume)


def rename(draft: Draft, volume: str, name: str, new: str) -> None:
    """Gives a snapshot another name. Nothing changes on the host, where its id is its name."""
    check_free(draft, volume, new)
    change(draft, volume, [find(draft, volume, name)[0]], name=new)


def note_restored(draft: Draft, volume: str, snapshot: VolumeSnapshot, disk: int) -> None:
    """Writes that the files of a volume have the owners of a snapshot's. Its other keys stay, as with LXD, but for the
    size of a disk that a refresh has made larger. `disk`: the bytes that it has now, 0 for a volume of files. Rejected:
    the `size` of the snapshot, which another server may have chosen."""
    pool, record = volume_rules.locate(draft, volume)
    config = with_maps(record.config, snapshot.config)
    if disk > size_of(config):
        config["size"] = str(disk)
    draft.put(VOLUMES, volume, msgspec.structs.replace(record, config=config), str(draft.find(KIND, pool)))


def with_maps(config: Mapping[str, str], source: Mapping[str, str]) -> dict[str, str]:
    """A configuration for files that are shifted as the configuration `source` says."""
    kept = {key: value for key, value in config.items() if key not in MAPS}
    return kept | {key: source[key] for key in MAPS if key in source}
