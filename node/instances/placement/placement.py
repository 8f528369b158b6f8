"""Choose the cluster member for an instance, or explain why no member fits (doc/clustering.md, "Placement").

Everything is read from the database and from the reports that members send with their heartbeats, so a decision never
waits for another member.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import trio

from lxdnode.drivers.config import is_true, parse_integer, parse_size
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.images.architectures import runnable_on
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.qemu import features
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import Forbidden, Invalid, NodeError, not_found
from lxdnode.node.instances.placement import placement_groups
from lxdnode.node.members import db as member_db
from lxdnode.node.members.keys import MEMBER_KEYS, SCHEDULER
from lxdnode.node.members.members import Memory
from lxdnode.node.projects import restrictions
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import CLUSTER_GROUP, DEFAULT_VM_MEMORY, STACK
from lxdnode.node.records.instances import (
    INSTANCES,
    KIND,
    SNAPSHOTS,
    ChangedInstances,
    Config,
    Devices,
    Expanded,
    PlacementGroup,
    expanded_value,
)
from lxdnode.node.records.members import CLUSTER_GROUPS, DEFAULT_GROUP, VM_FEATURES, Member, settings_of
from lxdnode.node.settings.keys import VM_EMULATION
from lxdnode.node.settings.settings import value_of
from lxdnode.node.state import Node
from lxdnode.node.storage import disks
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

GROUP_PREFIX = "@"
EVACUATED = "is evacuated"
_LIMIT = "limits.memory"
_LOW_MEMORY = 0.1
"""A member with less than this share of its memory available is used only if all others are as short of it."""
_RESERVE_USED = 2
"""The result of `space_shortage` from which even a member with a replica is not preferred."""
_RECORD_TIME, _DOWNLOAD_TIME = 3.0, 120.0
"""Seconds for which a launch counts while its instance has no record, without and with a download."""


@dataclass(frozen=True)
class Workload:
    """What an instance needs from a member.

    Attributes:
        architecture: The CPU architecture, or "" if any will do.
        config: Expanded configuration.
        devices: Expanded devices.
        id: The instance's ID, or "" if it does not exist yet.
        needs: The host features that the instance needs (`Status.needs`), if its running or saved state moves with it.
    """

    project: str
    architecture: str = ""
    config: Config = field(default_factory=dict)
    devices: Devices = field(default_factory=dict)
    id: str = ""
    type: str = CONTAINER
    needs: tuple[str, ...] = ()

    @classmethod
    def of(cls, instance: Expanded) -> "Workload":
        """Return the needs of an existing instance."""
        architecture = instance.record.architecture
        return cls(instance.project, architecture, instance.config, instance.devices, instance.id, instance.type)

    @property
    def memory(self) -> str:
        """The value of `limits.memory`, or its default."""
        return self.config.get(_LIMIT) or _default_memory(self.type)


def with_target(config: Mapping[str, str], target: str) -> Config:
    """Return a configuration with `volatile.cluster.group` set for `?target=@GROUP`, or removed for `?target=NAME`."""
    if target.startswith(GROUP_PREFIX):
        return {**config, CLUSTER_GROUP: target.removeprefix(GROUP_PREFIX)}
    return {key: value for key, value in config.items() if key != CLUSTER_GROUP or not target}


def _default_memory(instance_type: str) -> str:
    return "" if instance_type == CONTAINER else DEFAULT_VM_MEMORY


class NoMemberFits(NodeError):
    """No member can take an instance. `reasons` holds the reason for each member that was considered, by name."""

    def __init__(self, reasons: Mapping[str, str]) -> None:
        details = "; ".join(f"{name} {reason}" for name, reason in reasons.items()) or "there is no other member"
        super().__init__(f"No suitable cluster member could be found: {details}")
        self.reasons = reasons


class Launches:
    """The new instances for which this member has chosen a member, but which have no database record yet.

    Placement counts them, so that simultaneous launches spread across the members.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pending: list[tuple[float, str, int, Workload]] = []
        """(deadline, instance name, member ID, workload) of each launch. Nothing reports a failed one."""

    def place(self, view: View, name: str, workload: Workload, group: str, *, downloads: bool) -> int:
        """Choose the member for a new instance as `choose_member` does, and remember the choice.

        Args:
            downloads: The instance is recorded only after its image has been downloaded.
        """
        self._prune(view)
        planned = [(number, other) for _deadline, _name, number, other in self._pending]
        number = choose_member(view, self._node, workload, group=group, planned=planned)
        deadline = trio.current_time() + (_DOWNLOAD_TIME if downloads else _RECORD_TIME)
        self._pending.append((deadline, name, number, workload))
        return number

    async def run(self, raft: RaftNode) -> None:
        """Stop counting each pending launch as soon as its instance is in the database, until cancelled.

        Checking only at the next launch would miss an instance that has been deleted by then.
        """
        async with raft.watch(INSTANCES.name) as changes:
            async for _ in changes:
                self._prune(self._node.store.view())

    def _prune(self, view: View) -> None:
        self._pending = [
            (deadline, name, number, workload)
            for deadline, name, number, workload in self._pending
            if deadline > trio.current_time() and view.find(KIND, name, workload.project) is None
        ]


