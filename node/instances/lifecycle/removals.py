"""Remove the data and then the records of instances and snapshots that are being deleted, or whose creation failed.

A record stays until its data is gone. It keeps the name from being reused, so a failed removal can be retried safely.
"""

from collections.abc import Awaitable, Callable

from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.intents import REFRESHES
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, Snapshot
from lxdnode.node.state import Node
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.instance_snapshots import SnapshotVolumes
from lxdnode.node.store.tables import Tx

_FINISH = JobKind("finish a deletion in", INSTANCES.name)


class Removals:
    """Removes this member's instances and snapshots. Methods take instance IDs.

    They raise NodeError, DriverError or OSError, and the removal is then retried in the background until it succeeds.

    Args:
        delete_records: Deletes all records of an instance.
    """

    def __init__(
        self,
        node: Node,
        root_volumes: RootVolumes,
        snapshots: SnapshotVolumes,
        delete_records: Callable[[str], Awaitable[None]],
    ) -> None:
        self._node = node
        self._root_volumes = root_volumes
        self._snapshots = snapshots
        self._delete_records = delete_records

    async def remove_instance(self, id: str) -> None:
        """Remove a locked instance in the phase `pending` or `deleting`.

        If the instance has a trash entry, its volumes are moved to the trash instead of being deleted.
        """
        view = self._node.store.view()
        instance = view.get(INSTANCES, id)
        with self._node.jobs.retry_on_error(_FINISH, id, self._finish):
            if instance and (instance.deletion or trash.keeping(view, id)):
                await self._root_volumes.remove_all(id, instance, instance.deletion or Scratch())
            else:
                await self._root_volumes.undo_creation(id)
            await self._delete_records(id)

    async def remove_snapshot(self, id: str, instance: Instance, snapshot_id: str, snapshot: Snapshot) -> None:
        """Remove a snapshot in the phase `pending` or `deleting`. The caller must hold the instance's lock."""
        reason = snapshot.deletion or Scratch()

        def delete_record(tx: Tx) -> None:
            owner = tx.get(INSTANCES, id)
            if owner and owner.member == self._node.member:  # After a failover, the new member has the snapshot.
                snapshot_db.delete_record(tx, id, snapshot_id)

        with self._node.jobs.retry_on_error(_FINISH, id, self._finish):
            await self._snapshots.delete(instance.pool, instance.qualified_name, snapshot.name, reason)
            await self._node.delete_records(delete_record, "delete record of snapshot")

    def resume(self, id: str, instance: Instance) -> None:
        """Continue the deletions that an earlier daemon process, or an instance's previous member, left unfinished."""
        if instance.phase == "deleting" or (instance.phase == "created" and self._unfinished_snapshots(id)):
            self._node.jobs.request(_FINISH, id, self._finish)

    async def _finish(self, id: str) -> None:
        await self._node.ready.wait()  # Crash recovery may still need a pending snapshot.
        async with self._node.locks.hold_briefly(id):
            if self._with_leftovers(id) is None:
                return
            await self._node.store.confirm()  # A stale record may have a name that is another instance's by now.
            if (instance := self._with_leftovers(id)) is None:
                return
            if instance.phase == "created":
                for snapshot_id, snapshot in self._unfinished_snapshots(id).items():
                    await self.remove_snapshot(id, instance, snapshot_id, snapshot)
            else:
                async with self._node.locks.hold(id, Action.DELETE):
                    await self.remove_instance(id)

    def _with_leftovers(self, id: str) -> Instance | None:
        """Return the record of a locked instance if this member has to remove the instance or some of its snapshots."""
        instance = self._node.store.view().get(INSTANCES, id)
        if instance is None or instance.member != self._node.member or instance.phase == "moving":
            return None
        return instance if instance.phase != "created" or self._unfinished_snapshots(id) else None

    def _unfinished_snapshots(self, id: str) -> dict[str, Snapshot]:
        """Return an instance's partly created and partly deleted snapshots by ID, except those of a refresh."""
        phases = ("deleting",) if self._node.local_state.get(REFRESHES, id) else ("deleting", "pending")
        snapshots = self._node.store.view().all(SNAPSHOTS, id)
        return {snapshot_id: snapshot for snapshot_id, snapshot in snapshots if snapshot.phase in phases}
