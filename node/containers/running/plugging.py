"""The devices of running containers: what they are made of at a start, and how they come and go while it runs.

Owns the order and the comparison of what is in a container with what its documents want; refuses to know any type of
device (drivers/devices does) and to hold locks of operations."""

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices import forwarding, leftovers, links
from lxdnode.drivers.devices.device import Device, Part, Plug
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.devices.forwarder import Forward
from lxdnode.drivers.devices.registry import DEVICE_TYPES, DEVLXD, RESERVED
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.idmap import IdMap, can_map, has_map
from lxdnode.drivers.runtime import checkpoint, configure, mounts, stage
from lxdnode.drivers.runtime.configure import Mount, Nic
from lxdnode.drivers.runtime.containers import Runtime
from lxdnode.drivers.runtime.inside import idmap_of
from lxdnode.drivers.runtime.reach import reach
from lxdnode.drivers.storage.base import POOLS
from lxdnode.node.containers.records import Expanded
from lxdnode.node.containers.running.live import Live, Paths
from lxdnode.node.containers.running.plugged import Plugged, load_plugged
from lxdnode.node.containers.volatile import of_device
from lxdnode.node.errors import NotFound, words_of
from lxdnode.node.storage.storage import Storage

logger = structlog.get_logger(__name__)
Fitted = Callable[[str, Iterable[Mapping[str, str]], IdMap], AbstractAsyncContextManager[None]]
_PAUSE = 0.5
"""Seconds before the process of a proxy that died at once is started again."""


