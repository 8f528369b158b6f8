"""Database records of instances, snapshots and backups.

An instance's configuration and its runtime status are separate records. `expand` combines them with its profiles.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Generic, Literal, NamedTuple, TypeVar

from immutables import Map

from lxdnode.drivers.config import is_true, parse_integer
from lxdnode.drivers.devices.nic import guest_addresses
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS, with_implied
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux.idmap import IdMap, decode
from lxdnode.node.errors import NotFound, instance_busy
from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.networks import find_network, network_project
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.projects import qualify, split_qualified
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Record, Table, View, names_group
from lxdnode.raft.fsm.state import Key, State
from lxdnode.raft.node import RaftNode

K = TypeVar("K", bound=Hashable)
V = TypeVar("V", bound=Hashable)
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
        is_temporary: The instance was created by a restore test. Its member deletes it afterwards, so it never leaves
            that member.
        deletion: Why the instance is in the phase `deleting`.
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
    deletion: RecordedReason | None = None

    @property
    def qualified_name(self) -> str:
        """The instance's cluster-wide name: `PROJECT_NAME`, or just NAME in the default project.

        Use this name for everything on the host, and in the log.
        """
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
    """The active `snapshots.schedule` of an instance or volume, and the Unix time up to which it has been handled."""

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
        last_stage: ID of the staged files with which a refresh, rebuild or restore last replaced the instance's files,
            or "".
        needs: The `VmFeatures` that a member needs to take over the running or saved state of a virtual machine.
        refreshed_from: The `volatile.uuid` of the source of the last `lxc copy --refresh`, or "".
        logs_left_on: Name of the member that the instance has last left by a move or a failover, which does not take
            the logs along. It is "" if the instance has not run before such a change.
        logs_left_at: Unix timestamp of that change.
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
    refreshed_from: str = ""
    logs_left_on: str = ""
    logs_left_at: float = 0.0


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
        deletion: Why the snapshot is in the phase `deleting`.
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
    deletion: RecordedReason | None = None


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
    """Database record of a running instance's health check result, keyed by instance ID.

    No record exists while the instance is starting.

    Attributes:
        message: Why the instance has become unhealthy.
        since: Unix time.
    """

    status: str = STARTING
    message: str = ""
    since: float = 0.0


class Failure(Record, frozen=True):
    """Database record of why an instance has ended by itself or has not started, keyed by its ID.

    The record lasts until the instance is stopped, is started by anything but a restart or reboot, or has run for a
    minute.

    Attributes:
        reason: A clause such as "it has exited with status 3".
        is_crash: False for a clean exit, which is recorded only if a restart follows.
        is_failed_start: The instance was meant to run, and has not started.
        at: Unix time.
        restarts: Automatic restarts in a row, including a pending one.
        restarted_by: ID of the member that restarts or has restarted the instance, or 0 if the instance stays stopped.
    """

    reason: str = ""
    exit_status: int | None = None
    is_crash: bool = True
    at: float = 0.0
    restarts: int = 0
    restarted_by: int = 0
    is_failed_start: bool = False


class UpdateState(Record, frozen=True):
    """Database record of the image updates of an application container, keyed by its ID.

    Attributes:
        cursor: The progress of `updates.schedule`.
        error: Why the last update has failed, or "".
        kept: Digest of the image that the container had after the last update.
        rejected: Digest of an image that was rolled back, and that the schedule does not try again.
    """

    cursor: ScheduleCursor = ScheduleCursor()
    error: str = ""
    kept: str = ""
    rejected: str = ""


class AliasName(NamedTuple):
    """A DNS name in lower case and without the network's domain, with the ID of that network."""

    network: str
    name: str


class InstanceAliases(Record, frozen=True):
    """Database record of the DNS aliases of an instance that has any, keyed by its ID.

    Attributes:
        active: The aliases that the instance owns. Only these are published.
        inactive: The aliases that belonged to another instance when this one was restored.
        withheld: The aliases that a copy has through its profiles, but does not get because they belong to its
            original.
    """

    active: list[AliasName] = []
    inactive: list[AliasName] = []
    withheld: list[AliasName] = []


INSTANCE_ALIASES = Table("instance_aliases", InstanceAliases)
HEALTH = Table("instance_health", Health)
FAILURES = Table("instance_failures", Failure)
UPDATES = Table("instance_updates", UpdateState)
PLACEMENT_GROUPS = Table("placement_groups", PlacementGroup, "placement_group")
INSTANCES = Table("containers", Instance, KIND)
STATUS = Table("status", Status)
SNAPSHOTS = Table("snapshots", Snapshot)
BACKUPS = Table("backups", Backup)
OWN_TABLES = (INSTANCES.name, STATUS.name, SNAPSHOTS.name, BACKUPS.name, INSTANCE_ALIASES.name)
"""The tables that hold an instance's own records."""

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
        """The instance's cluster-wide name: `PROJECT_NAME`, or just NAME in the default project.

        Use this name for everything on the host, and in the log.
        """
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


