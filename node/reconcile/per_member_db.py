"""Transaction functions for the phases and per-member state of networks and storage pools.

An update is stored with the previous configuration until all reachable members have applied it. Further updates are
refused meanwhile, because they would build on it.
"""

import uuid
from collections.abc import Callable, Collection, Mapping

import msgspec

from lxdnode.drivers.config import without_empty
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.members.db import check_not_witness, hosts, members, name_of
from lxdnode.node.records.members import MEMBERS, is_witness
from lxdnode.node.records.per_member import D, MemberState, PreviousConfig, ResourceType
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View


def active_member_ids(view: View) -> list[int]:
    """Return the IDs of the active cluster members, other than witnesses."""
    return [member.number for member in hosts(view)]


def applies_to(record: D, view: View, member: int) -> bool:
    """Return whether a member must have a network or pool. A witness keeps only what it had before it became one."""
    return str(member) in record.parts or not is_witness(view, member)


def participating_member_ids(view: View, record: D) -> list[int]:
    """Return the IDs of the members that must have a network or pool, including joining members."""
    present = (member.number for _id, member in view.all(MEMBERS) if member.phase != "removed")
    return sorted(number for number in present if applies_to(record, view, number))


def define(resource_type: ResourceType[D], tx: Tx, fresh: D, member: int, config: Mapping[str, str]) -> None:
    """Define a pending network or storage pool on one member, as `--target` does.

    Args:
        fresh: The record to store if no member has defined the resource yet.
        config: The member-specific configuration.
    """
    check_not_witness(tx, member)
    for key in sorted(config):
        if (declared := resource_type.keys.find(key)) is None or not declared.member:
            raise Invalid(f'Config key "{key}" may not be used as member-specific key')
    id = tx.find(resource_type.kind, fresh.name, fresh.name_scope)
    record = fresh if id is None else tx.get(resource_type.table, id)
    assert record is not None
    if record.phase != "defined":
        raise NodeError(resource_type.messages.not_pending)
    if str(member) in record.parts:
        raise Invalid(resource_type.messages.already_defined.format(member=name_of(tx, member)))
    id = id or _name(resource_type, tx, fresh)
    parts = {**record.parts, str(member): MemberState(config=without_empty(config))}
    tx.put(resource_type.table, id, msgspec.structs.replace(record, parts=parts))


def begin(resource_type: ResourceType[D], tx: Tx, fresh: D, local_member: int) -> str:
    """Begin creating a network or storage pool on all members, and return its ID.

    The resource is either new or already defined on every member. `fresh.config` may contain member-specific keys only
    if there is a single member.
    """
    present, config = active_member_ids(tx), without_empty(fresh.config)
    own = resource_type.keys.member_keys(config)
    if own and (len(present) > 1 or is_witness(tx, local_member)):
        raise Invalid(
            f"Config key '{min(own)}' is node-specific: define it for each member (--target MEMBER), then repeat this "
            "command without the node-specific keys"
        )
    id = tx.find(resource_type.kind, fresh.name, fresh.name_scope)
    parts = {str(number): MemberState() for number in participating_member_ids(tx, fresh)}
    if id is not None:
        parts |= _defined_parts(resource_type, tx, id)
    else:
        id = _name(resource_type, tx, fresh)
    if own:
        parts[str(local_member)] = MemberState(config=own)
    shared = {key: value for key, value in config.items() if key not in own}
    tx.put(resource_type.table, id, msgspec.structs.replace(fresh, config=shared, phase="creating", parts=parts))
    return id


def _defined_parts(resource_type: ResourceType[D], tx: Tx, id: str) -> dict[str, MemberState]:
    record = tx.get(resource_type.table, id)
    if record is None or record.phase != "defined":
        raise Invalid(resource_type.messages.already_exists)
    missing = [name_of(tx, number) for number in active_member_ids(tx) if str(number) not in record.parts]
    if missing:
        raise NodeError(resource_type.messages.not_defined_on_members.format(members=", ".join(missing)))
    return dict(record.parts)


def _name(resource_type: ResourceType[D], tx: Tx, record: D) -> str:
    id = str(uuid.uuid4())
    tx.register_name(
        resource_type.kind, record.name, id, resource_type.messages.already_exists, project=record.name_scope
    )
    return id


