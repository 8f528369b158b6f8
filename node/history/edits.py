"""Extract the configuration change from a committed transaction, and compute the update that reverts it.

The functions read the database without the decoding cache of `View.get`, so they can run in the history's thread.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

import msgspec

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.node.errors import Invalid, NotFound, PreconditionFailed
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.records.certificates import CERTIFICATES, METRICS_CERTIFICATES
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.instances import INSTANCES, PLACEMENT_GROUPS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.members import MEMBER_SETTINGS, MEMBERS, MemberSettings
from lxdnode.node.records.networks import ACLS, NETWORKS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROJECTS, UNEDITED_DEFAULT
from lxdnode.node.records.settings import SECRET_GROUP, SETTINGS
from lxdnode.node.records.storage import POOLS, VOLUMES
from lxdnode.node.settings.keys import SECRETS
from lxdnode.node.store.tables import DEFAULT_PROJECT, Table, View
from lxdnode.raft.fsm.transaction import Put, Transaction

Fields = dict[str, Any]
Key = tuple[str, str, str]
"""A record's table, group and name."""


@dataclass(frozen=True)
class _Kind:
    """A type of object whose updates can be reverted.

    Attributes:
        collection: The path of its URL between /1.0 and its name.
        fields: The fields of the record that a PUT sets under the same name.
    """

    table: Table[Any]
    noun: str
    collection: str
    fields: tuple[str, ...]


_COMMON = ("description", "config")
_KINDS = {
    kind.table.name: kind
    for kind in (
        _Kind(INSTANCES, "instance", "instances", (*_COMMON, "devices", "profiles", "ephemeral")),
        _Kind(PROFILES, "profile", "profiles", (*_COMMON, "devices")),
        _Kind(NETWORKS, "network", "networks", (*_COMMON, "parts")),
        _Kind(ACLS, "network ACL", "network-acls", (*_COMMON, "ingress", "egress")),
        _Kind(POOLS, "storage pool", "storage-pools", (*_COMMON, "parts")),
        _Kind(VOLUMES, "storage volume", "volumes/custom", _COMMON),
        _Kind(PLACEMENT_GROUPS, "placement group", "placement-groups", _COMMON),
        _Kind(PROJECTS, "project", "projects", _COMMON),
        _Kind(IMAGES, "image", "images", ("properties", "public", "auto_update", "expires_at")),
        _Kind(CERTIFICATES, "certificate", "certificates", ("name", "description", "restricted", "projects")),
        _Kind(METRICS_CERTIFICATES, "certificate", "certificates", ("name", "description", "restricted", "projects")),
        _Kind(MEMBER_SETTINGS, "cluster member", "cluster/members", (*_COMMON, "groups", "failure_domain", "roles")),
        _Kind(SETTINGS, "server configuration", "", ("value",)),
    )
}
_IDENTITY = ("name", "project", "member", "pool", "phase", "profiles", "architecture")
"""Fields whose change makes a transaction more than a configuration change, unless they are in `_Kind.fields`."""
_ONLY_UPDATES = "only configuration changes can be reverted"


@dataclass(frozen=True)
class Edit:
    """The change of one value, at a `path` of field names and map keys in a record. None stands for unset."""

    key: Key
    path: tuple[str, ...]
    before: Any
    after: Any

    @property
    def api_path(self) -> tuple[str, ...]:
        """The path of the value in the object's API representation."""
        if self.key[0] == SETTINGS.name:
            return ("config", self.key[2])
        return self.path[2:] if self.path[0] == "parts" else self.path

    @property
    def member(self) -> str:
        """The ID of the member to which the value is specific, or ""."""
        if self.key[0] == SETTINGS.name:
            return self.key[1].partition("member:")[2]
        return self.path[1] if self.path[0] == "parts" else ""


