"""Decide from its configuration whether the running state of a virtual machine can be saved or moved."""

from collections.abc import Mapping

from lxdnode.drivers.config import is_true, parse_size
from lxdnode.drivers.devices.disk import is_share
from lxdnode.node.records.instances import Devices

STATEFUL = "migration.stateful"
_ASSUMED_RATE = 100 << 20
"""Bytes per second to and from a shared pool, as over Gigabit Ethernet."""
_HANDOVER_SECONDS = 10
"""For mapping the volumes on the target, and starting QEMU there."""


def save_obstacle(config: Mapping[str, str], devices: Devices) -> str:
    """Return a sentence about why QEMU cannot save a virtual machine's state, or "" if it can."""
    if not is_true(config.get(STATEFUL)):
        return f"The virtual machine requires {STATEFUL} to be set to true"
    for name, device in devices.items():
        if is_share(device) or device.get("io.bus") == "nvme":
            kind = "a shared directory" if is_share(device) else "an NVMe disk"
            return f'Its device "{name}" is {kind}, whose state QEMU cannot save or migrate'
    return ""


def move_obstacle(config: Mapping[str, str], devices: Devices) -> str:
    """Return a sentence about why a virtual machine cannot continue on another member, or "" if it can."""
    if reason := save_obstacle(config, devices):
        return reason
    for name, device in devices.items():
        # The same path on the target could be another file, or this very file on a network file system.
        is_host_disk = device["type"] == "disk" and device.get("source", "").startswith("/")
        if is_host_disk and not (is_true(device.get("readonly")) or device["source"].endswith(".iso")):
            return f'Its device "{name}" is a writable disk of the host'
    return ""


def describe_pause(memory: str) -> str:
    """Describe the pause of a move that saves and loads a guest's memory, given the guest's `limits.memory`."""
    cause = "It is paused while its memory is written to shared storage and read back"
    if memory.endswith("%"):  # Only its member knows how much that is.
        return f"{cause}: up to about {2 * (1 << 30) // _ASSUMED_RATE} seconds per GiB at {_ASSUMED_RATE >> 20} MiB/s"
    seconds = _HANDOVER_SECONDS + 2 * parse_size(memory) // _ASSUMED_RATE
    return f"{cause}: up to about {seconds} seconds for {memory} at {_ASSUMED_RATE >> 20} MiB/s"
