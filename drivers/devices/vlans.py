"""Create host VLAN interfaces for NICs, and delete each with the last NIC that uses it.

Every such NIC has a state file in its container's device directory. VLAN interfaces created by others are never
deleted.
"""

import threading
from pathlib import Path
from urllib.parse import unquote

from lxdnode.drivers.devices import links
from lxdnode.drivers.devices.device import Plug

KIND = "vlan"
"""File name prefix of a VLAN's state file. The last field of the name is the interface."""
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_lock = threading.Lock()
"""Held from checking other NICs' state files until the interface is created or deleted."""


def make(plug: Plug, parent: str, number: int) -> str:
    """Return the host's VLAN interface on `parent`, creating `PARENT.NUMBER` if there is none. Blocks.

    Raises:
        DriverError: The interface could not be created.
    """
    note = plug.keep(KIND, f"{parent}.{number}")
    with _lock:
        found = links.find_vlan(parent, number)
        if found is None or _is_noted(note):
            note.write_text(_BOOT.read_text())
        return found or links.make_vlan(parent, number)


def remove(note: Path) -> None:
    """Delete a VLAN state file, and the interface if no other NIC uses it. Blocks.

    The interface is kept if the host has taken it over: it was recreated after a reboot or has an IP address.

    Raises:
        DriverError: The interface could not be deleted.
    """
    interface = unquote(note.name.rpartition(".")[2])
    with _lock:
        is_ours = note.exists() and note.read_text() == _BOOT.read_text()
        note.unlink(missing_ok=True)
        if is_ours and not _is_noted(note) and not links.has_address(interface):
            links.remove(interface)


def _is_noted(note: Path) -> bool:
    """Return whether any NIC of any container has a state file for the same VLAN interface."""
    last = note.name.rpartition(".")[2]
    return any(other.name.rpartition(".")[2] == last for other in note.parent.parent.glob(f"*/{KIND}.*"))
