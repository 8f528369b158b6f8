"""Reserve the names of custom volumes.

A name refers to only one volume among the members that see the pool, because a failed operation deletes whatever is
stored under its name. A rename reserves the new name before the data is renamed, so the volume briefly has two names.
API requests cannot look up a volume by a reserved name.
"""

import msgspec

from lxdnode.drivers.storage import registry
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.projects import trash
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.storage import VOLUMES, Pool, Volume, name_index, to_driver_volume
from lxdnode.node.store.tables import NAMES, Tx, View, names_group

_RESERVED_NAME_BY_ID = "waiting-volume"
"""Name index from a volume's ID to the new name that is reserved for it."""


def register(tx: Tx, pool: tuple[str, Pool], id: str, volume: Volume, conflict_message: str) -> None:
    """Register a volume's name in the name index.

    Raises:
        AlreadyExists: The name is in use. The message is `conflict_message`.
    """
    pool_id, record = pool
    is_shared = volume.kind == "custom" and registry.find(record.driver).is_shared
    members = {volume.member, *(map(int, tx.raw_records(MEMBERS.name, "")) if is_shared else ())}
    if trash.is_stored_name(tx, to_driver_volume(volume).name):
        raise AlreadyExists(conflict_message)
    for member in sorted(members):
        kind = name_index(pool_id, msgspec.structs.replace(volume, member=member))
        if tx.find(kind, volume.name, volume.project) is not None:
            raise AlreadyExists(conflict_message)
    tx.register_name(name_index(pool_id, volume), volume.name, id, project=volume.project)


def reserve(tx: Tx, pool: tuple[str, Pool], id: str, renamed: Volume) -> None:
    """Reserve a new name for a volume that is being renamed, replacing any previous reservation.

    Raises:
        AlreadyExists: The name is in use.
    """
    release(tx, pool[0], id)
    register(tx, pool, id, renamed, "Volume by that name already exists")
    tx.register_name(_RESERVED_NAME_BY_ID, id, renamed.name)


def release(tx: Tx, pool_id: str, id: str) -> None:
    """Release the name that is reserved for a volume, if any."""
    if (name := tx.find(_RESERVED_NAME_BY_ID, id)) and (volume := tx.get(VOLUMES, id, pool_id)):
        tx.release_name(name_index(pool_id, volume), name, volume.project)
        tx.release_name(_RESERVED_NAME_BY_ID, id)


def is_reserved(view: View, name: str) -> bool:
    """Return whether a volume name, given in its on-host form PROJECT_NAME, is reserved for a rename."""
    reservations = view.all(NAMES, names_group(_RESERVED_NAME_BY_ID))
    return any(reservation.id == name.partition("_")[2] for _id, reservation in reservations)


def volumes_with_reservations(view: View) -> set[str]:
    """Return the IDs of the volumes that have a name reservation."""
    return set(view.raw_records(NAMES.name, names_group(_RESERVED_NAME_BY_ID)))
