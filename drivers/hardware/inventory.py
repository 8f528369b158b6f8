"""Collect the complete hardware inventory."""

import trio

from lxdnode.drivers.hardware import buses, cards, cpu, disks, memory, system
from lxdnode.drivers.hardware.names import NameDatabase
from lxdnode.drivers.hardware.types import Inventory


async def collect() -> Inventory:
    """Return the host's current hardware. Nothing is cached, because devices can be plugged in at any time."""
    return await trio.to_thread.run_sync(_read, await system.machine_type())


def _read(machine_type: str) -> Inventory:
    pci_names = NameDatabase("pci.ids")
    return Inventory(
        cpu=cpu.processors(),
        memory=memory.memory(),
        gpu=cards.gpus(pci_names),
        network=cards.network_cards(pci_names),
        storage=disks.disks(),
        usb=buses.usb_devices(NameDatabase("usb.ids")),
        pci=buses.pci_devices(pci_names),
        system=system.system(machine_type),
    )
