"""Placement groups, which keep a project's instances apart or together (doc/clustering.md, "Placement groups")."""

import uuid
from collections import Counter
from collections.abc import Collection, Iterator, Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, Key, Table, hostname, one_of, without_empty
from lxdnode.node.errors import Invalid
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.records.instance_keys import PLACEMENT_GROUP
from lxdnode.node.records.instances import (
    INSTANCES,
    PLACEMENT_GROUPS,
    PlacementGroup,
    expanded_value,
    profile_users,
)
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import get_project
from lxdnode.node.store.tables import Tx, View

EXTENSION = "instance_placement_groups"
PLACEMENT_GROUP_KEYS = Table(
    'Invalid placement group key "{key}": use policy, rigor or user.*',
    [
        Key("policy", one_of("spread", "compact"), extension=EXTENSION, doc="Keep the instances apart or together"),
        Key(
            "rigor",
            one_of("strict", "permissive"),
            extension=EXTENSION,
            doc="Whether an instance that would break the policy is refused",
        ),
        Key("user.*", extension=EXTENSION, doc="Free-form user data"),
    ],
    invalid='Invalid value for placement group key "{key}": {error}',
)


def create(tx: Tx, group: PlacementGroup) -> None:
    """Create a placement group. Raises Invalid, AlreadyExists, or NotFound for its project."""
    get_project(tx, group.project)
    id = str(uuid.uuid4())
    _register(tx, group.project, group.name, id)
    tx.put(PLACEMENT_GROUPS, id, _validated(group))


def replace(tx: Tx, group: PlacementGroup) -> None:
    """Replace the description and configuration of a placement group.

    Raises Invalid if the group's instances would break a new strict policy.
    """
    id, old = tx.get_by_name(PLACEMENT_GROUPS, group.name, group.project)
    new = _validated(group)
    is_new_rule = (new.is_strict, new.is_spread) != (old.is_strict, old.is_spread)
    if is_new_rule and new.is_strict and (problem := violation(tx, new)):
        raise Invalid(f"{problem}. Move the instances first, or set rigor=permissive")
    if new != old:
        tx.put(PLACEMENT_GROUPS, id, new)


def rename(tx: Tx, project: str, name: str, new: str) -> None:
    """Rename a placement group that no instance or profile uses."""
    id, group = _unused(tx, project, name, "rename")
    _register(tx, project, new, id)
    tx.release_name(PLACEMENT_GROUPS.kind, name, project)
    tx.put(PLACEMENT_GROUPS, id, msgspec.structs.replace(group, name=new))


def delete(tx: Tx, project: str, name: str) -> None:
    """Delete a placement group that no instance or profile uses."""
    tx.delete(PLACEMENT_GROUPS, _unused(tx, project, name, "delete")[0])
    tx.release_name(PLACEMENT_GROUPS.kind, name, project)


def find(view: View, project: str, config: Mapping[str, str]) -> PlacementGroup | None:
    """Return the placement group that an instance's expanded configuration names, or None."""
    name = config.get(PLACEMENT_GROUP)
    id = view.find(PLACEMENT_GROUPS.kind, name, project) if name else None
    return view.get(PLACEMENT_GROUPS, id) if id else None


def locations(view: View, group: PlacementGroup) -> dict[str, int]:
    """Return the ID of the member that each instance of a placement group is on, by instance ID."""
    instances = ((id, view.get(INSTANCES, id)) for id in _users(view, group, INSTANCES.kind))
    return {id: instance.member for id, instance in instances if instance and instance.phase != "deleting"}


def used_by(view: View, group: PlacementGroup) -> list[str]:
    """Return the URLs of the instances and profiles that use a placement group."""
    instances = filter(None, (view.get(INSTANCES, id) for id in _users(view, group, INSTANCES.kind)))
    profiles = filter(None, (view.get(PROFILES, id) for id in _users(view, group, PROFILES.kind)))
    urls = [url("instances", instance.name, project=group.project) for instance in instances]
    return sorted(urls + [url("profiles", profile.name, project=group.project) for profile in profiles])


def best_members(group: PlacementGroup, others: Counter[int], candidates: Collection[int]) -> list[int]:
    """Return the candidate members that best satisfy a placement group's policy of spreading or packing instances.

    The choice depends on how many of the group's other instances each member has.
    """
    choose = min if group.is_spread else max
    best = choose((others[number] for number in candidates), default=0)
    return [number for number in candidates if others[number] == best]


def refusal(group: PlacementGroup, others: Counter[int], member: int) -> str:
    """Return why a strict placement group allows no new instance on a member, or "" if it allows one.

    The text continues a sentence whose subject is the member.
    """
    if group.is_strict and group.is_spread and others[member]:
        return f'already has an instance of the strict placement group "{group.name}"'
    if group.is_strict and not group.is_spread and others[member] < max(others.values(), default=0):
        return f'does not have the other instances of the strict placement group "{group.name}"'
    return ""