class _Usage:
    """Totals of the recorded instances, which are updated from the changed ones so that a choice scans nothing.

    Attributes:
        counts: Number of instances and snapshots, by member ID.
        limits: Number of instances, by member ID and `limits.memory`.
    """

    def __init__(self) -> None:
        self.counts = Counter[int]()
        self.limits = Counter[tuple[int, str]]()
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.config.get("limits.memory"))
        self._counted: dict[str, tuple[int, str, int]] = {}
        """(member ID, `limits.memory`, number of snapshots) by instance ID."""

    def update(self, log: RaftNode) -> None:
        """Bring the totals up to the latest database state."""
        view = View(log.state)
        for id in self._changed.take(log, self._counted):
            if id in self._counted:
                self._add(-1, *self._counted.pop(id))
            if instance := view.get(INSTANCES, id):
                snapshots = len(view.raw_records(SNAPSHOTS.name, id))
                limit = expanded_value(view, instance, _LIMIT) or _default_memory(instance.type)
                self._counted[id] = instance.member, limit, snapshots
                self._add(1, *self._counted[id])

    def _add(self, sign: int, member: int, limit: str, snapshots: int) -> None:
        self.counts[member] += sign * (1 + snapshots)
        self.limits[member, limit] += sign


_usage = _Usage()