RESERVED_NAME_BY_ID = "waiting-container"
"""Name index from an instance's ID to the new name that a rename or move has reserved for it."""


def instances_with_reservations(view: View) -> set[str]:
    """Return the IDs of the instances that have a name reservation."""
    return set(view.raw_records(NAMES.name, names_group(RESERVED_NAME_BY_ID)))


def find_qualified(view: View, qualified_name: str) -> str | None:
    """Return the ID of the instance whose name on the host is `qualified_name`, or None.

    That name is `PROJECT_NAME`, or just NAME in the default project. Volumes and processes are named in this way.
    """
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
    """Return an instance's devices, including those of its profiles. This is much faster than `expand`."""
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


def owners(keys: Iterable[Key]) -> set[str]:
    """Return the IDs of the instances that the database records with the given `keys` belong to."""
    return {group or name for table, group, name in keys if table in OWN_TABLES}


class InstanceIndex(Generic[K, V]):
    """An in-memory index over all instances, for queries and transactions that must not scan them.

    A lookup reads only the instances that differ from the view of the previous lookup. It may run in any thread. It
    does not make a transaction conflict with changes of other instances. Rejected: totals in the database, which every
    writer would have to keep correct, and on which concurrent transactions would conflict.

    Args:
        entries: Returns (key, value, amount) for each entry of the instance with an ID and a record. It may read only
            that instance's records in `OWN_TABLES`.
    """

    def __init__(self, entries: Callable[[View, str, Instance], Iterable[tuple[K, V, int]]]) -> None:
        self._entries = entries
        self._latest: tuple[State, Map[K, Map[V, int]]] = (State(), Map())
        """A state and its index. They are one attribute, so that threads see them together."""

    def get(self, view: View, key: K) -> Mapping[V, int]:
        """Return the total amount of each value that is indexed under `key`. Totals of zero are left out."""
        state, index = self._latest
        committed = view.at(view.state)
        index = self._updated(index, view.at(state), committed, view.state.changed_keys(state, OWN_TABLES))
        self._latest = (view.state.without_results(), index)
        return self._updated(index, committed, view, view.written_keys).get(key) or {}

    def _updated(self, index: Map[K, Map[V, int]], old: View, new: View, keys: Iterable[Key]) -> Map[K, Map[V, int]]:
        changes = defaultdict[K, Counter[V]](Counter)
        for id in owners(keys):
            for view, sign in ((old, -1), (new, 1)):
                instance = view.get(INSTANCES, id)
                if instance:
                    for key, value, amount in self._entries(view, id, instance):
                        changes[key][value] += sign * amount
        for key, amounts in changes.items():
            sums = index.get(key, Map())
            for value, amount in amounts.items():
                sums = _set_unless_empty(sums, value, sums.get(value, 0) + amount)
            index = _set_unless_empty(index, key, sums)
        return index


def _set_unless_empty(mapping: Map[K, V], key: K, value: V) -> Map[K, V]:
    if value:
        return mapping.set(key, value)
    return mapping.delete(key) if key in mapping else mapping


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
        self._log: RaftNode | None = None
        self._state = State()
        self._pending: set[str] = set()

    def take(self, log: RaftNode, known: Iterable[str]) -> Iterator[str]:
        """Return the IDs of the instances that were created, changed or deleted since the previous call.

        An ID counts as handled when the next one is requested, so an interrupted loop loses nothing.

        Args:
            known: The IDs for which the reader has data. A change that concerns all instances returns these too.
        """
        view = View(log.state)
        before = self._state if log is self._log else view.state
        keys = view.state.changed_keys(before, (*OWN_TABLES, PROFILES.name, *self._shared_tables))
        if log is not self._log or any(table in self._shared_tables for table, _group, _name in keys):
            self._pending.update(known, view.raw_records(INSTANCES.name, ""))
        self._pending.update(owners(keys))
        for table, _group, name in keys:
            if table == PROFILES.name and self._concerns_reader(view, name):
                self._pending.update(profile_users(view, name))
        self._log = log
        self._state = view.state.without_results()
        return self._drain()

    def _concerns_reader(self, view: View, profile_id: str) -> bool:
        old = View(self._state).get(PROFILES, profile_id)
        new = view.get(PROFILES, profile_id)
        settings = self._profile_settings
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
