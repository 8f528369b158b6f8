"""The containers that run on this member: started, found again, watched until they end, and reported.

Owns the order of a start, and of a change of what runs; leaves to `live.py` what is known of them, and to `reports.py`
the documents that say how they are. Refuses to ask whether a client may do it (`lifecycle.py` does, and holds the
locks). What runs is read from /proc alone, at each start of the daemon."""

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
"""Takes the id of a container that runs, or has just ended."""


class Runner(LiveContainers):
    """What runs here, once `found` is set. `LiveContainers`, which this is, has what is known of it. `on_end(id, live)`
    is called for a container that ended by itself."""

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
        """Of liblxc, once this runs."""
        self._plugging: Plugging
        self._serve_guest: Handler
        self.before_start: Callable[[Expanded], Awaitable[None]] | None = None
        """Takes the `@startup` snapshot. Set by the scheduler's owner, since snapshots are built on top of this."""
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
        """Keeps the spawner and watches what runs, until cancelled; containers go on after it. `serve_guest(id, live)`
        answers what a container asks about itself while it runs."""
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
        """This one, as documents of its containers need it."""
        member = find_member(self._node.store.view(), self._node.member)
        return rules.Host(
            self._node.member, member.incarnation if member else 0, self.range, self._node.directory / POOLS
        )

    async def start(
        self, id: str, event: str = "container-started", *, stateful: bool = False, held: bool = False
    ) -> None:
        """Starts a container that does not run, and reports it; `stateful`: its processes go on from the state that is
        kept. `held`: not before `go_on`, and nothing is reported until then. DriverError; nothing of it runs then, and
        its state is still kept."""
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
        if self.before_start and event and not stateful:  # Not on a reboot, which a guest can repeat without end.
            await self.before_start(found)
        if not stateful:
            await trio.to_thread.run_sync(starting.apply_templates, self.reports.as_reported(id), rootfs, disk_map)
        chosen = self._resources.balance({id: found.config.get("limits.cpu", "")})
        async with self.volume_owners.fitted(id, found.devices.values(), found.idmap), Undo() as undo:
            configuration, plugged = await self._prepare(found, undo, idmapped, chosen.get(id, ""))
            listening = await reach(id, listen, paths.devlxd)
            undo.add("close the socket", partial(parcels.close, listening))
            save_plugged(paths.plugged, plugged)
            paths.starting.touch()
            state = await self.checkpoints.kept(id, configuration.parts, undo, held) if stateful else None
            async with gate.attended(configuration):
                try:
                    running = await self.runtime.start(configuration, paths.configuration, state)
                except trio.Cancelled:
                    if not held:  # Who settles a move ends that one.
                        undo.leave()  # liblxc goes on. By `paths.starting` the next daemon ends what comes of it.
                    raise
            live = Live(running, found, plugged, listening)
            live.pausing = held
            undo.add(f"kill {found.name}", live.abort)
            self._watch(id, live)
            async with live.lock:  # A change would find no process of a proxy to end yet.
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
        paths.starting.unlink(missing_ok=True)  # It may have ended already.

    def _catch_up(self, started: Expanded) -> None:
        """A change of a profile during a start has found nothing that runs. Root inside chooses when it reboots."""
        now = expand(self._node.store.view(), started.id)
        if started.id in self._live and (now.config, now.devices) != (started.config, started.devices):
            self.update(started.id)

    async def _gather(self, found: Expanded) -> None:
        """Prepare what a container needs on this host for a start. All of it may stay when the start fails."""
        self.maas.follow(found)  # It does not wait for that: MAAS may be in one of the containers.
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
            ignored["raw.apparmor"] = "the kernel has no AppArmor"
        if (
            root_disk(found.devices)[1].get("size")
            and not self._storage.driver(found.container.pool).capabilities.quotas
        ):
            ignored["size"] = f'storage pool "{found.container.pool}" has no quotas'
        for key, cause in ignored.items():
            logger.warning("configuration key has no effect on this host", container=found.name, key=key, cause=cause)

    async def _prepare(
        self, found: Expanded, undo: Undo, idmapped: bool, cpus: str
    ) -> tuple[Configuration, dict[str, Plugged]]:
        """Makes the devices and the AppArmor profile of a container that starts next; returns what liblxc is told, and
        the devices. `idmapped`: the kernel maps the owners of its files. `cpus`: the processors that it gets, ""
        for all."""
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
        """Gives a container what it lacks for a start. One that lacks nothing starts without a quorum."""
        draft = Draft(self._node.log.state)
        rules.complete(draft, id, self.host)
        if not draft.is_empty:
            await self.reports.transact(
                f"start container {self.reports.name(id)}", lambda draft: rules.complete(draft, id, self.host)
            )

    async def apply(self, id: str) -> None:
        """Brings AppArmor profile, limits and devices of a running container to what its documents say. DriverError:
        profile, limits and the device that failed are as they were. What is not wanted goes all the same: root inside
        can have a limit fail."""
        async with self.alone(id):
            live = self._live.get(id)
            try:
                await self.apply_within(id)
            except DriverError:
                if live and live.running.alive:
                    await self._plugging.give_up(expand(self._node.store.view(), id), live)
                raise

    def update(self, id: str) -> Update:
        """Has `apply` done to a container that runs, in a task of its own. The rules for nodes that its documents
        do not give it go before that, which waits for work that root inside can hold up."""
        self._live[id].permits.want(expand(self._node.store.view(), id).devices)
        return self._updates.ask(id)

    @asynccontextmanager
    async def alone(self, id: str) -> AsyncIterator[None]:
        """Nobody else brings a running container to its documents during the block: what a change writes and takes
        back, as the host refuses it, is not plugged by a reconciler meanwhile."""
        while True:
            live = self._live.get(id)
            async with live.lock if live else nullcontext():
                if self._live.get(id) is live:  # Else it has rebooted meanwhile, and has another lock.
                    yield
                    return

    async def apply_within(self, id: str) -> None:
        """As `apply`, for who has it `alone` already."""
        live = self._live.get(id)  # Before any wait: `alone` has not locked one that starts meanwhile.
        found = await self._complete(id) if live and live.running.alive else None
        await self._node.bookmark.move()  # After the look at the documents: they go on while it is written.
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
                undo.add("put the AppArmor profile back", self.apparmor.load, before)
                await self.apparmor.load(starting.confinement(found.name, found.config))
            await reach(found.id, self._resources.apply, live, found.config, found.devices, self.rootfs(found))

    async def _complete(self, id: str) -> Expanded:
        """The container with the names and addresses of its nics: one that a profile brings has none yet."""
        found = expand(self._node.store.view(), id)
        if volatile.lacks_any(found.status.volatile, found.devices):
            await self.reports.transact(
                f"plug devices into {found.name}", lambda draft: rules.complete(draft, id, self.host)
            )
        return await self.addresses.allocate(id, in_use=True)

    def look_after(self, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Lets work go on until it ends, or this daemon does. It begins once it is known what runs."""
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
        """Answers what the container asks about itself."""
        await live.serve(self.paths(live.running.name).devlxd, partial(self._serve_guest, id, live))

    async def _await_end(self, id: str, live: Live) -> None:
        """Waits for the end of a container, and sees to what follows unless an operation does."""
        asking.set("")  # Who has started it did not ask for its end.
        try:
            live.target = await live.running.ended()
        except DriverError as error:
            logger.error("container has not ended cleanly", container=live.running.name, error=str(error))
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
        except Exception as error:  # Whatever it is, the container has ended, and the daemon goes on.
            logger.error("devices not taken back", container=live.running.name, exc_info=error)
        await self.unconfine(live.running.name)

    async def _take_up_all(self) -> None:
        """Takes up what runs already, and reports what started or stopped while no daemon looked."""
        running_now = await self.runtime.hold_all(lambda name: self.paths(name).stopped)
        view = self._node.store.view()
        async with trio.open_nursery() as nursery:  # Each can have us wait for half a minute.
            for found, running in self.takeover.known(view, running_now):
                nursery.start_soon(self._take_up, found, running)
        begun = await trio.to_thread.run_sync(self._plugging.clean_all, running_now)
        await self.takeover.clear_stopped(view, begun)

    async def take_up(self, id: str) -> None:
        """Takes up a container that was given its documents while it ran."""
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
        """Ends what runs here of a container that is another member's, by the name that it had here, if anything does.
        It is not reported."""
        if live := next((live for live in self._live.values() if live.running.name == name), None):
            await live.abort()
        elif running := await self._running(name):  # A daemon of before has left it.
            await running.kill()
            await running.ended()
            await trio.to_thread.run_sync(self._plugging.clean, name)

    async def go_on(self, id: str) -> None:
        """Lets a container go on that stood still for a move, which a daemon of before may have begun, and is this
        member's."""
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
        """Goes on with a container that runs. One whose start was cut short has not all that it should, and nobody
        waits for it: it is ended."""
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
            except DriverError as error:  # It must not keep the daemon from starting.
                logger.error("a start that was cut short does not end", container=found.name, error=str(error))
                live.busy = False
        elif running.groups.is_awaited:
            self.look_after(self.takeover.settle_later, id, live)
        else:
            await self.takeover.settle(found, running)


def _has_state(rootfs: Path) -> bool:
    """Whether something lies where the state of processes is kept, beside a root file system: an image may have brought
    a link."""
    return os.path.lexists(rootfs.with_name(STATE))
