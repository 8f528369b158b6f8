"""Start, live-update and monitor the instances on this member, and reattach to them after a daemon restart.

Callers must validate the request and hold the instance's lock. At daemon startup, running instances are discovered
only from /proc.
"""

import os
import resource
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import msgspec
import structlog
import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.storage.base import POOLS, STATE
from lxdnode.drivers.storage.usage import Usage
from lxdnode.node.auth.identity import current_requestor
from lxdnode.node.errors import NodeError, Unavailable, error_message, first_exception, is_internal_error
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import one_offs
from lxdnode.node.instances.addresses import ports
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.config import unsupported_keys, volatile
from lxdnode.node.instances.driver.checkpoint_store import CheckpointStore
from lxdnode.node.instances.driver.handle import DevlxdHandler, HealthState, InstanceHandle, InstancePaths
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import (
    CheckpointDriver,
    Drivers,
    InstanceDriver,
    MachineDescription,
    StartSpec,
)
from lxdnode.node.instances.driver.run_state import Event, Phase
from lxdnode.node.instances.failover_policy import pools_of
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.intents import current
from lxdnode.node.instances.logs import LogBudget
from lxdnode.node.instances.running.address_conflicts import AddressGuard
from lxdnode.node.instances.running.reattach import Reattacher
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue
from lxdnode.node.members.db import find_member
from lxdnode.node.networks.manager import Networks
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import (
    FROZEN,
    HEALTH,
    INSTANCES,
    RUNNING,
    STOPPED,
    Expanded,
    Instance,
    check_created,
    expand,
)
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_UPDATE = JobKind("update", INSTANCES.name)
_REATTACH = JobKind("reattach to", INSTANCES.name)
NewDrivers = Callable[[Node, Storage, Overlays, VolumeShifter], Drivers]
"""Factory for the instance drivers. All drivers share one `VolumeShifter` for the owners of custom volumes."""
InstanceCallback = Callable[[str, InstanceHandle], Awaitable[None]]
"""Callback that takes the ID and handle of an instance that is running or has just exited."""
_MAX_CONCURRENT_UPDATES, _SLOT_TIMEOUT = 4, 0.5
"""Maximum number of concurrent updates, and the seconds after which a slow update stops counting towards that limit."""
_DISCOVERY_TIMEOUT = 90.0
"""Seconds that a request waits for a starting daemon, which may be blocked by a pool that does not mount."""


