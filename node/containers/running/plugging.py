"""Set up container devices at start, and hotplug them while the container runs.

This module compares the attached devices with the configured ones and orders the changes. Code for specific device
types is in the device drivers.
"""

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
"""Seconds to wait before restarting a proxy process that died immediately."""


class Plugging:
    """Attaches devices to this member's containers and detaches them."""

    def __init__(
        self, directory: Path, storage: Storage, runtime: Runtime, nursery: trio.Nursery, fitted: Fitted
    ) -> None:
        """Initialize the device manager.

        Args:
            directory: The member's state directory.
            nursery: Nursery for the tasks that supervise proxy processes.
            fitted: Context manager that shifts custom volumes to a container's ID map.
        """
        self._fitted = fitted
        self._directory = directory
        self._storage = storage
        self._runtime = runtime
        self._nursery = nursery

    def prepare(self, found: Expanded) -> dict[str, Plugged]:
        """Create the host-side resources for the devices of a container that is about to start.

        This call blocks and may raise DriverError.
        """
        plugged: dict[str, Plugged] = {}
        for plug in self._plugs(found, bool(found.idmap)):
            plugged[plug.name] = Plugged(dict(plug.entry), _start(plug))
        if not is_false(found.config.get("security.devlxd")):
            plugged[DEVLXD] = self._socket(found)
        return plugged

    async def complete(self, found: Expanded, live: Live) -> None:
        """Finish the device setup that LXC does not do at start, such as proxies and limits.

        As in LXD, a limit that cannot be set does not fail a start, although it fails an update.

        Raises:
            DriverError: A proxy could not be started.
        """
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
                logger.warning("failed to set device limits", container=found.name, device=plug.name, error=str(error))

    async def take_up(self, live: Live) -> None:
        """Resume supervising the devices of a container that a previous daemon process started."""
        await live.keep_network()
        for name, plugged in live.plugged.items():
            for part in plugged.parts:
                if isinstance(part, Forward):
                    self._nursery.start_soon(self._keep, live, name, part)

    async def bring(self, found: Expanded, live: Live) -> None:
        """Attach, detach and update devices so that a running container matches its configuration.

        Raises:
            DriverError: A device change failed and was rolled back. Earlier changes are kept.
        """
        pid = live.running.init.pid
        is_mapped = await reach(live.running.init, has_map, pid)  # Avoid the threads that may be blocked on its mounts.
        wanted = {plug.name: plug for plug in self._plugs(found, is_mapped)}
        try:
            await self._unplug_others(found, live, {name: plug.entry for name, plug in wanted.items()})
            for name, plug in wanted.items():
                _check_not_ended(live)
                if name not in live.plugged:
                    # Use the current ID map. An update may have changed the one for the next start.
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
        """After a failed update, detach the devices that are no longer configured, as far as possible."""
        live.wanted = {name: entry for name, entry in live.wanted.items() if name in found.devices}
        with suppress(DriverError):  # The failed update already reports an error.
            await self._unplug_others(found, live, found.devices)
        live.note_plugged(self._paths(found).plugged)

    async def end(self, live: Live) -> None:
        """Clean up the devices of a container that has exited.

        A veth with a configured `host_name` is deleted immediately. Otherwise the kernel keeps it while a connection
        lingers, and the next start needs the name.
        """
        namespace = "" if live.network is None else f"/proc/self/fd/{live.network}"
        for nic in (part for one in live.plugged.values() for part in one.parts if isinstance(part, Nic)):
            # A NIC that liblxc returned may have the same name as one still in the namespace.
            if nic.type == "phys" and not nic.token:
                with suppress(DriverError):  # This is retried below, and a failure is logged there.
                    await trio.to_thread.run_sync(links.restore, nic)
        for one in live.plugged.values():
            for part in (part for part in one.parts if isinstance(part, Nic)):
                if namespace or (part.type == "veth" and "host_name" in one.entry):
                    with _survived(live.running.name):
                        await trio.to_thread.run_sync(links.detach, part, namespace)
        live.release_network()
        await trio.to_thread.run_sync(self.clean, live.running.name)

    def clean(self, name: str) -> None:
        """Remove the host-side device resources of a stopped container. This call blocks."""
        paths = Paths(self._directory, name)
        stage.clear(paths.stage)
        plugged = load_plugged(paths.plugged).values()
        for entry, part in ((one.entry, part) for one in plugged for part in one.parts if isinstance(part, Nic)):
            # Delete the veth before its filter: liblxc deletes only those it created. A configured name may have been
            # reused.
            if part.type == "veth" and not entry.get("host_name") and links.exists(part.host_name):
                with suppress(DriverError):  # It has just disappeared with its network namespace.
                    links.remove(part.host_name)
            with _survived(name):
                links.restore(part)
        leftovers.remove(paths.devices)
        paths.forget_run()

    def clean_all(self, running: Collection[str]) -> set[str]:
        """Remove device resources left by a daemon crash, for all containers not named in `running`. This call blocks.

        Returns:
            The names of the containers whose start was interrupted.
        """
        folder, begun = self._directory / "devices", set[str]()
        for path in folder.iterdir() if folder.is_dir() else ():
            if path.name not in running:
                paths = Paths(self._directory, path.name)
                try:
                    if paths.starting.exists():
                        begun.add(path.name)
                    checkpoint.give_up(paths.logs)  # Abort a CRIU restore that nothing waits for any more.
                    self.clean(path.name)
                except Exception as error:  # One container must not prevent the daemon from starting.
                    logger.error("failed to clean up container devices", container=path.name, exc_info=error)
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
        """Save a device's parts before adding them, so that the next daemon process can remove them after a crash."""
        _check_not_ended(live)
        live.plugged[name] = plugged
        live.note_plugged(self._paths(found).plugged)

    async def _unplug_others(self, found: Expanded, live: Live, wanted: Mapping[str, Device]) -> None:
        """Detach all devices that cannot stay attached.

        Container root can make a detach fail, so the first DriverError is raised only after all devices were tried.
        """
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
        """Remove all existing parts of a device.

        A device without cgroup rules does not wait for liblxc, which other processes can block.
        """
        has_rules = any(isinstance(part, configure.Access) for part in live.plugged[name].parts)
        if has_rules:
            await live.permits.settle(self._runtime)
        for part in reversed(live.plugged[name].parts):
            _check_not_ended(live)
            await self._remove(live, name, part)
        _check_not_ended(live)
        await trio.to_thread.run_sync(leftovers.remove, self._paths(found).devices, name)
        del live.plugged[name]
        if has_rules:  # The device may still be configured, with its path now assigned to another device.
            await live.permits.settle(self._runtime)

    async def _change(self, live: Live, plug: Plug) -> None:
        """Update an attached device in place. On DriverError, the previous settings are restored."""
        plugged, kind = live.plugged[plug.name], DEVICE_TYPES[plug.entry["type"]]
        try:
            await kind.set(plug, plugged.parts, False)
        except DriverError:
            await kind.set(replace(plug, entry=plugged.entry), plugged.parts, False)
            raise
        live.plugged[plug.name] = Plugged(dict(plug.entry), plugged.parts)
        live.guest.tell_device("updated", plug.name, plug.entry)

    async def _follow(self, found: Expanded, live: Live, plug: Plug) -> None:
        """For a device that matches many host nodes, attach the new matches and detach those that have disappeared."""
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
        """Mount or unmount /dev/lxd according to `security.devlxd`."""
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
        directory.mkdir(mode=0o755, exist_ok=True)  # The devlxd socket is created in this directory.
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
        # A device node. Revoking its cgroup rule has already cut off access.
        if isinstance(part, Mount) and part.owns_target and name != DEVLXD:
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
        """Restart a proxy process whenever it dies, for as long as the device is attached."""
        while True:
            process = forwarding.find(part.file)
            if process is not None:
                await process.wait()
            async with live.lock:
                if not live.running.alive or name not in live.plugged or part not in live.plugged[name].parts:
                    return
                if forwarding.find(part.file) is None:
                    words = "proxy process died, restarting it"
                    logger.warning(words, container=live.running.name, device=name)
                    try:
                        await forwarding.start(part, live.running.init)
                    except DriverError as error:
                        logger.warning(
                            "failed to restart proxy process",
                            container=live.running.name,
                            device=name,
                            error=str(error),
                        )
            await trio.sleep(_PAUSE)

    def _plugs(self, found: Expanded, is_mapped: bool) -> Iterator[Plug]:
        """Yield the devices to attach, sorted by type, then by path for disks, then by name.

        Of several device nodes with the same path, only the first is used: stacked mounts could not be removed
        individually.
        """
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
        """Return the path of a disk device's custom volume and whether to use an ID-mapped mount.

        The path is None for other devices.
        """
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
    """Raise DriverError if a container has exited, because its host resources may now belong to its next run."""
    if live.ended.is_set():
        raise DriverError(f"Container {live.running.name} stopped while its devices were being updated")


