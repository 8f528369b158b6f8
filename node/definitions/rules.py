"""Transaction functions for the phases and per-member state of networks and storage pools."""

import uuid
from collections.abc import Callable, Collection, Mapping

import msgspec

from lxdnode.drivers.config import filled
from lxdnode.node.definitions.records import D, Noun, Part, Replaced
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.members.rules import members, name_of
from lxdnode.node.store.documents import Draft, View


def serving(view: View) -> list[int]:
    """Return the IDs of the active cluster members."""
    return [member.number for member in members(view)]


def concerned(view: View) -> list[int]:
    """Return the IDs of the members that must have every network and pool, including joining members."""
    return sorted(member.number for _id, member in view.all(MEMBERS) if member.phase != "removed")


def define(noun: Noun[D], draft: Draft, fresh: D, member: int, config: Mapping[str, str]) -> None:
    """Define a pending resource on one member, as `--target` does. `fresh` is stored if the resource is new."""
    for key in sorted(config):
        if (declared := noun.keys.find(key)) is None or not declared.member:
            raise NodeError(f"Config key '{key}' may not be used as node-specific key")
    id = draft.find(noun.kind, fresh.name)
    record = fresh if id is None else draft.get(noun.table, id)
    assert record is not None
    if record.phase != "defined":
        raise NodeError(noun.words.not_pending)
    if str(member) in record.parts:
        raise Invalid(noun.words.twice.format(member=name_of(draft, member)))
    id = id or _name(noun, draft, fresh.name)
    parts = {**record.parts, str(member): Part(config=filled(config))}
    draft.put(noun.table, id, msgspec.structs.replace(record, parts=parts))


def begin(noun: Noun[D], draft: Draft, fresh: D, me: int) -> str:
    """Begin creating a resource on all members, and return its ID.

    The resource is either new or already defined on every member. `fresh.config` may contain member-specific keys only
    if there is a single member.
    """
    present, config = serving(draft), filled(fresh.config)
    own = noun.keys.member_keys(config)
    if len(present) > 1 and own:
        raise NodeError(
            f"Config key '{min(own)}' is node-specific: define it for each member (--target MEMBER), then create it "
            "without these keys"
        )
    id = draft.find(noun.kind, fresh.name)
    parts = {str(number): Part() for number in concerned(draft)}
    if id is not None:
        parts |= _defined_parts(noun, draft, id)
    else:
        id = _name(noun, draft, fresh.name)
    if own:
        parts[str(me)] = Part(config=own)
    shared = {key: value for key, value in config.items() if key not in own}
    draft.put(noun.table, id, msgspec.structs.replace(fresh, config=shared, phase="creating", parts=parts))
    return id


def _defined_parts(noun: Noun[D], draft: Draft, id: str) -> dict[str, Part]:
    record = draft.get(noun.table, id)
    if record is None or record.phase != "defined":
        raise Invalid(noun.words.taken)
    missing = [name_of(draft, number) for number in serving(draft) if str(number) not in record.parts]
    if missing:
        raise NodeError(noun.words.missing.format(members=", ".join(missing)))
    return dict(record.parts)


def _name(noun: Noun[D], draft: Draft, name: str) -> str:
    id = str(uuid.uuid4())
    draft.name(noun.kind, name, id, noun.words.taken)
    return id


def report(noun: Noun[D], draft: Draft, id: str, member: int, part: Part) -> None:
    """Record a member's result for a resource.

    Does nothing if the resource is gone or the state is unchanged. A result for an older version is ignored, since
    another report will follow.
    """
    record = draft.get(noun.table, id)
    if record is None or part.seen != record.version or record.parts.get(str(member)) == part:
        return
    parts = {**record.parts, str(member): part}
    draft.put(noun.table, id, msgspec.structs.replace(record, parts=parts))


def finish(noun: Noun[D], draft: Draft, id: str, reachable: Collection[int]) -> dict[str, str]:
    """Finalize a creation or update, rolling it back if a member failed. Return the failure reasons by member name.

    Unreachable members and members that have not reported are ignored.
    """
    record = draft.get(noun.table, id)
    if record is None or not is_unfinished(record) or record.phase == "deleting":
        return {}
    failed = failures(record, draft, reachable)
    if not failed:
        draft.put(noun.table, id, msgspec.structs.replace(record, phase="created", replaced=None))
    elif record.replaced is None:
        condemn(noun, draft, id)
    else:
        draft.put(noun.table, id, _restored(record, record.replaced))
    return failed


def is_unfinished(record: D) -> bool:
    """Return whether a resource has a creation, update or deletion that is not finalized yet."""
    return record.phase in ("creating", "deleting") or record.replaced is not None


def _restored(record: D, before: Replaced) -> D:
    """Return a resource with its previous settings restored as a new version for members to apply."""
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


def failures(record: D, view: View, concerned: Collection[int]) -> dict[str, str]:
    """Return the reasons why the given members failed to apply a resource's latest version, by member name."""
    return {
        name_of(view, int(number)): part.reason
        for number, part in sorted(record.parts.items())
        if int(number) in concerned and part.seen == record.version and part.reason
    }


