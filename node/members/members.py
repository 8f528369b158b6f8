"""Current role, reachability and status of the cluster members, as seen from this member."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import msgspec
import trio

from lxdnode.drivers.hardware import memory as host_memory
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.members.db import members
from lxdnode.node.records.members import Member, settings_of
from lxdnode.node.records.schema_version import required_release
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View
from lxdnode.node.version import VERSION
from lxdnode.raft.consensus.membership import VoterTraits, by_preference
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from lxdnode.raft.node import RaftNode

ONLINE, OFFLINE, BLOCKED, EVACUATED = "Online", "Offline", "Blocked", "Evacuated"
DATABASE_ROLES = DATABASE_LEADER, DATABASE, DATABASE_STANDBY = "database-leader", "database", "database-standby"
_REPORT_INTERVAL = 2.0
"""Seconds between readings of the available memory, which is sent with the heartbeats."""
_MEMORY_TOLERANCE = 1 / 256
"""Share of the total by which the available memory may change unreported. Each new report goes to all members."""
REACHABLE_WITHIN = 2.0
"""A member counts as reachable if its last heartbeat was within this many seconds."""


class Members:
    """Live state of the cluster members, derived from Raft heartbeats."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._settings = settings
        self._is_stopping = False
        self.lacks_lease = False
        """Whether this member has protected instances, and has failed to renew their lease for a few seconds."""
        self.own_failed_pools: tuple[str, ...] = ()
        """Names of the pools on which this member cannot run instances."""
        self.own_pool_space: dict[str, Space] = {}
        """The space of this member's local pools, by name."""
        self.own_pool_contents: dict[str, dict[str, int]] = {}
        """For each of this member's nearly full pools, the bytes by category. See `storage/pool_contents.py`."""
        self.own_replication_report: Callable[[], bytes] = bytes
        """Returns this member's encoded `failover.freshness.Report`."""
        self._sent_replication_report = b""

    async def send_reports(self, raft: RaftNode) -> None:
        """Keep the report that is sent with this member's heartbeats current, until cancelled."""
        reported = Memory()
        while True:
            memory = _read_memory()
            change = abs(memory.memory_available - reported.memory_available)
            if memory.memory_total != reported.memory_total or change > memory.memory_total * _MEMORY_TOLERANCE:
                reported = memory
            self._sent_replication_report = self.own_replication_report()
            raft.report(local_report(reported, self._own_flags(), self._sent_replication_report))
            await trio.sleep(_REPORT_INTERVAL)

    def announce_shutdown(self) -> None:
        """Tell the other members that this one is shutting down, so that the leader replaces it as a voter."""
        self._is_stopping = True
        self._store.log.report(local_report(None, self._own_flags(), self.own_replication_report()))

    def _own_flags(self) -> "_Flags":
        return _Flags(
            self._is_stopping, self.lacks_lease, self.own_failed_pools, self.own_pool_space, self.own_pool_contents
        )

    def failed_pools(self, member: int) -> tuple[str, ...]:
        """Return the names of the pools that a member last reported as failed."""
        if member == self._store.member:
            return self.own_failed_pools
        report = self._store.log.reports().get(member)
        return _flags_decoder.decode(report).failed_pools if report else ()

    def pool_space(self, member: int) -> Mapping[str, Space]:
        """Return the space that a member last reported for its local pools, by name. It is a few seconds old."""
        if member == self._store.member:
            return self.own_pool_space
        report = self._store.log.reports().get(member)
        return _flags_decoder.decode(report).pool_space if report else {}

    def pool_contents(self, member: int) -> Mapping[str, Mapping[str, int]]:
        """Return what takes the space in a member's nearly full pools, as last reported: bytes by pool and category."""
        if member == self._store.member:
            return self.own_pool_contents
        report = self._store.log.reports().get(member)
        return _flags_decoder.decode(report).pool_contents if report else {}

    def without_lease(self) -> set[int]:
        """Return the IDs of the members that report that they may not run protected instances, as with a full disk.

        These members have no failover lease, which is the time-limited permission to run such instances.
        """
        reports = self._store.log.reports().items()
        return {number for number, report in reports if report and _flags_decoder.decode(report).lacks_lease}

    def replication_report(self, member: int) -> bytes:
        """Return what a member last reported about the replicas of its instances, or b""."""
        if member == self._store.member:
            return self._sent_replication_report
        report = self._store.log.reports().get(member)
        return _replication_decoder.decode(report).replication if report else b""

    def role(self, member: Member) -> str:
        """Return a member's Raft role: leader, voter or spare."""
        if self._store.log.status().leader == member.number:
            return "leader"
        return "voter" if member.voter else "spare"

    def database_roles(self, member: Member) -> list[str]:
        """Return a member's Raft role in LXD's terms.

        Every member has the whole database and can be promoted. The stand-bys are the first `cluster.max_standby` of
        the reachable non-voters, in the order in which an additional voter would be chosen.
        """
        if (role := self.role(member)) != "spare":
            return [DATABASE_LEADER, DATABASE] if role == "leader" else [DATABASE]
        view, available = self._store.view(), self.reachable() - self.stopping()
        voters = [other.number for other in members(view) if other.voter]
        spares = [other.number for other in members(view) if other.phase == "member" and not other.voter]
        ordered = by_preference([number for number in spares if number in available], voters, voter_traits(view))
        return [DATABASE_STANDBY] if member.number in ordered[: self._settings.number("cluster.max_standby")] else []

    def stopping(self) -> set[int]:
        """Return the IDs of the members that have announced the shutdown of their host."""
        reports = self._store.log.reports().items()
        return {number for number, report in reports if report and _flags_decoder.decode(report).stopping}

    def reachable(self) -> set[int]:
        """Return the IDs of the members with a very recent heartbeat. Requests wait only for these members."""
        serving = {member.number for member in members(self._store.view())}
        ages = self._store.log.liveness()
        return {number for number, age in ages.items() if age < REACHABLE_WITHIN and number in serving}

    def failure_tolerance(self) -> int:
        """Return how many of the reachable voters can fail before quorum is lost."""
        raft_members = self._store.log.status().members
        return max(len(self.reachable() & set(raft_members.voters)) - raft_members.quorum, 0)

    def is_dispensable(self) -> bool:
        """Return whether the cluster keeps its quorum without this member.

        Only the voters that respond and are not shutting down count.
        """
        raft_members = self._store.log.status().members
        staying = self.reachable() - self.stopping() - {self._store.member}
        return len(staying.intersection(raft_members.voters)) >= raft_members.quorum

    def has_quorum(self) -> bool:
        """Return whether this member is in touch with a quorum."""
        return self._store.log.status().has_quorum

    def has_lost_quorum(self) -> bool:
        """Return whether this member reaches too few voters for a quorum. An election alone does not count."""
        return bool(self._store.log.status().missing)

    def memory(self) -> dict[int, "Memory"]:
        """Return the memory of the members that have reported it, by ID. It is a few seconds old at most."""
        reports = {
            number: _memory_decoder.decode(report) for number, report in self._store.log.reports().items() if report
        }
        return {number: memory for number, memory in reports.items() if memory.memory_total}

    def online(self) -> list[Member]:
        """Return the members that are online and not leaving, sorted by ID."""
        threshold = self._settings.number("cluster.offline_threshold")
        ages = self._store.log.liveness()
        serving = [member for member in members(self._store.view()) if member.phase == "member"]
        if self._store.exclusion_reason:  # The other members respond, but reject this one.
            return [member for member in serving if member.number == self._store.member]
        return [member for member in serving if ages.get(member.number, float("inf")) <= threshold]