def choose_member(
    view: View,
    node: Node,
    workload: Workload,
    *,
    group: str = "",
    exclude: Collection[int] = (),
    among: Collection[int] | None = None,
    planned: Iterable[tuple[int, Workload]] = (),
    preferred: Collection[int] = (),
    needs_memory: bool = True,
    companions: Sequence[Workload] = (),
) -> int:
    """Return the ID of the best member for an instance.

    Reachable members come before those that merely count as online, then those that its placement group prefers, then
    those that hold its volumes on a shared pool. A strict placement group rules members out only for a new instance.
    Members whose pool lacks room for the root disk come last, and before them those that are short of memory. An
    instance with `limits.memory` then goes where the limits of the other instances leave the most memory. The remaining
    tie is broken by the number of instances and snapshots. A new instance of a stack goes to that stack's member.

    Args:
        group: Consider only the members of this cluster group, instead of those of `volatile.cluster.group`.
        exclude: IDs of members not to consider.
        among: IDs of the only members to consider.
        planned: Instances that have been assigned to a member ID, but are not yet recorded there.
        preferred: IDs of the members that have a replica. They come first among those that the placement group leaves.
        needs_memory: Reject members with less available memory than `limits.memory`, instead of ranking them last.
        companions: The instances that go to the same member. It must suit them too, and have the memory for all.

    Raises:
        NoMemberFits: No member can take the instance.
        NotFound: The group does not exist.
        Forbidden: The project may not use the group.
    """
    if group:
        _check_group(view, workload.project, group)
        retargeted = (
            replace(moving, config=with_target(moving.config, GROUP_PREFIX + group))
            for moving in (workload, *companions)
        )
        workload, *companions = retargeted
    online = {member.number for member in node.members.online()} or {node.member}
    memory = node.members.memory()
    planned = list(planned)
    placement_group = placement_groups.find(view, workload.project, workload.config)
    peers = _peers(view, placement_group, workload, planned) if placement_group else Counter[int]()
    stack_member = None if workload.id else _member_of_stack(view, workload, planned)
    reasons, candidates = {}, []
    for member in member_db.members(view):
        number = member.number
        if number in exclude or (among is not None and number not in among):
            continue
        not_scheduled = unscheduled(view, number, group) if group else unscheduled_for(view, number, workload)
        reason = (
            ("" if stack_member in (None, number) else f'does not have the stack "{workload.config[STACK]}"')
            or _unsuitable_for_any(view, member, [workload, *companions])
            # An administrator may have put the stack on a member with `scheduler.instance=manual`.
            or ("" if number == stack_member and not group else not_scheduled)
            or ("" if number in online else "is offline" if member.phase == "member" else "is joining or leaving")
            or (_lacks_memory([workload, *companions], memory.get(number)) if needs_memory else "")
            or (placement_groups.refusal(placement_group, peers, number) if placement_group and not workload.id else "")
        )
        if reason:
            reasons[member.name] = reason
        else:
            candidates.append(number)
    if not candidates:
        raise NoMemberFits(reasons)
    candidates = sorted(node.members.reachable().intersection(candidates)) or candidates
    if placement_group:
        candidates = placement_groups.best_members(placement_group, peers, candidates)
    shortages = {number: space_shortage(workload.devices, node.members.pool_space(number)) for number in preferred}
    candidates = [number for number in candidates if shortages.get(number, _RESERVE_USED) < _RESERVE_USED] or candidates
    return candidates[0] if len(candidates) == 1 else _least_loaded(view, node, workload, candidates, planned)


def _member_of_stack(view: View, workload: Workload, planned: list[tuple[int, Workload]]) -> int | None:
    """Return the ID of the member that has a new instance's stack, or is about to get its first instance, or None."""
    if not (stack := workload.config.get(STACK)):
        return None
    same_project = ((number, other) for number, other in planned if other.project == workload.project)
    launched = (number for number, other in same_project if other.config.get(STACK) == stack)
    return stacks.member_of(view, workload.project, stack) or next(launched, None)


def _peers(view: View, group: PlacementGroup, workload: Workload, planned: list[tuple[int, Workload]]) -> Counter[int]:
    """Count the other instances of a placement group by member ID, as they will be after the planned changes."""
    locations = placement_groups.locations(view, group)
    for index, (number, other) in enumerate(planned):
        if placement_groups.find(view, other.project, other.config) == group:
            locations[other.id or str(index)] = number
    return Counter(number for id, number in locations.items() if id != workload.id)


def resolve_target(
    view: View,
    node: Node,
    workload: Workload,
    target: str,
    exclude: Collection[int] = (),
    companions: Sequence[Workload] = (),
) -> int:
    """Return the ID of the member that `?target=NAME` names, or of the best one for `?target=@GROUP`.

    A member that is named is used regardless of its memory, its `scheduler.instance` and `volatile.cluster.group`.

    Args:
        exclude: IDs of members not to choose from a group.
        companions: As for `choose_member`.

    Raises:
        NodeError: The member or group does not exist, or cannot take the instance.
    """
    if target.startswith(GROUP_PREFIX):
        group = target.removeprefix(GROUP_PREFIX)
        return choose_member(view, node, workload, group=group, exclude=exclude, companions=companions)
    number = check_target(view, workload.project, member_db.resolve_target(view, target))
    workloads = [replace(moving, config=with_target(moving.config, target)) for moving in (workload, *companions)]
    if reason := _unsuitable_for_any(view, member_db.get_by_name(view, target), workloads):
        raise Invalid(f"Cannot move the instance: {target} {reason}")
    return number


