"""Entry point to the instance services of this member, and their order at daemon startup."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.application_updates.scheduler import UpdateScheduler
from lxdnode.node.application_updates.updater import Updater
from lxdnode.node.copies.refresh import Refreshes
from lxdnode.node.copies.remote import RemoteCopies
from lxdnode.node.errors import NodeError
from lxdnode.node.evacuation.manager import Evacuations
from lxdnode.node.evacuation.steps import EvacuationSteps
from lxdnode.node.exports.manager import Backups
from lxdnode.node.exports.recovery_writer import RecoveryWriter
from lxdnode.node.failover import copies, losses
from lxdnode.node.failover import db as failover_db
from lxdnode.node.failover.manager import Failover
from lxdnode.node.healthchecks.monitor import HealthMonitor
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.images import Images
from lxdnode.node.instances import db
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.driver.handle import DevlxdHandler
from lxdnode.node.instances.driver.idmap_shift import RootfsShifter
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.intents import (
    departures,
    drop_orphaned_intents,
    instances_awaiting_recovery,
)
from lxdnode.node.instances.lifecycle.autostart import Autostart
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.lifecycle.profile_changes import ProfileChanges
from lxdnode.node.instances.lifecycle.reconcile import InstanceReconciler
from lxdnode.node.instances.lifecycle.undelete import Undelete
from lxdnode.node.instances.placement.placement import Launches
from lxdnode.node.instances.running.runner import NewDrivers, Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.moves.combined import CombinedMoves
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.moves.target import MoveTarget
from lxdnode.node.networks.manager import Networks
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.snapshots.manager import Snapshots
from lxdnode.node.snapshots.scheduler import Scheduler
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.volumes import volumes_with_intents
from lxdnode.node.store.tables import Tx, View


class InstanceManager:
    """Manager for the instances on this member.

    It constructs the services, such as `lifecycle`, `snapshots` and `moves`, and runs their crash recovery in order.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        networks: Networks,
        images: Images,
        downloads: Downloads,
        drivers: NewDrivers,
    ) -> None:
        self._node = node
        self.runner: Runner  # These two and the runner call each other.
        self.reports = StatusWriter(node, lambda id: self.runner.state(id))
        self.lease = LeaseHolder(node, lambda instance: self.runner.cgroup_of(instance))
        self._maas = Registration(node)
        self.lifecycle = Lifecycle(node, storage, networks, images, drivers, self.reports, self.lease, self._maas)
        self.runner = self.lifecycle.runner
        self._storage = storage
        self.launches = Launches(node)
        self.boot = Autostart(node, self.lifecycle, self.reports, self.lease)
        self._changes = InstanceReconciler(node, storage, self.lifecycle)
        self.profile_changes = ProfileChanges(
            node, self.runner, self.lifecycle.root_volumes, self.lifecycle.held_allocations, self._maas
        )
        self.snapshots = Snapshots(node, storage, self.lifecycle, self.reports, self._maas)
        self.backups = Backups(node, storage, self.runner)
        self.scheduler = Scheduler(node, self.snapshots, self.backups)
        self.runner.before_start = self.scheduler.before_start
        self.recovery_writer = RecoveryWriter(node, storage)
        self.failover = Failover(node, storage, self.lifecycle, self.reports, self.lease, self._maas)
        self._move_recovery = self.failover.move_recovery
        self.move_source = MoveSource(node, storage, self.lifecycle, self._move_recovery)
        self.move_target = MoveTarget(node, storage, self.lifecycle, self._move_recovery, self._maas)
        self.combined_moves = CombinedMoves(node, self.lifecycle, self.move_source)
        self.evacuations = Evacuations(node, EvacuationSteps(node, self.lifecycle, self.move_source, self.reports))
        self._move_recovery.on_arrival = self.evacuations.watch_arrival
        self.undelete = Undelete(node, storage, self.lifecycle, self._maas)
        self.refreshes = Refreshes(node, storage, self.lifecycle, self.reports)
        self.remote_copies = RemoteCopies(node, storage, self.lifecycle, self.refreshes, self.reports)
        health = HealthMonitor(node, self.runner)
        self.runner.on_configured = health.follow
        self.updater = Updater(
            node, storage, downloads, self.lifecycle, self.boot, self.reports, self.snapshots, self.refreshes, health
        )
        self.update_scheduler = UpdateScheduler(node, self.updater)

    async def run(
        self,
        recorded: trio.Event,
        serve_guest: DevlxdHandler,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Supervise instances until cancelled. Reports readiness once the API may create and update instances.

        Args:
            recorded: Set once this daemon start is recorded in the cluster database. Crash recovery needs quorum, so it
                waits for this. Instances that need no recovery can start and stop before then.
            serve_guest: Handler for devlxd connections.
        """
        takeover, began_alone = self.runner.reattacher, not recorded.is_set()
        # Before anything can start. A start has intent records of its own, and may wait for the end of the recovery.
        self._node.unrecovered = instances_awaiting_recovery(self._node)
        volumes = volumes_with_intents(self._node.local_state)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.runner.run, serve_guest)
            held = None if recorded.is_set() else set(self._node.unrecovered)
            if held is not None:
                self.boot.may_start.set()
                if not self._node.log.is_removed:  # The instances of a removed member may be running elsewhere by now.
                    nursery.start_soon(self.boot.start_instances, lambda id: id not in held)
                await recorded.wait()
            if began_alone:
                await takeover.report_stopped()
            leaving = departures(self._node.local_state)  # Recovery deletes their records.
            await self._recover(nursery, volumes)
            interrupted = self.evacuations.interrupted_moves(leaving)  # Before new moves can begin.
            task_status.started()
            self.boot.may_start.set()
            await self.boot.start_instances(
                lambda id: held is None or id in held or id not in takeover.ran_before_ready
            )
            self.boot.done.set()
            for id in interrupted:
                self.evacuations.finish_move(id)
            await self.boot.delete_ended_one_offs()
            await self.boot.report_unstarted()

    async def _recover(self, nursery: trio.Nursery, volumes: set[str]) -> None:
        """Run the steps of crash recovery, each with the locks of what the previous daemon process left unfinished.

        Requests wait until the daemon is ready. The locks also keep out what the daemon does by itself.
        """
        await self.failover.diverged.drop_intents()
        steps: tuple[Callable[[], Awaitable[None]], ...] = (
            self._node.sagas.prepare,
            self._storage.recover,
            RootfsShifter(self._node, self._storage).recover,
            self.runner.shifter.recover,
            partial(self.runner.checkpoint_store.recover, self.runner.all()),
            self.refreshes.recover,  # Before pending snapshots are deleted.
            self.snapshots.recover,
            self.backups.recover,
            self._move_recovery.recover,
            self._recover_volumes,
            self.lifecycle.renames.recover,
        )
        # These steps lock further instances, which the lock order forbids while volumes are locked.
        without_volumes = (self._move_recovery.recover, self._recover_volumes)
        for finish in steps:
            with log_recovery_errors():  # The intent records may be unreadable.
                # A guest could delay the daemon for ever, by ignoring a stop that has its lock.
                stopped = self._node.unrecovered.difference(self.runner.all())
                locked_volumes = () if finish in without_volumes else volumes
                async with self._node.locks.hold_together(stopped, locked_volumes, Action.RECOVER):
                    await finish()
        for resume in (self.updater.recover, self._node.sagas.recover):
            with log_recovery_errors():
                await resume(nursery)  # Its tasks take the locks, and keep them beyond the recovery.
        self._node.unrecovered.clear()

    async def _recover_volumes(self) -> None:
        for id in await self.lifecycle.root_volumes.recover():
            with log_recovery_errors(instance=id):
                instance = expand(self._node.store.view(), id)
                await self.lifecycle.delete_records(id)
                self._maas.schedule_sync(instance)

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers that apply instance and profile changes to running instances."""
        return [
            self._changes.reconciler(),
            self.profile_changes.reconciler(),
            *self.lifecycle.held_allocations.reconcilers(),
        ]

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if removing a member would lose data.

        That is the case if the member has instances, diverged data, or the last reachable copy of another member's
        data.
        """
        held = [instance for _, instance in view.all(INSTANCES) if instance.member == number]
        if held:
            noun = "containers" if all(instance.type == CONTAINER for instance in held) else "instances"
            names = ", ".join(sorted(instance.qualified_name for instance in held))
            raise NodeError(f"node still has the following {noun}: {names}")
        copies.check_none(view, "remove the member", member=number)
        if last := losses.last_reachable_copies(view, number, self._node.members):
            raise NodeError(f"Cannot remove the member: it has the last reachable {last[0]}. Start that member first")

    def remove_member(self, tx: Tx, number: int) -> None:
        """Delete the instance records of a forcibly removed member, whose data is lost with it."""
        for id, instance in tx.all(INSTANCES):
            if instance.member == number:
                db.delete_records(tx, id)
        failover_db.remove_member(tx, number)

    async def keep_unknown(self, view: View) -> None:
        """Protect the volumes of instances that are missing from the new database `view`.

        When `view` replaces the present database, crash recovery could otherwise delete those volumes.
        """
        await drop_orphaned_intents(self._node.local_state, view)

    def schedule_maas_cleanup(self, before: View) -> None:
        """Schedule the removal of the MAAS devices of removed members' instances, which their members cannot do.

        Args:
            before: An earlier view of the database, in which the instances still existed.
        """
        view = self._node.store.view()
        for id, instance in before.all(INSTANCES):
            if instance.member != self._node.member and view.get(INSTANCES, id) is None:
                self._maas.schedule_sync(expand(before, id))
