"""Attach the configured devices to a virtual machine. A start and a hotplug take the same steps."""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.config import parse_integer
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import cleanup, vm_disk
from lxdnode.drivers.devices.device import Device, DeviceContext, Part
from lxdnode.drivers.devices.disk import GENERATED_SOURCES, attaches_volume, is_root, is_share
from lxdnode.drivers.devices.nic import hotplug, tap
from lxdnode.drivers.devices.registry import DEVICE_TYPES, with_nat_targets
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.limits import parse_rates
from lxdnode.drivers.qemu import hardware, helpers
from lxdnode.drivers.qemu.machine import Launcher
from lxdnode.drivers.storage.block_volume_files import FILE
from lxdnode.node.instances.config import applicability
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.device_setup import as_device_error, device_context
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.qemu.guest import share
from lxdnode.node.instances.qemu.handle import VmHandle
from lxdnode.node.records.instances import Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

_FIXED_DISK_KEYS = ("io.bus", "io.cache")


class VmDevices:
    """Attaches and detaches the devices of this member's virtual machines. Methods raise DriverError or NodeError."""

    def __init__(self, node: Node, storage: Storage, shifter: VolumeShifter) -> None:
        self._node = node
        self._storage = storage
        self._shifter = shifter

    def has_iso(self, instance: Expanded) -> bool:
        """Return whether a machine has an ISO image, and so may boot an installer. Generated drives do not count."""
        return any(self._is_iso(instance, entry) for entry in _wanted(instance).values())

    def _is_iso(self, instance: Expanded, entry: Device) -> bool:
        if entry["type"] != "disk" or is_share(entry):
            return False
        if attaches_volume(entry):
            volume = self._storage.volumes.find_for_disk(instance.project, entry, instance.record.member)[0]
            return volume.content_type == "iso"
        return entry.get("source", "").endswith(".iso")

    async def attach_all(self, instance: Expanded, live: VmHandle, launcher: Launcher) -> None:
        """Attach all devices to a machine that has not run yet. A TPM is already among QEMU's arguments."""
        wanted = _wanted(instance)
        order = sorted(wanted, key=lambda name: (-_boot_priority(wanted[name]), wanted[name]["type"], name))
        for name, entry in wanted.items():
            context = self._context(instance, name, entry)
            await self._attach(instance, live, context, order.index(name) + 1)  # 0 is for a kernel in raw.qemu.
            with as_device_error(name):
                if is_share(entry) and await trio.to_thread.run_sync(vm_disk.is_present, context):
                    source = await trio.to_thread.run_sync(vm_disk.mount_share, context)
                    await helpers.share_directory(launcher, live.machine, name, source)

    async def reconcile(self, instance: Expanded, live: VmHandle) -> None:
        """Make a running machine's devices match its configuration. After a failure, earlier changes are kept."""
        wanted = _wanted_while_running(instance, live)
        obsolete = _obsolete(live, wanted)
        for name in (*obsolete, *wanted.keys() - live.attached_devices.keys()):
            _check_hotplug(name, wanted.get(name, {}))
        for name in obsolete:
            await self._detach(live, name)
        for name, entry in wanted.items():
            if name not in live.attached_devices:
                await self._attach(instance, live, self._context(instance, name, entry), -1)
                live.devlxd_events.publish_device_event("added", name, entry)
            elif entry != live.attached_devices[name].entry:
                await _set(live, self._context(instance, name, entry), is_fresh=False)
                live.devlxd_events.publish_device_event("updated", name, entry)

    async def detach_unconfigured(self, instance: Expanded, live: VmHandle) -> None:
        """Detach what is no longer configured, as far as possible. A NIC that the guest keeps is disconnected."""
        for name in _obsolete(live, _wanted_while_running(instance, live)):
            with suppress(DriverError):  # The failed update already reports an error.
                if parts := live.attached_devices[name].parts:
                    _record(live, name, {}, parts)
                    await _disconnect(live, name)
                await self._detach(live, name)

    def _context(self, instance: Expanded, name: str, entry: Device) -> DeviceContext:
        """Return a device's context. Its `path` is the disk image or directory, for a disk in a pool."""
        path: Path | None = None
        if is_root(entry):
            path = self._storage.instance_path(instance.record.pool, instance.qualified_name) / FILE
        elif attaches_volume(entry):
            volume, path = self._storage.volumes.find_for_disk(instance.project, entry, instance.record.member)
            path = path / FILE if volume.is_block else path
        return replace(device_context(self._node, instance, name, entry), path=path)

    async def _attach(self, instance: Expanded, live: VmHandle, context: DeviceContext, boot_index: int) -> None:
        """Attach a device. After a failure it is recorded as incomplete, and the next update or the stop removes it."""
        entry = context.entry
        _record(live, context.name, {}, [])
        # The guest sees the owners in a shared volume as a privileged container would.
        async with self._shifter.shifted_for(instance.id, {context.name: entry}, ()):
            with as_device_error(context.name):
                if entry["type"] == "nic":
                    await _attach_nic(live, context, boot_index)
                elif entry["type"] != "disk":
                    await trio.to_thread.run_sync(DEVICE_TYPES[entry["type"]].start, context)
                elif not is_share(entry):
                    await self._attach_disk(instance, live, context, boot_index)
                await _set(live, context, is_fresh=True)

    async def _attach_disk(self, instance: Expanded, live: VmHandle, context: DeviceContext, boot_index: int) -> None:
        source = context.entry.get("source", "")
        if source in GENERATED_SOURCES:
            image = context.state_path("disk", "iso")
            await share.build_drive(source, instance, live.guest.share, image)
            context = replace(context, path=image)
        is_iso = self._is_iso(instance, context.entry)
        if await trio.to_thread.run_sync(vm_disk.is_present, context):
            disk = await trio.to_thread.run_sync(vm_disk.open_disk, context, is_iso or source in GENERATED_SOURCES)
            try:
                await hardware.add_disk(live.machine, context.name, disk, boot_index)
            finally:
                os.close(disk.descriptor)
            if is_iso and live.layout.has_usb:
                await hardware.add_usb_cdrom(live.machine, context.name)

    async def _detach(self, live: VmHandle, name: str) -> None:
        entry = live.attached_devices[name].entry
        if not is_share(entry):
            _check_hotplug(name, entry)
        await hardware.remove(live.machine, name)
        _record(live, name, {}, live.attached_devices[name].parts)
        await _disconnect(live, name)
        await trio.to_thread.run_sync(cleanup.remove, live.paths.devices, name)
        del live.attached_devices[name]
        live.save_attached_devices()
        if entry:
            live.devlxd_events.publish_device_event("removed", name, entry)


