"""Decide which configuration keys and devices apply to containers, and which to virtual machines.

As in LXD, an instance cannot have a setting of the other type itself, but ignores those of its profiles, so that both
types can share profiles.
"""

from collections.abc import Mapping

from lxdnode.drivers.config import boolean, is_false, is_true, one_of, parse_size, size, uint32
from lxdnode.drivers.devices.device import INVALID_OPTION, Device
from lxdnode.drivers.devices.disk import GENERATED_SOURCES, MISSING_PATH, is_share, is_tmpfs, subpath
from lxdnode.drivers.devices.registry import DEVICE_TYPES
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage.block_volume_files import MAX_SIZE
from lxdnode.node.errors import Invalid
from lxdnode.node.records.instances import Devices

_CONTAINER_KEYS = tuple(
    """
    limits.hugepages. limits.kernel. limits.memory.enforce limits.memory.swap limits.network.priority limits.processes
    linux. migration.incremental. nvidia. raw.idmap raw.lxc raw.seccomp security.devlxd.images security.idmap.
    security.nesting security.privileged security.protection.shift security.syscalls. oci. updates.
    security.guestapi.images
    """.split()
)
"""Prefixes of the keys that only containers have."""
_MISSING_VM_FEATURES = ("boot.debug_edk2", "limits.cpu.pin_strategy", "raw.qemu.conf", "security.sev")
_CONTAINER_DISK_KEYS = ("propagation", "raw.mount.options")
"""Not `shift`: a guest always sees the owners that the host has."""
_BLOCK_DISK_KEYS = ("io.bus", "io.cache", "limits.max", "limits.read", "limits.write")
_VM_SWITCHES = """
    agent.nic_config limits.memory.hugepages migration.stateful security.agent.metrics security.csm security.secureboot
""".split()
_VM_DEVICE_KEYS = {
    "boot.priority": uint32,
    "io.bus": one_of("virtio-scsi", "virtio-blk", "nvme"),
    "io.cache": one_of("none", "writeback", "unsafe"),
    "size.state": size,
}
"""These and the switches are checked only here, because containers have been stored with any values."""
_MAX_SHARE_NAME = 32
"""A virtiofs tag has 36 bytes, and starts with `lxd_`."""


def applies(instance_type: str, device: Device) -> bool:
    """Return whether a device, which must be valid, applies to an instance type."""
    return not _mismatch(instance_type, device)


def select(instance_type: str, config: Mapping[str, str], devices: Devices) -> tuple[dict[str, str], Devices]:
    """Return the keys and devices that apply to an instance type, out of those from an instance's profiles."""
    foreign = () if instance_type == CONTAINER else _CONTAINER_KEYS
    keys = {key: value for key, value in config.items() if not key.startswith(foreign)}
    return keys, {name: device for name, device in devices.items() if applies(instance_type, device)}


def _mismatch(instance_type: str, device: Device) -> str:
    if instance_type not in DEVICE_TYPES[device["type"]].instance_types:
        return f"Unsupported device type: a {instance_type} cannot have a {device['type']} device"
    if instance_type != CONTAINER:
        if is_tmpfs(device):
            return "Only containers can have a tmpfs disk"
        is_relay = device["type"] == "proxy" and not is_true(device.get("nat"))
        return "Only NAT mode is supported for proxies on VM instances" if is_relay else ""
    if device["type"] == "disk" and device.get("source") in GENERATED_SOURCES:
        return f"disks with source={device['source']} are only supported by virtual machines"
    return MISSING_PATH if device["type"] == "disk" and not device.get("path") else ""


def check_local(instance_type: str, config: Mapping[str, str], devices: Devices) -> None:
    """Raise Invalid if an instance itself has a key or device that is only for the other instance type.

    The keys and devices must have passed the general validation.
    """
    if instance_type != CONTAINER:
        for key in config:
            if key.startswith(_CONTAINER_KEYS):
                raise Invalid(f'Invalid config: "{key}" isn\'t supported for "{instance_type}"')
    for name, device in devices.items():
        _refuse(name, _mismatch(instance_type, device))


def check_expanded(instance_type: str, config: Mapping[str, str], devices: Devices) -> None:
    """Raise Invalid if a virtual machine or its profiles have a VM setting that cannot take effect."""
    if instance_type == CONTAINER:
        return
    for key in _MISSING_VM_FEATURES:
        if config.get(key, "") not in ("", "none") and not is_false(config[key]):
            raise Invalid(f'lxd-node does not support "{key}". Unset it in the instance or its profile')
    for key in _VM_SWITCHES:
        try:
            boolean(config.get(key, ""))
        except ValueError as error:
            raise Invalid(f'Invalid config: Invalid value for "{key}": {error}') from None
    if sum(device["type"] == "tpm" for device in devices.values()) > 1:
        raise Invalid("Invalid devices: a virtual machine can have only one TPM")
    for name, device in devices.items():
        for key, check in _VM_DEVICE_KEYS.items():
            try:
                check(device.get(key, ""))
            except ValueError as error:
                _refuse(name, INVALID_OPTION.format(key=key, error=error))
        if device["type"] == "disk" and not is_tmpfs(device):
            _refuse(name, _disk_problem(name, device))
        elif device.get("boot.priority") and is_true(config.get("security.csm")):
            _refuse(name, "Booting from the network needs UEFI. Unset boot.priority or security.csm")
        elif device.get("nictype") in ("ipvlan", "physical", "sriov"):
            _refuse(name, f"A virtual machine cannot have a NIC of type {device['nictype']}. Use bridged or macvlan")


def _disk_problem(name: str, disk: Device) -> str:
    if subpath(disk):
        return "Only containers can mount a path in a volume. Attach the whole volume"
    for key in (*_CONTAINER_DISK_KEYS, *(_BLOCK_DISK_KEYS if is_share(disk) else ())):
        if disk.get(key) and not is_false(disk[key]):
            return f'"{key}" has no effect on this disk of a virtual machine. Remove the key'
    if max(parse_size(disk.get(key, "")) for key in ("size", "size.state")) > MAX_SIZE:
        return f"The disk of a virtual machine can have at most {MAX_SIZE >> 40}TiB"
    if is_share(disk) and len(name) > _MAX_SHARE_NAME:
        return f"The name of a shared directory can have at most {_MAX_SHARE_NAME} characters"
    return ""


def _refuse(name: str, problem: str) -> None:
    if problem:
        raise Invalid(f'Invalid devices: Device validation failed for "{name}": {problem}')
