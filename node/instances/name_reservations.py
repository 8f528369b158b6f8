"""Reserve an instance's new name across the cluster during a rename or move.

The volume gets the new name before the instance record does. Without a reservation, another operation could use that
name, fail, and delete the volume in its rollback. API requests cannot look up an instance by a reserved name.
All names in this module are qualified names.
"""

from lxdnode.node.errors import AlreadyExists
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import RESERVED_NAME_BY_ID, find_qualified
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.store.tables import Tx, View

_ID_BY_RESERVED_NAME = "promised-container"
"""Name index from a reserved name to the instance's ID. `RESERVED_NAME_BY_ID` is the reverse."""


def find_owner(view: View, name: str) -> str | None:
    """Return the ID of the instance that has or has reserved a name, or None."""
    return find_qualified(view, name) or view.find(_ID_BY_RESERVED_NAME, name)


def is_reserved(view: View, name: str) -> bool:
    """Return whether a name is reserved for an instance."""
    return view.find(_ID_BY_RESERVED_NAME, name) is not None


def check_free(view: View, name: str, id: str = "") -> None:
    """Raise AlreadyExists if an instance has this name, or if it is reserved for an instance other than `id`."""
    short_name = split_qualified(name)[1]
    if find_qualified(view, name) is not None or trash.is_stored_name(view, name):
        raise AlreadyExists(f'Name "{short_name}" already in use')
    if view.find(_ID_BY_RESERVED_NAME, name) not in (None, id):
        raise AlreadyExists(f'Name "{short_name}" already in use: another instance is being renamed or moved to it')


def reserve(tx: Tx, id: str, name: str) -> None:
    """Reserve a name for an instance, replacing the instance's previous reservation.

    Raises:
        AlreadyExists: The name is in use or reserved for another instance.
    """
    check_free(tx, name, id)
    release(tx, id)
    tx.register_name(_ID_BY_RESERVED_NAME, name, id)
    tx.register_name(RESERVED_NAME_BY_ID, id, name)


def release(tx: Tx, id: str) -> None:
    """Free the new name that is reserved for an instance's rename or move, if there is one."""
    if name := tx.find(RESERVED_NAME_BY_ID, id):
        tx.release_name(_ID_BY_RESERVED_NAME, name)
        tx.release_name(RESERVED_NAME_BY_ID, id)
