"""Drop the records of in-progress operations from a restored backup or a database older than its host.

Those operations have since ended with an unknown outcome. Crash recovery would treat them as interrupted, and delete
whatever data has the name by now. Without a record, that data is listed as orphaned instead.
"""

from lxdnode.node.containers import rules as container_rules
from lxdnode.node.containers.moves import rules as move_rules
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.definitions import rules as definition_rules
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import NOUN, POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.store.documents import Draft


def drop(draft: Draft, member: int) -> None:
    """Delete the records of objects that the sole member was creating or deleting, and roll back its moves."""
    _drop_containers(draft, member)
    for id, _pool in list(draft.all(POOLS)):
        _drop_volumes(draft, id)
        definition_rules.forget(NOUN, draft, id, member)


def _drop_containers(draft: Draft, member: int) -> None:
    for container, _owner, id, _snapshot in list(snapshot_rules.unfinished(draft, member)):
        snapshot_rules.forget(draft, container, id)
    for id, record in list(draft.all(CONTAINERS)):
        if record.phase == "moving":
            move_rules.take_back(draft, id, member)
        elif record.phase != "created":
            container_rules.forget(draft, id)


def _drop_volumes(draft: Draft, pool: str) -> None:
    for id, volume in list(draft.all(VOLUMES, pool)):
        if volume.phase != "created":
            volume_rules.forget(draft, pool, id)
        for one, snapshot in list(draft.all(VOLUME_SNAPSHOTS, id)):
            if snapshot.phase != "created":
                draft.delete(VOLUME_SNAPSHOTS, one, id)