def violation(view: View, group: PlacementGroup) -> str:
    """Describe how the instances of a placement group break its policy, or return "" if they do not."""
    counts = Counter(locations(view, group).values())
    subject = f'Placement group "{group.name}" of project "{group.project}"'
    if group.is_spread:
        crowded = sorted(name_of(view, member) for member, count in counts.items() if count > 1)
        place = " and ".join(crowded) if is_clustered(view) else "this server"
        return f"{subject} has several instances on {place}" if crowded else ""
    members = sorted(name_of(view, member) for member in counts)
    return f"{subject} is split across {' and '.join(members)}" if len(members) > 1 else ""


def update_memberships(tx: Tx) -> None:
    """Record the placement group of each instance and profile that a transaction writes.

    Raises:
        Invalid: A group does not exist, or is strict and cannot take an instance where it is.
    """
    instances = {id for table, _group, id in tx.written_keys if table == INSTANCES.name}
    for id in [id for table, _group, id in tx.written_keys if table == PROFILES.name]:
        old, new = (_named_by_profile(view, id) for view in (tx.peek, tx))
        if old != new:
            _change_group(tx, PROFILES.reference(id), old, new)
            instances.update(profile_users(tx, id))
    joined: dict[tuple[str, str], list[str]] = {}
    for id in sorted(instances):
        old, new = (_named_by_instance(view, id) for view in (tx.peek, tx.preview()))
        if old != new:
            _change_group(tx, INSTANCES.reference(id), old, new)
            if new and id not in tx.restored:
                joined.setdefault(new, []).append(id)
    if not tx.is_mandatory:
        for (project, name), ids in joined.items():
            _check_joined(tx, tx.get_by_name(PLACEMENT_GROUPS, name, project)[1], ids)


def _named_by_profile(view: View, id: str) -> tuple[str, str] | None:
    profile = view.get(PROFILES, id)
    return (profile.project, name) if profile and (name := profile.config.get(PLACEMENT_GROUP)) else None


def _named_by_instance(view: View, id: str) -> tuple[str, str] | None:
    instance = view.get(INSTANCES, id)
    return (instance.project, name) if instance and (name := expanded_value(view, instance, PLACEMENT_GROUP)) else None


def _change_group(tx: Tx, user: str, old: tuple[str, str] | None, new: tuple[str, str] | None) -> None:
    if old:
        tx.remove_reference(_reference(*old), user)
    if new:
        project, name = new
        if tx.find(PLACEMENT_GROUPS.kind, name, project) is None and not tx.is_mandatory:
            raise Invalid(
                f'Placement group "{name}" does not exist in project "{project}". '
                'Create it with "lxd-node placement-group create"'
            )
        tx.add_reference(_reference(project, name), user)


def _check_joined(tx: Tx, group: PlacementGroup, ids: list[str]) -> None:
    if not group.is_strict:
        return
    tx.users(_reference(group.project, group.name))  # Conflicts with a launch through another member.
    members = locations(tx.preview(), group)
    new = [members.pop(id) for id in ids if id in members]
    others = Counter(members.values())
    for member in new:
        if reason := refusal(group, others, member):
            if not is_clustered(tx.peek):
                raise Invalid(f"This server {reason}. Set rigor=permissive on the placement group")
            raise Invalid(
                f"Member {name_of(tx, member)} {reason}. Use another member, or set rigor=permissive on the placement "
                "group"
            )
        others[member] += 1


def _reference(project: str, name: str) -> str:
    # By name, because a recovered instance may name a group that is created again later.
    return PLACEMENT_GROUPS.reference(f"{project}/{name}")


def _users(view: View, group: PlacementGroup, wanted: str) -> Iterator[str]:
    users = (user.partition(":") for user in view.users(_reference(group.project, group.name)))
    return (id for kind, _, id in users if kind == wanted)


def _unused(view: View, project: str, name: str, action: str) -> tuple[str, PlacementGroup]:
    id, group = view.get_by_name(PLACEMENT_GROUPS, name, project)
    if users := used_by(view, group):
        raise Invalid(
            f'Cannot {action} a placement group that is in use. First unset "{PLACEMENT_GROUP}" of {users[0]}'
        )
    return id, group


def _register(tx: Tx, project: str, name: str, id: str) -> None:
    try:
        hostname(name)
    except ValueError as error:
        raise Invalid(f"Invalid placement group name: {error}") from None
    tx.register_name(PLACEMENT_GROUPS.kind, name, id, f'Placement group "{name}" already exists', project=project)


def _validated(group: PlacementGroup) -> PlacementGroup:
    config = without_empty(group.config)
    try:
        PLACEMENT_GROUP_KEYS.validate(config)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if not config.keys() >= {"policy", "rigor"}:
        raise Invalid("A placement group needs the keys policy (spread or compact) and rigor (strict or permissive)")
    return msgspec.structs.replace(group, config=config)