def report(resource_type: ResourceType[D], tx: Tx, id: str, member: int, part: MemberState) -> None:
    """Record whether a member succeeded in applying a network or storage pool.

    Does nothing if the resource is gone or the state is unchanged. A result for an older version is ignored, since
    another report will follow.
    """
    record = tx.get(resource_type.table, id)
    if record is None or part.seen != record.version or record.parts.get(str(member)) == part:
        return
    parts = {**record.parts, str(member): part}
    tx.put(resource_type.table, id, msgspec.structs.replace(record, parts=parts))


def finalize(resource_type: ResourceType[D], tx: Tx, id: str, reachable: Collection[int]) -> dict[str, str]:
    """Complete the creation or update of a network or storage pool, or roll it back if a member failed.

    Unreachable members and members that have not reported are ignored.

    Returns:
        The failure reasons by member name.
    """
    record = tx.get(resource_type.table, id)
    if record is None or not is_unfinished(record) or record.phase == "deleting":
        return {}
    failed = failures(record, tx, reachable)
    if not failed:
        tx.put(resource_type.table, id, msgspec.structs.replace(record, phase="created", replaced=None))
    elif record.replaced is None:
        tx.put(resource_type.table, id, resource_type.for_rollback(record))
        mark_deleting(resource_type, tx, id)
    else:
        tx.put(resource_type.table, id, _restored(record, record.replaced))
    return failed


def is_unfinished(record: D) -> bool:
    """Return whether a network or storage pool has a creation, update or deletion in progress."""
    return record.phase in ("creating", "deleting") or record.replaced is not None


def _restored(record: D, before: PreviousConfig) -> D:
    """Return a network or pool record with its previous settings, as a new version for members to apply."""
    parts = {
        number: msgspec.structs.replace(part, config=before.own.get(number, part.config))
        for number, part in record.parts.items()
    }
    return msgspec.structs.replace(
        record,
        description=before.description,
        config=before.config,
        parts=parts,
        version=record.version + 1,
        replaced=None,
    )


def failures(record: D, view: View, member_ids: Collection[int]) -> dict[str, str]:
    """Return, by member name, why the given members failed to apply a network's or pool's latest version."""
    return {
        name_of(view, int(number)): part.reason
        for number, part in sorted(record.parts.items())
        if int(number) in member_ids and part.seen == record.version and part.reason
    }


def is_reported(record: D, member_ids: Collection[int]) -> bool:
    """Return whether all the given members have reported a result for a network's or pool's last version."""
    return all(record.member_state(number).seen == record.version for number in member_ids)


def update(
    resource_type: ResourceType[D], tx: Tx, id: str, description: str, config: Mapping[str, str], needs_apply: bool
) -> None:
    """Replace the description and cluster-wide configuration of a network or storage pool.

    Args:
        needs_apply: Members must apply the change, and `finalize` must be called afterwards.

    Raises:
        Invalid: The resource is not in the created state.
        Unavailable: Another update is in progress and may still be rolled back.
    """
    record = tx.get(resource_type.table, id)
    if record is None:
        raise NotFound
    if record.phase != "created":
        raise Invalid(f"Cannot update {resource_type.kind} {record.name} when not in created state")
    if record.replaced is not None:
        raise _busy_error(resource_type, record)
    changed = msgspec.structs.replace(record, description=description, config=dict(config))
    if needs_apply:
        own = {number: part.config for number, part in record.parts.items()}
        before = PreviousConfig(description=record.description, config=record.config, own=own)
        changed = msgspec.structs.replace(changed, version=record.version + 1, replaced=before)
    if changed != record:
        tx.put(resource_type.table, id, changed)


def request_reapply(resource_type: ResourceType[D], tx: Tx, id: str) -> None:
    """Make all members apply a network or pool again, because another record that it depends on has changed.

    Raises:
        Unavailable: The resource is being created or updated, and the new version would abort that request.
    """
    record = tx.get(resource_type.table, id)
    if record is None or record.phase in ("defined", "deleting"):
        return
    if is_unfinished(record):
        raise _busy_error(resource_type, record)
    tx.put(resource_type.table, id, msgspec.structs.replace(record, version=record.version + 1))


def _busy_error(resource_type: ResourceType[D], record: D) -> Unavailable:
    return Unavailable(
        f"The {resource_type.kind} {record.name} is being updated by another request: try again when that has finished"
    )


