"""The `infiniband` device type: a host interface or virtual function, plus its RDMA device nodes."""

import re
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.config import Key
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.nic import hotplug, sriov
from lxdnode.drivers.devices.unix import pass_host_device
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux import netlink

_INTERFACES, _NODES = Path("/sys/class/net"), Path("/dev/infiniband")
_ADDRESS = re.compile(r"([0-9a-fA-F]{2}:){7}([0-9a-fA-F]{2}|([0-9a-fA-F]{2}:){12}[0-9a-fA-F]{2})")
_LENGTH = 20


def _check(device: Device) -> None:
    kind = device.get("nictype", "")
    if not kind:
        raise ValueError("Missing nic type: set the nictype key of the device")
    if kind not in ("physical", "sriov"):
        raise ValueError(f"Bad nic type: {kind}")
    if not device.get("parent"):
        raise ValueError(f"Missing parent for {kind} type nic")
    if device.get("hwaddr") and not _ADDRESS.fullmatch(device["hwaddr"]):
        raise ValueError("Invalid value, must be either 8 or 20 bytes of hex separated by colons")


def _start(context: DeviceContext) -> list[Part]:
    """Allocate the InfiniBand interface, set its address, and return it with its device nodes."""
    parent = context.entry["parent"]
    if not hotplug.exists(parent):
        raise InvalidSetting(f"Missing parent '{parent}' for nic '{context.name}'")
    if not (_INTERFACES / parent / "device/infiniband").exists():
        raise InvalidSetting(f'Specified infiniband device "{parent}" not found')
    if context.entry["nictype"] == "sriov":
        _function, interface = sriov.allocate_vf(context, parent, may_enable=False)
    else:
        interface = parent
        sriov.save_interface(context, interface)
    if hwaddr := context.entry.get("hwaddr"):
        sriov.set_hwaddr(interface, expand_hwaddr(hwaddr, netlink.host_interfaces()[interface].hwaddr))
    name, mtu = context.entry.get("name") or context.volatile["name"], context.entry.get("mtu", "")
    nic = hotplug.save_physical(context, Nic(name, "", interface, "", mtu, "phys"), is_card=True)
    return [nic, *(part for node in find_nodes(_INTERFACES / interface) for part in pass_host_device(context, node))]


def expand_hwaddr(hwaddr: str, present: str) -> str:
    """Expand an 8-byte InfiniBand address to 20 bytes, taking the prefix from the current address `present`."""
    octets = hwaddr.split(":")
    return ":".join([*present.split(":")[: _LENGTH - len(octets)], *octets])


def find_nodes(interface: Path) -> Iterator[Path]:
    """Yield the device nodes of an InfiniBand interface's adapter and port. Newer kernels have no `ucm` node."""
    device, port = interface / "device", int((interface / "dev_port").read_text()) + 1
    for entry in sorted([*device.glob("infiniband_verbs/uverbs*"), *device.glob("infiniband_cm/ucm*")]):
        yield _NODES / entry.name
    for entry in sorted(device.glob("infiniband_mad/*[0-9]")):
        if int((entry / "port").read_text()) == port:
            yield _NODES / entry.name


_KEYS = (
    Key("nictype", doc="physical or sriov"),
    Key("parent", doc="Name of the host interface"),
    Key("name", doc="Name inside the container"),
    Key("hwaddr", doc="Hardware address: all 20 bytes or the last 8"),
    Key("mtu", doc="MTU of the interface", type="integer"),
)
INFINIBAND = DeviceType("infiniband", _KEYS, _check, _start)
