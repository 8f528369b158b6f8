"""Start, live-update and monitor the containers on this member, and reattach to them after a daemon restart.

Callers must validate the request and hold the container's lock. At daemon startup, running containers are discovered
only from /proc.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.devices import gate
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import idmap, modules, parcels
from lxdnode.drivers.host.cgroup import detect
from lxdnode.drivers.runtime.configure import Configuration
from lxdnode.drivers.runtime.containers import Running, Runtime
from lxdnode.drivers.runtime.reach import reach
from lxdnode.drivers.runtime.spawning import open_spawner
from lxdnode.drivers.storage.base import POOLS, STATE
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import rules, unsupported, volatile
from lxdnode.node.containers.maas.registration import Registration
from lxdnode.node.containers.records import FROZEN, RUNNING, Expanded, expand
from lxdnode.node.containers.running import starting
from lxdnode.node.containers.running.addresses import AddressGuard
from lxdnode.node.containers.running.hotplug import Hotplug, Lxcfs
from lxdnode.node.containers.running.live import Live, LiveContainers, listen, load_applied, save_applied
from lxdnode.node.containers.running.owners import RootOwners, VolumeOwners
from lxdnode.node.containers.running.plugged import Plugged, load_plugged, save_plugged
from lxdnode.node.containers.running.plugging import Plugging, for_lxc
from lxdnode.node.containers.running.reports import Reports
from lxdnode.node.containers.running.resources import Resources, ignored_limits
from lxdnode.node.containers.running.takeover import Takeover
from lxdnode.node.containers.running.updates import Update, Updates
from lxdnode.node.containers.snapshots.checkpoints import Checkpoints
from lxdnode.node.members.callers import asking
from lxdnode.node.members.rules import find_member
from lxdnode.node.networks.networks import Networks
from lxdnode.node.node import Node
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

logger = structlog.get_logger(__name__)
Handler = Callable[[str, Live], Awaitable[None]]
"""Callback that takes the ID and handle of a container that is running or has just exited."""


class Runner(LiveContainers):
    """Starts and supervises this member's containers. Its registry is complete once `found` is set.

    Args:
        on_end: Called with the ID and handle of a container that exited by itself.
    """

    def __init__(self, node: Node, storage: Storage, networks: Networks, on_end: Handler) -> None:
        super().__init__(node, storage)
        self._networks = networks
        self._on_end = on_end
        self.layout = detect()
        self.range = idmap.host_range()
        self.checkpoints = Checkpoints(node, storage)
        self.owners = RootOwners(node, storage)
        self.volume_owners = VolumeOwners(node, storage, self._disks)
        self.runtime: Runtime
        self.version = ""
        """The liblxc version. Empty until the runner has started."""
        self._plugging: Plugging
        self._serve_guest: Handler
        self.before_start: Callable[[Expanded], Awaitable[None]] | None = None
        """Hook that takes the `@startup` snapshot. It is injected because the snapshot code depends on the runner."""
        self.reports = Reports(node, self.state)
        self.addresses = AddressGuard(node, networks, self.reports, self._live)
        networks.held_addresses = self.addresses.held
        self.takeover = Takeover(node, self, self.reports, self.layout)
        self.found = trio.Event()
        self._resources = Resources(storage, self.layout, self._live, node.directory / POOLS)
        self._updates = Updates(self.apply, self.look_after)
        self._hotplug = Hotplug(self._live, self._updates.ask, node.directory / POOLS)
        self._lxcfs = Lxcfs(node.directory, self._live)
        self._nursery: trio.Nursery
        self._early: list[Callable[[], Awaitable[None]]] = []
        self.maas = Registration(node, self.look_after)

    async def run(self, serve_guest: Handler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the liblxc fork server and supervise containers until cancelled. The containers keep running afterwards.

        Args:
            serve_guest: Serves devlxd for one running container.
        """
        self._serve_guest = serve_guest
        directory = self._node.directory / "containers"
        directory.mkdir(mode=0o711, exist_ok=True)
        starting.raise_file_limit()
        async with open_spawner() as spawner, trio.open_nursery() as nursery:
            self.runtime = Runtime(spawner, self.layout, directory)
            self.version = await spawner.ask("version")
            self._plugging = Plugging(
                self._node.directory, self._storage, self.runtime, nursery, self.volume_owners.fitted
            )
            self._nursery = nursery
            self.reports.start(nursery)
            await self._lxcfs.look()
            await self._take_up_all()
            self.found.set()
            while self._early:
                nursery.start_soon(self._early.pop(0))
            task_status.started()
            nursery.start_soon(self._lxcfs.run, spawner)
            await self._hotplug.run()

    @property
    def host(self) -> rules.Host:
        """The properties of this host that container transactions need."""
        member = find_member(self._node.store.view(), self._node.member)
        return rules.Host(
            self._node.member, member.incarnation if member else 0, self.range, self._node.directory / POOLS
        )

    async def start(
        self, id: str, event: str = "container-started", *, stateful: bool = False, held: bool = False
    ) -> None:
        """Start a stopped container and record its new state.

        Args:
            stateful: Restore the container from its checkpoint.
            held: Keep it frozen, and do not record the start, until `go_on` is called.

        Raises:
            DriverError: The start failed. No processes are left, and the checkpoint is kept.
        """
        unsupported.check_start(expand(self._node.store.view(), id))
        await self._fill_in(id)
        found = await self.addresses.allocate(id, in_use=stateful)
        async with self.addresses.starting(found):
            await self._start(found, event, stateful, held)

    async def _start(self, found: Expanded, event: str, stateful: bool, held: bool) -> None:
        id = found.id
        await self._gather(found)
        paths, rootfs = self.paths(found.name), self.rootfs(found)
        idmapped, disk_map = await self.owners.prepare(found, rootfs)
        if self.before_start and event and not stateful:  # Not on a reboot, which a guest can repeat indefinitely.
            await self.before_start(found)
        if not stateful:
            await trio.to_thread.run_sync(starting.apply_templates, self.reports.as_reported(id), rootfs, disk_map)
        chosen = self._resources.balance({id: found.config.get("limits.cpu", "")})
        async with self.volume_owners.fitted(id, found.devices.values(), found.idmap), Undo() as undo:
            configuration, plugged = await self._prepare(found, undo, idmapped, chosen.get(id, ""))
            listening = await reach(id, listen, paths.devlxd)
            undo.add("close the devlxd socket", partial(parcels.close, listening))
            save_plugged(paths.plugged, plugged)
            paths.starting.touch()
            state = await self.checkpoints.kept(id, configuration.parts, undo, held) if stateful else None
            async with gate.attended(configuration):
                try:
                    running = await self.runtime.start(configuration, paths.configuration, state)
                except trio.Cancelled:
                    if not held:  # A held container is stopped when its move is finalized.
                        # liblxc continues. The `starting` marker makes the next daemon process kill the result.
                        undo.leave()
                    raise
            live = Live(running, found, plugged, listening)
            live.pausing = held
            undo.add(f"kill {found.name}", live.abort)
            self._watch(id, live)
            async with live.lock:  # A concurrent update would not yet find the proxy processes that it must stop.
                await self._plugging.complete(found, live)
                if stateful:
                    await reach(id, self._resources.renew, live, rootfs)
                    self._resources.write_cpus(self._resources.balance({}))
                save_applied(paths.applied, live)
        self._catch_up(found)
        self._resources.write_cpus({other: cpus for other, cpus in chosen.items() if other != id})
        if _has_state(rootfs):
            await self.checkpoints.forget(id)
        report = partial(self.reports.tell, id, RUNNING, event, started=True)
        if held:
            live.held = report
        else:
            await report()
        paths.starting.unlink(missing_ok=True)  # The container may have exited already.

    def _catch_up(self, started: Expanded) -> None:
        """Apply configuration changes that were made during a start, when there was no running container to update.

        Container root controls when a reboot happens, so it could otherwise evade a profile change.
        """
        now = expand(self._node.store.view(), started.id)
        if started.id in self._live and (now.config, now.devices) != (started.config, started.devices):
            self.update(started.id)

    async def _gather(self, found: Expanded) -> None:
        """Prepare the host for a container start. None of this needs a rollback if the start fails."""
        self.maas.follow(found)  # Do not wait for MAAS: it may be running in one of the containers.
        await self._storage.make_ready(found.container.pool, found.name)
        self._warn_about_host(found)
        await self._storage.shared.fetch(found.devices.values())
        if wanted := found.config.get("linux.kernel_modules"):
            await modules.load(wanted)
        await self._networks.write_static_leases(found)
        await trio.to_thread.run_sync(self.paths(found.name).make)

    def _warn_about_host(self, found: Expanded) -> None:
        """Log the supported keys that this host cannot apply. LXD ignores them on such a host too."""
        ignored = ignored_limits(found.config, found.devices, self.layout)
        if found.config.get("raw.apparmor") and not self.apparmor.label(found.name):
            ignored["raw.apparmor"] = "the kernel has no AppArmor support"
        if (
            root_disk(found.devices)[1].get("size")
            and not self._storage.driver(found.container.pool).capabilities.quotas
        ):
            ignored["size"] = f'storage pool "{found.container.pool}" does not support quotas'
        for key, cause in ignored.items():
            logger.warning("configuration key has no effect on this host", container=found.name, key=key, cause=cause)

    async def _prepare(
        self, found: Expanded, undo: Undo, idmapped: bool, cpus: str
    ) -> tuple[Configuration, dict[str, Plugged]]:
        """Set up devices and the AppArmor profile for a start, and return the LXC configuration and the devices.

        Args:
            idmapped: Use an ID-mapped mount for the rootfs.
            cpus: The container's cpuset, or "" for all CPUs.
        """
        paths, rootfs = self.paths(found.name), self.rootfs(found)
        undo.add(f"remove the devices of {found.name}", self._plugging.clean, found.name)
        plugged = await trio.to_thread.run_sync(self._plugging.prepare, found) | await self._lxcfs.plugged()
        configuration = starting.configure(
            found,
            paths,
            rootfs,
            member=self._node.member,
            idmapped=idmapped,
            limits=await reach(found.id, self._resources.of_start, found.config, found.devices, rootfs, cpus),
            parts=for_lxc(plugged),
            apparmor=self.apparmor,
        )
        undo.add(f"unload the AppArmor profile of {found.name}", self.apparmor.unload, found.name)
        await self.apparmor.load(starting.confinement(found.name, found.config))
        return configuration, plugged

    async def _fill_in(self, id: str) -> None:
        """Allocate any volatile keys that a container lacks for a start. Quorum is needed only if some are missing."""
        draft = Draft(self._node.log.state)
        rules.complete(draft, id, self.host)
        if not draft.is_empty:
            await self.reports.transact(
                f"start container {self.reports.name(id)}", lambda draft: rules.complete(draft, id, self.host)
            )

    async def apply(self, id: str) -> None:
        """Apply the configured AppArmor profile, limits and devices to a running container.

        Devices that are no longer configured are detached even after a failure, because container root can make a limit
        fail.

        Raises:
            DriverError: The update failed. The profile, limits or device that failed keep their previous state.
        """
        async with self.alone(id):
            live = self._live.get(id)
            try:
                await self.apply_within(id)
            except DriverError:
                if live and live.running.alive:
                    await self._plugging.give_up(expand(self._node.store.view(), id), live)
                raise

    def update(self, id: str) -> Update:
        """Schedule a live update of a running container in a background task.

        The cgroup rules of removed devices are revoked independently, because container root can block the update
        itself.
        """
        self._live[id].permits.want(expand(self._node.store.view(), id).devices)
        return self._updates.ask(id)

    @asynccontextmanager
    async def alone(self, id: str) -> AsyncIterator[None]:
        """Block other live updates of a container for the duration of the block.

        This keeps a reconciler from applying configuration that an update has committed but may still roll back.
        """
        while True:
            live = self._live.get(id)
            async with live.lock if live else nullcontext():
                if self._live.get(id) is live:  # Otherwise it has rebooted and has a new lock.
                    yield
                    return

    async def apply_within(self, id: str) -> None:
        """Apply a container's configuration as `apply` does. The caller must be inside `alone`."""
        live = self._live.get(id)  # Read before any await: `alone` has not locked a container that starts later.
        found = await self._complete(id) if live and live.running.alive else None
        await self._node.bookmark.move()  # Do this after reading the database, which can advance during the write.
        if live is None or found is None or not live.running.alive:
            return
        live.permits.want(expand(self._node.store.view(), id).devices)
        await live.permits.settle(self.runtime)
        if found.config.get("linux.kernel_modules") != live.applied.get("linux.kernel_modules"):
            await modules.load(found.config.get("linux.kernel_modules", ""))
        await self._restrict(found, live)
        before, live.applied = live.applied, found.config
        if found.devices != live.wanted:
            live.wanted = found.devices
            self._hotplug.look_again()
        save_applied(self.paths(found.name).applied, live)
        live.guest.tell_config(before, found.config)
        if before.get("limits.cpu") != found.config.get("limits.cpu"):
            self._resources.write_cpus(self._resources.balance({}))
        await self._storage.shared.fetch(found.devices.values())
        with self.addresses.changing(found, live):
            await self._networks.write_static_leases(found)  # Before a new NIC asks for its address.
            await self._plugging.bring(found, live)

    async def _restrict(self, found: Expanded, live: Live) -> None:
        async with Undo() as undo:
            if any(found.config.get(key) != live.applied.get(key) for key in starting.CONFINING):
                before = starting.confinement(found.name, live.applied)
                undo.add("restore the previous AppArmor profile", self.apparmor.load, before)
                await self.apparmor.load(starting.confinement(found.name, found.config))
            await reach(found.id, self._resources.apply, live, found.config, found.devices, self.rootfs(found))

    async def _complete(self, id: str) -> Expanded:
        """Allocate missing NIC names and addresses, such as for a NIC added by a profile, and return the container."""
        found = expand(self._node.store.view(), id)
        if volatile.lacks_any(found.status.volatile, found.devices):
            await self.reports.transact(
                f"attach devices to container {found.name}", lambda draft: rules.complete(draft, id, self.host)
            )
        return await self.addresses.allocate(id, in_use=True)

    def look_after(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Run a background task for up to the daemon's lifetime. It starts once the running containers are known."""
        if self.found.is_set():
            self._nursery.start_soon(work, *arguments)
        else:
            self._early.append(partial(work, *arguments))

    def _watch(self, id: str, live: Live) -> None:
        self._live[id] = live
        self.takeover.note_running(id)
        self._hotplug.look_again()
        self._nursery.start_soon(live.permits.keep, self.runtime)
        self._nursery.start_soon(self._serve, id, live)
        self._nursery.start_soon(self._await_end, id, live)

    async def _serve(self, id: str, live: Live) -> None:
        """Serve the devlxd API for a container."""
        await live.serve(self.paths(live.running.name).devlxd, partial(self._serve_guest, id, live))

    async def _await_end(self, id: str, live: Live) -> None:
        """Wait for a container to exit and clean up. Call the exit handler unless an operation handles the exit."""
        asking.set("")  # Do not attribute the exit to the requestor of the start.
        try:
            live.target = await live.running.ended()
        except DriverError as error:
            logger.error("container did not stop cleanly", container=live.running.name, error=str(error))
        live.serving.cancel()
        live.permits.look_again()
        await self._clean(live)
        if self._live.get(id) is live:
            del self._live[id]
        live.ended.set()
        self._nursery.start_soon(self._resources.rebalance_soon)
        if not live.busy:
            await self._on_end(id, live)

    async def _clean(self, live: Live) -> None:
        try:
            await self._plugging.end(live)
        except Exception as error:  # The container has exited regardless. Never crash the daemon.
            logger.error("failed to clean up container devices", container=live.running.name, exc_info=error)
        await self.unconfine(live.running.name)

    async def _take_up_all(self) -> None:
        """Reattach to running containers, and record the state changes that happened while the daemon was down."""
        running_now = await self.runtime.hold_all(lambda name: self.paths(name).stopped)
        view = self._node.store.view()
        async with trio.open_nursery() as nursery:  # Each container can block for 30 seconds.
            for found, running in self.takeover.known(view, running_now):
                nursery.start_soon(self._take_up, found, running)
        begun = await trio.to_thread.run_sync(self._plugging.clean_all, running_now)
        await self.takeover.clear_stopped(view, begun)

    async def take_up(self, id: str) -> None:
        """Reattach to a running container that has only now been assigned to this member in the database."""
        if id in self._live:
            await self.reports.tell(id, self.state(id))
            return
        found = expand(self._node.store.view(), id)
        running = await self._running(found.name)
        if running is not None:
            await trio.to_thread.run_sync(self.paths(found.name).make)
            await self._take_up(found, running)

    async def _running(self, name: str) -> Running | None:
        pid = dict(await trio.to_thread.run_sync(lambda: list(self.runtime.scan()))).get(name)
        return await self.runtime.hold(name, pid, self.paths(name).stopped) if pid else None

    async def end(self, name: str) -> None:
        """Kill the local processes, if any, of a container that belongs to another member, without recording the stop.

        `name` is the name that the container had on this member.
        """
        if live := next((live for live in self._live.values() if live.running.name == name), None):
            await live.abort()
        elif running := await self._running(name):  # Left by a previous daemon process.
            await running.kill()
            await running.ended()
            await trio.to_thread.run_sync(self._plugging.clean, name)

    async def go_on(self, id: str) -> None:
        """Resume a container that was frozen for a move and belongs to this member, even after a daemon restart."""
        live = self._live.get(id)
        if live is None:
            await self.take_up(id)
        elif live.held:
            await live.running.freeze(False)
            report, live.held, live.pausing = live.held, None, False
            await report()
        elif live.is_frozen and expand(self._node.store.view(), id).status.state != FROZEN:
            await live.running.freeze(False)

    async def _take_up(self, found: Expanded, running: Running) -> None:
        """Resume supervising a running container.

        If its start was interrupted, the container is incomplete and no client is waiting for it, so it is killed.
        """
        id, paths = found.id, self.paths(found.name)
        running = replace(running, is_cut_short=paths.starting.exists())
        live = Live(running, found, load_plugged(paths.plugged), None)
        if (noted := load_applied(paths.applied)) is not None:
            live.applied, live.wanted = noted.config, noted.devices
        self._watch(id, live)
        await self._plugging.take_up(live)
        if running.is_cut_short:
            try:
                await live.abort()
            except DriverError as error:  # This must not prevent the daemon from starting.
                logger.error(
                    "failed to kill container after an interrupted start", container=found.name, error=str(error)
                )
                live.busy = False
        elif running.groups.is_awaited:
            self.look_after(self.takeover.settle_later, id, live)
        else:
            await self.takeover.settle(found, running)


def _has_state(rootfs: Path) -> bool:
    """Return whether anything exists at the checkpoint path next to a rootfs, including a symlink from an image."""
    return os.path.lexists(rootfs.with_name(STATE))
