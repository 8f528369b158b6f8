"""Describe the machine from its DMI tables."""

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.hardware.sysfs import SYS, number, text
from lxdnode.drivers.hardware.types import Chassis, Firmware, Motherboard, System

_DMI = SYS / "class/dmi/id"
_CHASSIS_TYPES = (
    ",Other,Unknown,Desktop,Low Profile Desktop,Pizza Box,Mini Tower,Tower,Portable,Laptop,Notebook,Hand Held,"
    "Docking Station,All in One,Sub Notebook,Space-saving,Lunch Box,Main Server Chassis,Expansion Chassis,SubChassis,"
    "Bus Expansion Chassis,Peripheral Chassis,RAID Chassis,Rack Mount Chassis,Sealed-case PC,Multi-system chassis,"
    "Compact PCI,Advanced TCA,Blade,Blade Enclosure,Tablet,Convertible,Detachable,IoT Gateway,Embedded PC,Mini PC,"
    "Stick PC"
).split(",")
"""Chassis types by number, from the SMBIOS specification, section 7.4.1."""


async def machine_type() -> str:
    """Return `container`, `virtual-machine` or `physical`, or `unknown` if systemd is not installed."""
    try:
        for option, name in (("--container", "container"), ("--vm", "virtual-machine")):
            if (await run("systemd-detect-virt", option, allowed=(0, 1))).strip() not in (b"none", b""):
                return name
    except DriverError:
        return "unknown"
    return "physical"


def system(type: str) -> System:
    """Return the description of the machine, given its `machine_type`. Without DMI tables, only that is known."""
    has_tables, kind = _DMI.exists(), number(_DMI / "chassis_type")
    kind_name = _CHASSIS_TYPES[kind] if kind < len(_CHASSIS_TYPES) else ""
    return System(
        type=type,
        uuid=_field("product_uuid"),
        vendor=_field("sys_vendor"),
        product=_field("product_name"),
        family=_field("product_family"),
        version=_field("product_version"),
        sku=_field("product_sku"),
        serial=_field("product_serial"),
        firmware=Firmware(*map(_field, ("bios_vendor", "bios_date", "bios_version"))) if has_tables else None,
        chassis=Chassis(_field("chassis_vendor"), kind_name, _field("chassis_serial"), _field("chassis_version"))
        if has_tables
        else None,
        motherboard=Motherboard(*map(_field, ("board_vendor", "board_name", "board_serial", "board_version")))
        if has_tables
        else None,
    )


def _field(name: str) -> str:
    return text(_DMI / name)
