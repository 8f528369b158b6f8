"""Track the devices attached to a running instance, and persist them across daemon restarts."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from lxdnode.drivers.devices import unix
from lxdnode.drivers.devices.device import Part
from lxdnode.drivers.devices.registry import DEVICE_TYPES


class AttachedDevice(msgspec.Struct, frozen=True):
    """A device attached to a running instance: its configuration and its parts, such as mounts and NICs.

    An empty `entry` means that the device is being attached and only some of its parts may exist.
    """

    entry: dict[str, str]
    parts: list[Part]

    def can_stay_attached(self, new: Mapping[str, str]) -> bool:
        """Return whether the device can take the configuration `new` without being detached."""
        old = self.entry
        if not new or new["type"] != old.get("type"):
            return False
        kind = DEVICE_TYPES[new["type"]]
        if not kind.matches_many and any(map(unix.is_source_gone, self.parts)):
            return False
        changed = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
        return all(map(kind.is_live, changed)) and changed.isdisjoint(kind.fixed_keys(old))


def save_attached_devices(file: Path, attached: Mapping[str, AttachedDevice]) -> None:
    """Save an instance's attached devices for the next daemon process.

    The file is not synced, because a power loss also stops the instance.
    """
    temporary = file.with_name(file.name + ".new")
    temporary.write_bytes(msgspec.json.encode(attached, enc_hook=str))
    temporary.rename(file)


def load_attached_devices(file: Path) -> dict[str, AttachedDevice]:
    """Load an instance's saved attached devices. A missing file, or one emptied by a power loss, yields no devices."""
    try:
        data = file.read_bytes() or b"{}"
    except FileNotFoundError:
        return {}
    return msgspec.json.decode(data, type=dict[str, AttachedDevice], dec_hook=lambda kind, value: kind(value))