def is_reported(record: D, concerned: Collection[int]) -> bool:
    """Return whether all the given members have reported a result for a resource's latest version."""
    return all(record.part(number).seen == record.version for number in concerned)


def change(noun: Noun[D], draft: Draft, id: str, description: str, config: Mapping[str, str], acts: bool) -> None:
    """Replace a resource's description and cluster-wide configuration.

    Args:
        acts: Members must apply the change, and `finish` must be called afterwards.

    Raises:
        Invalid: The resource is not in the created state.
        Unavailable: Another update is in progress and may still be rolled back.
    """
    record = draft.get(noun.table, id)
    if record is None:
        raise NotFound
    if record.phase != "created":
        raise Invalid(f"Cannot update {noun.kind} {record.name} when not in created state")
    if record.replaced is not None:
        raise Unavailable(
            f"The {noun.kind} {record.name} is being updated by another request: try again when that has finished"
        )
    changed = msgspec.structs.replace(record, description=description, config=dict(config))
    if acts:
        own = {number: part.config for number, part in record.parts.items()}
        before = Replaced(description=record.description, config=record.config, own=own)
        changed = msgspec.structs.replace(changed, version=record.version + 1, replaced=before)
    if changed != record:
        draft.put(noun.table, id, changed)


def condemn(noun: Noun[D], draft: Draft, id: str) -> None:
    """Mark a resource for removal on every member, and free its name immediately.

    A resource that was only defined is deleted at once.
    """
    record = draft.get(noun.table, id)
    if record is None or record.phase == "deleting":
        return
    draft.unname(noun.kind, record.name)
    if record.phase == "defined":
        draft.delete(noun.table, id)
        return
    # Include members without recorded state: one may have stopped after creating the resource but before reporting it.
    parts = {str(number): record.part(number) for number in concerned(draft)}
    condemned = msgspec.structs.replace(record, phase="deleting", version=record.version + 1, parts=parts)
    draft.put(noun.table, id, condemned)


def forget(noun: Noun[D], draft: Draft, id: str, member: int | None) -> None:
    """Drop the state of a member that has removed a resource, and of members that left the cluster.

    The record is deleted when no member state remains.
    """
    record = draft.get(noun.table, id)
    if record is None or record.phase != "deleting":
        return
    left = {str(number) for number in concerned(draft) if number != member}
    parts = {number: part for number, part in record.parts.items() if number in left}
    if not parts:
        draft.delete(noun.table, id)
    elif parts != record.parts:
        draft.put(noun.table, id, msgspec.structs.replace(record, parts=parts))


def locations(record: D, view: View) -> list[str]:
    """Return the sorted names of the members on which a resource is defined."""
    known = [number for number in serving(view) if record.phase != "defined" or str(number) in record.parts]
    return sorted(name_of(view, number) for number in known)


def status(record: D) -> str:
    """Return a resource's API status: `Pending`, `Created`, or `Unknown` if it is errored or being deleted."""
    if record.phase in ("defined", "creating"):
        return "Pending"
    errored = any(part.state == "errored" for part in record.parts.values())
    return "Unknown" if errored or record.phase == "deleting" else "Created"


# Cluster membership changes


def shared(noun: Noun[D], view: View) -> dict[str, D]:
    """Return the resources that a joining member must have, by name."""
    return {record.name: record for _id, record in view.all(noun.table) if record.phase in ("creating", "created")}


def add_member(noun: Noun[D], draft: Draft, number: int, values: Callable[[str], Mapping[str, str]]) -> None:
    """Add a joining member's state to every resource. `values` returns its member-specific keys by resource name."""
    for id, record in list(draft.all(noun.table)):
        if record.phase in ("creating", "created"):
            config = filled(values(record.name))
            part = Part(config=noun.keys.member_keys(config))
            parts = {**record.parts, str(number): part}
            draft.put(noun.table, id, msgspec.structs.replace(record, parts=parts))


def remove_member(noun: Noun[D], draft: Draft, number: int) -> None:
    """Drop a removed member's state from every resource, and delete those that were waiting only for that member."""
    for id, record in list(draft.all(noun.table)):
        parts = {one: part for one, part in record.parts.items() if one != str(number)}
        if not parts and record.phase == "deleting":
            draft.delete(noun.table, id)
        elif parts != record.parts:
            draft.put(noun.table, id, msgspec.structs.replace(record, parts=parts))


def set_own(noun: Noun[D], draft: Draft, id: str, member: int, config: Mapping[str, str]) -> None:
    """Set the member-specific configuration of a resource for one member."""
    record = draft.get(noun.table, id)
    if record is not None and record.part(member).config != config:
        part = msgspec.structs.replace(record.part(member), config=dict(config))
        draft.put(noun.table, id, msgspec.structs.replace(record, parts={**record.parts, str(member): part}))
