"""Lock an instance of this member, and read its record after the wait.

Whatever a caller has checked before it asks for the lock may be wrong once it has the lock, because the previous holder
may have moved, renamed or deleted the instance.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

from lxdnode.node.errors import was_renamed
from lxdnode.node.instances.intents import current
from lxdnode.node.machinery.locks import Action
from lxdnode.node.records.instances import Instance, check_created
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db

_OTHER_PHASES = {Action.DELETE: ("pending", "deleting"), Action.STOP: ("pending", "deleting")}
"""The phases other than `created` in which an action may begin. A client can remove what a failure has left."""


@asynccontextmanager
async def locked(
    node: Node,
    id: str,
    action: Action,
    *,
    others: Collection[str] = (),
    volumes: Collection[str] = (),
    patience: float | None = None,
    name: str = "",
) -> AsyncIterator[Instance]:
    """Lock an instance for the duration of the block, and yield its current record.

    Args:
        others: IDs of further instances, which are locked at the same moment and checked in the same way.
        volumes: IDs of custom volumes, which are also locked at the same moment and checked.
        patience: Seconds to wait for a long action on the instances, or None for no limit. This cannot be combined with
            `volumes`.
        name: The qualified name by which a client has asked for the instance, if it must still have that name.

    Raises:
        NotFound: An instance or volume has been deleted.
        Superseded: An instance has moved to another member or was renamed, or a volume is failing over.
        NodeError: An instance is busy: it is being created, moved or deleted, or `patience` has run out.
    """
    ids = [id, *others]
    assert patience is None or not volumes, "commands for a volume wait for each other"
    if patience is None:
        lock = node.locks.hold_together(ids, volumes, action)
    else:
        lock = node.locks.hold_unless_busy(ids, action, patience)
    async with lock:
        record = check_lockable(node, id, action)
        if name not in ("", record.qualified_name):
            raise was_renamed("Instance", name, record.qualified_name)
        for other in others:
            check_lockable(node, other, action)
        for volume in volumes:
            volumes_db.locate_on_member(node.store.view(), volume, node.member)
        yield record


def check_lockable(node: Node, id: str, action: Action) -> Instance:
    """Return an instance's record, after checking that it is on this member and that its phase allows `action`.

    Raises the same errors as `locked`.
    """
    record = current(node, id)
    if record.phase not in _OTHER_PHASES.get(action, ()):
        check_created(record)
    return record