def mark_deleting(resource_type: ResourceType[D], tx: Tx, id: str) -> None:
    """Mark a network or storage pool for removal on every member, and free its name immediately.

    A resource that was only defined is deleted at once.
    """
    record = tx.get(resource_type.table, id)
    if record is None or record.phase == "deleting":
        return
    tx.release_name(resource_type.kind, record.name, record.name_scope)
    if record.phase == "defined":
        tx.delete(resource_type.table, id)
        return
    # Include members without recorded state: one may have stopped after creating the resource but before reporting it.
    parts = {str(number): record.member_state(number) for number in participating_member_ids(tx, record)}
    deleting = msgspec.structs.replace(record, phase="deleting", version=record.version + 1, parts=parts)
    tx.put(resource_type.table, id, deleting)


def drop_member_state(resource_type: ResourceType[D], tx: Tx, id: str, member: int | None) -> None:
    """Record that a member has removed a network or storage pool that is being deleted.

    This drops the state of that member and of former members. The record is deleted when no member state remains.
    """
    record = tx.get(resource_type.table, id)
    if record is None or record.phase != "deleting":
        return
    left = {str(number) for number in participating_member_ids(tx, record) if number != member}
    parts = {number: part for number, part in record.parts.items() if number in left}
    if not parts:
        tx.delete(resource_type.table, id)
    elif parts != record.parts:
        tx.put(resource_type.table, id, msgspec.structs.replace(record, parts=parts))


def locations(record: D, view: View) -> list[str]:
    """Return the sorted names of the members on which a network or storage pool is defined."""
    having = (member.number for member in members(view) if applies_to(record, view, member.number))
    known = [number for number in having if record.phase != "defined" or str(number) in record.parts]
    return sorted(name_of(view, number) for number in known)


def status(record: D) -> str:
    """Return a network's or pool's API status: `Pending`, `Created`, or `Unknown` if errored or deleting."""
    if record.phase in ("defined", "creating"):
        return "Pending"
    errored = any(part.state == "errored" for part in record.parts.values())
    return "Unknown" if errored or record.phase == "deleting" else "Created"


# Cluster membership changes


def required_for_join(resource_type: ResourceType[D], view: View) -> dict[str, D]:
    """Return the default project's networks or the storage pools that a joining member must have, by name."""
    records = (record for _id, record in view.all(resource_type.table) if record.name_scope == DEFAULT_PROJECT)
    return {record.name: record for record in records if record.phase in ("creating", "created")}


def add_member(resource_type: ResourceType[D], tx: Tx, number: int, values: Callable[[str], Mapping[str, str]]) -> None:
    """Add a joining member's state to every network or every storage pool.

    Args:
        values: Returns the member-specific keys, given the name of a network or pool.
    """
    for id, record in list(tx.all(resource_type.table)):
        if record.phase in ("creating", "created"):
            config = without_empty(values(record.name)) if record.name_scope == DEFAULT_PROJECT else {}
            part = MemberState(config=resource_type.keys.member_keys(config))
            parts = {**record.parts, str(number): part}
            tx.put(resource_type.table, id, msgspec.structs.replace(record, parts=parts))


def remove_member(resource_type: ResourceType[D], tx: Tx, number: int) -> None:
    """Drop a removed member's state from every network or every storage pool.

    Records whose deletion was waiting only for that member are deleted.
    """
    for id, record in list(tx.all(resource_type.table)):
        parts = {member: part for member, part in record.parts.items() if member != str(number)}
        if not parts and record.phase == "deleting":
            tx.delete(resource_type.table, id)
        elif parts != record.parts:
            tx.put(resource_type.table, id, msgspec.structs.replace(record, parts=parts))


def set_member_config(resource_type: ResourceType[D], tx: Tx, id: str, member: int, config: Mapping[str, str]) -> None:
    """Set the member-specific configuration of a resource for one member."""
    record = tx.get(resource_type.table, id)
    if record is not None and record.member_state(member).config != config:
        if not applies_to(record, tx, member):
            check_not_witness(tx, member)
        part = msgspec.structs.replace(record.member_state(member), config=dict(config))
        tx.put(resource_type.table, id, msgspec.structs.replace(record, parts={**record.parts, str(member): part}))
