"""The `gpu` device type: passes the device nodes of all matching GPUs to a container."""

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.config import Key, one_of
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.unix import OWNER_KEYS, cgroup_rules, pass_host_device
from lxdnode.drivers.errors import DriverError, InvalidSetting

_PCI_DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA, _NVIDIA_CARDS = "10de", Path("/proc/driver/nvidia/gpus")
_DEV = Path("/dev")


@dataclass(frozen=True)
class _Gpu:
    """A GPU with its PCI address, vendor and product IDs, and device nodes in /dev/dri."""

    pci: str
    vendor: str
    product: str
    nodes: tuple[Path, ...]

    def matches(self, device: Device) -> bool:
        wanted = {"pci": self.pci, "vendorid": self.vendor, "productid": self.product}
        if any(device.get(key) and device[key] != value for key, value in wanted.items()):
            return False
        return not device.get("id") or device["id"] in self._numbers()

    def _numbers(self) -> list[str]:
        """Return the minor numbers of the GPU's `cardN` nodes, which LXD uses as GPU IDs."""
        return [str(os.minor(node.stat().st_rdev)) for node in self.nodes if node.name.startswith("card")]


_physical = one_of("physical")


def _gpu_type(value: str) -> None:
    if value in ("mdev", "mig", "sriov"):
        raise ValueError(f'GPUs of type "{value}" are not supported. Use gputype=physical')
    _physical(value)


def _check(device: Device) -> None:
    pci = device.get("pci", "")
    if pci and not (_PCI_DEVICES / pci).exists():
        raise ValueError(f"Invalid PCI address (no device found): {pci}")
    if pci and any(device.get(key) for key in ("id", "productid", "vendorid")):
        raise ValueError("Cannot use id, productid or vendorid when pci is set")
    if device.get("id") and any(device.get(key) for key in ("pci", "productid", "vendorid")):
        raise ValueError("Cannot use pci, productid or vendorid when id is set")


def _start(context: DeviceContext) -> list[Part]:
    cards = [card for card in _list_gpus() if card.matches(context.entry)]
    if not cards:
        raise InvalidSetting(
            "Failed to detect requested GPU device: no GPU on this host matches its id, pci, vendorid and productid"
        )
    nodes = [node for card in cards for node in card.nodes]
    nvidia = [card for card in cards if card.vendor == _NVIDIA]
    nodes += [_nvidia_node(card) for card in nvidia]
    shared = sorted(node for node in _DEV.glob("nvidia*") if _nvidia_number(node) is None and not node.is_dir())
    parts = [part for node in nodes for part in pass_host_device(context, node)]
    if not nvidia:
        return parts
    return [
        *parts,
        *(
            cgroup_rules(shared)
            if context.nvidia
            else (part for node in shared for part in pass_host_device(context, node))
        ),
    ]


def _list_gpus() -> Iterator[_Gpu]:
    for device in sorted(_PCI_DEVICES.glob("*")):
        entries = sorted(_DEV / "dri" / entry.name for entry in device.glob("drm/*"))
        nodes = tuple(
            node for node in entries if node.exists()
        )  # Old kernels list `controlD64`, which has no device node.
        if nodes:
            vendor, product = ((device / name).read_text().strip().removeprefix("0x") for name in ("vendor", "device"))
            yield _Gpu(device.name, vendor, product, nodes)


def _nvidia_node(card: _Gpu) -> Path:
    """Return a GPU's /dev/nvidiaN node: the one that the driver reports, or else the only one present."""
    information = _NVIDIA_CARDS / card.pci / "information"
    if information.exists():
        minor = re.search(r"^Device Minor:\s*(\d+)", information.read_text(), re.MULTILINE)
        if minor is not None:
            return _DEV / f"nvidia{minor[1]}"
    nodes = [node for node in _DEV.glob("nvidia*") if _nvidia_number(node) is not None]
    if len(nodes) != 1:
        raise DriverError('Failed to detect correct "/dev/nvidia" path')
    return nodes[0]


def _nvidia_number(node: Path) -> str | None:
    number = node.name.removeprefix("nvidia")
    return number if number.isdecimal() else None


_KEYS = (
    Key("gputype", _gpu_type, "physical", doc="Only `physical`, which passes whole GPUs"),
    Key("vendorid", doc="PCI vendor ID (four hexadecimal digits)"),
    Key("productid", doc="PCI product ID (four hexadecimal digits)"),
    Key("id", doc="GPU ID: the minor number of its cardN device node"),
    Key("pci", doc="PCI address of the GPU"),
    *OWNER_KEYS,
)
_UNSUPPORTED = {"mdev": "Passing mediated GPUs", "mig.*": "Passing MIG partitions"}
GPU = DeviceType("gpu", _KEYS, _check, _start, unsupported=_UNSUPPORTED)
