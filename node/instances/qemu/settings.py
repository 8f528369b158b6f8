"""Derive the hardware and the cgroup limits of a virtual machine from its configuration."""

import os
import shlex
import uuid
from collections.abc import Mapping
from pathlib import Path

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices.disk import is_share
from lxdnode.drivers.devices.vm_disk import bus_of
from lxdnode.drivers.linux import cgroup, limits
from lxdnode.drivers.qemu.layout import FIRST_PORT, MAX_CPUS, MAX_PORTS, Firmware, Layout
from lxdnode.node.errors import Invalid
from lxdnode.node.records.instance_keys import DEFAULT_VM_MEMORY, parse_allowance
from lxdnode.node.records.instances import Expanded

_SPARE_PORTS = 4
"""PCIe ports for hotplugging, as in LXD."""
_MAX_HOTPLUG_CPUS = 64
_MIN_MEMORY = 16 << 20
_MAX_THREADS = "4096"


def new_layout(instance: Expanded, cgroups: cgroup.Layout, cpu: str) -> Layout:
    """Return the virtual hardware with which a virtual machine boots, from its configuration. Raises Invalid."""
    cpus = cpu_count(instance.config, cgroups)
    on_pci = sum(
        device["type"] == "nic" or is_share(device) or bus_of(device) != "virtio-scsi"
        for device in instance.devices.values()
    )
    return Layout(
        cpu=cpu,
        cpus=cpus,
        max_cpus=max(cpus, min(os.cpu_count() or 1, _MAX_HOTPLUG_CPUS)),
        memory=memory(instance.config),
        firmware=firmware(instance.config),
        ports=min(FIRST_PORT - 1 + on_pci + _SPARE_PORTS, MAX_PORTS),
        is_windows="windows" in instance.config.get("image.os", "").lower(),  # As in Incus.
    )


def cpu_count(config: Mapping[str, str], cgroups: cgroup.Layout) -> int:
    """Return the number of CPUs that `limits.cpu` gives the guest. Raises Invalid if the host lacks them."""
    limit = config.get("limits.cpu") or "1"
    available = limits.usable_cpus(cgroups)
    count = int(limit) if limit.isdigit() else len(limits.pinned_cpus(limit, available) or ())
    if not 1 <= count <= min(len(available), MAX_CPUS):
        raise Invalid(f"Cannot allocate the CPUs of limits.cpu={limit}: this host has {limits.render_cpus(available)}")
    return count


def memory(config: Mapping[str, str]) -> int:
    """Return the guest's memory in bytes, a multiple of 2 MiB. Raises Invalid if it is too small for any firmware."""
    size = limits.memory_size(config.get("limits.memory") or DEFAULT_VM_MEMORY) or 0
    if size < _MIN_MEMORY:
        raise Invalid(f"limits.memory of a virtual machine must be at least {_MIN_MEMORY >> 20}MiB")
    return size - size % (2 << 20)


def firmware(config: Mapping[str, str]) -> Firmware:
    """Return the configured firmware. Raises Invalid, with LXD's messages, if Secure Boot cannot work."""
    if is_false(config.get("security.secureboot")):
        return "bios" if is_true(config.get("security.csm")) else "uefi"
    if is_true(config.get("security.csm")):
        problem = "Secure boot can't be enabled while CSM is turned on"
    elif is_false(config.get("image.requirements.secureboot")):
        problem = "The image used by this instance is incompatible with secureboot"
    else:
        return "secureboot"
    raise Invalid(f"{problem}. Please set security.secureboot=false on the instance")


def cgroup_settings(config: Mapping[str, str], cgroups: cgroup.Layout) -> list[cgroup.Setting]:
    """Return the cgroup limits for a virtual machine's QEMU process and its helper processes.

    There is no memory limit among them (drivers/DESIGN.md, "Virtual machines").
    """
    available = limits.usable_cpus(cgroups)
    allowance = parse_allowance(text) if (text := config.get("limits.cpu.allowance")) else None
    disk_priority = config.get("limits.disk.priority")
    return [
        *limits.processes(_MAX_THREADS),
        *limits.cpus(limits.render_cpus(limits.pinned_cpus(config.get("limits.cpu", ""), available) or available)),
        *limits.cpu_time(cgroups, allowance, config.get("limits.cpu.priority", "")),
        *(limits.disk_weight(cgroups, disk_priority) if disk_priority else ()),
    ]


def uuid_of(config: Mapping[str, str], key: str) -> str:
    """Return the UUID in a configuration key, in the form that QEMU takes.

    Raises Invalid if the value is not a UUID, because an imported instance can have any text there.
    """
    try:
        return str(uuid.UUID(config[key]))
    except ValueError:
        raise Invalid(f"{key} is not a valid UUID. Set the key to a new UUID") from None


def raw_arguments(config: Mapping[str, str]) -> list[str]:
    """Split `raw.qemu` into command-line arguments for QEMU. Raises Invalid."""
    try:
        return shlex.split(config.get("raw.qemu", ""))
    except ValueError as error:
        raise Invalid(f"Invalid raw.qemu: {error}") from None


def raw_files(config: Mapping[str, str]) -> dict[str, Path]:
    """Return the files outside /usr that are arguments in `raw.qemu`, such as a kernel. Blocks."""
    paths = (Path(word) for word in raw_arguments(config) if word.startswith("/") and not word.startswith("/usr/"))
    return {str(path): path for path in paths if path.is_file()}
