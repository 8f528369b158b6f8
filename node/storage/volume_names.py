"""Which custom volume may have its data under a name. Who fails on a name removes what lies there as its own.

Owns that a name leads to one volume among all members that see the pool, and that a rename holds the new name before
the data take it: the volume has two names meanwhile. Refuses to touch data. No request finds a volume by these."""

import msgspec

from lxdnode.drivers.storage import registry
from lxdnode.node.errors import AlreadyExists, NodeError
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.storage.records import PREFIX, VOLUMES, Pool, Volume, names_of
from lxdnode.node.store.documents import NAMES, Draft, View, names_group

_WAITING = "waiting-volume"
"""A kind of names: from the id of a volume to the name that is promised to it."""


def take(draft: Draft, pool: tuple[str, Pool], id: str, volume: Volume, taken: str) -> None:
    """Gives the volume of an id the name that its record has. AlreadyExists with the words `taken`; NodeError when it
    would lie where another one does: `default_NAME` of an earlier version, and NAME."""
    pool_id, record = pool
    is_shared = volume.kind == "custom" and registry.find(record.driver).is_shared
    members = {volume.member, *(map(int, draft.documents(MEMBERS.name, "")) if is_shared else ())}
    alike = PREFIX + volume.name if volume.prefix else volume.name.removeprefix(PREFIX)
    for member in sorted(members):
        kind = names_of(pool_id, msgspec.structs.replace(volume, member=member))
        if draft.find(kind, volume.name) is not None:
            raise AlreadyExists(taken)
        other = draft.get(VOLUMES, found, pool_id) if (found := draft.find(kind, alike)) and found != id else None
        if other and other.prefix + alike == volume.prefix + volume.name:
            raise NodeError(f'Volume "{alike}" lies where "{volume.name}" would: choose another name')
    draft.name(names_of(pool_id, volume), volume.name, id)


def promise(draft: Draft, pool: tuple[str, Pool], id: str, renamed: Volume) -> None:
    """Keeps a name for a volume beside the one that it has, instead of any other. Raises as `take`."""
    release(draft, pool[0], id)
    take(draft, pool, id, renamed, f"Name '{renamed.name}' already in use")
    draft.name(_WAITING, id, renamed.name)


def release(draft: Draft, pool_id: str, id: str) -> None:
    """Frees the name that is promised to a volume; nothing when there is none."""
    if (name := draft.find(_WAITING, id)) and (volume := draft.get(VOLUMES, id, pool_id)):
        draft.unname(names_of(pool_id, volume), name)
        draft.unname(_WAITING, id)


def is_promised(view: View, name: str) -> bool:
    """Whether a volume is about to lie under a name, as its pool has it."""
    return any(name in (one.id, PREFIX + one.id) for _id, one in view.all(NAMES, names_group(_WAITING)))


def waiting(view: View) -> set[str]:
    """The ids of the volumes to which a name is promised."""
    return set(view.documents(NAMES.name, names_group(_WAITING)))
