"""Reserve a container's new name across the cluster during a rename or move.

The volume gets the new name before the container record does. Without a reservation, another operation could use that
name, fail, and delete the volume in its rollback. API requests cannot look up a container by a reserved name.
"""

from lxdnode.node.containers.records import KIND
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.store.documents import NAMES, Draft, View, names_group

_PROMISED, _WAITING = "promised-container", "waiting-container"
"""Name indexes: from reserved name to container ID, and from container ID to reserved name."""


def bearer(view: View, name: str) -> str | None:
    """Return the ID of the container that has or has reserved a name, or None."""
    return view.find(KIND, name) or view.find(_PROMISED, name)


def is_promised(view: View, name: str) -> bool:
    """Return whether a name is reserved for a container."""
    return view.find(_PROMISED, name) is not None


def check_free(view: View, name: str, id: str = "") -> None:
    """Raise AlreadyExists if a container has this name, or if it is reserved for a container other than `id`."""
    if view.find(KIND, name) is not None:
        raise AlreadyExists(f"Name '{name}' already in use")
    if view.find(_PROMISED, name) not in (None, id):
        raise AlreadyExists(f"Name '{name}' already in use: another container is being renamed or moved to it")


def promise(draft: Draft, id: str, name: str) -> None:
    """Reserve a name for a container, replacing the container's previous reservation.

    Raises:
        AlreadyExists: The name is in use or reserved for another container.
    """
    check_free(draft, name, id)
    release(draft, id)
    draft.name(_PROMISED, name, id)
    draft.name(_WAITING, id, name)


def release(draft: Draft, id: str) -> None:
    """Release the name that is reserved for a container, if any."""
    if name := draft.find(_WAITING, id):
        draft.unname(_PROMISED, name)
        draft.unname(_WAITING, id)


def waiting(view: View) -> set[str]:
    """Return the IDs of the containers that have a name reservation."""
    return set(view.documents(NAMES.name, names_group(_WAITING)))
