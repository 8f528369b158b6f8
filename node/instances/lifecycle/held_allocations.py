"""Return to a project what an instance no longer uses after its limits were lowered.

A configuration is saved before it is applied, and applying it can fail or, on an offline member, wait. The old amounts
therefore stay allocated (`HELD_ALLOCATIONS`) until the instance's member confirms the new ones. Rejected: stopping an
instance that fails to update, which frees no disk space and turns a typo in a profile into an outage.
"""

from contextlib import suppress

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.projects import limits
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.instances import INSTANCES, STATUS, Expanded, expand
from lxdnode.node.records.projects import HELD_ALLOCATIONS, HeldAllocation
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

_UPDATE_TIMEOUT = 5.0
"""Seconds to wait for a live update, which container root can block."""

_RECHECK_INTERVAL = 5.0
"""Seconds between the checks of a held allocation. No event says that a guest has given memory back."""


class HeldAllocations:
    """Returns quota to a project once an instance's lowered limits are in effect. Methods take instance IDs."""

    def __init__(self, node: Node, runner: Runner, root_volumes: RootVolumes) -> None:
        self._node = node
        self._runner = runner
        self._root_volumes = root_volumes

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers that give quota back to projects after instances' limits were lowered.

        They run when an old amount is recorded as still allocated, and when an instance stops or moves.
        """
        tables = (HELD_ALLOCATIONS, STATUS, INSTANCES)
        return [
            Reconciler("release the old limits of", table.name, self._ids, self._reconcile, self._has_record)
            for table in tables
        ]

    def _has_record(self, id: str) -> bool:
        return id in self._node.store.view().raw_records(HELD_ALLOCATIONS.name, "")

    def _ids(self) -> list[str]:
        return list(self._node.store.view().raw_records(HELD_ALLOCATIONS.name, ""))

    def _held(self, id: str) -> dict[str, int]:
        view = self._node.store.view()
        held = view.get(HELD_ALLOCATIONS, id)
        instance = held and view.get(INSTANCES, id)
        return held.amounts if held and instance and instance.member == self._node.member else {}

    async def _reconcile(self, id: str) -> float | None:
        if self._held(id):
            await self._node.ready.wait()
            await self.release(id)
        return _RECHECK_INTERVAL if self._held(id) else None

    async def release(self, id: str) -> None:
        """Give back to an instance's project the quota that the instance no longer uses after its limits were lowered.

        The reconcilers retry whatever cannot be given back yet.

        A busy instance is skipped: it may be starting with the old limits, or its update may be rolled back.
        """
        if not self._held(id) or self._node.locks.holder(id):
            return
        with suppress(NodeError):
            async with self._node.locks.hold_briefly(id):
                instance = expand(self._node.store.view(), id)
                applied = [limit for limit in self._held(id) if await self._is_applied(instance, limit)]
                if applied:
                    await self._node.store.transact(
                        lambda tx: _release(tx, instance, applied),
                        requestor=f"member:{self._node.member}",
                        request=f"confirm lower limits of instance {instance.qualified_name}",
                    )

    async def _is_applied(self, instance: Expanded, limit: str) -> bool:
        if instance.record.phase != "created":
            return False
        if limit != limits.DISK:
            with trio.move_on_after(_UPDATE_TIMEOUT):  # An update may be about to apply an earlier, higher value.
                async with self._runner.update_lock(instance.id):
                    live = self._runner.live(instance.id)
                    return live is None or live.enforces(limit, instance.config)
            return False
        try:
            await self._root_volumes.resize(instance.id)
        except (DriverError, NodeError):
            return False
        return True


def _release(tx: Tx, checked: Expanded, applied: list[str]) -> None:
    """Release an instance's held amounts of the `applied` limits, unless its limits have changed since the check."""
    held = tx.get(HELD_ALLOCATIONS, checked.id)
    if held is None or limits.of_instance(expand(tx, checked.id)) != limits.of_instance(checked):
        return
    if left := {limit: amount for limit, amount in held.amounts.items() if limit not in applied}:
        tx.put(HELD_ALLOCATIONS, checked.id, HeldAllocation(amounts=left))
    else:
        tx.delete(HELD_ALLOCATIONS, checked.id)
