"""The devices that are in a running container, and the note of them for the next daemon.

Owns whether one can stay as it is; refuses to put any in or to take it out (`plugging.py` does)."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from lxdnode.drivers.devices import unix
from lxdnode.drivers.devices.device import Part
from lxdnode.drivers.devices.registry import DEVICE_TYPES


class Plugged(msgspec.Struct, frozen=True):
    """A device that is in a container: its entry, and what it is there. One without an entry is being plugged: some of
    its parts may be there."""

    entry: dict[str, str]
    parts: list[Part]

    def stays(self, new: Mapping[str, str]) -> bool:
        """Whether it stays in the container with another entry, and is at most changed in place."""
        old = self.entry
        if not new or new["type"] != old.get("type"):
            return False
        kind = DEVICE_TYPES[new["type"]]
        if not kind.many and any(map(unix.has_left, self.parts)):
            return False
        return all(kind.is_live(key) for key in old.keys() | new.keys() if old.get(key) != new.get(key))


def save_plugged(file: Path, plugged: Mapping[str, Plugged]) -> None:
    """Notes which devices are in a container, for the daemon that finds it running. Not synced: a power cut ends the
    container as well."""
    temporary = file.with_name(file.name + ".new")
    temporary.write_bytes(msgspec.json.encode(plugged, enc_hook=str))
    temporary.rename(file)


def load_plugged(file: Path) -> dict[str, Plugged]:
    """What `save_plugged` noted; nothing when there is no note, or an empty one, which a power cut leaves."""
    try:
        data = file.read_bytes() or b"{}"
    except FileNotFoundError:
        return {}
    return msgspec.json.decode(data, type=dict[str, Plugged], dec_hook=lambda kind, value: kind(value))