def is_in_target(view: View, number: int, target: str) -> bool:
    """Return whether `?target=` names the member with ID `number`, or one of its cluster groups."""
    groups = (GROUP_PREFIX + group for group in settings_of(view, number).groups)
    return target == member_db.name_of(view, number) or target in groups


def check_target(view: View, project: str, number: int) -> int:
    """Check that a project may put instances on the member with ID `number`, and return that ID.

    Raises:
        Invalid: The member is a witness.
        Forbidden: The member is evacuated, or outside the project's cluster groups.
    """
    member_db.check_not_witness(view, number)
    member_db.check_not_evacuated(view, number)
    check_project(view, project, number)
    return number


def check_project(view: View, project: str, number: int) -> None:
    """Raise Forbidden if the member with ID `number` is outside a project's cluster groups."""
    if reason := restrictions.outside_groups(view, project, number):
        raise Forbidden(f"Project isn't allowed to use this cluster member: {member_db.name_of(view, number)} {reason}")


def accepts(view: View, project: str, number: int) -> bool:
    """Return whether a project may put instances on the member with ID `number`."""
    return not _closed(view, project, number)


def _check_group(view: View, project: str, group: str) -> None:
    if group != DEFAULT_GROUP and view.get(CLUSTER_GROUPS, group) is None:
        raise not_found("Cluster group", group)
    if (allowed := restrictions.allowed_cluster_groups(view, project)) and group not in allowed:
        raise Forbidden(
            f'Project isn\'t allowed to use this cluster group: {restrictions.CLUSTER_GROUPS} is "{",".join(allowed)}"'
        )


def _cluster_group(view: View, workload: Workload) -> str:
    """Return the cluster group that an instance stays in, or "". One from another cluster may not exist here."""
    group = workload.config.get(CLUSTER_GROUP, "")
    return group if group == DEFAULT_GROUP or view.get(CLUSTER_GROUPS, group) else ""


def _may_target(view: View, project: str, group: str) -> bool:
    """Return whether a recorded group opens its members with `scheduler.instance=group`. Any editor can set the key."""
    try:
        restrictions.check_action(view, project, restrictions.TARGET)
    except Forbidden:
        return group in (restrictions.allowed_cluster_groups(view, project) or ())
    return True


# Each of the following returns why a member does not fit, as the rest of a sentence about it, or "" if it does.


def _closed(view: View, project: str, number: int) -> str:
    settings = settings_of(view, number)
    if settings.is_witness:
        return "is a witness"
    return EVACUATED if settings.evacuated else restrictions.outside_groups(view, project, number)


def unsuitable(view: View, member: Member, workload: Workload) -> str:
    """Return why a member cannot run an instance, whatever its load and `scheduler.instance`, or "" if it can."""
    if reason := _closed(view, workload.project, member.number):
        return reason
    group = _cluster_group(view, workload)
    if group and group not in settings_of(view, member.number).groups:
        return f'is not in the group "{group}"' + (f" ({CLUSTER_GROUP})" if workload.id else "")
    if workload.architecture and member.architecture and workload.architecture not in runnable_on(member.architecture):
        return f"is {member.architecture} and cannot run the architecture {workload.architecture}"
    if workload.type != CONTAINER and (reason := lacks_hypervisor(view, member.number, member.hypervisor)):
        return reason
    offered = view.get(VM_FEATURES, str(member.number)) if workload.needs else None
    if offered and (reason := features.obstacle(workload.needs, offered.names)):
        return reason
    for disk in disks.resolve(view, workload.project, member.number, workload.devices):
        if disk.namesakes and not disk.volume:
            names = ", ".join(member_db.name_of(view, number) for number in sorted(disk.namesakes))
            return (
                f'does not have the attached volume "{disk.name}" of pool "{disk.pool}", which is on {names} '
                "(detach it, or copy it first)"
            )
    return ""


def _unsuitable_for_any(view: View, member: Member, workloads: Iterable[Workload]) -> str:
    return next(filter(None, (unsuitable(view, member, workload) for workload in workloads)), "")


