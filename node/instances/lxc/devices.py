"""Set up container devices at start, and hotplug them while the container runs.

This module compares the attached devices with the configured ones and orders the changes. Code for specific device
types is in the device drivers.
"""

import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog
import trio

from lxdnode.drivers import device_parts
from lxdnode.drivers.config import is_true
from lxdnode.drivers.device_parts import Mount, Nic
from lxdnode.drivers.devices import cleanup
from lxdnode.drivers.devices.device import Device, DeviceContext, Part
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.devices.proxy import supervisor
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.devices.registry import DEVICE_TYPES, DEVLXD, RESERVED, with_nat_targets
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.idmap import has_map, supports_idmapped_mount
from lxdnode.drivers.linux.procfs import idmap_of
from lxdnode.drivers.lxc import checkpoint, mounts, staging_mount
from lxdnode.drivers.lxc.containers import Runtime
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage.base import POOLS
from lxdnode.node.errors import NotFound
from lxdnode.node.instances.config import applicability
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.device_setup import (
    as_device_error,
    device_context,
    log_detach_failure,
    remove_from_host,
)
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.lxc import application
from lxdnode.node.instances.lxc.handle import ContainerHandle, ContainerPaths
from lxdnode.node.records.instance_keys import allows_guest_api
from lxdnode.node.records.instances import Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)
_PROXY_RESTART_DELAY = 0.5
"""Seconds to wait before restarting a proxy process that died immediately."""


