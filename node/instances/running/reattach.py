"""Reconcile running instances with their database records when the daemon starts.

This module decides which instances belong to this member and which to unfreeze, and cleans up after those that stopped
while the daemon was down.
"""

from collections.abc import Iterator, Mapping
from typing import Protocol

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import Drivers
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action
from lxdnode.node.records.instances import FROZEN, INSTANCES, Expanded, expand, find_qualified
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)


class LiveInstances(Protocol):
    """The `Runner` methods needed to resume supervising running instances after a daemon restart."""

    def live(self, id: str) -> InstanceHandle | None: ...
    def state(self, id: str) -> str: ...


class Reattacher:
    """Resolves differences between the database and the host that arose while the daemon was down.

    Attributes:
        ran_before_ready: IDs of the instances that were running at any time before the daemon became ready.
        exited_unseen: IDs of the instances that have stopped while the daemon was down.
    """

    def __init__(self, node: Node, instances: LiveInstances, reports: StatusWriter, drivers: Drivers) -> None:
        self._node = node
        self._instances = instances
        self._reports = reports
        self._drivers = drivers
        self.ran_before_ready: set[str] = set()
        self.exited_unseen: set[str] = set()

    def mark_running(self, id: str) -> None:
        """Remember that an instance was started or reattached before the daemon became ready."""
        if not self._node.ready.is_set():
            self.ran_before_ready.add(id)

    def own_instances(
        self, view: View, type: str, running_now: Mapping[str, RunningInstance]
    ) -> Iterator[tuple[Expanded, RunningInstance]]:
        """Yield the running instances of a type that belong to this member, and log a warning for the others."""
        for name, running in running_now.items():
            id = find_qualified(view, name)
            instance = None if id is None else view.get(INSTANCES, id)
            if id is None or instance is None or instance.member != self._node.member or instance.type != type:
                message = "running instance is not recorded on this member (see lxd-node adopt)"
                logger.warning(message, instance=name, pid=running.pid)
            else:
                yield expand(view, id), running

    async def sync_state_later(self, id: str, live: InstanceHandle) -> None:
        """Record the state of an instance that was found running at daemon startup, once its cgroups are usable.

        A freeze that the previous daemon process left behind is undone first.
        """
        await live.running.wait_for_cgroups()
        async with self._node.locks.hold(id, Action.REATTACH):
            try:
                if live.running.alive:
                    await self.sync_state(expand(self._node.store.view(), id), live.running)
            except (DriverError, NodeError) as error:
                logger.error(
                    "failed to restore instance state after daemon restart, it may remain frozen",
                    instance=live.running.name,
                    error=str(error),
                )

    async def sync_state(self, instance: Expanded, running: RunningInstance) -> None:
        """Unfreeze a reattached instance unless it is meant to be frozen, and record its actual state."""
        id = instance.id
        known = self._reports.pending_report(id)
        if running.frozen and (known.state if known else instance.status.state) != FROZEN:
            if instance.record.phase == "moving":
                return  # It may be running elsewhere by now. Finalizing the move resumes or kills it.
            await running.freeze(False)  # It was frozen for a copy that was interrupted.
        if instance.status.state != self._instances.state(id):
            await self._reports.report(id, self._instances.state(id))

    async def clear_stopped(self, view: View, interrupted_starts: set[str]) -> None:
        """Clean up and mark as stopped the instances that are recorded as running but were not found.

        Args:
            interrupted_starts: Names of the instances whose start the previous daemon process did not finish. They are
                cleaned up too.
        """
        stopped = self._recorded_but_not_running(view)
        self.exited_unseen.update(stopped)
        failed = {id: name for name in interrupted_starts if (id := find_qualified(view, name))}
        async with trio.open_nursery() as nursery:  # Finish before any of them is started again.
            for id, name in (stopped | failed).items():
                nursery.start_soon(self._clear, id, name)
        self._reports.resume(stopped)

    async def report_stopped(self) -> None:
        """Clean up and mark as stopped the instances that are recorded as running but are not.

        This covers starts that were committed just as the previous daemon process exited. Those instances are not
        running, because an interrupted start is killed.
        """
        for id, name in self._recorded_but_not_running(self._node.store.view()).items():
            if self._reports.pending_report(id) is None and self._node.locks.holder(id) is None:
                async with self._node.locks.hold(id, Action.REATTACH):
                    if self._instances.live(id) is None:
                        await self._clear(id, name)
                        await self._reports.report_exited(id)

    def _recorded_but_not_running(self, view: View) -> dict[str, str]:
        """Return the names, by ID, of this member's instances that are recorded as running but are not."""
        return {
            id: instance.qualified_name
            for id, instance in view.all(INSTANCES)
            if instance.member == self._node.member
            and not self._instances.live(id)
            and instance_db.is_running(view, id)
        }

    async def _clear(self, id: str, name: str) -> None:
        for driver in self._drivers.values():
            await driver.clean_confinement(id, name)