def lacks_hypervisor(view: View, number: int, hypervisor: str) -> str:
    """Return why a member with the given `Member.hypervisor` cannot run virtual machines, or "" if it can."""
    if not hypervisor:
        return "has no QEMU (on x86_64, install qemu-system-x86, qemu-utils and ovmf, and restart lxd-node)"
    if hypervisor != "kvm" and not is_true(value_of(view, number, VM_EMULATION)):
        return f"has no usable /dev/kvm (enable virtualization, or set {VM_EMULATION}=true for slow emulation)"
    return ""


def unscheduled(view: View, number: int, group: str = "") -> str:
    """Return why automatic placement skips a member, optionally within a cluster group, or "" if it does not."""
    settings = settings_of(view, number)
    if group and group not in settings.groups:
        return f'is not in the group "{group}"'
    mode = MEMBER_KEYS.value(settings.config, SCHEDULER)
    return f"has {SCHEDULER}={mode}" if mode == "manual" or (mode == "group" and not group) else ""


def unscheduled_for(view: View, number: int, workload: Workload) -> str:
    """Return why automatic placement skips a member for an instance, or "" if it does not.

    This takes the instance's cluster group into account.
    """
    group = _cluster_group(view, workload)
    return unscheduled(view, number, group if group and _may_target(view, workload.project, group) else "")


def _lacks_memory(workloads: Sequence[Workload], memory: Memory | None) -> str:
    limits = [workload.memory for workload in workloads if workload.memory]
    if memory is None or sum(_limit_bytes(limit, memory) for limit in limits) <= memory.memory_available:
        return ""
    return f"has {memory.memory_available >> 20}MiB of memory available, but {_LIMIT} is {' + '.join(limits)}"


def _least_loaded(
    view: View, node: Node, workload: Workload, candidates: list[int], planned: Iterable[tuple[int, Workload]]
) -> int:
    """Return the ID of the candidate that ranks first, as described in `choose_member`."""
    _usage.update(node.log)
    memory, planned = node.members.memory(), list(planned)
    limits = _usage.limits + Counter((number, other.memory) for number, other in planned)
    counts = _usage.counts + Counter(number for number, _other in planned)
    uncommitted = Counter[int]()
    # A member whose first report has not arrived yet could not be compared.
    if workload.memory and memory.keys() >= set(candidates):
        uncommitted.update({number: memory[number].memory_total for number in candidates})
        for (number, limit), count in limits.items():
            if number in uncommitted:
                uncommitted[number] -= count * _limit_bytes(limit, memory[number])

    attached = disks.resolve(view, workload.project, node.member, workload.devices)
    volumes = Counter(number for disk in attached for number in disk.namesakes)

    def rank(number: int) -> tuple[int, ...]:
        own = memory.get(number)
        is_low = own is not None and own.memory_available < own.memory_total * _LOW_MEMORY
        # Equal servers differ by a few megabytes, which must not outweigh the number of instances.
        room = round(uncommitted[number] / 2**26)
        shortage = space_shortage(workload.devices, node.members.pool_space(number))
        lacks_memory = bool(_lacks_memory([workload], own))
        return -volumes[number], shortage, lacks_memory, is_low, -room, counts[number], number

    return min(candidates, key=rank)


def space_shortage(devices: Devices, spaces: Mapping[str, Space]) -> int:
    """Rate how short of space a member is for the root disk in `devices`. `spaces` has its pools by name.

    Returns:
        0 if the disk's `size` fits beside the pool's reserve or the space is unknown, 1 if only a smaller disk would,
        2 if the reserve is in use, and 3 if the pool is full.
    """
    root = next(filter(is_root, devices.values()), {})
    if (space := spaces.get(root.get("pool", ""))) is None:
        return 0
    try:
        size = parse_size(root.get("size", ""))
    except ValueError:  # Validation reports that.
        size = 0
    return (space.room <= size) + (space.room <= 0) + space.is_full


def _limit_bytes(limit: str, memory: Memory) -> int:
    """Convert `limits.memory` to bytes on a member. It is 0 if unset or invalid, which validation reports."""
    try:
        return memory.memory_total * parse_integer(limit[:-1]) // 100 if limit.endswith("%") else parse_size(limit)
    except ValueError:
        return 0
