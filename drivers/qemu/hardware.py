"""Add, change and remove the disks, NICs, CPUs and memory of a machine, before it boots or while it runs.

Devices are named as in the instance's configuration. All functions raise DriverError.
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio

from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.limits import Rates
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import undo_logs
from lxdnode.drivers.qemu.machine import Machine
from lxdnode.drivers.qemu.qmp import CommandFailed

_GUEST_TIMEOUT = 30.0
"""Seconds for a guest to give up a device or memory."""


@dataclass(frozen=True, kw_only=True)
class Disk:
    """An open disk image or block device. It is always raw, because a guest could write any format's header.

    Attributes:
        is_direct: Whether `descriptor` has O_DIRECT.
        bus: The value of `io.bus`.
        second_serial: The serial number of a second drive with the same CD-ROM, or "" for none.
    """

    descriptor: int
    is_block_device: bool
    is_direct: bool
    is_read_only: bool
    is_cdrom: bool
    ignores_flushes: bool
    bus: str
    serial: str = ""
    second_serial: str = ""


def device_id(name: str) -> str:
    """Return QEMU's ID for a device, and for its block node or other backend. An ID has at most 31 characters."""
    return f"dev-{hashlib.sha256(name.encode()).hexdigest()[:16]}"


def guest_name(name: str, limit: int) -> str:
    """Return `lxd_NAME` in at most `limit` bytes. The end of a longer one becomes a hash, so that it stays unique."""
    whole = f"lxd_{name}".encode()
    if len(whole) <= limit:
        return whole.decode()
    return f"{whole[: limit - 9].decode(errors='ignore')}_{hashlib.sha256(whole).hexdigest()[:8]}"


async def add_disk(machine: Machine, name: str, disk: Disk, boot_index: int) -> None:
    """Plug in a disk. A `boot_index` of -1 leaves it out of the boot order."""
    id = device_id(name)
    fdset = (await machine.monitor.execute("add-fd", fd=disk.descriptor))["fdset-id"]
    node = {
        "driver": "raw",
        "node-name": id,
        "read-only": disk.is_read_only,
        "discard": "unmap",
        "cache": {"direct": disk.is_direct, "no-flush": disk.ignores_flushes},
        "file": {"driver": "host_device" if disk.is_block_device else "file", "filename": f"/dev/fdset/{fdset}"},
    }
    try:
        await machine.monitor.execute("blockdev-add", node)
    finally:
        await machine.monitor.execute("remove-fd", {"fdset-id": fdset})
    if not disk.is_read_only:
        machine.layout.writable.add(name)
    device = {"drive": id, "bootindex": boot_index}
    if not (disk.is_read_only or disk.is_block_device or disk.bus == "nvme"):  # QEMU's NVMe device reports all errors.
        device["werror"] = "stop"  # By default, only ENOSPC pauses the guest, but a full quota is EDQUOT.
    try:
        await _plug_disk(machine, name, disk, device)
    except CommandFailed as error:
        if '" lock' in str(error):
            raise InvalidSetting(f'Disk "{name}" is in use by another virtual machine. Detach it there first') from None
        raise
    if disk.second_serial:
        address = {"bus": "scsi.0", "scsi-id": machine.layout.target_of(name), "lun": 1}
        names = {"id": f"{id}-2", "serial": disk.second_serial, "device_id": disk.second_serial}
        await machine.monitor.execute("device_add", {"driver": "scsi-cd", "drive": id, **address, **names})


async def _plug_disk(machine: Machine, name: str, disk: Disk, device: dict[str, Any]) -> None:
    def serial(limit: int) -> str:
        # As in LXD, for the links in /dev/disk/by-id.
        return disk.serial or guest_name(name.replace("-", "--").replace("/", "-"), limit)

    if disk.bus == "virtio-scsi":
        device |= {"bus": "scsi.0", "scsi-id": machine.layout.target_of(name)}
        device |= {"serial": serial(36), "device_id": serial(200)}
        await _plug(machine, name, "scsi-cd" if disk.is_cdrom else "scsi-hd", device)
    else:
        device |= {"serial": serial(20)}
        await add_pci_device(machine, name, "nvme" if disk.bus == "nvme" else "virtio-blk-pci", device)


async def add_usb_cdrom(machine: Machine, name: str) -> None:
    """Plug in a second drive for a CD-ROM of `add_disk`, which a guest can read without virtio drivers."""
    id = device_id(name)
    port = machine.layout.usb_port_of(name)
    machine.save()
    execute = machine.monitor.execute
    await execute("device_add", {"driver": "usb-bot", "id": f"{id}-usb", "bus": "usb.0", "port": str(port)})
    await execute("device_add", {"driver": "scsi-cd", "id": f"{id}-cd", "bus": f"{id}-usb.0", "drive": id})
    await execute("qom-set", {"path": f"{id}-usb", "property": "attached", "value": True})


async def failed_disks(machine: Machine) -> list[str]:
    """Return the sorted names of the disks on which a failed write has paused the guest."""
    blocks = await machine.monitor.execute("query-block")
    paths = [block.get("qdev", "") for block in blocks if block.get("io-status", "ok") != "ok"]
    return sorted(name for name in machine.layout.writable if any(device_id(name) in path for path in paths))