def edits_of(transaction: Transaction, before: Iterable[bytes | None]) -> list[Edit]:
    """Return the values that a transaction changed in the configuration of one object.

    Raises:
        Invalid: The transaction did something else. The message is the reason why it cannot be reverted.
    """
    for event in transaction.events:
        if not event.action.endswith("-updated") or event.action == "cluster-group-updated":
            raise Invalid(f"it is an event of type {event.action}, and {_ONLY_UPDATES}")
    edits: list[Edit] = []
    for write, old in zip(transaction.writes, before, strict=True):
        if write.table in _KINDS and (write.table, write.group) != (SETTINGS.name, SECRET_GROUP):
            edits += _edits(
                (write.table, write.group, write.name), old, write.value if isinstance(write, Put) else None
            )
    if not edits or transaction.author.startswith("member:"):
        raise Invalid(f"it records state, and {_ONLY_UPDATES}")
    if len({edit.key for edit in edits if edit.key[0] != SETTINGS.name}) > 1:
        raise Invalid("it changed several objects")
    if not transaction.is_update:
        raise Invalid(f"it is a step of other work, such as a rebuild, restore or move, and {_ONLY_UPDATES}")
    return edits


def _edits(key: Key, old_value: bytes | None, new_value: bytes | None) -> list[Edit]:
    kind, old, new = _KINDS[key[0]], _decode(key, old_value), _decode(key, new_value)
    if old is None or new is None:
        raise Invalid(f"it creates or deletes an object, and {_ONLY_UPDATES}")
    if kind.table is SETTINGS and key[2] in SECRETS:
        raise Invalid(f"{key[2]} is a secret")
    if old.get("kind", "custom") != "custom":
        raise Invalid("it is not the change of a custom volume")
    for field in _IDENTITY:
        if field not in kind.fields and old.get(field) != new.get(field):
            raise Invalid(f"it changes the {field} of the {kind.noun}, and {_ONLY_UPDATES}")
    edits = [edit for field in kind.fields for edit in _compare(key, (field,), old.get(field), new.get(field))]
    for edit in edits:
        if kind.table is INSTANCES and edit.path[0] == "config" and edit.path[-1].startswith("image."):
            raise Invalid(
                f"{edit.path[-1]} describes the instance's files, and reverting the key would not change the files. "
                "Restore a snapshot instead"
            )
        if edit.path[-1] == "size" and _can_only_grow(kind, new, edit):
            raise Invalid(f"the disk of the {kind.noun} was enlarged, and cannot shrink again")
    return [
        edit
        for edit in edits
        if (edit.path[0] != "parts" or edit.path[2:3] == ("config",)) and not edit.path[-1].startswith("volatile.")
    ]


def _can_only_grow(kind: _Kind, record: Fields, size: Edit) -> bool:
    """Return whether an edited size is that of a pool, a block volume or the root disk of a virtual machine."""
    if kind.table is INSTANCES:
        return record["type"] == VIRTUAL_MACHINE and is_root(_at(record, size.path[:-1]))
    return kind.table is POOLS or (kind.table is VOLUMES and record["content_type"] == "block")


def _compare(key: Key, path: tuple[str, ...], old: Any, new: Any) -> Iterator[Edit]:
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted(old.keys() | new.keys()):
            yield from _compare(key, (*path, name), old.get(name), new.get(name))
    elif old != new:
        yield Edit(key, path, old, new)


def _decode(key: Key, value: bytes | None) -> Fields | None:
    """Return the fields of a record, or the defaults of an object that exists without a record, or None."""
    table, _group, name = key
    record: Any = None
    if value is not None:
        record = msgspec.msgpack.decode(value, type=_KINDS[table].table.record)
    elif table == SETTINGS.name:
        record = {}
    elif table == MEMBER_SETTINGS.name:
        record = MemberSettings()
    elif (table, name) == (PROJECTS.name, DEFAULT_PROJECT):
        record = UNEDITED_DEFAULT
    fields: Fields | None = msgspec.to_builtins(record)
    return fields