class Plugging:
    """Puts devices into containers of this member and takes them out."""

    def __init__(
        self, directory: Path, storage: Storage, runtime: Runtime, nursery: trio.Nursery, fitted: Fitted
    ) -> None:
        """`directory` is the member's; proxies are looked after in `nursery`. `fitted`: see `Runner`."""
        self._fitted = fitted
        self._directory = directory
        self._storage = storage
        self._runtime = runtime
        self._nursery = nursery

    def prepare(self, found: Expanded) -> dict[str, Plugged]:
        """Makes what the host must have for the devices of a container that is about to start. Blocks. DriverError."""
        plugged: dict[str, Plugged] = {}
        for plug in self._plugs(found, bool(found.idmap)):
            plugged[plug.name] = Plugged(dict(plug.entry), _start(plug))
        if not is_false(found.config.get("security.devlxd")):
            plugged[DEVLXD] = self._socket(found)
        return plugged

    async def complete(self, found: Expanded, live: Live) -> None:
        """Sets what LXC does not set at a start. DriverError; limits that cannot be set are no reason to stay down
        (LXD's way), while a change of them fails."""
        await live.keep_network()
        for plug in self._plugs(found, False):
            if plug.name not in live.plugged:
                continue  # It has just appeared on the host.
            parts = live.plugged[plug.name].parts
            for part in parts:
                if isinstance(part, Forward):
                    await self._forward(live, plug.name, part)
            try:
                for part in parts:
                    if isinstance(part, Nic):
                        await trio.to_thread.run_sync(links.complete, part, live.running.init)
                await DEVICE_TYPES[plug.entry["type"]].set(plug, parts, True)
            except DriverError as error:
                logger.warning("limits not set", container=found.name, device=plug.name, error=str(error))

    async def take_up(self, live: Live) -> None:
        """Goes on looking after the devices of a container that an earlier daemon has started."""
        await live.keep_network()
        for name, plugged in live.plugged.items():
            for part in plugged.parts:
                if isinstance(part, Forward):
                    self._nursery.start_soon(self._keep, live, name, part)

    async def bring(self, found: Expanded, live: Live) -> None:
        """Brings the devices of a running container to what its documents want. DriverError: what could not be done is
        as it was, and what was done before stays."""
        pid = live.running.init.pid
        is_mapped = await reach(live.running.init, has_map, pid)  # Not in the threads that wait for its mounts.
        wanted = {plug.name: plug for plug in self._plugs(found, is_mapped)}
        try:
            await self._unplug_others(found, live, {name: plug.entry for name, plug in wanted.items()})
            for name, plug in wanted.items():
                _check_not_ended(live)
                if name not in live.plugged:
                    # The map that is in force, which an update may have changed for the next start.
                    with _blamed(name):
                        idmap = await reach(pid, idmap_of, live.running.init) if plug.path else ()
                    async with self._fitted(found.id, [plug.entry], idmap):
                        await self._plug(found, live, plug)
                elif dict(plug.entry) != live.plugged[name].entry:
                    await self._change(live, plug)
                elif DEVICE_TYPES[plug.entry["type"]].many:
                    await self._follow(found, live, plug)
            await self._bring_socket(found, live)
        finally:
            live.note_plugged(self._paths(found).plugged)

    async def give_up(self, found: Expanded, live: Live) -> None:
        """Takes out what it can of the devices that the documents do not want, after a change that has failed."""
        live.wanted = {name: entry for name, entry in live.wanted.items() if name in found.devices}
        with suppress(DriverError):  # The change has its error.
            await self._unplug_others(found, live, found.devices)
        live.note_plugged(self._paths(found).plugged)

    async def end(self, live: Live) -> None:
        """Takes back what was in a container that has ended. An interface with a name of its own goes at once: the
        kernel keeps it as long as a connection lingers, and the next start needs the name."""
        namespace = "" if live.network is None else f"/proc/self/fd/{live.network}"
        for nic in (part for one in live.plugged.values() for part in one.parts if isinstance(part, Nic)):
            if nic.type == "phys" and not nic.token:  # What liblxc has brought may have the name of one still inside.
                with suppress(DriverError):  # It is tried again below, and told then.
                    await trio.to_thread.run_sync(links.restore, nic)
        for one in live.plugged.values():
            for part in (part for part in one.parts if isinstance(part, Nic)):
                if namespace or (part.type == "veth" and "host_name" in one.entry):
                    with _survived(live.running.name):
                        await trio.to_thread.run_sync(links.detach, part, namespace)
        live.release_network()
        await trio.to_thread.run_sync(self.clean, live.running.name)

    def clean(self, name: str) -> None:
        """Removes what the host kept for the devices of a container that has ended. Blocks."""
        paths = Paths(self._directory, name)
        stage.clear(paths.stage)
        plugged = load_plugged(paths.plugged).values()
        for entry, part in ((one.entry, part) for one in plugged for part in one.parts if isinstance(part, Nic)):
            # Before its filter goes: liblxc removes only its own. A chosen name may be another's by now.
            if part.type == "veth" and not entry.get("host_name") and links.exists(part.host_name):
                with suppress(DriverError):  # It has just gone with its network.
                    links.remove(part.host_name)
            with _survived(name):
                links.restore(part)
        leftovers.remove(paths.devices)
        paths.forget_run()

    def clean_all(self, running: Collection[str]) -> set[str]:
        """The same for every container but those named: a daemon of before may have been killed in between. Returns the
        names of those that it was starting. Blocks."""
        folder, begun = self._directory / "devices", set[str]()
        for path in folder.iterdir() if folder.is_dir() else ():
            if path.name not in running:
                paths = Paths(self._directory, path.name)
                try:
                    if paths.starting.exists():
                        begun.add(path.name)
                    checkpoint.give_up(paths.logs)  # Processes that come back for nobody.
                    self.clean(path.name)
                except Exception as error:  # One of them must not keep the daemon from starting.
                    logger.error("devices not taken back", container=path.name, exc_info=error)
        return begun

    async def _plug(self, found: Expanded, live: Live, plug: Plug) -> None:
        done: list[Part] = []
        self._note(found, live, plug.name, Plugged({}, done))
        try:
            with live.permits.plugging(plug.name, plug.entry):
                parts = await trio.to_thread.run_sync(_start, plug)
                for part in parts:
                    self._note(found, live, plug.name, Plugged({}, [*done, part]))
                    await self._add(live, plug.name, part)
                    done.append(part)
                await DEVICE_TYPES[plug.entry["type"]].set(plug, parts, True)
        except DriverError:
            live.plugged[plug.name] = Plugged({}, done)
            await self._take_out(found, live, plug.name)
            raise
        live.plugged[plug.name] = Plugged(dict(plug.entry), parts)
        live.guest.tell_device("added", plug.name, plug.entry)

    def _note(self, found: Expanded, live: Live, name: str, plugged: Plugged) -> None:
        """What is about to come: a daemon that falls meanwhile leaves its successor what to take away."""
        _check_not_ended(live)
        live.plugged[name] = plugged
        live.note_plugged(self._paths(found).plugged)

    async def _unplug_others(self, found: Expanded, live: Live, wanted: Mapping[str, Device]) -> None:
        """Takes out all that does not stay. Root inside can make one fail: its DriverError comes after the rest."""
        failures: list[DriverError] = []
        for name, plugged in list(live.plugged.items()):
            if name not in RESERVED and not plugged.stays(wanted.get(name, {})):
                try:
                    await self._unplug(found, live, name)
                except DriverError as error:
                    failures.append(error)
        if failures:
            raise failures[0]

    async def _unplug(self, found: Expanded, live: Live, name: str) -> None:
        entry = live.plugged[name].entry
        await self._take_out(found, live, name)
        live.guest.tell_device("removed", name, entry)

    async def _take_out(self, found: Expanded, live: Live, name: str) -> None:
        """Removes what there is of a device. One without rules does not wait for liblxc, which others can hold up."""
        has_rules = any(isinstance(part, configure.Access) for part in live.plugged[name].parts)
        if has_rules:
            await live.permits.settle(self._runtime)
        for part in reversed(live.plugged[name].parts):
            _check_not_ended(live)
            await self._remove(live, name, part)
        _check_not_ended(live)
        await trio.to_thread.run_sync(leftovers.remove, self._paths(found).devices, name)
        del live.plugged[name]
        if has_rules:  # The documents may still want it, and give its path to another.
            await live.permits.settle(self._runtime)

    async def _change(self, live: Live, plug: Plug) -> None:
        """Changes in place what can be. DriverError: it is as it was."""
        plugged, kind = live.plugged[plug.name], DEVICE_TYPES[plug.entry["type"]]
        try:
            await kind.set(plug, plugged.parts, False)
        except DriverError:
            await kind.set(replace(plug, entry=plugged.entry), plugged.parts, False)
            raise
        live.plugged[plug.name] = Plugged(dict(plug.entry), plugged.parts)
        live.guest.tell_device("updated", plug.name, plug.entry)

    async def _follow(self, found: Expanded, live: Live, plug: Plug) -> None:
        """Adds what has come to match on the host, and takes out what has gone from there."""
        plugged, parts = live.plugged[plug.name], await trio.to_thread.run_sync(_start, plug)
        for part in [part for part in plugged.parts if part not in parts]:
            await self._remove(live, plug.name, part)
            plugged.parts.remove(part)
        await live.permits.settle(self._runtime)
        try:
            with live.permits.plugging(plug.name, plug.entry):
                for part in [part for part in parts if part not in plugged.parts]:
                    self._note(found, live, plug.name, Plugged({}, [*plugged.parts, part]))
                    await self._add(live, plug.name, part)
                    plugged.parts.append(part)
        finally:
            live.plugged[plug.name] = plugged

    async def _bring_socket(self, found: Expanded, live: Live) -> None:
        """/dev/lxd comes and goes with security.devlxd."""
        wanted = not is_false(found.config.get("security.devlxd"))
        if DEVLXD in live.plugged and not (wanted and live.plugged[DEVLXD].entry):
            await self._remove(live, DEVLXD, live.plugged[DEVLXD].parts[0])
            del live.plugged[DEVLXD]
        if wanted and DEVLXD not in live.plugged:
            plugged = self._socket(found)
            self._note(found, live, DEVLXD, Plugged({}, plugged.parts))
            await self._add(live, DEVLXD, plugged.parts[0])
            live.plugged[DEVLXD] = plugged

    def _socket(self, found: Expanded) -> Plugged:
        directory = self._paths(found).devlxd
        directory.mkdir(mode=0o755, exist_ok=True)  # `live.listen` puts the socket into it.
        return Plugged({"type": "devlxd"}, [Mount(directory, DEVLXD, ("bind", "ro"), owns_target=True, locked=True)])

    async def _add(self, live: Live, name: str, part: Part) -> None:
        init = live.running.init
        with _blamed(name):
            init.check()
            if isinstance(part, Mount):
                await mounts.attach(self._runtime.spawner, init, part)
            elif isinstance(part, Nic):
                await trio.to_thread.run_sync(links.attach, part, init)
                await live.keep_network()
            elif isinstance(part, Forward):
                await self._forward(live, name, part)
            else:
                await live.permits.settle(self._runtime)

    async def _remove(self, live: Live, name: str, part: Part) -> None:
        init = live.running.init
        if isinstance(part, Mount) and part.owns_target and name != DEVLXD:  # A node, which its rule has closed.
            with _survived(live.running.name, "a device node"):
                await mounts.detach(init, part)
        elif isinstance(part, Mount):
            await mounts.detach(init, part)
        elif isinstance(part, Nic):
            await trio.to_thread.run_sync(links.take_out, part, init)
        elif isinstance(part, Forward):
            await trio.to_thread.run_sync(forwarding.stop, part.file)

    async def _forward(self, live: Live, name: str, part: Forward) -> None:
        try:
            await forwarding.start(part, live.running.init)
        except DriverError as error:
            raise DriverError(
                f"Error when starting proxy device '{name}' for container {live.running.name}: {error}"
            ) from None
        self._nursery.start_soon(self._keep, live, name, part)

    async def _keep(self, live: Live, name: str, part: Forward) -> None:
        """Starts the process of a proxy again when it has died, as long as the container has the device."""
        while True:
            process = forwarding.find(part.file)
            if process is not None:
                await process.wait()
            async with live.lock:
                if not live.running.alive or name not in live.plugged or part not in live.plugged[name].parts:
                    return
                if forwarding.find(part.file) is None:
                    words = "the process of a proxy has died and is started again"
                    logger.warning(words, container=live.running.name, device=name)
                    try:
                        await forwarding.start(part, live.running.init)
                    except DriverError as error:
                        logger.warning(
                            "a proxy does not start", container=live.running.name, device=name, error=str(error)
                        )
            await trio.sleep(_PAUSE)

    def _plugs(self, found: Expanded, is_mapped: bool) -> Iterator[Plug]:
        """The devices that are to be there, by type, disks by path, then by name. Of nodes with one path the first:
        with another one mounted over it, neither could go alone."""
        paths, pools, nodes = self._paths(found), self._directory / POOLS, set[str]()
        idmap = found.idmap if is_mapped else ()
        for name, entry in sorted(found.effective_devices.items(), key=_order):
            if entry["type"] == "none" or is_root(entry) or not DEVICE_TYPES[entry["type"]].is_there(entry, pools):
                continue
            if entry["type"] in ("unix-char", "unix-block"):
                if (node := entry.get("path") or entry["source"]) in nodes:
                    continue
                nodes.add(node)
            volume, shifted = self._volume(name, entry, is_mapped)
            kept, nvidia = of_device(found.status.volatile, name), is_true(found.config.get("nvidia.runtime"))
            yield Plug(name, entry, kept, paths.devices, idmap, volume, shifted, nvidia, pools)

    def _volume(self, name: str, entry: Mapping[str, str], is_mapped: bool) -> tuple[Path | None, bool]:
        """Where the volume of a disk is, and whether the kernel maps its owners; no place for other devices."""
        if entry["type"] != "disk" or not entry.get("pool"):
            return None, False
        try:
            volume, path = self._storage.volumes.of_disk(entry)
        except NotFound as error:
            raise NotFound(f"Device '{name}' cannot be added: {error}") from None
        return path, is_mapped and volume.is_mapped and can_map(path)

    def _paths(self, found: Expanded) -> Paths:
        return Paths(self._directory, found.name)


