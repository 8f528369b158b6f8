"""The virtual hardware of a running machine. A QEMU process that takes over its state must have the same."""

from typing import Annotated, Literal

import msgspec

from lxdnode.drivers.errors import InvalidSetting

FIRST_PORT = 5
"""The first PCIe port for configured devices. Published images expect their NIC there, as `enp5s0`."""
MAX_PORTS = 64
MAX_CPUS = 255
"""More would need an IOMMU."""
_MAX_TARGETS = 256
USB_PORTS = 15
CPU_PATTERN = r"\A[\w.-]+(,[+-][\w.-]+|,min-level=\d\d)*\Z"
Firmware = Literal["bios", "uefi", "secureboot"]


class Layout(msgspec.Struct, kw_only=True):
    """The hardware that a guest sees. Decoding validates it, because saved state can come from an import.

    Attributes:
        machine: QEMU's machine type. The alias `q35` is replaced by the versioned name when QEMU has started.
        cpu: QEMU's CPU model, followed by its flags.
        cpus: The number of CPUs that are plugged in.
        memory: Bytes of RAM, including those in the balloon.
        ports: The number of PCIe ports.
        is_migratable: The guest has booted with `migration.stateful`.
        has_usb: It has a USB controller, because it has booted with an ISO image.
        is_windows: Its clock has local time, and with KVM it is offered the interfaces of Hyper-V.
        slots: The PCIe port of each device that has one, by device name.
        targets: The SCSI target of each disk that has one, by device name.
        usb: The USB port of each CD-ROM that has one, by device name.
        writable: The names of the disks to which the guest can write.
    """

    machine: Annotated[str, msgspec.Meta(pattern=r"\A(pc-)?q35[a-z0-9.-]{0,30}\Z")] = "q35"
    cpu: Annotated[str, msgspec.Meta(pattern=CPU_PATTERN, max_length=8192)]
    cpus: Annotated[int, msgspec.Meta(ge=1, le=MAX_CPUS)]
    max_cpus: Annotated[int, msgspec.Meta(ge=1, le=MAX_CPUS)]
    memory: Annotated[int, msgspec.Meta(ge=1 << 20)]
    firmware: Firmware
    ports: Annotated[int, msgspec.Meta(ge=FIRST_PORT, le=MAX_PORTS)]
    is_migratable: bool = False
    has_usb: bool = False
    is_windows: bool = False
    slots: dict[str, int] = {}
    targets: dict[str, int] = {}
    usb: dict[str, int] = {}
    writable: set[str] = set()

    def port_of(self, device: str) -> int:
        """Return a device's PCIe port, assigning one if necessary. Raises InvalidSetting if none is free."""
        return _assign(self.slots, device, range(FIRST_PORT, self.ports + 1), "PCIe port")

    def target_of(self, device: str) -> int:
        """Return a disk's SCSI target, assigning one if necessary. Raises InvalidSetting if none is free."""
        return _assign(self.targets, device, range(_MAX_TARGETS), "SCSI target")

    def usb_port_of(self, device: str) -> int:
        """Return a CD-ROM's USB port, assigning one if necessary. Raises InvalidSetting if none is free."""
        return _assign(self.usb, device, range(1, USB_PORTS + 1), "USB port")

    def release(self, device: str) -> None:
        """Free the address of a device that was unplugged."""
        self.slots.pop(device, None)
        self.targets.pop(device, None)
        self.usb.pop(device, None)
        self.writable.discard(device)


def _assign(taken: dict[str, int], device: str, numbers: range, what: str) -> int:
    if device not in taken:
        if not (free := set(numbers) - set(taken.values())):
            raise InvalidSetting(f'No {what} is free for device "{device}". Restart the VM, or remove another device')
        taken[device] = min(free)
    return taken[device]