class LiveUpdate:
    """The outcome of one live update of an instance."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: Exception | None = None

    async def wait(self) -> None:
        """Wait for the update to finish, and raise its exception if it failed."""
        await self.done.wait()
        if self.failure is not None:
            raise self.failure


class LiveUpdateQueue:
    """Schedules live updates, coalescing the requests for each instance.

    Each container gets its own task, because container root can block the update of its container.

    Args:
        apply: Updates the instance with the given ID.
    """

    def __init__(self, apply: Callable[[str], Awaitable[None]], jobs: WorkQueue) -> None:
        self._apply = apply
        self._jobs = jobs
        self._next: dict[str, LiveUpdate | None] = {}
        """For each instance that has a task, the next update that the task has not started yet."""
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_UPDATES)

    def schedule(self, id: str) -> LiveUpdate:
        """Schedule a live update of an instance, and return an object for awaiting its outcome.

        The update starts after this call. It runs even if nobody waits for it, and a failure is logged.
        """
        if id not in self._next:
            self._jobs.start(_UPDATE, id, self._process_updates, id)
        update = self._next[id] = self._next.get(id) or LiveUpdate()
        return update

    async def _process_updates(self, id: str) -> None:
        while update := self._next[id]:
            async with trio.open_nursery() as nursery, self._limiter:
                self._next[id] = None
                nursery.start_soon(self._run, id, update)
                with trio.move_on_after(_SLOT_TIMEOUT):
                    await update.done.wait()
        del self._next[id]

    async def _run(self, id: str, update: LiveUpdate) -> None:
        try:
            await self._apply(id)
        except Exception as error:  # Even an internal error must not stop the updates of other instances.
            update.failure, cause = error, first_exception(error)
            trace = error if is_internal_error(cause) else None
            logger.warning("failed to update running instance", instance=id, error=error_message(cause), exc_info=trace)
        update.done.set()


class Runner:
    """Starts and supervises this member's instances.

    The `discovered` event is set once all instances that were already running have been found.

    Args:
        on_end: Called with the ID and handle of an instance that exited by itself.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        networks: Networks,
        drivers: NewDrivers,
        on_end: InstanceCallback,
        reports: StatusWriter,
        lease: LeaseHolder,
        maas: Registration,
    ) -> None:
        self._node = node
        self._reports = reports
        self._lease = lease
        self._maas = maas
        self._storage = storage
        self.shifter = VolumeShifter(node, storage)
        self.drivers = drivers(node, storage, networks.overlays, self.shifter)
        self.checkpoint_store = CheckpointStore(node, storage)
        self._live: dict[str, InstanceHandle] = {}
        self._held_starts = WeakKeyDictionary[InstanceHandle, Callable[[], Awaitable[None]]]()
        """The function that records the start of each held instance."""
        self._unkillable = WeakSet[InstanceHandle]()
        """The one-offs that have outlasted a kill."""
        self._networks = networks
        self._on_end = on_end
        self.range = idmap.host_range()
        self.before_start: Callable[[Expanded], Awaitable[None]] | None = None
        """Hook that takes the `@startup` snapshot. It is injected because the snapshot code depends on the runner."""
        self.on_configured: Callable[[InstanceHandle], None] = lambda _live: None
        """Hook for the health checks, called when an instance has been started, reattached or updated."""
        self.addresses = AddressGuard(node, networks, self._reports, self._live)
        networks.held_addresses = self.addresses.held
        self.reattacher = Reattacher(node, self, self._reports, self.drivers)
        self.discovered = trio.Event()
        self._updates = LiveUpdateQueue(self.apply, node.jobs)
        self.log_budget = LogBudget(node)
        self._nursery: trio.Nursery

    async def run(self, devlxd: DevlxdHandler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the instance drivers and supervise instances until cancelled. The instances keep running afterwards."""
        raise_file_limit()
        async with trio.open_nursery() as nursery:
            for driver in self.drivers.values():
                await nursery.start(driver.run, devlxd)
            self._nursery = nursery
            await self._reattach_all()
            self.discovered.set()
            nursery.start_soon(self._node.jobs.run)
            task_status.started()
            for type, driver in self.drivers.items():
                maintain = partial(driver.maintain, self._updates.schedule)
                nursery.start_soon(self._node.tasks.keep_running, f"{type}-driver", maintain)
            await trio.sleep_forever()

    async def wait_until_discovered(self) -> None:
        """Wait until it is known which instances are running. Before that, all of them would appear to be stopped.

        Raises:
            Unavailable: The daemon's start is blocked.
        """
        if self.discovered.is_set():
            return
        self._node.watermark.check()
        with trio.move_on_after(_DISCOVERY_TIMEOUT):
            await self.discovered.wait()
            return
        raise Unavailable('This member is still starting and has not found its instances yet. Run "lxd-node doctor"')

    @property
    def host(self) -> instance_db.Host:
        """The properties of this host that database transactions on instances need, such as its UID/GID range."""
        member = find_member(self._node.store.view(), self._node.member)
        return instance_db.Host(
            self._node.member, member.incarnation if member else 0, self.range, self._node.directory / POOLS
        )

    def driver(self, type: str) -> InstanceDriver[Any]:
        """Return the driver for an instance type, or raise NodeError."""
        if type not in self.drivers:
            raise NodeError(f'This member cannot run instances of type "{type}"')
        return self.drivers[type]

    def checkpoints(self, type: str) -> CheckpointDriver[Any]:
        """Return the checkpoint operations for an instance type, or raise NodeError if its driver has none."""
        if (checkpoints := self.driver(type).checkpoints) is None:
            raise NodeError(f'The running state of an instance of type "{type}" cannot be saved. Stop it first')
        return checkpoints

    def can_checkpoint(self, type: str) -> bool:
        """Return whether this host can save and restore the running state of instances of a type."""
        return self.driver(type).checkpoints is not None and not self.checkpoints(type).obstacle()

    def require_checkpoints(self, type: str, message: str) -> None:
        """Raise NodeError unless this host can checkpoint instances of a type.

        If the host is the cause, the error starts with `message`.
        """
        if obstacle := self.checkpoints(type).obstacle():
            raise NodeError(f"{message} {obstacle}")

    def check_volume_not_in_use(self, id: str) -> None:
        """Raise NodeError if a running or starting instance uses a custom volume."""
        self.shifter.check_not_in_use(id)

    async def running_names(self) -> set[str]:
        """Return the names of the instances that are running on this host, whether or not they have a record."""
        return {name for driver in self.drivers.values() for name in await driver.running_names()}

    def live(self, id: str) -> InstanceHandle | None:
        """Return the handle of a running instance, or None if it is not running."""
        return self._live.get(id)

    def all(self) -> dict[str, InstanceHandle]:
        """Return the handles of all running instances, by ID."""
        return dict(self._live)

    def bridged(self) -> Iterator[tuple[str, Nic]]:
        """Yield (instance name, NIC) for each bridged NIC of each running instance."""
        return ((live.running.name, nic) for live in self._live.values() for nic in live.bridged)

    def state(self, id: str) -> str:
        """Return an instance's actual state on this host: stopped, running or frozen."""
        live = self._live.get(id)
        if live is None or not live.running.alive:
            return STOPPED
        return FROZEN if live.is_frozen else RUNNING

    def transition(self, live: InstanceHandle, event: Event | Exit) -> None:
        """Change an instance's run state."""
        live.run_state = live.run_state.after(event)

    @contextmanager
    def claimed(self, live: InstanceHandle) -> Iterator[None]:
        """Let the caller, instead of the runner, handle an instance's exit during the block.

        If the instance is still running after the block, the runner handles its exit again.
        """
        self.transition(live, Event.CLAIM)
        try:
            yield
        finally:
            if not live.ended.is_set():
                self.transition(live, Event.RELEASE)

    def cgroup_of(self, instance: Expanded) -> str:
        """Return the name of the cgroup in which an instance runs or would be started.

        The fence needs that name to kill a protected instance.
        """
        live = self._live.get(instance.id)  # An adopted instance has the cgroup of its former record.
        driver = self.driver(instance.type)
        return (live and live.running.cgroup) or driver.cgroup_name(instance.id, instance.qualified_name)

    def paths(self, name: str) -> InstancePaths:
        """Return the paths of an instance's logs and runtime files."""
        return InstancePaths(self._node.directory, name)

    def remove_runtime_files(self, name: str) -> None:
        """Remove an instance's device directory, logs and driver files (see `InstancePaths.remove`)."""
        self.paths(name).remove()
        for driver in self.drivers.values():
            driver.remove_files(name)

    def rename(self, old: str, new: str) -> None:
        """Move an instance's logs to its new name, and remove the driver files of the old name."""
        self.paths(old).rename(self.paths(new))
        for driver in self.drivers.values():
            driver.remove_files(old)

    async def disk_usage(self, instance: Expanded) -> Usage | None:
        """Return the disk usage of an instance's volume, or None if that is unknown."""
        return await self._storage.usage(instance.id, instance.record)

    async def start(
        self,
        id: str,
        event: str = "instance-started",
        *,
        stateful: bool = False,
        held: bool = False,
        is_reboot: bool = False,
        incoming: MachineDescription | None = None,
    ) -> None:
        """Start a stopped instance and record its new state.

        Args:
            stateful: Restore the instance from its checkpoint.
            held: Keep the instance frozen, and do not record the start, until `resume_after_move` is called.
            is_reboot: The guest has rebooted or crashed. It can do so indefinitely, so no `@startup` snapshot is
                taken. The record of its failure is kept.
            incoming: See `StartSpec`.

        Raises:
            DriverError: The start failed. No processes are left, and the checkpoint is kept.
        """
        if not held:  # The target of a live move starts the instance before it owns it.
            check_created(current(self._node, id))
        unsupported_keys.check_start(instance := expand(self._node.store.view(), id))
        volatile.check_restored(instance, "start")
        self.driver(instance.type).check_host(instance)
        if reason := one_offs.obstacle(self._node.store.view(), instance):
            raise NodeError(f'Cannot start the one-off container "{instance.name}": {reason}. Create a new one later')
        async with self._lease.permit(instance, is_arriving=held) as permit:
            await self._fill_volatile(id)
            if not stateful:  # A reboot is not recorded as a stop.
                await self._reports.report_ready(id, False)
            instance = await self.addresses.allocate(id, in_use=stateful)
            async with self.addresses.starting(instance):
                await self._prepare_host(instance)
                spec = StartSpec(
                    volume=self._storage.instance_path(instance.record.pool, instance.qualified_name),
                    stateful=stateful,
                    held=held,
                    incoming=incoming,
                    permit=permit,
                    before_boot=partial(self._before_boot, instance, is_reboot),
                )
                await self._start(instance, spec, event, is_reboot)
        if stacks.is_one_off(instance.record):  # A move may have begun during the start.
            await self.end_one_offs()

    async def end_one_offs(self, also: Callable[[Instance], bool] = lambda _record: False) -> None:
        """Kill the one-off containers (`compose run`) that may no longer run, and wait until they have ended.

        They are then deleted, because they are ephemeral.

        A one-off that hangs in the kernel is waited for only once, and causes no error. It runs no more code, and must
        not prevent the moves of other projects or the shutdown of the host.

        Args:
            also: Selects further one-offs.
        """
        view = self._node.store.view()
        async with trio.open_nursery() as nursery:
            for id, live in self.all().items():
                record = view.get(INSTANCES, id)
                if not (record and stacks.is_one_off(record)) or live in self._unkillable:
                    continue
                if also(record) or one_offs.obstacle(view, expand(view, id)):
                    self.transition(live, Event.DISMISS)
                    nursery.start_soon(self._kill_one_off, live)

    async def _kill_one_off(self, live: InstanceHandle) -> None:
        try:
            await live.running.kill()
        except DriverError as error:
            self._unkillable.add(live)
            logger.warning("failed to kill a one-off container", instance=live.running.name, error=str(error))
        else:
            await live.ended.wait()

    async def _before_boot(self, instance: Expanded, is_reboot: bool) -> Expanded:
        if self.before_start and not is_reboot:
            await self.before_start(instance)
        return self._reports.expand_with_pending(instance.id)

    async def _start(self, instance: Expanded, spec: StartSpec, event: str, is_reboot: bool) -> None:
        id = instance.id
        live = await self.driver(instance.type).start(instance, spec, partial(self._supervise, is_held=spec.held))
        self._apply_missed_changes(instance)
        if _has_checkpoint(spec.volume):
            await self.checkpoint_store.delete(id)
        current_map = instance.idmap if instance.type == CONTAINER else None
        failure = msgspec.UNSET if is_reboot else None
        report = partial(
            self._reports.report,
            id,
            RUNNING,
            event,
            started=True,
            idmap=current_map,
            host_names=live.host_names,
            failure=failure,
            needs=live.needs,
        )
        if spec.held:
            self._held_starts[live] = report
        else:
            await report()
        self.on_configured(live)
        live.paths.starting.unlink(missing_ok=True)  # The instance may have exited already.

    def _apply_missed_changes(self, started: Expanded) -> None:
        """Apply configuration changes that were made during a start, when there was no running instance to update.

        Container root controls when a reboot happens, so it could otherwise evade a profile change.
        """
        now = expand(self._node.store.view(), started.id)
        if started.id in self._live and (now.config, now.devices) != (started.config, started.devices):
            self.update(started.id)

    async def _prepare_host(self, instance: Expanded) -> None:
        """Prepare the host for an instance start. None of this needs a rollback if the start fails."""
        self._maas.schedule_sync(instance)  # Do not wait for MAAS: it may be running in one of the instances.
        await self._storage.retry_mounts(pools_of(instance))
        await self._storage.prepare_start(instance)
        await self._networks.prepare_nics(instance)
        await trio.to_thread.run_sync(self.paths(instance.qualified_name).create_directories)

    def _allocate(self, id: str, tx: Tx) -> None:
        instance_db.fill_volatile(tx, id, self.host)
        ports.require_all(tx, id)

    async def _fill_volatile(self, id: str) -> None:
        """Allocate any volatile keys that an instance lacks for a start. Quorum is needed only if some are missing."""
        tx = Tx(self._node.log.state)
        self._allocate(id, tx)
        if not tx.is_empty:
            await self._reports.transact(f"start instance {self._reports.name(id)}", partial(self._allocate, id))

    async def apply(self, id: str) -> None:
        """Apply the configured confinement, limits and devices to a running instance.

        Devices that are no longer configured are detached even after a failure, because container root can make a limit
        fail.

        Raises:
            DriverError: The update failed. The confinement, limits or device that failed keep their previous state.
        """
        async with self.update_lock(id):
            live = self._live.get(id)
            try:
                await self.apply_locked(id)
            except DriverError:
                if live and live.running.alive:
                    await self.driver(live.type).detach_unconfigured(expand(self._node.store.view(), id), live)
                raise

    def update(self, id: str) -> LiveUpdate:
        """Schedule a live update of a running instance in a background task.

        Access to removed devices is revoked independently, because the guest can block the update itself.
        """
        self._live[id].restrict_devices(expand(self._node.store.view(), id).devices)
        return self._updates.schedule(id)

    @asynccontextmanager
    async def update_lock(self, id: str) -> AsyncIterator[None]:
        """Block other live updates of an instance for the duration of the block.

        This keeps a reconciler from applying configuration that an update has committed but may still roll back.
        """
        while True:
            live = self._live.get(id)
            async with live.lock if live else nullcontext():
                if self._live.get(id) is live:  # Otherwise it has rebooted and has a new lock.
                    yield
                    return

    async def apply_locked(self, id: str) -> None:
        """Apply the configured confinement, limits and devices to a running instance, without locking.

        The caller must be inside `update_lock`.
        """
        live = self._live.get(id)  # Read before any await: `update_lock` has not locked an instance that starts later.
        if live and live.run_state.phase is Phase.RECEIVING:  # It must remain identical to its source.
            return
        instance = await self._complete_nics(id) if live and live.running.alive else None
        await self._node.watermark.advance()  # Do this after reading the database, which can advance during the write.
        if live is None or instance is None or not live.running.alive:
            return
        live.restrict_devices(expand(self._node.store.view(), id).devices)
        await self.driver(live.type).update(instance, live)
        self.on_configured(live)
        await self._storage.shared.acquire_custom_volumes(instance.project, instance.devices)
        with self.addresses.changing(instance, live):
            await self._networks.prepare_nics(instance)  # Before a new NIC asks for its address.
            await self.driver(live.type).update_devices(instance, live)
        if not live.run_state.is_held:
            await self._reports.report_host_names(instance, live.host_names)

    async def _complete_nics(self, id: str) -> Expanded:
        """Allocate missing NIC names and addresses, such as for a NIC added by a profile, and return the instance."""
        instance = expand(self._node.store.view(), id)
        is_incomplete = volatile.has_missing_keys(instance.status.volatile, instance.devices)
        if is_incomplete or ports.has_backlog(self._node.store.view()):
            await self._reports.transact(
                f"attach devices to instance {instance.qualified_name}",
                partial(self._allocate, id),
            )
        return await self.addresses.allocate(id, in_use=True)

    def _supervise(self, live: InstanceHandle, *, is_held: bool = False) -> None:
        id = live.id  # A closure over the handle would keep its descriptors open until a full garbage collection.
        self._live[id] = live
        live.report_state = lambda: self._reports.report(id, self.state(id))
        live.report_event = self.transition
        if is_held:
            self.transition(live, Event.HOLD)
        self.reattacher.mark_running(live.id)
        if live.bridged:
            self._networks.repairs.request_port_check()
        self._nursery.start_soon(self._wait_for_exit, live.id, live)

    async def _wait_for_exit(self, id: str, live: InstanceHandle) -> None:
        """Wait for an instance to exit and clean up. Call the exit handler unless an operation handles the exit."""
        current_requestor.set("")  # Do not attribute the exit to the requestor of the start.
        try:
            ended = await live.running.wait_stopped()
        except DriverError as error:
            logger.error("instance did not stop cleanly", instance=live.running.name, error=str(error))
            ended = Exit("crash")
        self.transition(live, ended)
        await self.driver(live.type).post_stop(live)
        if self._live.get(id) is live:
            del self._live[id]
        live.ended.set()
        if not live.run_state.is_claimed:
            await self._on_end(id, live)

    async def _reattach_all(self) -> None:
        """Reattach to running instances, and record the state changes that happened while the daemon was down."""
        found = {type: await driver.find_all() for type, driver in self.drivers.items()}
        view = self._node.store.view()
        async with trio.open_nursery() as nursery:  # Each instance can block for 30 seconds.
            for type, by_name in found.items():
                for instance, running in self.reattacher.own_instances(view, type, by_name):
                    nursery.start_soon(self._reattach, instance, running)
        names = {name for by_name in found.values() for name in by_name}
        pending: set[str] = set()
        for driver in self.drivers.values():
            pending |= await trio.to_thread.run_sync(driver.clean_all_devices, names)
        await self.reattacher.clear_stopped(view, pending)

    async def reattach(self, id: str) -> None:
        """Reattach to a running instance that has only now been assigned to this member in the database."""
        if id in self._live:
            await self._reports.report(id, self.state(id))
            return
        instance = expand(self._node.store.view(), id)
        running = await self.driver(instance.type).find(instance.qualified_name)
        if running is not None:
            await trio.to_thread.run_sync(self.paths(instance.qualified_name).create_directories)
            await self._reattach(instance, running)
            self._lease.update_cgroup(instance)

    async def kill_by_name(self, name: str) -> None:
        """Kill the local processes, if any, of an instance that belongs to another member, without recording the stop.

        `name` is the name that the instance had on this member.
        """
        if live := next((live for live in self._live.values() if live.running.name == name), None):
            await live.abort()
            return
        for driver in self.drivers.values():
            if running := await driver.find(name):  # Left by a previous daemon process.
                await running.kill()
                await running.wait_stopped()
                await trio.to_thread.run_sync(driver.clean_devices, name)

    async def resume_after_move(self, id: str) -> None:
        """Resume an instance that was frozen for a move and belongs to this member, even after a daemon restart."""
        live = self._live.get(id)
        if live is None:
            await self.reattach(id)
        elif live in self._held_starts:
            was_receiving = live.run_state.phase is Phase.RECEIVING
            self.transition(live, Event.RELEASE)
            await live.running.freeze(False)
            self.transition(live, Event.ARRIVE)
            await self._held_starts.pop(live)()
            if was_receiving and self._live.get(id) is live:
                self.update(id)  # `apply_locked` has skipped any change of its profiles.
        elif live.is_frozen and expand(self._node.store.view(), id).status.state != FROZEN:
            await live.running.freeze(False)

    async def _reattach(self, instance: Expanded, running: RunningInstance) -> None:
        """Resume supervising a running instance.

        If its start was interrupted, the instance is incomplete and no client is waiting for it, so it is killed.
        """
        live = await self.driver(instance.type).reattach(instance, running, self._supervise)
        self.on_configured(live)
        if live.health and (recorded := self._node.store.view().get(HEALTH, live.id)):
            live.health = HealthState(recorded.status, message=recorded.message)
        if running.is_start_incomplete:
            try:
                await live.abort()
            except DriverError as error:  # This must not prevent the daemon from starting.
                logger.error(
                    "failed to kill instance after an interrupted start",
                    instance=instance.qualified_name,
                    error=str(error),
                )
                self.transition(live, Event.RELEASE)
        elif not running.has_cgroups:
            self._node.jobs.start(_REATTACH, live.id, self.reattacher.sync_state_later, live.id, live)
        else:
            await self.reattacher.sync_state(instance, running)


def _has_checkpoint(volume: Path) -> bool:
    """Return whether anything exists at a volume's checkpoint path, including a symlink from an image."""
    return os.path.lexists(volume / STATE)


def raise_file_limit() -> None:
    """Raise the soft open file limit to the hard limit, for this process and its instances.

    Each instance needs two pidfds, which would soon exhaust the usual limit of 1024.
    """
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