class DeviceManager:
    """Attaches devices to this member's containers and detaches them."""

    def __init__(
        self, node: Node, storage: Storage, runtime: Runtime, nursery: trio.Nursery, shifter: VolumeShifter
    ) -> None:
        """Initialize the device manager.

        Args:
            nursery: Nursery for the tasks that supervise proxy processes.
        """
        self._shifter = shifter
        self._directory = node.directory
        self._node = node
        self._storage = storage
        self._runtime = runtime
        self._nursery = nursery

    def prepare(self, instance: Expanded) -> dict[str, AttachedDevice]:
        """Create the host-side resources for the devices of a container that is about to start.

        This call blocks and may raise DriverError.
        """
        attached: dict[str, AttachedDevice] = {}
        for context in self._device_requests(instance, bool(instance.idmap)):
            attached[context.name] = AttachedDevice(dict(context.entry), _start(context))
        if allows_guest_api(instance.config):
            attached[DEVLXD] = self._devlxd_device(instance)
        return attached

    async def post_start(self, instance: Expanded, live: ContainerHandle) -> None:
        """Finish the device setup that LXC does not do at start, such as proxies and limits.

        As in LXD, a limit that cannot be set does not fail a start, although it fails an update.

        Raises:
            DriverError: A proxy could not be started.
        """
        await live.hold_network_namespace()
        self._nursery.start_soon(self._supervise_interception, live)
        for plug in self._device_requests(instance, False):
            if plug.name not in live.attached_devices:
                continue  # It has just appeared on the host.
            parts = live.attached_devices[plug.name].parts
            for part in parts:
                if isinstance(part, Forward):
                    await self._start_proxy(live, plug.name, part)
            try:
                for part in parts:
                    if isinstance(part, Nic):
                        await trio.to_thread.run_sync(hotplug.fix_checksum_offload, part, live.running.init)
                await DEVICE_TYPES[plug.entry["type"]].set(plug, parts, True)
            except DriverError as error:
                logger.warning(
                    "failed to set device limits", instance=instance.qualified_name, device=plug.name, error=str(error)
                )

    async def reattach(self, live: ContainerHandle) -> None:
        """Resume supervising the devices of a container that a previous daemon process started."""
        await live.hold_network_namespace()
        self._nursery.start_soon(self._supervise_interception, live)
        for name, attached in live.attached_devices.items():
            for part in attached.parts:
                if isinstance(part, Forward):
                    self._nursery.start_soon(self._supervise_proxy, live, name, part)

    async def reconcile(self, instance: Expanded, live: ContainerHandle) -> None:
        """Attach, detach and update devices so that a running container matches its configuration.

        Raises:
            DriverError: A device change failed and was rolled back. Earlier changes are kept.
        """
        pid = live.running.init.pid
        is_mapped = await run_blocking(
            live.running.init, has_map, pid
        )  # Avoid the threads that may be blocked on its mounts.
        wanted = {context.name: context for context in self._device_requests(instance, is_mapped)}
        try:
            await self._detach_obsolete(instance, live, {name: context.entry for name, context in wanted.items()})
            for name, context in wanted.items():
                _check_not_ended(live)
                if name not in live.attached_devices:
                    # Use the current ID map. An update may have changed the one for the next start.
                    with as_device_error(name):
                        idmap = await run_blocking(pid, idmap_of, live.running.init) if context.path else ()
                    async with self._shifter.shifted_for(instance.id, {name: context.entry}, idmap):
                        await self._attach(instance, live, context)
                elif dict(context.entry) != live.attached_devices[name].entry:
                    await self._update_in_place(live, context)
                elif DEVICE_TYPES[context.entry["type"]].matches_many:
                    await self._sync_matching_nodes(live, replace(context, is_attached=True))
            await self._reconcile_devlxd(instance, live)
        finally:
            live.save_attached_devices()

    async def detach_unconfigured(self, instance: Expanded, live: ContainerHandle) -> None:
        """After a failed update, detach the devices that are no longer configured, as far as possible."""
        live.desired_devices = {name: entry for name, entry in live.desired_devices.items() if name in instance.devices}
        with suppress(DriverError):  # The failed update already reports an error.
            await self._detach_obsolete(instance, live, with_nat_targets(instance.effective_devices))
        live.save_attached_devices()

    async def post_stop(self, live: ContainerHandle) -> None:
        """Clean up the devices of a container that has exited.

        A veth with a configured `host_name` is deleted immediately. Otherwise the kernel keeps it while a connection
        lingers, and the next start needs the name.
        """
        namespace = "" if live.network is None else f"/proc/self/fd/{live.network}"
        for nic in (
            part for device in live.attached_devices.values() for part in device.parts if isinstance(part, Nic)
        ):
            # A NIC that liblxc returned may have the same name as one still in the namespace.
            if nic.type == "phys" and not nic.token:
                with suppress(DriverError):  # This is retried below, and a failure is logged there.
                    await trio.to_thread.run_sync(hotplug.restore, nic)
        for device in live.attached_devices.values():
            for part in (part for part in device.parts if isinstance(part, Nic)):
                if namespace or (part.type == "veth" and "host_name" in device.entry):
                    with log_detach_failure(live.running.name):
                        await trio.to_thread.run_sync(hotplug.detach, part, namespace)
        live.release_network_namespace()
        await trio.to_thread.run_sync(self.clean, live.running.name)

    def clean(self, name: str) -> None:
        """Remove the host-side device resources of a stopped container. This call blocks."""
        paths = ContainerPaths(self._directory, name)
        staging_mount.clear(paths.stage)
        shutil.rmtree(paths.application, ignore_errors=True)
        remove_from_host(paths)

    def clean_all(self, running: Collection[str]) -> set[str]:
        """Remove device resources left by a daemon crash, for all containers not named in `running`. This call blocks.

        Returns:
            The names of the containers whose start was interrupted.
        """
        directory, pending = self._directory / "devices", set[str]()
        if directory.is_dir():
            for path in directory.iterdir():
                if path.name not in running:
                    paths = ContainerPaths(self._directory, path.name)
                    try:
                        if paths.starting.exists():
                            pending.add(path.name)
                        checkpoint.abort_restore(paths.logs)  # Abort a CRIU restore that nothing waits for any more.
                        self.clean(path.name)
                    except Exception as error:  # One container must not prevent the daemon from starting.
                        logger.error("failed to clean up container devices", instance=path.name, exc_info=error)
        return pending

    async def _attach(self, instance: Expanded, live: ContainerHandle, context: DeviceContext) -> None:
        done: list[Part] = []
        self._save_pending(live, context.name, AttachedDevice({}, done))
        try:
            with live.device_cgroup.attaching(context.name, context.entry):
                parts = await trio.to_thread.run_sync(_start, context)
                if is_application(instance.config):
                    with as_device_error(context.name):
                        parts = await run_blocking(live.running.init.pid, application.place_hotplugged, live, parts)
                for part in parts:
                    self._save_pending(live, context.name, AttachedDevice({}, [*done, part]))
                    await self._add(live, context.name, part)
                    done.append(part)
                await DEVICE_TYPES[context.entry["type"]].set(context, parts, True)
        except DriverError:
            live.attached_devices[context.name] = AttachedDevice({}, done)
            await self._remove_parts(instance, live, context.name)
            raise
        live.attached_devices[context.name] = AttachedDevice(dict(context.entry), parts)
        live.devlxd_events.publish_device_event("added", context.name, context.entry)

    def _save_pending(self, live: ContainerHandle, name: str, attached: AttachedDevice) -> None:
        """Record a device's mounts, NICs and other resources on disk before they are attached.

        The next daemon process can then remove them after a crash.
        """
        _check_not_ended(live)
        live.attached_devices[name] = attached
        live.save_attached_devices()

    async def _detach_obsolete(self, instance: Expanded, live: ContainerHandle, wanted: Mapping[str, Device]) -> None:
        """Detach a running container's devices that were removed or cannot be updated in place.

        Container root can make a detach fail, so the first DriverError is raised only after all devices were tried.
        """
        failures: list[DriverError] = []
        for name, attached in list(live.attached_devices.items()):
            if name not in RESERVED and not attached.can_stay_attached(wanted.get(name, {})):
                try:
                    await self._detach(instance, live, name)
                except DriverError as error:
                    failures.append(error)
        if failures:
            raise failures[0]

    async def _detach(self, instance: Expanded, live: ContainerHandle, name: str) -> None:
        entry = live.attached_devices[name].entry
        await self._remove_parts(instance, live, name)
        live.devlxd_events.publish_device_event("removed", name, entry)

    async def _remove_parts(self, instance: Expanded, live: ContainerHandle, name: str) -> None:
        """Remove a device's mounts, NICs, proxies and cgroup rules from a running container.

        A device without cgroup rules does not wait for liblxc, which other processes can block.
        """
        has_rules = any(isinstance(part, device_parts.Access) for part in live.attached_devices[name].parts)
        if has_rules:
            await live.device_cgroup.sync(self._runtime)
        for part in reversed(live.attached_devices[name].parts):
            _check_not_ended(live)
            await self._remove(live, name, part)
        _check_not_ended(live)
        await trio.to_thread.run_sync(cleanup.remove, self._paths(instance).devices, name)
        del live.attached_devices[name]
        if has_rules:  # The device may still be configured, with its path now assigned to another device.
            await live.device_cgroup.sync(self._runtime)

    async def _update_in_place(self, live: ContainerHandle, context: DeviceContext) -> None:
        """Update an attached device in place. On DriverError, the previous settings are restored."""
        attached, kind = live.attached_devices[context.name], DEVICE_TYPES[context.entry["type"]]
        try:
            await kind.set(context, attached.parts, False)
        except DriverError:
            await kind.set(replace(context, entry=attached.entry), attached.parts, False)
            raise
        live.attached_devices[context.name] = AttachedDevice(dict(context.entry), attached.parts)
        live.devlxd_events.publish_device_event("updated", context.name, context.entry)

    async def _sync_matching_nodes(self, live: ContainerHandle, context: DeviceContext) -> None:
        """Attach host device nodes that newly match a device, and detach the nodes that have disappeared."""
        attached, parts = live.attached_devices[context.name], await trio.to_thread.run_sync(_start, context)
        for part in [part for part in attached.parts if part not in parts]:
            await self._remove(live, context.name, part)
            attached.parts.remove(part)
        await live.device_cgroup.sync(self._runtime)
        try:
            with live.device_cgroup.attaching(context.name, context.entry):
                for part in [part for part in parts if part not in attached.parts]:
                    self._save_pending(live, context.name, AttachedDevice({}, [*attached.parts, part]))
                    await self._add(live, context.name, part)
                    attached.parts.append(part)
        finally:
            live.attached_devices[context.name] = attached

    async def _reconcile_devlxd(self, instance: Expanded, live: ContainerHandle) -> None:
        """Mount or unmount /dev/lxd according to `security.devlxd`."""
        wanted = allows_guest_api(instance.config)
        if DEVLXD in live.attached_devices and not (wanted and live.attached_devices[DEVLXD].entry):
            await self._remove(live, DEVLXD, live.attached_devices[DEVLXD].parts[0])
            del live.attached_devices[DEVLXD]
        if wanted and DEVLXD not in live.attached_devices:
            attached = self._devlxd_device(instance)
            self._save_pending(live, DEVLXD, AttachedDevice({}, attached.parts))
            await self._add(live, DEVLXD, attached.parts[0])
            live.attached_devices[DEVLXD] = attached

    def _devlxd_device(self, instance: Expanded) -> AttachedDevice:
        directory = self._paths(instance).devlxd
        directory.mkdir(mode=0o755, exist_ok=True)  # The devlxd socket is created in this directory.
        return AttachedDevice(
            {"type": "devlxd"}, [Mount(directory, DEVLXD, ("bind", "ro"), owns_target=True, locked=True)]
        )

    async def _add(self, live: ContainerHandle, name: str, part: Part) -> None:
        init = live.running.init
        with as_device_error(name):
            init.check()
            if isinstance(part, Mount):
                await mounts.attach(self._runtime.spawner, init, part)
            elif isinstance(part, Nic):
                await trio.to_thread.run_sync(hotplug.attach, part, init)
                await live.hold_network_namespace()
            elif isinstance(part, Forward):
                await self._start_proxy(live, name, part)
            else:
                await live.device_cgroup.sync(self._runtime)

    async def _remove(self, live: ContainerHandle, name: str, part: Part) -> None:
        init = live.running.init
        # A device node. Revoking its cgroup rule has already cut off access.
        if isinstance(part, Mount) and part.owns_target and name != DEVLXD:
            with log_detach_failure(live.running.name, "a device node"):
                await mounts.detach(init, part)
        elif isinstance(part, Mount):
            await mounts.detach(init, part)
        elif isinstance(part, Nic):
            await trio.to_thread.run_sync(hotplug.detach_from_container, part, init)
        elif isinstance(part, Forward):
            await trio.to_thread.run_sync(supervisor.stop, part.file)

    async def _start_proxy(self, live: ContainerHandle, name: str, part: Forward) -> None:
        try:
            await supervisor.start(part, live.running.init)
        except DriverError as error:
            raise DriverError(
                f"Error when starting proxy device '{name}' for container {live.running.name}: {error}"
            ) from None
        self._nursery.start_soon(self._supervise_proxy, live, name, part)

    async def _supervise_proxy(self, live: ContainerHandle, name: str, part: Forward) -> None:
        """Restart a proxy process whenever it dies, for as long as the device is attached."""
        while True:
            process = supervisor.find(part.file)
            if process is not None:
                await process.wait()
            async with live.lock:
                if (
                    not live.running.alive
                    or name not in live.attached_devices
                    or part not in live.attached_devices[name].parts
                ):
                    return
                if supervisor.find(part.file) is None:
                    message = "proxy process died, restarting it"
                    logger.warning(message, instance=live.running.name, device=name)
                    try:
                        await supervisor.start(part, live.running.init)
                    except DriverError as error:
                        logger.warning(
                            "failed to restart proxy process",
                            instance=live.running.name,
                            device=name,
                            error=str(error),
                        )
            await trio.sleep(_PROXY_RESTART_DELAY)

    async def _supervise_interception(self, live: ContainerHandle) -> None:
        """Restart the process that answers a container's intercepted system calls, if it has one, whenever it dies."""
        devices = live.paths.devices
        pid_file = interception.pid_file(devices)
        while pid_file.exists():
            if process := supervisor.find(pid_file):
                await process.wait()
            if not live.running.alive:
                return
            logger.warning("system call interception process died, restarting it", instance=live.running.name)
            try:
                await interception.start(devices, live.running.cgroup)
            except DriverError as error:
                logger.warning("failed to restart interception", instance=live.running.name, error=str(error))
            await trio.sleep(_PROXY_RESTART_DELAY)

    def _device_requests(self, instance: Expanded, is_mapped: bool) -> Iterator[DeviceContext]:
        """Yield the devices to attach, sorted by type, then by path for disks, then by name.

        Of several device nodes with the same path, only the first is used: stacked mounts could not be removed
        individually.
        """
        pools = self._directory / POOLS
        nodes = set[str]()
        idmap = instance.idmap if is_mapped else ()
        for name, entry in sorted(with_nat_targets(instance.effective_devices).items(), key=_order):
            if not applicability.applies(instance.type, entry):
                continue
            if entry["type"] == "none" or is_root(entry) or not DEVICE_TYPES[entry["type"]].is_present(entry, pools):
                continue
            if entry["type"] in ("unix-char", "unix-block"):
                if (node := entry.get("path") or entry["source"]) in nodes:
                    continue
                nodes.add(node)
            volume, shifted = self._volume(instance.project, name, entry, is_mapped)
            context = device_context(self._node, instance, name, entry)
            nvidia = is_true(instance.config.get("nvidia.runtime"))
            yield replace(context, idmap=idmap, path=volume, shifted=shifted, nvidia=nvidia)

    def _volume(self, project: str, name: str, entry: Mapping[str, str], is_mapped: bool) -> tuple[Path | None, bool]:
        """Return the path of a disk device's custom volume and whether to use an ID-mapped mount.

        The path is None for other devices.
        """
        if entry["type"] != "disk" or not entry.get("pool"):
            return None, False
        try:
            volume, path = self._storage.volumes.find_for_disk(project, entry)
        except NotFound as error:
            raise NotFound(f"Device '{name}' cannot be added: {error}") from None
        return path, is_mapped and volume.is_mapped and supports_idmapped_mount(path)

    def _paths(self, instance: Expanded) -> ContainerPaths:
        return ContainerPaths(self._directory, instance.qualified_name)


def _check_not_ended(live: ContainerHandle) -> None:
    """Raise DriverError if a container has exited, because its host resources may now belong to its next run."""
    if live.ended.is_set():
        raise DriverError(f"Container {live.running.name} stopped while its devices were being updated")


def _start(context: DeviceContext) -> list[Part]:
    with as_device_error(context.name):
        return DEVICE_TYPES[context.entry["type"]].start(context)


def lxc_parts(attached: Mapping[str, AttachedDevice]) -> list[device_parts.Part]:
    """Return the mounts, NICs and cgroup rules that LXC sets up for devices when a container starts.

    Proxies are left out, because they are started afterwards.
    """
    return [part for device in attached.values() for part in device.parts if not isinstance(part, Forward)]


def _order(device: tuple[str, Mapping[str, str]]) -> tuple[str, str, str]:
    name, entry = device
    return entry["type"], entry.get("path", "") if entry["type"] == "disk" else "", name
