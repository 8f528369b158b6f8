"""List graphics and network cards, with their SR-IOV virtual functions."""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from lxdnode.drivers.hardware import ethtool
from lxdnode.drivers.hardware.buses import PCI_DEVICES, identify
from lxdnode.drivers.hardware.names import NameDatabase
from lxdnode.drivers.hardware.sysfs import SYS, entries, number, pci_address, suffix_number, text, usb_address
from lxdnode.drivers.hardware.types import Cards, Drm, Gpu, Infiniband, NetworkCard, Port, Sriov

C = TypeVar("C", Gpu, NetworkCard)
_PCI_CLASS_NETWORK, _PCI_CLASS_DISPLAY = "0x02", "0x03"
_PROTOCOLS = {1: "ethernet", 19: "ATM", 32: "infiniband"}
"""Protocol names by the ARPHRD type of an interface."""


def gpus(names: NameDatabase) -> Cards[Gpu]:
    """Return all graphics cards, including those without a driver."""

    def describe(device: Path) -> Gpu:
        return Gpu(
            **identify(device, names), usb_address=usb_address(device), drm=_drm(device), sriov=_sriov(device, describe)
        )

    nodes = [path for path in entries(SYS / "class/drm", "card*") if "-" not in path.name]  # Others are connectors.
    return _cards(nodes, _PCI_CLASS_DISPLAY, describe)


def network_cards(names: NameDatabase) -> Cards[NetworkCard]:
    """Return all network cards, including those without a driver or whose interfaces are in a container."""

    def describe(device: Path) -> NetworkCard:
        ports = [_port(device, interface) for interface in entries(device, "net/*")]
        return NetworkCard(
            **identify(device, names),
            usb_address=usb_address(device),
            ports=ports,
            firmware_version=ethtool.firmware_version(ports[0].id) if ports else "",
            sriov=_sriov(device, describe),
        )

    return _cards(entries(SYS / "class/net"), _PCI_CLASS_NETWORK, describe)


def _cards(nodes: list[Path], pci_class: str, describe: Callable[[Path], C]) -> Cards[C]:
    """Describe the devices behind the entries of a sysfs class, and the remaining devices of a PCI class."""
    paths = [node / "device" for node in nodes if (node / "device").exists()]
    paths += [path for path in sorted(PCI_DEVICES.glob("*")) if text(path / "class").startswith(pci_class)]
    devices: dict[str, Path] = {}
    for device in map(Path.resolve, paths):
        if not (device / "physfn").exists():  # A virtual function is listed under its card.
            devices.setdefault(pci_address(device) or str(device), device)
    cards = [describe(device) for device in devices.values()]
    return Cards(cards, len(cards) + sum(len(card.sriov.vfs) for card in cards if card.sriov))


def _sriov(device: Path, describe: Callable[[Path], C]) -> Sriov[C] | None:
    if not (device / "sriov_totalvfs").exists():
        return None
    functions = [describe(link.resolve()) for link in entries(device, "virtfn*")]
    return Sriov(number(device / "sriov_numvfs"), number(device / "sriov_totalvfs"), functions)


def _first_node(paths: list[Path]) -> tuple[str, str]:
    """Return the name and the device number of the first of some sysfs entries, or empty strings."""
    return (paths[0].name, text(paths[0] / "dev")) if paths else ("", "")


def _drm(device: Path) -> Drm | None:
    card, control, render = (entries(device, f"drm/{kind}[0-9]*") for kind in ("card", "controlD", "renderD"))
    return (
        Drm(suffix_number(card[0]), *_first_node(card), *_first_node(control), *_first_node(render)) if card else None
    )


def _port(device: Path, interface: Path) -> Port:
    index, protocol = number(interface / "dev_port"), _PROTOCOLS.get(number(interface / "type"), "unknown")
    return Port(
        id=interface.name,
        port=index,
        protocol=protocol,
        address=ethtool.permanent_address(interface.name) or text(interface / "address"),
        infiniband=_infiniband(device, index + 1) if protocol == "infiniband" else None,
        **ethtool.link(interface.name),
    )


def _infiniband(device: Path, port: int) -> Infiniband:
    """Return the device nodes of an InfiniBand port. `port` counts from 1."""
    issm, mad = (
        [path for path in entries(device, f"infiniband_mad/{kind}*") if number(path / "port") == port]
        for kind in ("issm", "umad")
    )
    return Infiniband(*_first_node(issm), *_first_node(mad), *_first_node(entries(device, "infiniband_verbs/*")))