def name_of(view: View, table: str, id: str) -> str | None:
    """Return the current name of an object in a table without groups, or None if it no longer exists."""
    if (table, id) == (PROJECTS.name, DEFAULT_PROJECT):
        return DEFAULT_PROJECT
    record = view.raw_record(table, "", id)
    fields = msgspec.msgpack.decode(record.value) if record else {}
    return None if fields.get("phase") == "removed" else fields.get("name")


def describe(view: View, key: Key, record: Mapping[str, Any]) -> str | None:
    """Return the type and name of the object that a record configures, such as `profile web`.

    Returns None if the record is not the configuration of an object.
    """
    table, group, id = key
    if table not in _KINDS:
        return None
    if table == SETTINGS.name:
        return _KINDS[table].noun
    name = name_of(view, MEMBERS.name, id) if table == MEMBER_SETTINGS.name else record.get("name")
    project = (group if table == IMAGES.name else record.get("project")) or DEFAULT_PROJECT
    return f"{_KINDS[table].noun} {name or id[:12]}" + ("" if project == DEFAULT_PROJECT else f" in project {project}")


def _current(view: View, key: Key) -> Fields:
    stored = view.raw_record(*key)
    record = _decode(key, stored.value if stored else None)
    if record is None or record.get("phase") == "deleting":
        raise NotFound(f"the {_KINDS[key[0]].noun} no longer exists")
    return record


def _existing_name(view: View, table: str, id: str, noun: str) -> str:
    if (name := name_of(view, table, id)) is None:
        raise NotFound(f"the previous configuration refers to a {noun} that no longer exists")
    return name


def current_url(view: View, edits: list[Edit]) -> str:
    """Return the URL at which the edited object is now, with `project` and `target` where they are needed.

    Raises:
        NotFound: The object no longer exists.
    """
    table, group, id = key = edits[0].key
    record, path = _current(view, key), _KINDS[table].collection.split("/")
    member, project = max(edit.member for edit in edits), record.get("project", DEFAULT_PROJECT)
    if table == SETTINGS.name:
        path = []
    elif table == MEMBER_SETTINGS.name:
        path.append(_existing_name(view, MEMBERS.name, id, "member"))
    elif table == VOLUMES.name:
        path = ["storage-pools", _existing_name(view, POOLS.name, group, "pool"), *path, record["name"]]
        member = str(record["member"])
    elif table == IMAGES.name:
        path, project = [*path, id], group or DEFAULT_PROJECT
    else:
        path.append(id if path == ["certificates"] else record["name"])
    query = {"project": project}
    if member:
        target = _existing_name(view, MEMBERS.name, member, "member")
        if sum(name_of(view, MEMBERS.name, id) is not None for id in view.raw_records(MEMBERS.name, "")) > 1:
            query["target"] = target
    return f"{url(*path)}?{urlencode(query)}"


def undo(view: View, edits: list[Edit], document: Fields) -> None:
    """Put the previous values back into `document`, the object's current API representation.

    Raises:
        PreconditionFailed: One of the values has changed again.
        NotFound: The object, or one that a previous value refers to, no longer exists.
    """
    for edit in edits:
        parent, (*parents, name) = _at(document, edit.api_path[:-1]), edit.api_path
        if parent is None or _at(_current(view, edit.key), edit.path) != edit.after:
            raise PreconditionFailed(f"{' '.join(edit.api_path)} has changed since. Revert the later change first")
        if edit.before is None:
            parent.pop(name, None)
        else:
            parent[name] = edit.before if parents else _api_value(view, name, edit.before, parent.get(name))


def _at(value: Any, path: Iterable[str]) -> Any:
    for name in path:
        value = value.get(name) if isinstance(value, dict) else None
    return value


def _api_value(view: View, field: str, stored: Any, current: Any) -> Any:
    """Convert the stored value of a field to the API's form. `current` is the field's present value in that form."""
    if field in (PROFILES.name, PROJECTS.name):
        return [_existing_name(view, field, id, field.removesuffix("s")) for id in stored]
    if field == "roles":  # The database roles are not stored.
        return [*(role for role in current if role.startswith("database")), *stored]
    return to_datetime(stored) if field == "expires_at" else stored