@contextmanager
def _survived(container: str, what: str = "an interface") -> Iterator[None]:
    """Log and suppress a failure to detach a NIC or device node, which container root can cause."""
    try:
        yield
    except (DriverError, OSError) as error:
        logger.warning(f"failed to detach {what}", container=container, error=str(error))


@contextmanager
def _blamed(name: str) -> Iterator[None]:
    """Convert OS errors and out-of-range values into a DriverError that names the device.

    Any value that LXD lets a client set must fail as an error of that device, not as an internal error.
    """
    try:
        yield
    except (OSError, ValueError, OverflowError, struct.error) as error:
        words = words_of(error) if isinstance(error, OSError) else error
        raise DriverError(f"Device '{name}' cannot be added: {words}") from error


def _start(plug: Plug) -> list[Part]:
    with _blamed(plug.name):
        return DEVICE_TYPES[plug.entry["type"]].start(plug)


def for_lxc(plugged: Mapping[str, Plugged]) -> list[configure.Part]:
    """Return the device parts that LXC sets up at start. Proxies are started afterwards."""
    return [part for one in plugged.values() for part in one.parts if not isinstance(part, Forward)]


def _order(device: tuple[str, Mapping[str, str]]) -> tuple[str, str, str]:
    name, entry = device
    return entry["type"], entry.get("path", "") if entry["type"] == "disk" else "", name
