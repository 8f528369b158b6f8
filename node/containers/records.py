"""What is replicated of a container: what is wanted of it, and apart from that how it is. Both are read together, with
its profiles laid under them, as `expand` gives them (spec/containers.md 3)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.filtering import IP_FILTERS
from lxdnode.drivers.host.idmap import IdMap, decode
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.store.documents import Record, Table, View

Phase = Literal["pending", "created", "moving", "deleting"]
"""pending: being made, in the way of other creators, shown as stopped and busy. moving: another member fetches its data
and then takes it over, unless its own takes it back first. deleting: its data go next."""
KIND = "container"
STOPPED, RUNNING, FROZEN, ERROR = "Stopped", "Running", "Frozen", "Error"
STATUS_CODES = {STOPPED: 102, RUNNING: 103, FROZEN: 110, ERROR: 112}


class Container(Record, frozen=True):
    """`(containers, "", ID)`. `config` is the local one without `volatile.*`, which stands in `Status`.

    `member`: number of its member. `profiles`: ids, in the order in which they apply. `devices` name pools and
    networks as clients wrote them. `pool`: name of the pool of its root disk, which never changes; `volume` and
    `volume_description`: the keys and the description of its volume there. `created_at`: Unix time. `operation` and
    `incarnation` say who makes a pending one."""

    name: str
    member: int
    phase: Phase = "created"
    operation: str = ""
    incarnation: int = 0
    architecture: str = host_architectures()[0]
    description: str = ""
    ephemeral: bool = False
    config: dict[str, str] = {}
    devices: dict[str, dict[str, str]] = {}
    profiles: list[str] = []
    pool: str = ""
    volume: dict[str, str] = {}
    volume_description: str = ""
    created_at: float = 0.0


class Allocation(Record, frozen=True):
    """The addresses chosen for a NIC with an IP filter, by device key (`ipv4.address`), and their network."""

    network: str = ""
    addresses: dict[str, str] = {}


class ScheduleCursor(Record, frozen=True):
    """The active `snapshots.schedule` of a container, and the Unix time up to which its snapshots have been taken."""

    schedule: str = ""
    done_until: float = 0.0


class Status(Record, frozen=True):
    """`(status, "", ID)`: written by every transition, so that those never conflict with edits.

    `volatile`: the `volatile.*` keys. `last_used_at`: Unix time of the last start, 0 = never. `stateful`: the state of
    its processes lies beside its files; it is stopped. `allocations`: by device name, see `allocations.py`.
    `schedule`: None while no snapshot schedule is active."""

    state: str = STOPPED
    volatile: dict[str, str] = {}
    last_used_at: float = 0.0
    stateful: bool = False
    allocations: dict[str, Allocation] = {}
    schedule: ScheduleCursor | None = None


class Snapshot(Record, frozen=True):
    """`(snapshots, CONTAINER, ID)`: what a container was. Its name's first part, member and pool are the container's.

    `name`: the part after the slash. `config`: the local one with `volatile.*`. `profiles`: ids; one that was deleted
    since counts no more (it is no use that would keep the profile). Times are Unix seconds. `stateful`: the state of
    the processes lies beside the files. `volume` and `volume_description`: as those of the container; None in snapshots
    that were made before these were kept. `expires_at`: 0 for never."""

    name: str
    phase: Phase = "created"
    architecture: str = host_architectures()[0]
    description: str = ""
    ephemeral: bool = False
    config: dict[str, str] = {}
    devices: dict[str, dict[str, str]] = {}
    profiles: list[str] = []
    created_at: float = 0.0
    last_used_at: float = 0.0
    stateful: bool = False
    volume: dict[str, str] | None = None
    volume_description: str = ""
    expires_at: float = 0.0


class Backup(Record, frozen=True):
    """`(backups, CONTAINER, ID)`: a tarball on the container's member, in a file that bears the id. Unix seconds;
    `expires_at` is kept for clients, nothing acts upon it (spec/containers.md 12)."""

    name: str
    phase: Phase = "created"
    created_at: float = 0.0
    expires_at: float = 0.0
    container_only: bool = False
    optimized_storage: bool = False


CONTAINERS = Table("containers", Container, KIND)
STATUS = Table("status", Status)
SNAPSHOTS = Table("snapshots", Snapshot)
BACKUPS = Table("backups", Backup)

Config = dict[str, str]
Devices = dict[str, dict[str, str]]


@dataclass(frozen=True)
class Expanded:
    """A container as it stands in one snapshot: its records, the local configuration with `volatile.*`, the names of
    its profiles, and both maps with the profiles laid under them."""

    id: str
    container: Container
    status: Status
    local: Config
    profiles: list[str]
    config: Config
    devices: Devices

    @property
    def name(self) -> str:
        """The container's name."""
        return self.container.name

    @property
    def effective_devices(self) -> Devices:
        """The devices, with the allocated address in place for each IP filter that has no static one."""
        devices = dict(self.devices)
        for name, allocation in self.status.allocations.items():
            nic = devices.get(name, {})
            if (nic.get("network") or nic.get("parent")) == allocation.network:
                needed = (key for key in allocation.addresses if is_true(nic.get(IP_FILTERS[key])))
                devices[name] = {key: allocation.addresses[key] for key in needed} | nic
        return devices

    @property
    def idmap(self) -> IdMap:
        """The map of its next start; the empty one of a privileged container."""
        return decode(self.status.volatile.get("volatile.idmap.next", ""))


def check_created(container: Container) -> None:
    """Raise NodeError while a container is being created, moved or deleted."""
    if container.phase == "moving":
        raise NodeError("Container is busy running a move operation")
    if container.phase != "created":
        raise NodeError(f"Container '{container.name}' is being created or deleted")


def expand(view: View, id: str) -> Expanded:
    """The container under an id. NotFound when it has gone."""
    container = view.get(CONTAINERS, id)
    if container is None:
        raise NotFound
    status = view.get(STATUS, id) or Status()
    found = [profile for one in container.profiles if (profile := view.get(PROFILES, one)) is not None]
    local = container.config | status.volatile
    config, devices = overlay(found, local, container.devices)
    return Expanded(id, container, status, local, [profile.name for profile in found], config, devices)


def overlay(
    profiles: list[Profile], config: Mapping[str, str], devices: Mapping[str, Mapping[str, str]]
) -> tuple[Config, Devices]:
    """Keys of the profiles in order, the later one wins, then the local ones; devices likewise, each as a whole."""
    expanded: Config = {}
    plugged: Devices = {}
    for profile in profiles:
        expanded |= profile.config
        plugged |= profile.devices
    return expanded | dict(config), plugged | {name: dict(entry) for name, entry in devices.items()}
