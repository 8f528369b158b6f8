"""Database records of instances, snapshots and backups.

An instance's configuration and its runtime status are separate records. `expand` combines them with its profiles.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from lxdnode.drivers.config import is_true, parse_integer
from lxdnode.drivers.devices.nic import guest_addresses
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS, with_implied
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux.idmap import IdMap, decode
from lxdnode.node.errors import NotFound, instance_busy
from lxdnode.node.networks.records import find_network, network_project
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.projects.records import qualify, split_qualified
from lxdnode.node.store.tables import DEFAULT_PROJECT, Record, Table, View
from lxdnode.raft.node import RaftNode

Phase = Literal["pending", "created", "moving", "deleting"]
"""Lifecycle phase of an instance, snapshot or backup.

pending: being created. The name is taken, and the instance is shown as stopped and busy.

moving: another member is fetching the data and will take over, unless the source rolls back first.

deleting: the data is about to be removed.
"""
KIND = "container"
STOPPED, RUNNING, FROZEN, ERROR = "Stopped", "Running", "Frozen", "Error"
READY, READY_KEY = "Ready", "volatile.last_state.ready"
"""What clients see instead of `Running` once the guest has reported that it is ready, and the key that records that."""
STATUS_CODES = {STOPPED: 102, RUNNING: 103, FROZEN: 110, ERROR: 112, READY: 113}
STARTING = "starting"
HEALTHY = "healthy"
UNHEALTHY = "unhealthy"


class Instance(Record, frozen=True):
    """Database record of an instance's configuration, keyed by instance ID.

    Attributes:
        name: Name within the project.
        member: ID of the cluster member that holds the instance.
        operation: ID of the operation that is creating or moving the instance.
        incarnation: Incarnation of the daemon that is creating a pending instance.
        config: Local configuration without the `volatile.*` keys, which are in `Status`.
        devices: Local devices, with pool and network names as the client wrote them.
        profiles: Profile IDs, in the order in which they apply.
        pool: Name of the root disk's pool. An update cannot change it.
        volume: Configuration of the root volume.
        created_at: Unix timestamp.
        type: The instance type, which selects the driver. It never changes.
        is_temporary: It is the copy of a restore test, which its member deletes. So it never leaves that member.
    """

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
    project: str = DEFAULT_PROJECT
    type: str = CONTAINER
    is_temporary: bool = False

    @property
    def qualified_name(self) -> str:
        """The name that is unique across projects. Use it for everything on the host, and in the log."""
        return qualify(self.project, self.name)


class Allocation(Record, frozen=True):
    """The IP addresses allocated to a NIC that has IP filtering but no static address.

    Attributes:
        network: Name of the network that the addresses belong to.
        addresses: Addresses by device key, such as `ipv4.address`.
    """

    network: str = ""
    addresses: dict[str, str] = {}


class ScheduleCursor(Record, frozen=True):
    """The active `snapshots.schedule` of an instance, and the Unix time up to which its snapshots have been taken."""

    schedule: str = ""
    done_until: float = 0.0


class Status(Record, frozen=True):
    """Database record of an instance's runtime status, keyed by instance ID.

    It is separate from `Instance` so that state changes never conflict with configuration edits.

    Attributes:
        volatile: The `volatile.*` keys.
        last_used_at: Unix timestamp of the last start, or 0 if never started.
        stateful: The container is stopped and its volume holds a CRIU checkpoint.
        allocations: Addresses allocated for IP filters, by device name.
        schedule: None while no snapshot schedule is active.
        evacuated_from: ID of the member from which the instance was evacuated, or 0.
        stopped_for: ID of the member whose evacuation or restore is stopping the instance and must start it again,
            or 0. Any start, and a stop by a client, resets it.
        last_stage: ID of the stage that a refresh, rebuild or restore has last made the instance's files, or "".
        needs: The `VmFeatures` that a member needs to take over the running or saved state of a virtual machine.
    """

    state: str = STOPPED
    volatile: dict[str, str] = {}
    last_used_at: float = 0.0
    stateful: bool = False
    allocations: dict[str, Allocation] = {}
    schedule: ScheduleCursor | None = None
    evacuated_from: int = 0
    stopped_for: int = 0
    last_stage: str = ""
    needs: tuple[str, ...] = ()


class Snapshot(Record, frozen=True):
    """Database record of an instance snapshot, keyed by instance ID and snapshot ID.

    The member and pool are those of the instance. Times are Unix timestamps.

    Attributes:
        name: The part of the name after the slash.
        config: Local configuration, including the `volatile.*` keys.
        profiles: Profile IDs. They do not prevent a profile's deletion, and deleted profiles are ignored.
        stateful: The snapshot includes a CRIU checkpoint.
        volume: Configuration of the root volume. None in snapshots that predate this field.
        expires_at: 0 for never.
        attached: The IDs of the custom volumes that `devices` attached, by device name, as far as they are known.
    """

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
    attached: dict[str, str] = {}


class Backup(Record, frozen=True):
    """Database record of an instance backup, keyed by instance ID and backup ID.

    The tarball is stored on the instance's member, in a file named after the backup ID. Times are Unix timestamps.
    The backup is deleted at `expires_at`, unless that is 0 or negative.
    """

    name: str
    phase: Phase = "created"
    created_at: float = 0.0
    expires_at: float = 0.0
    container_only: bool = False
    optimized_storage: bool = False


class PlacementGroup(Record, frozen=True):
    """Database record of a placement group, keyed by its ID."""

    name: str = ""
    project: str = DEFAULT_PROJECT
    description: str = ""
    config: dict[str, str] = {}

    @property
    def is_spread(self) -> bool:
        """Whether the instances are kept apart rather than together."""
        return self.config["policy"] == "spread"

    @property
    def is_strict(self) -> bool:
        """Whether an instance that would break the policy is refused."""
        return self.config["rigor"] == "strict"


class Health(Record, frozen=True):
    """Database record of the result of a running instance's health check, keyed by its ID. None exists while it starts.

    Attributes:
        message: Why it has become unhealthy.
        since: Unix time.
    """

    status: str = STARTING
    message: str = ""
    since: float = 0.0


class Failure(Record, frozen=True):
    """Database record of why an instance has ended by itself or has not started, keyed by its ID.

    It lasts until the instance is stopped, is started by anything but a restart or reboot, or has run for a minute.

    Attributes:
        reason: A clause such as "it has exited with status 3".
        is_crash: False for a clean exit, which is recorded only if a restart follows.
        at: Unix time.
        restarts: Automatic restarts in a row, including a pending one.
        restarted_by: ID of the member that restarts or has restarted it, or 0 if it stays stopped.
    """

    reason: str = ""
    exit_status: int | None = None
    is_crash: bool = True
    at: float = 0.0
    restarts: int = 0
    restarted_by: int = 0


class UpdateState(Record, frozen=True):
    """Database record of the image updates of an application container, keyed by its ID.

    Attributes:
        cursor: The progress of `updates.schedule`.
        error: Why the last update has failed, or "".
        kept: Digest of the image that the container had afterwards.
        rejected: Digest of an image that was rolled back, and that the schedule does not try again.
    """

    cursor: ScheduleCursor = ScheduleCursor()
    error: str = ""
    kept: str = ""
    rejected: str = ""


HEALTH = Table("instance_health", Health)
FAILURES = Table("instance_failures", Failure)
UPDATES = Table("instance_updates", UpdateState)
PLACEMENT_GROUPS = Table("placement_groups", PlacementGroup, "placement_group")
INSTANCES = Table("containers", Instance, KIND)
STATUS = Table("status", Status)
SNAPSHOTS = Table("snapshots", Snapshot)
BACKUPS = Table("backups", Backup)

Config = dict[str, str]
Devices = dict[str, dict[str, str]]


@dataclass(frozen=True)
class Expanded:
    """An instance's records combined with its profiles, read from one database snapshot.

    Attributes:
        local: Local configuration, including the `volatile.*` keys.
        profiles: Profile names.
        config: Expanded configuration.
        devices: Expanded devices.
        networks: The keys that each NIC inherits from the network in its `network` key, by device name.
    """

    id: str
    record: Instance
    status: Status
    local: Config
    profiles: list[str]
    config: Config
    devices: Devices
    networks: Devices = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The instance's name within its project."""
        return self.record.name

    @property
    def type(self) -> str:
        """The instance type."""
        return self.record.type

    @property
    def project(self) -> str:
        """The instance's project."""
        return self.record.project

    @property
    def qualified_name(self) -> str:
        """The name that is unique across projects. Use it for everything on the host, and in the log."""
        return self.record.qualified_name

    @property
    def effective_devices(self) -> Devices:
        """The expanded devices as the host applies them, with the addresses that were allocated for IP filters."""
        devices = {
            name: guest_addresses.for_host(with_implied(device), self.networks.get(name, {}).get("nictype", ""))
            for name, device in self.devices.items()
        }
        for name, allocation in self.status.allocations.items():
            nic = devices.get(name, {})
            if (nic.get("network") or nic.get("parent")) == allocation.network:
                needed = (key for key in allocation.addresses if is_true(nic.get(IP_FILTERS[key])))
                devices[name] = {key: allocation.addresses[key] for key in needed} | nic
        return devices

    @property
    def idmap(self) -> IdMap:
        """The ID map for the container's next start. It is empty for a privileged container."""
        return decode(self.status.volatile.get("volatile.idmap.next", ""))


