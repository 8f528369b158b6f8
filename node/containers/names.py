"""The names that containers are about to get. A rename or move has data under the new name before it is the
container's. Whoever else worked with that name meanwhile would fail, and remove these data as its own.

Owns that such a name is promised to one container, on all members; refuses to touch data. No request finds a container
by it."""

from lxdnode.node.containers.records import KIND
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.store.documents import NAMES, Draft, View, names_group

_PROMISED, _WAITING = "promised-container", "waiting-container"
"""Kinds of names: from the name to the id, and back."""


def bearer(view: View, name: str) -> str | None:
    """The id of the container that has a name, or is about to."""
    return view.find(KIND, name) or view.find(_PROMISED, name)


def is_promised(view: View, name: str) -> bool:
    """Whether a container is about to get a name."""
    return view.find(_PROMISED, name) is not None


def check_free(view: View, name: str, id: str = "") -> None:
    """AlreadyExists when a container bears the name, or it is promised to another one than that with the `id`."""
    if view.find(KIND, name) is not None:
        raise AlreadyExists(f"Name '{name}' already in use")
    if view.find(_PROMISED, name) not in (None, id):
        raise AlreadyExists(f"Name '{name}' already in use: another container is being renamed or moved to it")


def promise(draft: Draft, id: str, name: str) -> None:
    """Keeps a name for a container, instead of any other. AlreadyExists."""
    check_free(draft, name, id)
    release(draft, id)
    draft.name(_PROMISED, name, id)
    draft.name(_WAITING, id, name)


def release(draft: Draft, id: str) -> None:
    """Frees the name that is promised to a container; nothing when there is none."""
    if name := draft.find(_WAITING, id):
        draft.unname(_PROMISED, name)
        draft.unname(_WAITING, id)


def waiting(view: View) -> set[str]:
    """The ids of the containers to which a name is promised."""
    return set(view.documents(NAMES.name, names_group(_WAITING)))
