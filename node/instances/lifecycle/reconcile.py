"""Reconcile the instances running on this member with their database records.

Configuration changes are applied no matter which member wrote them. Instances that another member took over while this
one was offline are stopped. The shared storage pool has already fenced this host off from their volumes.
"""

import structlog

from lxdnode.node.instances import name_reservations
from lxdnode.node.instances.intents import MOVES
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.locks import Action
from lxdnode.node.projects import trash
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)


class InstanceReconciler:
    """Applies instance record changes on this member, including those it missed while offline."""

    def __init__(self, node: Node, storage: Storage, instances: Lifecycle) -> None:
        self._node = node
        self._storage = storage
        self._instances = instances

    def reconciler(self) -> Reconciler:
        """Return a reconciler that runs whenever an instance record changes on any member."""
        return Reconciler("apply the configuration of", INSTANCES.name, self._ids, self.apply)

    def _ids(self) -> list[str]:
        """Return the IDs of this member's instances, plus "" to trigger a check for taken-over instances."""
        return [
            "",
            *(id for id, instance in self._node.store.view().all(INSTANCES) if instance.member == self._node.member),
        ]

    async def apply(self, id: str) -> None:
        """Apply the database configuration of an instance to its running instance on this member.

        If `id` is not an instance of this member, stop all local instances that other members have taken over instead.

        Raises:
            DriverError: The change could not be applied on the host.
        """
        await self._instances.runner.discovered.wait()
        instance = self._node.store.view().get(INSTANCES, id)
        # An instance that another member took over may still be running here.
        if instance and instance.member == self._node.member:
            self._instances.removals.resume(id, instance)
            await self._instances.runner.apply(id)
        else:
            await self._stop_taken_over()

    async def _stop_taken_over(self) -> None:
        """Stop local instances that another member has taken over, and release their shared volumes.

        This scans the volumes in use rather than the records, because the instance may since have been renamed or
        deleted.

        Raises:
            DriverError: A volume cannot be released.
        """
        for pool, name in self._storage.shared.active_instances():
            if trash.is_stored_name(self._node.store.view(), name):  # The deletion is about to release it.
                continue
            id = name_reservations.find_owner(
                self._node.store.view(), name
            )  # A volume is renamed before its record is.
            if self._may_be_taken_over(id):
                async with self._node.locks.hold(id or name, Action.MOVE):
                    if self._may_be_taken_over(id) and await self._is_taken_over(id, pool, name):
                        await self._stop_and_release(pool, name)

    async def _is_taken_over(self, id: str | None, pool: str, name: str) -> bool:
        """Return whether another member has taken over a shared volume.

        That is so if another member's instance record names the volume, or the pool reports that this host lost it. A
        missing record alone is not enough: the instance may keep running here until `lxd-node adopt` recovers it.
        """
        instance = self._node.store.view().get(INSTANCES, id) if id else None
        is_named = instance is not None and (instance.pool, instance.qualified_name) == (pool, name)
        return is_named or await self._storage.shared.is_taken_over(pool, name)

    def _may_be_taken_over(self, id: str | None) -> bool:
        """Return whether another member may have taken over an instance without a normal move.

        That is so if the instance has no record, or belongs to another member and this member has no move in progress
        for it.
        """
        instance = self._node.store.view().get(INSTANCES, id) if id else None
        if instance is None:
            return True
        is_elsewhere = instance.member != self._node.member and instance.phase == "created"
        return is_elsewhere and id not in self._node.local_state.names(MOVES)

    async def _stop_and_release(self, pool: str, name: str) -> None:
        logger.warning("stopping instance that another member has taken over", instance=name)
        await self._instances.runner.kill_by_name(name)
        left = Instance(name=name, member=self._node.member, pool=pool)
        await self._instances.root_volumes.release_shared(left, self._storage.shared.snapshots(pool, name))