def deferred_devices(instance: Expanded, live: VmHandle) -> list[str]:
    """Return the sorted names of the devices whose change waits for the next start."""
    later = _wanted(instance)
    now = _wanted_while_running(instance, live)
    return sorted(name for name in later | now if later.get(name) != now.get(name))


def _wanted(instance: Expanded) -> dict[str, Device]:
    """Return the devices to attach. The root disk and the NICs come first, so that their names in the guest stay."""
    devices = with_nat_targets(instance.effective_devices)
    names = sorted(devices, key=lambda name: (devices[name]["type"] != "nic", not is_root(devices[name]), name))
    return {name: devices[name] for name in names if applicability.applies(instance.type, devices[name])}


def _wanted_while_running(instance: Expanded, live: VmHandle) -> dict[str, Device]:
    """Return the devices to attach, without the changes of profiles that must wait for the next start.

    They are already saved, so refusing them would make every later update fail. Access to a directory is revoked now.
    """
    wanted = _wanted(instance)
    changed = {*_obsolete(live, wanted), *wanted.keys() - live.attached_devices.keys()}
    for name in changed - instance.record.devices.keys():
        old = live.attached_devices[name].entry if name in live.attached_devices else {}
        if _needs_restart(old) and (name in wanted or not is_share(old)):
            wanted[name] = old
        elif _needs_restart(wanted.get(name, {})):
            del wanted[name]
    return wanted


def _obsolete(live: VmHandle, wanted: Mapping[str, Device]) -> list[str]:
    """Return the names of the attached devices that were removed or cannot be updated in place."""
    return [
        name
        for name, attached in live.attached_devices.items()
        if not attached.can_stay_attached(wanted.get(name, {}))
        or any(attached.entry.get(key) != wanted[name].get(key) for key in _FIXED_DISK_KEYS)
    ]


def _needs_restart(entry: Device) -> bool:
    return entry.get("type") == "tpm" or is_root(entry) or is_share(entry)


def _check_hotplug(name: str, entry: Device) -> None:
    if _needs_restart(entry):
        raise InvalidSetting(f'Device "{name}" cannot be added, replaced or removed while the VM runs. Stop it first')


def _boot_priority(entry: Device) -> int:
    """Return a device's `boot.priority`. As in LXD, the default is 1 for the root disk and 0 for others."""
    return parse_integer(entry["boot.priority"]) if entry.get("boot.priority") else int(is_root(entry))


def _record(live: VmHandle, name: str, entry: Device, parts: list[Part]) -> None:
    if not live.machine.alive:  # The host's resources may belong to its next run.
        raise DriverError(f"{live.machine.name} stopped while its devices were being changed. See its qemu.log")
    live.attached_devices[name] = AttachedDevice(dict(entry), parts)
    live.save_attached_devices()


async def _attach_nic(live: VmHandle, context: DeviceContext, boot_index: int) -> None:
    if (kind := (context.network or {}).get("nictype")) in ("physical", "sriov"):
        raise InvalidSetting(f'NIC "{context.name}" is on a {kind} network, which a virtual machine cannot use')
    port = live.layout.port_of(context.name)
    (nic,) = await trio.to_thread.run_sync(DEVICE_TYPES["nic"].start, context)
    assert isinstance(nic, Nic)
    _record(live, context.name, {}, [nic := msgspec.structs.replace(nic, name=f"port{port}")])
    # The addresses of a routed NIC are the guest's, and not those of QEMU's namespace.
    descriptor, mtu = await tap.attach(msgspec.structs.replace(nic, addresses=(), gateways=()), live.machine.process)
    await hardware.add_nic(live.machine, context.name, descriptor, nic.hwaddr, mtu, boot_index)


async def _disconnect(live: VmHandle, name: str) -> None:
    for part in live.attached_devices[name].parts:
        if isinstance(part, Nic):
            await trio.to_thread.run_sync(hotplug.detach_from_container, part, live.machine.process)


async def _set(live: VmHandle, context: DeviceContext, *, is_fresh: bool) -> None:
    """Apply the settings that can change in place, and record the device as attached with them."""
    name = context.name
    entry = context.entry
    attached = live.attached_devices[name]
    await DEVICE_TYPES[entry["type"]].set(context, attached.parts, is_fresh)
    if entry["type"] == "disk" and name in live.layout.slots | live.layout.targets:
        old, new = (
            parse_rates(*(disk.get(f"limits.{key}", "") for key in ("read", "write", "max")))
            for disk in (attached.entry, entry)
        )
        if old != new:
            await hardware.limit_disk(live.machine, name, new, vm_disk.bus_of(entry))
    _record(live, name, entry, attached.parts)