def _check_not_ended(live: Live) -> None:
    """DriverError for work that has outlasted a container: what the host keeps under its name may be its next run's."""
    if live.ended.is_set():
        raise DriverError(f"Container {live.running.name} has ended while its devices were changed")


@contextmanager
def _survived(container: str, what: str = "an interface") -> Iterator[None]:
    """Root inside can keep an interface or a node from being taken back. The other devices go all the same."""
    try:
        yield
    except (DriverError, OSError) as error:
        logger.warning(f"{what} has not been taken back", container=container, error=str(error))


@contextmanager
def _blamed(name: str) -> Iterator[None]:
    """What the host refuses without words of ours, or a value that its interfaces cannot hold, is the device's failure:
    whatever LXD lets a client set must end as an error of that device, not of who plugs it."""
    try:
        yield
    except (OSError, ValueError, OverflowError, struct.error) as error:
        words = words_of(error) if isinstance(error, OSError) else error
        raise DriverError(f"Device '{name}' cannot be added: {words}") from error


def _start(plug: Plug) -> list[Part]:
    with _blamed(plug.name):
        return DEVICE_TYPES[plug.entry["type"]].start(plug)


def for_lxc(plugged: Mapping[str, Plugged]) -> list[configure.Part]:
    """What LXC makes at a start; the rest follows it (`Plugging.complete`)."""
    return [part for one in plugged.values() for part in one.parts if not isinstance(part, Forward)]


def _order(device: tuple[str, Mapping[str, str]]) -> tuple[str, str, str]:
    name, entry = device
    return entry["type"], entry.get("path", "") if entry["type"] == "disk" else "", name
