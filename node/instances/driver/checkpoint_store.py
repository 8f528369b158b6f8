"""Locate and delete the checkpoints of instances, and clean up checkpoints that a daemon crash has interrupted."""

from collections.abc import Collection
from pathlib import Path

from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import STATE
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.intents import CHECKPOINTS, CheckpointIntent
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.records.instances import INSTANCES, STOPPED, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage


class CheckpointStore:
    """The checkpoint operations that are the same for all instance types. Methods take instance IDs."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage

    def checkpoint_path(self, id: str) -> Path:
        """Return the directory for an instance's checkpoint."""
        instance = expand(self._node.store.view(), id).record
        return self._storage.instance_path(instance.pool, instance.qualified_name) / STATE

    async def delete(self, id: str) -> None:
        """Delete an instance's checkpoint, if it has one."""
        await fsutil.remove(self.checkpoint_path(id))

    async def clear_intent(self, id: str) -> None:
        """Delete the record that tells crash recovery about an instance's unfinished checkpoint."""
        await self._node.local_state.delete(CHECKPOINTS, id)

    async def recover(self, running: Collection[str]) -> None:
        """Complete stateful stops that a daemon crash interrupted, and delete partial checkpoints.

        Args:
            running: IDs of the running instances.
        """
        for id, intent in list(self._node.local_state.all(CHECKPOINTS)):
            with log_recovery_errors(instance=id):
                await self._recover_intent(id, intent, id in running)
                await self.clear_intent(id)

    async def _recover_intent(self, id: str, intent: CheckpointIntent, runs: bool) -> None:
        if intent.folder:
            await fsutil.remove(Path(intent.folder))
        instance = self._node.store.view().get(INSTANCES, id)
        # Finalizing the move deletes the data of an instance that has left.
        if instance is None or instance.member != self._node.member:
            return
        if runs or not intent.ends:
            await self.delete(id)
            return
        await self._node.store.transact(
            lambda tx: instance_db.transition(tx, id, STOPPED, stateful=True, last_state__power="STOPPED"),
            requestor=f"member:{self._node.member}",
            request="record stateful stop",
        )
