"""What every device type shares: a table of keys and a check of the whole entry.

Owns the words for wrong entries that no single type owns; refuses to act (the file of each type does)."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from urllib.parse import quote

from lxdnode.drivers.config import Key, Table
from lxdnode.drivers.devices.forwarder import Forward
from lxdnode.drivers.host.idmap import IdMap
from lxdnode.drivers.runtime import configure

Device = Mapping[str, str]
Part = configure.Part | Forward
"""What a device is to a container: what LXC makes of it at a start, or a process of ours."""


@dataclass(frozen=True)
class Plug:
    """A device that is about to be part of a container: its name and its entry, with the volatile keys of that device
    without their prefix (`hwaddr`, `name`, `host_name`).

    `directory`: where what the host must have for it is kept, as `KIND.NAME.PATH`. `idmap`: the container's.
    `path`: where a volume's files are, if the entry names one. `shifted`: whether the kernel maps the owners of what
    is mounted (`idmap=container`). `nvidia`: whether NVIDIA's runtime brings the nodes that its cards share.
    `pools`: the directory in which the storage pools are mounted."""

    name: str
    entry: Device
    volatile: Mapping[str, str]
    directory: Path
    idmap: IdMap = ()
    path: Path | None = None
    shifted: bool = False
    nvidia: bool = False
    pools: Path | None = None

    def keep(self, kind: str, what: str = "") -> Path:
        """The path on the host of what this device keeps there: `what`, or its path in the container."""
        inside = mark(what) or (self.entry.get("path") or self.entry.get("source", "")).strip("/").replace("/", "-")
        return self.directory / f"{kind}.{mark(self.name)}.{inside}"


def mark(device: str) -> str:
    """A device's name as part of a file's name: it has no dot, so that `a` and `a.b` are told apart by what follows."""
    return quote(device, safe="").replace(".", "%2E")


def no_more_rules(device: Device) -> None:
    """The rule of a type whose keys bind nothing together."""


def all_keys_used(device: Device) -> list[str]:
    """The `unused` function of a type whose keys apply to every device."""
    return []


def nothing_to_see(device: Device, pools: Path | None) -> None:
    """The look of a type that needs nothing of its host to be valid."""


def always(device: Device, pools: Path) -> bool:
    """Whether a device of a type that never comes and goes is there."""
    return True


def nothing(device: Device, pools: Path) -> list[Path]:
    """A type that depends on nothing of the host which comes and goes."""
    return []


async def nothing_to_set(plug: Plug, parts: list[Part], fresh: bool) -> None:
    """A type without settings of a running container."""


@dataclass(frozen=True)
class DeviceType:
    """A device type: its name and its keys (without `type`).

    `rule` judges a whole entry, `look` one on its host (ValueError, LXD's words). `start` makes what the host must have
    and gives what the device is to a container that starts or runs (DriverError, LXD's words; blocks). `set` brings
    what can change in place to what the entry says, once its parts are in the container (`fresh`: nothing was set on
    them yet). `is_there`: whether an optional device is on the host now. `watched`: paths on the host (not directories)
    whose coming and going decides whether it is, or which parts it has.
    `look`, `is_there` and `watched` are told where the pools are, and go into none: a container can keep who does
    waiting for ever.
    `many`: it stands for whatever matches on the host, so its parts change while its entry does not.
    `unused` returns the keys of an entry that exist for the type but have no effect on this device."""

    name: str
    keys: tuple[Key, ...]
    rule: Callable[[Device], None]
    start: Callable[[Plug], list[Part]]
    set: Callable[[Plug, list[Part], bool], Awaitable[None]] = nothing_to_set
    look: Callable[[Device, Path | None], None] = nothing_to_see
    is_there: Callable[[Device, Path], bool] = always
    watched: Callable[[Device, Path], list[Path]] = nothing
    many: bool = False
    unused: Callable[[Device], list[str]] = all_keys_used

    @cached_property
    def table(self) -> Table:
        """The keys of this type as a table, `type` among them."""
        return Table(
            f"Invalid device configuration key for {self.name}: {{key}}",
            (Key("type"), Key("user.*", live=True), *self.keys),
        )

    def is_live(self, name: str) -> bool:
        """Whether a key changes in place; a change of any other is a removal and an addition."""
        key = self.table.find(name)
        return key is not None and key.live
