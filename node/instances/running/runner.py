"""Start, live-update and monitor the containers on this member, and reattach to them after a daemon restart.

Callers must validate the request and hold the container's lock. At daemon startup, running containers are discovered
only from /proc.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import idmap, kernel_modules, scm_rights
from lxdnode.drivers.linux.apparmor import AppArmor
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.cgroup import Setting, detect
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import POOLS, STATE
from lxdnode.node.auth.identity import current_requestor
from lxdnode.node.errors import Unavailable, error_message, first_exception, is_internal_error
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import unsupported_keys, volatile
from lxdnode.node.instances.availability.lease import LeaseHolder
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, load_attached_devices, save_attached_devices
from lxdnode.node.instances.driver.handle import InstanceHandle, InstancePaths, listen, load_applied, save_applied
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import InstanceDriver, StartSpec
from lxdnode.node.instances.logs import LogBudget
from lxdnode.node.instances.maas.registration import Registration
from lxdnode.node.instances.records import FROZEN, RUNNING, STOPPED, Expanded, expand
from lxdnode.node.instances.running import start_settings
from lxdnode.node.instances.running.address_conflicts import AddressGuard
from lxdnode.node.instances.running.host_watch import DeviceNodeWatcher
from lxdnode.node.instances.running.idmap_shift import RootfsShifter, VolumeShifter
from lxdnode.node.instances.running.limits import CgroupLimits, ignored_limits, ignored_rates
from lxdnode.node.instances.running.reattach import Reattacher
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.members.db import find_member
from lxdnode.node.networks.manager import Networks
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
InstanceCallback = Callable[[str, InstanceHandle], Awaitable[None]]
"""Callback that takes the ID and handle of a container that is running or has just exited."""
_MAX_CONCURRENT_UPDATES, _SLOT_TIMEOUT = 4, 0.5
"""Maximum number of concurrent updates, and the seconds after which a slow update stops counting towards that limit."""
_DISCOVERY_TIMEOUT = 90.0
"""Seconds that a request waits for a starting daemon, which may be blocked by a pool that does not mount."""


class LiveUpdate:
    """The outcome of one live update of a container."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.failure: Exception | None = None

    async def wait(self) -> None:
        """Wait for the update to finish, and raise its exception if it failed."""
        await self.done.wait()
        if self.failure is not None:
            raise self.failure


class LiveUpdateQueue:
    """Schedules live updates, coalescing the requests for each container.

    Each container gets its own task, because container root can block the update of its container.

    Args:
        apply: Updates the container with the given ID.
        spawn: Starts a background task, given a function and its argument.
    """

    def __init__(self, apply: Callable[[str], Awaitable[None]], spawn: Callable[..., None]) -> None:
        self._apply = apply
        self._spawn = spawn
        self._next: dict[str, LiveUpdate | None] = {}
        """For each container that has a task, the next update that the task has not started yet."""
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_UPDATES)

    def schedule(self, id: str) -> LiveUpdate:
        """Schedule a live update of a container, and return an object for awaiting its outcome.

        The update starts after this call. It runs even if nobody waits for it, and a failure is logged.
        """
        if id not in self._next:
            self._spawn(self._process_updates, id)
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
        except Exception as error:  # Even an internal error must not stop the updates of other containers.
            update.failure, cause = error, first_exception(error)
            trace = error if is_internal_error(cause) else None
            logger.warning(
                "failed to update running container", container=id, error=error_message(cause), exc_info=trace
            )
        update.done.set()


