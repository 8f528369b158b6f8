"""Lock a volume of this member, and read its record after the wait.

Whatever a caller has checked before it asks for the lock may be wrong once it has the lock, because the previous holder
may have moved, renamed or deleted the volume.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from lxdnode.node.errors import was_renamed
from lxdnode.node.machinery.locks import Action
from lxdnode.node.records.storage import Volume, VolumeKind
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db


@asynccontextmanager
async def locked(
    node: Node, id: str, action: Action, *, others: Collection[str] = (), name: str = ""
) -> AsyncIterator[Volume]:
    """Lock a volume for the duration of the block, and yield its current record.

    Args:
        others: IDs of further custom volumes, which are locked at the same moment and checked in the same way.
        name: The name by which a client has asked for the volume, if it must still have that name.

    Raises:
        NotFound: A volume has been deleted, is being deleted, or has moved to another member.
        Superseded: The volume was renamed, or a volume is in an unfinished takeover.
    """
    kind = volumes_db.locate(node.store.view(), id)[1].kind
    async with node.locks.hold_together((), [id, *others], action) if others else hold(node, id, action, kind):
        view = node.store.view()
        volume = volumes_db.locate_on_member(view, id, node.member)[1]
        if name not in ("", volume.name):
            raise was_renamed("Volume", name, volume.name)
        for other in others:
            volumes_db.locate_on_member(view, other, node.member)
        yield volume


def hold(node: Node, id: str, action: Action, kind: VolumeKind = "custom") -> AbstractAsyncContextManager[None]:
    """Return a context manager that locks a volume without checking its record, unlike `locked`.

    Use this where `locked` would refuse: to create a volume, to clean up after its deletion, and to pass it to another
    member in a shared pool.
    """
    if kind == "image":  # It has a later rank, because an image is unpacked while custom volumes are locked.
        return node.locks.hold_named(f"image-volume:{id}", action)
    return node.locks.hold_together((), [id], action)