def check_created(instance: Instance) -> None:
    """Raise NodeError while an instance is being created, moved or deleted."""
    if instance.phase == "moving":
        raise instance_busy("move")
    if instance.phase != "created":
        raise instance_busy("create" if instance.phase == "pending" else "delete")


def update_error(view: View, id: str, instance: Instance) -> str:
    """Return why a container's last image update has failed, or "" if it has not or the image has changed since."""
    state = view.get(UPDATES, id)
    return state.error if state and state.kept == instance.config.get("image.oci.digest", "") else ""


def find_qualified(view: View, qualified_name: str) -> str | None:
    """Return the ID of the instance that has a qualified name, such as that of a volume or a process, or None."""
    project, name = split_qualified(qualified_name)
    return view.find(KIND, name, project)


def expand(view: View, id: str) -> Expanded:
    """Return an instance with its profiles applied.

    Raises:
        NotFound: The instance does not exist.
    """
    instance = view.get(INSTANCES, id)
    if instance is None:
        raise NotFound
    status = view.get(STATUS, id) or Status()
    profile_records = [
        profile for profile_id in instance.profiles if (profile := view.get(PROFILES, profile_id)) is not None
    ]
    local = instance.config | status.volatile
    config, devices = apply_profiles(profile_records, local, instance.devices)
    names = [profile.name for profile in profile_records]
    return Expanded(id, instance, status, local, names, config, devices, inherited_settings(view, instance, devices))


