"""Drop the records of in-progress operations from a restored backup or a database older than its host.

Those operations have since ended with an unknown outcome. Crash recovery would treat them as interrupted, and delete
whatever data has the name by now. Without a record, that data is listed as orphaned instead.
"""

from lxdnode.node.cluster_resources import db as definition_db
from lxdnode.node.instances import db as container_db
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.instances.snapshots import db as snapshot_db
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.records import NOUN, POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.store.tables import Tx


def drop_in_progress(tx: Tx, member: int) -> None:
    """Delete the records of objects that the sole member was creating or deleting, and roll back its moves."""
    _drop_containers(tx, member)
    for id, _pool in list(tx.all(POOLS)):
        _drop_volumes(tx, id)
        definition_db.drop_member_state(NOUN, tx, id, member)


def _drop_containers(tx: Tx, member: int) -> None:
    for container, _owner, id, _snapshot in list(snapshot_db.unfinished(tx, member)):
        snapshot_db.delete_record(tx, container, id)
    for id, record in list(tx.all(CONTAINERS)):
        if record.phase == "moving":
            move_db.roll_back(tx, id, member)
        elif record.phase != "created":
            container_db.delete_records(tx, id)


def _drop_volumes(tx: Tx, pool: str) -> None:
    for id, volume in list(tx.all(VOLUMES, pool)):
        if volume.phase != "created":
            volumes_db.delete_records(tx, pool, id)
        for one, snapshot in list(tx.all(VOLUME_SNAPSHOTS, id)):
            if snapshot.phase != "created":
                tx.delete(VOLUME_SNAPSHOTS, one, id)