async def limit_disk(machine: Machine, name: str, rates: Rates, bus: str) -> None:
    """Set a disk's I/O limits."""
    id = device_id(name) + ("/virtio-backend" if bus == "virtio-blk" else "")
    limits = {"bps_rd": rates.read, "bps_wr": rates.write, "iops_rd": rates.reads, "iops_wr": rates.writes}
    drives = (id, f"{id}-cd") if name in machine.layout.usb else (id,)
    for drive in drives:
        await machine.monitor.execute("block_set_io_throttle", {"id": drive, "group": id, "bps": 0, "iops": 0} | limits)


async def grow_disk(machine: Machine, name: str, size: int) -> None:
    """Grow a disk to at least `size` bytes, and tell the guest."""
    id = device_id(name)
    if (await machine.monitor.node_sizes()).get(id, size + 1) <= size:
        await undo_logs.abort(machine.monitor)
        await machine.monitor.execute("block_resize", {"node-name": id, "size": size})


async def add_nic(machine: Machine, name: str, tap: int, hwaddr: str, mtu: int, boot_index: int) -> None:
    """Plug in a NIC, and close the descriptor of its tap interface."""
    id = device_id(name)
    try:
        await machine.monitor.execute("getfd", {"fdname": id}, fd=tap)
    finally:
        os.close(tap)
    await machine.monitor.execute("netdev_add", {"type": "tap", "id": id, "fd": id})
    device = {"netdev": id, "mac": hwaddr, "host_mtu": mtu, "romfile": "", "bootindex": boot_index}
    await add_pci_device(machine, name, "virtio-net-pci", device)


async def add_pci_device(machine: Machine, name: str, driver: str, properties: Mapping[str, Any]) -> None:
    """Plug a device into its PCIe port."""
    await _plug(machine, name, driver, {"bus": f"port{machine.layout.port_of(name)}", **properties})


async def _plug(machine: Machine, name: str, driver: str, properties: Mapping[str, Any]) -> None:
    machine.save()
    await machine.monitor.execute("device_add", {"driver": driver, "id": device_id(name), **properties})


async def remove(machine: Machine, name: str) -> None:
    """Unplug a disk, share or NIC, or what a failure has left of it. A PCIe device needs the guest's consent."""
    id = device_id(name)
    await _unplug(machine, f"{id}-2", f'device "{name}"')
    await _unplug(machine, id, f'device "{name}"')
    if name in machine.layout.usb:
        await _unplug(machine, f"{id}-usb", f'device "{name}"')
    if id in await machine.monitor.node_sizes():
        await undo_logs.abort(machine.monitor)
        await machine.monitor.execute("blockdev-del", {"node-name": id})
    with suppress(CommandFailed):  # It is no NIC.
        await machine.monitor.execute("netdev_del", {"id": id})
    with suppress(CommandFailed):  # It is no shared directory, whose virtiofsd exits now.
        await machine.monitor.execute("chardev-remove", {"id": id})
    machine.layout.release(name)
    machine.save()


async def _unplug(machine: Machine, id: str, what: str) -> None:
    with trio.move_on_after(scaled_timeout(_GUEST_TIMEOUT)), machine.monitor.events("DEVICE_DELETED") as deletions:
        try:
            await machine.monitor.execute("device_del", {"id": id})
        except CommandFailed as error:
            if error.kind == "DeviceNotFound":
                return
            raise
        while (await deletions.next()).data.get("device") != id:
            pass
        return
    raise DriverError(f"The guest has not released {what}. Wait until it has booted, or stop the VM first")


async def set_cpus(machine: Machine, count: int) -> None:
    """Plug in or unplug CPUs until the machine has `count`."""
    if count > machine.layout.max_cpus:
        raise InvalidSetting(
            f"This VM can have at most {machine.layout.max_cpus} CPUs while it runs. Stop it to add more"
        )
    cores = {core["props"]["core-id"]: core for core in await machine.monitor.execute("query-hotpluggable-cpus")}
    layout = machine.layout
    layout.cpus = sum("qom-path" in core for core in cores.values())
    if count < layout.cpus and not (await machine.monitor.execute("query-kvm"))["enabled"]:  # QEMU would deadlock.
        raise InvalidSetting("An emulated VM cannot give up a CPU while it runs. Stop it to lower limits.cpu")
    while layout.cpus != count:
        if layout.cpus < count:
            core = cores[layout.cpus]
            device = {"driver": core["type"], "id": f"cpu{layout.cpus}", **core["props"]}
            await machine.monitor.execute("device_add", device)
            layout.cpus += 1
        else:
            await _unplug(machine, f"cpu{layout.cpus - 1}", "a CPU")
            layout.cpus -= 1
        machine.save()


async def set_memory(machine: Machine, size: int) -> None:
    """Resize the balloon so that the guest has `size` bytes, and wait until it uses no more than that."""
    if size > machine.layout.memory:
        raise InvalidSetting(
            "Cannot increase memory size beyond boot time size when VM is running "
            f"(Boot time size {machine.layout.memory >> 20}MiB, new size {size >> 20}MiB)"
        )
    before = (await machine.monitor.execute("query-balloon"))["actual"]
    actual = before
    with trio.move_on_after(scaled_timeout(_GUEST_TIMEOUT)), machine.monitor.events("BALLOON_CHANGE") as changes:
        await machine.monitor.execute("balloon", {"value": size})
        while actual > size:
            actual = (await changes.next()).data["actual"]
        return
    await machine.monitor.execute("balloon", {"value": before})
    raise DriverError(f"The guest has kept {actual >> 20}MiB of memory. Stop the VM to lower limits.memory")