def int_config(instance: Expanded, key: str, default: int = 0) -> int:
    """Return an integer key of an instance's expanded configuration."""
    text = instance.config.get(key, "")
    return parse_integer(text) if text else default


def inherited_settings(view: View, instance: Instance, devices: Devices) -> Devices:
    """Return the keys that each NIC of an instance inherits from the network in its `network` key, by device name."""
    inherited = {}
    for name, device in devices.items():
        if network := find_network(view, device.get("network", ""), instance.project):
            inherited[name] = network.nic_settings(instance.member)
        elif device.get("network") and network_project(view, instance.project) != DEFAULT_PROJECT:
            # No interface can have this name. The NIC would otherwise join a host bridge named like its lost overlay.
            inherited[name] = {"parent": f"{instance.project}/{device['network']}"}
    return inherited


def devices_of(view: View, instance: Instance) -> Devices:
    """Return an instance's devices with those of its profiles. `expand` would be too slow for all instances."""
    devices: Devices = {}
    for profile in filter(None, (view.get(PROFILES, id) for id in instance.profiles)):
        devices |= profile.devices
    return devices | instance.devices


def apply_profiles(
    profiles: list[Profile], config: Mapping[str, str], devices: Mapping[str, Mapping[str, str]]
) -> tuple[Config, Devices]:
    """Merge profiles and local settings into the expanded configuration and devices.

    Later profiles override earlier ones, and local settings override all. A device is replaced as a whole.
    """
    expanded: Config = {}
    expanded_devices: Devices = {}
    for profile in profiles:
        expanded |= profile.config
        expanded_devices |= profile.devices
    return expanded | dict(config), expanded_devices | {name: dict(entry) for name, entry in devices.items()}