def voter_traits(view: View) -> dict[int, VoterTraits]:
    """Return, by member ID, the properties of each member that matter when the leader chooses voters."""
    settings = {member.number: settings_of(view, member.number) for member in members(view)}
    return {number: VoterTraits(own.failure_domain, own.is_witness) for number, own in settings.items()}


@dataclass(frozen=True)
class MemberStatus:
    """A member's status and message in LXD's wording, and the seconds (`age`) since the leader last heard from it."""

    status: str
    message: str
    age: float


class DaemonVersion(msgspec.Struct, frozen=True):
    """The release and supported schema version of a member's daemon.

    This is sent with heartbeats, because a daemon that is too old for the cluster cannot update its own record.
    """

    version: str
    level: int


class Memory(msgspec.Struct, frozen=True):
    """The bytes of memory that a member's host has, and that it could give to new processes. 0 means unknown."""

    memory_total: int = 0
    memory_available: int = 0


class _Replication(msgspec.Struct, frozen=True):
    replication: bytes = b""


class _Flags(msgspec.Struct, frozen=True):
    stopping: bool = False
    lacks_lease: bool = False
    failed_pools: tuple[str, ...] = ()
    pool_space: dict[str, Space] = {}
    pool_contents: dict[str, dict[str, int]] = {}


_decoder = msgspec.msgpack.Decoder(DaemonVersion)
_flags_decoder = msgspec.msgpack.Decoder(_Flags)
_memory_decoder = msgspec.msgpack.Decoder(Memory)
_replication_decoder = msgspec.msgpack.Decoder(_Replication)


def _read_memory() -> Memory:
    return Memory(host_memory.usable(), host_memory.available())


def local_report(memory: Memory | None = None, flags: _Flags | None = None, replication: bytes = b"") -> bytes:
    """Return the report that this member sends with its heartbeats: version, memory, flags and replica status."""
    version = DaemonVersion(VERSION, SCHEMA_VERSION)
    parts = version, memory or _read_memory(), flags or _Flags(), _Replication(replication)
    return msgspec.msgpack.encode({key: value for part in parts for key, value in msgspec.structs.asdict(part).items()})


def daemon_version(member: Member, reports: Mapping[int, bytes]) -> DaemonVersion:
    """Return a member's daemon version from its latest heartbeat report, or else from its record."""
    report = reports.get(member.number)
    return _decoder.decode(report) if report else DaemonVersion(member.version, member.level)


def member_status(
    view: View, member: Member, version: DaemonVersion, ages: Mapping[int, float], threshold: float
) -> MemberStatus:
    """Return a member's status: offline, blocked (its daemon is too old for the cluster), evacuated or online.

    For a member that has never been heard from, the age counts from this daemon's start.
    """
    age = ages.get(member.number, float("inf"))
    if age > threshold:
        return MemberStatus(OFFLINE, f"No heartbeat since {format_duration(age)}", age)
    if version.level < view.state.level:
        return MemberStatus(
            BLOCKED, f"too old for this cluster: install {required_release(view, view.state.level)}", age
        )
    if settings_of(view, member.number).evacuated:
        return MemberStatus(EVACUATED, "Unavailable due to maintenance", age)
    return MemberStatus(ONLINE, "Fully operational", age)


def format_duration(seconds: float) -> str:
    """Format seconds as a Go duration, such as `25.3s`, `1m2.5s` or `1h0m5s`."""
    if seconds == float("inf"):
        return "it joined"
    hours, rest = divmod(round(seconds, 1), 3600)
    minutes, left = divmod(rest, 60)
    text = f"{left:.1f}".removesuffix(".0") + "s"
    if hours:
        return f"{hours:.0f}h{minutes:.0f}m{text}"
    return f"{minutes:.0f}m{text}" if minutes else text