class Runner:
    """Starts and supervises this member's containers.

    The `discovered` event is set once all containers that were already running have been found.

    Args:
        driver: Runs the containers' processes.
        on_end: Called with the ID and handle of a container that exited by itself.
    """

    def __init__(
        self, node: Node, storage: Storage, networks: Networks, driver: InstanceDriver, on_end: InstanceCallback
    ) -> None:
        self._node = node
        self._storage = storage
        self.driver = driver
        self._live: dict[str, InstanceHandle] = {}
        self.apparmor = AppArmor(node.directory)
        self._networks = networks
        self._on_end = on_end
        self.layout = detect()
        self.range = idmap.host_range()
        self.checkpoints = driver.checkpoints
        self.rootfs_shifter = RootfsShifter(node, storage)
        self.volume_shifter = VolumeShifter(node, storage, self._attached_device_configs)
        self._devlxd_handler: InstanceCallback
        self.before_start: Callable[[Expanded], Awaitable[None]] | None = None
        """Hook that takes the `@startup` snapshot. It is injected because the snapshot code depends on the runner."""
        self.reports = StatusWriter(node, self.state)
        self.addresses = AddressGuard(node, networks, self.reports, self._live)
        networks.held_addresses = self.addresses.held
        self.reattacher = Reattacher(node, self, self.reports, driver)
        self.discovered = trio.Event()
        self._limits = CgroupLimits(storage, self.layout, self._live, node.directory / POOLS)
        self._updates = LiveUpdateQueue(self.apply, self.start_task)
        self.log_budget = LogBudget(node)
        self._device_watcher = DeviceNodeWatcher(self._live, self._updates.schedule, node.directory / POOLS)
        self._nursery: trio.Nursery
        self._deferred_tasks: list[Callable[[], Awaitable[None]]] = []
        self.maas = Registration(node, self.start_task)
        self.lease = LeaseHolder(node, self._cgroup_of)

    async def run(
        self, devlxd_handler: InstanceCallback, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the instance driver and supervise containers until cancelled. The containers keep running afterwards.

        Args:
            devlxd_handler: Serves devlxd for one running container.
        """
        self._devlxd_handler = devlxd_handler
        start_settings.raise_file_limit()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.driver.run, self.volume_shifter.shifted_for)
            self._nursery = nursery
            self.reports.start(nursery)
            await self._reattach_all()
            self.discovered.set()
            while self._deferred_tasks:
                nursery.start_soon(self._deferred_tasks.pop(0))
            task_status.started()
            nursery.start_soon(self.driver.maintain, self._live)
            await self._device_watcher.run()

    async def wait_until_discovered(self) -> None:
        """Wait until it is known which containers are running. Before that, all of them would appear to be stopped.

        Raises:
            Unavailable: The daemon's start is blocked.
        """
        if self.discovered.is_set():
            return
        self._node.watermark.check()
        with trio.move_on_after(_DISCOVERY_TIMEOUT):
            await self.discovered.wait()
            return
        raise Unavailable('This member is still starting and has not found its containers yet. Run "lxd-node doctor"')

    @property
    def host(self) -> instance_db.Host:
        """The properties of this host that container transactions need."""
        member = find_member(self._node.store.view(), self._node.member)
        return instance_db.Host(
            self._node.member, member.incarnation if member else 0, self.range, self._node.directory / POOLS
        )

    def live(self, id: str) -> InstanceHandle | None:
        """Return the handle of a running container, or None if it is not running."""
        return self._live.get(id)

    def all(self) -> dict[str, InstanceHandle]:
        """Return the handles of all running containers, by ID."""
        return dict(self._live)

    def bridged(self) -> Iterator[tuple[str, Nic]]:
        """Yield (container name, NIC) for each bridged NIC of each running container."""
        return ((live.running.name, nic) for live in self._live.values() for nic in live.bridged)

    def _attached_device_configs(self) -> Iterator[tuple[str, str, list[Mapping[str, str]]]]:
        """Yield (ID, name, configurations of the attached devices) for each running container."""
        for id, live in self._live.items():
            yield id, live.running.name, [attached.entry for attached in live.attached_devices.values()]

    def state(self, id: str) -> str:
        """Return a container's actual state on this host: stopped, running or frozen."""
        live = self._live.get(id)
        if live is None or not live.running.alive:
            return STOPPED
        return FROZEN if live.is_frozen else RUNNING

    def _cgroup_of(self, instance: Expanded) -> str:
        live = self._live.get(instance.id)  # An adopted container has the cgroup of its former record.
        return (live and live.running.groups.name) or self.driver.cgroup_name(instance.id, instance.qualified_name)

    def paths(self, name: str) -> InstancePaths:
        """Return the paths of a container's logs and runtime files."""
        return InstancePaths(self._node.directory, name)

    async def unload_apparmor_profile(self, name: str) -> None:
        """Unload the AppArmor profile of a stopped container. A failure is logged."""
        try:
            await trio.to_thread.run_sync(self.apparmor.unload, name)
        except OSError as error:
            logger.error("failed to unload AppArmor profile", container=name, error=error.strerror)

    def remove_runtime_files(self, name: str) -> None:
        """Remove a container's device directory, AppArmor profile and logs (see `InstancePaths.remove`)."""
        self.paths(name).remove()
        self.apparmor.remove(name)

    def rename(self, old: str, new: str) -> None:
        """Move a container's logs to its new name, and remove the AppArmor profile of the old name."""
        self.paths(old).rename(self.paths(new))
        self.apparmor.remove(old)

    def rootfs(self, instance: Expanded) -> Path:
        """Return the path of a container's rootfs.

        Raises:
            DriverError: The rootfs is not a real directory.
        """
        return self._storage.root(instance.container.pool, instance.qualified_name)

    async def disk_usage(self, instance: Expanded) -> int | None:
        """Return the disk usage of a container's volume in bytes, or None if the storage driver cannot report it."""
        return await self._storage.usage(instance.container)

    async def start(
        self, id: str, event: str = "instance-started", *, stateful: bool = False, held: bool = False
    ) -> None:
        """Start a stopped container and record its new state.

        Args:
            stateful: Restore the container from its checkpoint.
            held: Keep it frozen, and do not record the start, until `resume_after_move` is called.

        Raises:
            DriverError: The start failed. No processes are left, and the checkpoint is kept.
        """
        unsupported_keys.check_start(instance := expand(self._node.store.view(), id))
        start_settings.check_image_requirements(instance.config, self.layout)
        async with self.lease.permit(instance, is_arriving=held) as permit:
            await self._fill_volatile(id)
            if not stateful:  # A reboot is not recorded as a stop.
                await self.reports.report_ready(id, False)
            instance = await self.addresses.allocate(id, in_use=stateful)
            async with self.addresses.starting(instance):
                await self._start(instance, event, stateful, held, permit)

    async def _start(self, instance: Expanded, event: str, stateful: bool, held: bool, permit: Path | None) -> None:
        id = instance.id
        await self._prepare_host(instance)
        paths, rootfs = self.paths(instance.qualified_name), self.rootfs(instance)
        idmapped, disk_map = await self.rootfs_shifter.prepare(instance, rootfs)
        if self.before_start and event and not stateful:  # Not on a reboot, which a guest can repeat indefinitely.
            await self.before_start(instance)
        if not stateful:
            await compute(
                start_settings.apply_templates,
                self.reports.expand_with_pending(id),
                rootfs,
                disk_map,
                queue=f"templates of {instance.project} in {instance.container.pool}",  # A pool may hang.
            )
        chosen = self._limits.balance({id: instance.config.get("limits.cpu", "")})
        async with self.volume_shifter.shifted_for(id, instance.devices.values(), instance.idmap), Rollback() as undo:
            attached, limits = await self._prepare(instance, undo, chosen.get(id, ""))
            listening = await run_blocking(id, listen, paths.devlxd)
            undo.add("close the devlxd socket", partial(scm_rights.close, listening))
            save_attached_devices(paths.attached_devices, attached)
            paths.starting.touch()
            spec = StartSpec(
                rootfs=rootfs,
                idmapped=idmapped,
                limits=limits,
                devices=attached,
                apparmor=self.apparmor,
                stateful=stateful,
                held=held,
                permit=permit,
            )
            running = await self.driver.start(instance, spec, undo)
            live = InstanceHandle(running, instance, attached, listening)
            live.pausing = held
            undo.add(f"kill {instance.qualified_name}", live.abort)
            self._watch(id, live)
            async with live.lock:  # A concurrent update would not yet find the proxy processes that it must stop.
                await self.driver.devices.post_start(instance, live)
                if stateful:
                    await run_blocking(id, self._limits.reapply, live, rootfs)
                    self._limits.write_cpus(self._limits.balance({}))
                save_applied(paths.applied, live)
        self._apply_missed_changes(instance)
        self._limits.write_cpus({other: cpus for other, cpus in chosen.items() if other != id})
        if _has_checkpoint(rootfs):
            await self.checkpoints.delete(id)
        report = partial(
            self.reports.report, id, RUNNING, event, started=True, idmap=instance.idmap, host_names=live.host_names
        )
        if held:
            live.held = report
        else:
            await report()
        paths.starting.unlink(missing_ok=True)  # The container may have exited already.

    def _apply_missed_changes(self, started: Expanded) -> None:
        """Apply configuration changes that were made during a start, when there was no running container to update.

        Container root controls when a reboot happens, so it could otherwise evade a profile change.
        """
        now = expand(self._node.store.view(), started.id)
        if started.id in self._live and (now.config, now.devices) != (started.config, started.devices):
            self.update(started.id)

    async def _prepare_host(self, instance: Expanded) -> None:
        """Prepare the host for a container start. None of this needs a rollback if the start fails."""
        self.maas.schedule_sync(instance)  # Do not wait for MAAS: it may be running in one of the containers.
        await self._storage.make_ready(instance.container.pool, instance.qualified_name)
        self._warn_about_host(instance)
        await self._storage.shared.acquire_custom_volumes(instance.project, instance.devices.values())
        if wanted := instance.config.get("linux.kernel_modules"):
            await kernel_modules.load(wanted)
        await self._networks.write_static_leases(instance)
        await trio.to_thread.run_sync(self.paths(instance.qualified_name).create_directories)

    def _warn_about_host(self, instance: Expanded) -> None:
        """Log the supported keys that this host cannot apply. LXD ignores them on such a host too."""
        ignored = ignored_limits(instance.config, instance.devices, self.layout)
        ignored |= ignored_rates(instance.devices, self._storage.driver)
        if instance.config.get("raw.apparmor") and not self.apparmor.label(instance.qualified_name):
            ignored["raw.apparmor"] = "the kernel has no AppArmor support"
        if (
            root_disk(instance.devices)[1].get("size")
            and not self._storage.driver(instance.container.pool).capabilities.quotas
        ):
            ignored["size"] = f'storage pool "{instance.container.pool}" does not support quotas'
        for key, cause in ignored.items():
            logger.warning(
                "configuration key has no effect on this host", container=instance.qualified_name, key=key, cause=cause
            )

    async def _prepare(
        self, instance: Expanded, undo: Rollback, cpus: str
    ) -> tuple[dict[str, AttachedDevice], Iterable[Setting]]:
        """Set up devices and the AppArmor profile for a start, and return the devices and the cgroup limits.

        Args:
            cpus: The container's cpuset, or "" for all CPUs.
        """
        rootfs = self.rootfs(instance)
        undo.add(f"remove the devices of {instance.qualified_name}", self.driver.devices.clean, instance.qualified_name)
        attached = await trio.to_thread.run_sync(self.driver.devices.prepare, instance)
        attached |= await self.driver.builtin_devices()
        limits = await run_blocking(
            instance.id, self._limits.start_settings, instance.project, instance.config, instance.devices, rootfs, cpus
        )
        undo.add(
            f"unload the AppArmor profile of {instance.qualified_name}", self.apparmor.unload, instance.qualified_name
        )
        await self.apparmor.load(start_settings.confinement(instance.qualified_name, instance.config))
        return attached, limits

    async def _fill_volatile(self, id: str) -> None:
        """Allocate any volatile keys that a container lacks for a start. Quorum is needed only if some are missing."""
        tx = Tx(self._node.log.state)
        instance_db.fill_volatile(tx, id, self.host)
        if not tx.is_empty:
            await self.reports.transact(
                f"start container {self.reports.name(id)}", lambda tx: instance_db.fill_volatile(tx, id, self.host)
            )

    async def apply(self, id: str) -> None:
        """Apply the configured AppArmor profile, limits and devices to a running container.

        Devices that are no longer configured are detached even after a failure, because container root can make a limit
        fail.

        Raises:
            DriverError: The update failed. The profile, limits or device that failed keep their previous state.
        """
        async with self.update_lock(id):
            live = self._live.get(id)
            try:
                await self.apply_locked(id)
            except DriverError:
                if live and live.running.alive:
                    await self.driver.devices.detach_unconfigured(expand(self._node.store.view(), id), live)
                raise

    def update(self, id: str) -> LiveUpdate:
        """Schedule a live update of a running container in a background task.

        The cgroup rules of removed devices are revoked independently, because container root can block the update
        itself.
        """
        self._live[id].device_cgroup.set_devices(expand(self._node.store.view(), id).devices)
        return self._updates.schedule(id)

    @asynccontextmanager
    async def update_lock(self, id: str) -> AsyncIterator[None]:
        """Block other live updates of a container for the duration of the block.

        This keeps a reconciler from applying configuration that an update has committed but may still roll back.
        """
        while True:
            live = self._live.get(id)
            async with live.lock if live else nullcontext():
                if self._live.get(id) is live:  # Otherwise it has rebooted and has a new lock.
                    yield
                    return

    async def apply_locked(self, id: str) -> None:
        """Apply the configured AppArmor profile, limits and devices to a running container, without locking.

        The caller must be inside `update_lock`.
        """
        live = self._live.get(id)  # Read before any await: `update_lock` has not locked a container that starts later.
        instance = await self._complete_nics(id) if live and live.running.alive else None
        await self._node.watermark.advance()  # Do this after reading the database, which can advance during the write.
        if live is None or instance is None or not live.running.alive:
            return
        live.device_cgroup.set_devices(expand(self._node.store.view(), id).devices)
        await live.device_cgroup.sync(self.driver)
        if instance.config.get("linux.kernel_modules") != live.applied.get("linux.kernel_modules"):
            await kernel_modules.load(instance.config.get("linux.kernel_modules", ""))
        await self._apply_apparmor_and_limits(instance, live)
        before, live.applied = live.applied, instance.config
        if instance.devices != live.desired_devices:
            live.desired_devices = instance.devices
            self._device_watcher.refresh()
        save_applied(self.paths(instance.qualified_name).applied, live)
        live.devlxd_events.publish_config_events(before, instance.config)
        if before.get("limits.cpu") != instance.config.get("limits.cpu"):
            self._limits.write_cpus(self._limits.balance({}))
        await self._storage.shared.acquire_custom_volumes(instance.project, instance.devices.values())
        with self.addresses.changing(instance, live):
            await self._networks.write_static_leases(instance)  # Before a new NIC asks for its address.
            await self.driver.devices.reconcile(instance, live)
        if not live.held:
            await self.reports.report_host_names(instance, live.host_names)

    async def _apply_apparmor_and_limits(self, instance: Expanded, live: InstanceHandle) -> None:
        async with Rollback() as undo:
            if any(instance.config.get(key) != live.applied.get(key) for key in start_settings.APPARMOR_KEYS):
                before = start_settings.confinement(instance.qualified_name, live.applied)
                undo.add("restore the previous AppArmor profile", self.apparmor.load, before)
                await self.apparmor.load(start_settings.confinement(instance.qualified_name, instance.config))
            await run_blocking(
                instance.id, self._limits.apply, live, instance.config, instance.devices, self.rootfs(instance)
            )

    async def _complete_nics(self, id: str) -> Expanded:
        """Allocate missing NIC names and addresses, such as for a NIC added by a profile, and return the container."""
        instance = expand(self._node.store.view(), id)
        if volatile.has_missing_keys(instance.status.volatile, instance.devices):
            await self.reports.transact(
                f"attach devices to container {instance.qualified_name}",
                lambda tx: instance_db.fill_volatile(tx, id, self.host),
            )
        return await self.addresses.allocate(id, in_use=True)

    def start_task(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Run a background task for up to the daemon's lifetime. It starts once the running containers are known."""
        if self.discovered.is_set():
            self._nursery.start_soon(work, *arguments)
        else:
            self._deferred_tasks.append(partial(work, *arguments))

    def _watch(self, id: str, live: InstanceHandle) -> None:
        self._live[id] = live
        self.reattacher.mark_running(id)
        self._device_watcher.add(live)
        if live.bridged:
            self._networks.repairs.request_port_check()
        self._nursery.start_soon(live.device_cgroup.run, self.driver)
        self._nursery.start_soon(self._serve, id, live)
        self._nursery.start_soon(self._wait_for_exit, id, live)

    async def _serve(self, id: str, live: InstanceHandle) -> None:
        """Serve the devlxd API for a container."""
        await live.serve_devlxd(self.paths(live.running.name).devlxd, partial(self._devlxd_handler, id, live))

    async def _wait_for_exit(self, id: str, live: InstanceHandle) -> None:
        """Wait for a container to exit and clean up. Call the exit handler unless an operation handles the exit."""
        current_requestor.set("")  # Do not attribute the exit to the requestor of the start.
        try:
            live.target = await live.running.wait_stopped()
        except DriverError as error:
            logger.error("container did not stop cleanly", container=live.running.name, error=str(error))
        live.devlxd_scope.cancel()
        live.device_cgroup.wake()
        await self._clean(live)
        if self._live.get(id) is live:
            del self._live[id]
        live.ended.set()
        self._nursery.start_soon(self._limits.rebalance_soon)
        if not live.busy:
            await self._on_end(id, live)

    async def _clean(self, live: InstanceHandle) -> None:
        try:
            await self.driver.devices.post_stop(live)
        except Exception as error:  # The container has exited regardless. Never crash the daemon.
            logger.error("failed to clean up container devices", container=live.running.name, exc_info=error)
        await self.unload_apparmor_profile(live.running.name)

    async def _reattach_all(self) -> None:
        """Reattach to running containers, and record the state changes that happened while the daemon was down."""
        running_now = await self.driver.find_all()
        view = self._node.store.view()
        async with trio.open_nursery() as nursery:  # Each container can block for 30 seconds.
            for instance, running in self.reattacher.own_containers(view, running_now):
                nursery.start_soon(self._reattach, instance, running)
        pending = await trio.to_thread.run_sync(self.driver.devices.clean_all, running_now)
        await self.reattacher.clear_stopped(view, pending)

    async def reattach(self, id: str) -> None:
        """Reattach to a running container that has only now been assigned to this member in the database."""
        if id in self._live:
            await self.reports.report(id, self.state(id))
            return
        instance = expand(self._node.store.view(), id)
        running = await self.driver.find(instance.qualified_name)
        if running is not None:
            await trio.to_thread.run_sync(self.paths(instance.qualified_name).create_directories)
            await self._reattach(instance, running)
            self.lease.update_cgroup(instance)

    async def kill_by_name(self, name: str) -> None:
        """Kill the local processes, if any, of a container that belongs to another member, without recording the stop.

        `name` is the name that the container had on this member.
        """
        if live := next((live for live in self._live.values() if live.running.name == name), None):
            await live.abort()
        elif running := await self.driver.find(name):  # Left by a previous daemon process.
            await running.kill()
            await running.wait_stopped()
            await trio.to_thread.run_sync(self.driver.devices.clean, name)

    async def resume_after_move(self, id: str) -> None:
        """Resume a container that was frozen for a move and belongs to this member, even after a daemon restart."""
        live = self._live.get(id)
        if live is None:
            await self.reattach(id)
        elif live.held:
            await live.running.freeze(False)
            report, live.held, live.pausing = live.held, None, False
            await report()
        elif live.is_frozen and expand(self._node.store.view(), id).status.state != FROZEN:
            await live.running.freeze(False)

    async def _reattach(self, instance: Expanded, running: RunningInstance) -> None:
        """Resume supervising a running container.

        If its start was interrupted, the container is incomplete and no client is waiting for it, so it is killed.
        """
        id, paths = instance.id, self.paths(instance.qualified_name)
        live = InstanceHandle(running, instance, load_attached_devices(paths.attached_devices), None)
        if (saved := load_applied(paths.applied)) is not None:
            live.applied, live.desired_devices = saved.config, saved.devices
        self._watch(id, live)
        await self.driver.devices.reattach(live)
        if running.is_start_incomplete:
            try:
                await live.abort()
            except DriverError as error:  # This must not prevent the daemon from starting.
                logger.error(
                    "failed to kill container after an interrupted start",
                    container=instance.qualified_name,
                    error=str(error),
                )
                live.busy = False
        elif running.groups.is_pinning:
            self.start_task(self.reattacher.sync_state_later, id, live)
        else:
            await self.reattacher.sync_state(instance, running)


def _has_checkpoint(rootfs: Path) -> bool:
    """Return whether anything exists at the checkpoint path next to a rootfs, including a symlink from an image."""
    return os.path.lexists(rootfs.with_name(STATE))
