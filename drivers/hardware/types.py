"""Types of the hardware inventory, with the field names of LXD's API.

Sizes are in bytes and frequencies in MHz. A field with a default is omitted from JSON while it has that value.
"""

from typing import Generic, TypeVar

import msgspec

T = TypeVar("T")


class _Item(msgspec.Struct, frozen=True, omit_defaults=True):
    """Base of all inventory types."""


class Thread(_Item, frozen=True):
    """A hardware thread. `id` is its CPU number, as used in `limits.cpu`, and `thread` its position in the core."""

    id: int
    thread: int
    numa_node: int
    online: bool
    isolated: bool


class Core(_Item, frozen=True):
    """A CPU core."""

    core: int
    die: int
    threads: list[Thread]
    frequency: int = 0


class Cache(_Item, frozen=True):
    """A CPU cache."""

    level: int
    type: str
    size: int


class Socket(_Item, frozen=True):
    """A CPU socket. `frequency` is the current average of its cores."""

    socket: int
    cores: list[Core]
    name: str = ""
    vendor: str = ""
    cache: list[Cache] = []
    frequency: int = 0
    frequency_minimum: int = 0
    frequency_turbo: int = 0


class Processors(_Item, frozen=True):
    """All CPUs. `total` is the number of hardware threads."""

    architecture: str
    sockets: list[Socket]
    total: int


class MemoryNode(_Item, frozen=True):
    """The memory of one NUMA node."""

    numa_node: int
    hugepages_used: int
    hugepages_total: int
    used: int
    total: int


class Memory(_Item, frozen=True):
    """The installed memory."""

    hugepages_size: int
    hugepages_used: int
    hugepages_total: int
    used: int
    total: int
    nodes: list[MemoryNode] = []


class Sriov(_Item, Generic[T], frozen=True):
    """The SR-IOV virtual functions of a card."""

    current_vfs: int
    maximum_vfs: int
    vfs: list[T]


class _Card(_Item, frozen=True):
    numa_node: int
    driver: str = ""
    driver_version: str = ""
    pci_address: str = ""
    usb_address: str = ""
    vendor: str = ""
    vendor_id: str = ""
    product: str = ""
    product_id: str = ""


class Drm(_Item, frozen=True):
    """The nodes of a GPU in /dev/dri, each with its MAJOR:MINOR device number."""

    id: int
    card_name: str
    card_device: str
    control_name: str = ""
    control_device: str = ""
    render_name: str = ""
    render_device: str = ""


class Gpu(_Card, frozen=True):
    """A graphics card."""

    drm: Drm | None = None
    sriov: "Sriov[Gpu] | None" = None


class Infiniband(_Item, frozen=True):
    """The nodes of a port in /dev/infiniband, each with its MAJOR:MINOR device number."""

    issm_name: str = ""
    issm_device: str = ""
    mad_name: str = ""
    mad_device: str = ""
    verb_name: str = ""
    verb_device: str = ""


class Port(_Item, frozen=True):
    """A port of a network card. `id` is the interface name, and `link_speed` is in Mbit/s."""

    id: str
    port: int
    protocol: str
    auto_negotiation: bool
    link_detected: bool
    address: str = ""
    supported_modes: list[str] = []
    supported_ports: list[str] = []
    port_type: str = ""
    transceiver_type: str = ""
    link_speed: int = 0
    link_duplex: str = ""
    infiniband: Infiniband | None = None


class NetworkCard(_Card, frozen=True):
    """A network card."""

    ports: list[Port] = []
    firmware_version: str = ""
    sriov: "Sriov[NetworkCard] | None" = None


class Cards(_Item, Generic[T], frozen=True):
    """All cards of one kind. `total` includes their virtual functions."""

    cards: list[T]
    total: int


class Partition(_Item, frozen=True):
    """A disk partition."""

    id: str
    device: str
    partition: int
    read_only: bool
    size: int


class Disk(_Item, frozen=True):
    """A local disk.

    Attributes:
        device_id: Its name in /dev/disk/by-id.
        device_path: Its name in /dev/disk/by-path.
        rpm: Rotations per minute: 0 for a solid-state disk, and 1 for a rotating disk of unknown speed.
    """

    id: str
    device: str
    device_id: str
    size: int
    block_size: int
    read_only: bool
    removable: bool
    rpm: int
    numa_node: int
    partitions: list[Partition]
    type: str = ""
    model: str = ""
    serial: str = ""
    wwn: str = ""
    firmware_version: str = ""
    device_path: str = ""
    pci_address: str = ""
    usb_address: str = ""


class Disks(_Item, frozen=True):
    """All local disks. `total` includes their partitions."""

    disks: list[Disk]
    total: int


class UsbInterface(_Item, frozen=True, rename={"class_name": "class"}):
    """An interface of a USB device."""

    number: int
    class_name: str
    class_id: int
    subclass: str
    subclass_id: int
    driver: str
    driver_version: str


class UsbDevice(_Item, frozen=True):
    """A USB device other than a hub. `speed` is in Mbit/s."""

    bus_address: int
    device_address: int
    vendor: str
    vendor_id: str
    product: str
    product_id: str
    speed: float
    interfaces: list[UsbInterface]


class PciDevice(_Item, frozen=True):
    """A PCI device."""

    pci_address: str
    numa_node: int
    iommu_group: int
    driver: str
    driver_version: str
    vendor: str
    vendor_id: str
    product: str
    product_id: str


class Devices(_Item, Generic[T], frozen=True):
    """All devices on one kind of bus."""

    devices: list[T]
    total: int


class Firmware(_Item, frozen=True):
    """The BIOS or UEFI firmware."""

    vendor: str
    date: str
    version: str


class Chassis(_Item, frozen=True):
    """The machine's enclosure."""

    vendor: str
    type: str
    serial: str
    version: str


class Motherboard(_Item, frozen=True):
    """The machine's main board."""

    vendor: str
    product: str
    serial: str
    version: str


class System(_Item, frozen=True):
    """The machine as its DMI tables describe it. `type` is physical, virtual-machine, container or unknown."""

    type: str
    uuid: str
    vendor: str
    product: str
    family: str
    version: str
    sku: str
    serial: str
    firmware: Firmware | None
    chassis: Chassis | None
    motherboard: Motherboard | None


class Inventory(_Item, frozen=True):
    """The hardware of one host."""

    cpu: Processors
    memory: Memory
    gpu: Cards[Gpu]
    network: Cards[NetworkCard]
    storage: Disks
    usb: Devices[UsbDevice]
    pci: Devices[PciDevice]
    system: System
