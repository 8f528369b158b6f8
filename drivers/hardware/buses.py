"""List the devices on the PCI and USB buses."""

from pathlib import Path
from typing import TypedDict

from lxdnode.drivers.hardware.names import NameDatabase
from lxdnode.drivers.hardware.sysfs import SYS, driver, entries, link_name, number, pci_address, text
from lxdnode.drivers.hardware.types import Devices, PciDevice, UsbDevice, UsbInterface

PCI_DEVICES = SYS / "bus/pci/devices"
_USB_HUB_CLASS = "09"


class Identity(TypedDict):
    """The fields that PCI devices, GPUs and network cards have in common."""

    pci_address: str
    numa_node: int
    driver: str
    driver_version: str
    vendor: str
    vendor_id: str
    product: str
    product_id: str


def identify(device: Path, names: NameDatabase) -> Identity:
    """Return the address, driver, vendor and product of a resolved device path."""
    vendor_id, product_id = (text(device / name).removeprefix("0x") for name in ("vendor", "device"))
    vendor, product = names.lookup(vendor_id, product_id)
    name, version = driver(device)
    return Identity(
        pci_address=pci_address(device),
        numa_node=number(device / "numa_node"),
        driver=name,
        driver_version=version,
        vendor=vendor,
        vendor_id=vendor_id,
        product=product,
        product_id=product_id,
    )


def pci_devices(names: NameDatabase) -> Devices[PciDevice]:
    """Return all PCI devices."""
    devices = [
        PciDevice(iommu_group=int(link_name(path / "iommu_group") or 0), **identify(path.resolve(), names))
        for path in sorted(PCI_DEVICES.glob("*"))
    ]
    return Devices(devices, len(devices))


def usb_devices(names: NameDatabase) -> Devices[UsbDevice]:
    """Return all USB devices except hubs."""
    paths = (path.parent for path in entries(SYS / "bus/usb/devices", "*/busnum"))
    devices = [_usb_device(path, names) for path in paths if text(path / "bDeviceClass") != _USB_HUB_CLASS]
    return Devices(devices, len(devices))


def _usb_device(path: Path, names: NameDatabase) -> UsbDevice:
    vendor_id, product_id = text(path / "idVendor"), text(path / "idProduct")
    vendor, product = names.lookup(vendor_id, product_id)
    speed = text(path / "speed")
    return UsbDevice(
        bus_address=number(path / "busnum"),
        device_address=number(path / "devnum"),
        vendor=vendor or text(path / "manufacturer"),
        vendor_id=vendor_id,
        product=text(path / "product") or product,
        product_id=product_id,
        speed=float(speed) if speed[:1].isdigit() else 0,
        interfaces=[_usb_interface(file.parent, names) for file in entries(path, "*:*/bInterfaceNumber")],
    )


def _usb_interface(path: Path, names: NameDatabase) -> UsbInterface:
    class_id, subclass_id = number(path / "bInterfaceClass", 16), number(path / "bInterfaceSubClass", 16)
    class_name, subclass = names.lookup(f"C {class_id:02x}", f"{subclass_id:02x}")
    subclass = subclass if subclass_id else ""
    return UsbInterface(
        number(path / "bInterfaceNumber", 16), class_name, class_id, subclass, subclass_id, *driver(path)
    )