def expanded_value(view: View, instance: Instance, key: str) -> str:
    """Return one key of an instance's expanded configuration, or "", without the cost of expanding everything else."""
    profiles = (view.get(PROFILES, id) for id in reversed(instance.profiles))
    configs = (instance.config, *(profile.config for profile in profiles if profile))
    return next((config[key] for config in configs if key in config), "")


def profile_users(view: View, profile_id: str) -> Iterator[str]:
    """Yield the IDs of the instances that use a profile, without reading their records."""
    users = (user.partition(":") for user in view.users(PROFILES.reference(profile_id)))
    return (id for kind, _, id in users if kind == KIND)


def pause_between_scans(count: int, minimum: float) -> float:
    """Return the seconds that a background task pauses between two scans of `count` instances.

    The pause grows by a millisecond per instance, so that the task's share of the CPU stays the same.
    """
    return max(minimum, count / 1000)


class ChangedInstances:
    """Tracks which instances have changed, for one reader that keeps data derived from their records.

    An instance changes with its own records, snapshots, backups and profiles.

    Args:
        shared_tables: Names of further tables. A write to one of them changes all instances.
        profile_settings: Returns the part of a profile on which the reader depends. Changes to the rest are then
            ignored. The reader must use the database state at the time of `take`, or it could miss a reverted change.
    """

    def __init__(self, *shared_tables: str, profile_settings: Callable[[Profile], object] | None = None) -> None:
        self._shared_tables = shared_tables
        self._profile_settings = profile_settings
        self._profiles: dict[str, Profile] = {}
        """The profiles as of the previous call of `take`, by ID."""
        self._log: RaftNode | None = None
        self._index = 0
        self._pending: set[str] = set()

    def take(self, log: RaftNode, known: Iterable[str]) -> Iterator[str]:
        """Return the IDs of the instances that were created, changed or deleted since the previous call.

        An ID counts as handled when the next one is requested, so an interrupted loop loses nothing.

        Args:
            known: The IDs for which the reader has data. If changes were missed, these and all others are returned.
        """
        view, changes = View(log.state), log.changes_since(self._index) if log is self._log else None
        keys = {key for change in changes or () for key in change.keys}
        if changes is None or any(table in self._shared_tables for table, _group, _name in keys):
            self._pending.update(known, view.raw_records(INSTANCES.name, ""))
            self._profiles = dict(view.all(PROFILES))
        for table, group, name in keys:
            if table in (INSTANCES.name, STATUS.name, SNAPSHOTS.name, BACKUPS.name):
                self._pending.add(group or name)
            elif table == PROFILES.name and self._update_profile(name, view.get(PROFILES, name)):
                self._pending.update(profile_users(view, name))
        self._log, self._index = log, view.state.index
        return self._drain()

    def _update_profile(self, id: str, new: Profile | None) -> bool:
        """Remember the new version of a profile, and return whether the change concerns the reader."""
        old, settings = self._profiles.pop(id, None), self._profile_settings
        if new is not None:
            self._profiles[id] = new
        return settings is None or old is None or new is None or settings(old) != settings(new)

    def _drain(self) -> Iterator[str]:
        for id in list(self._pending):
            yield id
            self._pending.discard(id)


class _LocalInstances:
    """The cache behind `local_instances`."""

    def __init__(self) -> None:
        self._changed = ChangedInstances(profile_settings=lambda _profile: None)
        self._records: dict[str, Instance] = {}

    def current(self, log: RaftNode) -> dict[str, Instance]:
        view = View(log.state)
        for id in self._changed.take(log, self._records):
            if (instance := view.get(INSTANCES, id)) and instance.member == log.identity.member:
                self._records[id] = instance
            else:
                self._records.pop(id, None)
        return dict(self._records)


_local_instances = _LocalInstances()


def local_instances(log: RaftNode) -> dict[str, Instance]:
    """Return the records of this member's instances in the latest database state, by ID in arbitrary order.

    Only changed records are read. With a scan, work that all members do at once would grow with members x instances.
    """
    return _local_instances.current(log)


def displayed_state(instance: Expanded, state: str) -> str:
    """Return the status that clients see for an instance in a power state."""
    return READY if state == RUNNING and instance.status.volatile.get(READY_KEY) == "true" else state
