"""Database queries and transactions for cluster groups."""

from collections.abc import Collection

import msgspec

from lxdnode.drivers.config import split_list, without_empty
from lxdnode.drivers.errors import with_remedy
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, not_found
from lxdnode.node.members import db as member_db
from lxdnode.node.projects import restrictions
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.instance_keys import CLUSTER_GROUP
from lxdnode.node.records.instances import STATUS
from lxdnode.node.records.members import CLUSTER_GROUPS, DEFAULT_GROUP, ClusterGroup, Member, settings_of
from lxdnode.node.records.projects import PROJECTS, Project
from lxdnode.node.store.tables import Tx, View

_UNEDITED_DEFAULT = ClusterGroup(description="Default cluster group")


def url(name: str) -> str:
    """Return the API URL of a cluster group."""
    return lifecycle_events.url("cluster", "groups", name)


def names(view: View) -> list[str]:
    """Return the sorted names of all cluster groups."""
    member_db.check_clustered(view)
    return sorted({DEFAULT_GROUP, *view.raw_records(CLUSTER_GROUPS.name, "")})


def get(view: View, name: str) -> ClusterGroup:
    """Return the cluster group with this name, or raise NotFound."""
    member_db.check_clustered(view)
    group = view.get(CLUSTER_GROUPS, name)
    if group is None and name != DEFAULT_GROUP:
        raise not_found("Cluster group", name)
    return group or _UNEDITED_DEFAULT


def members_of(view: View, name: str) -> list[Member]:
    """Return the members of a cluster group, sorted by ID."""
    return [member for member in member_db.members(view) if name in settings_of(view, member.number).groups]


def create(tx: Tx, name: str, description: str, members: Collection[str]) -> None:
    """Create a cluster group with the named members."""
    _check_new_name(tx, name)
    _put(tx, name, description)
    _set_members(tx, name, members)
    tx.event("cluster-group-created", url(name))


def replace(tx: Tx, name: str, description: str, members: Collection[str]) -> None:
    """Replace the description and the members of a cluster group."""
    get(tx, name)
    _put(tx, name, description)
    _set_members(tx, name, members)
    tx.event("cluster-group-updated", url(name))


def rename(tx: Tx, name: str, new: str) -> None:
    """Rename a cluster group, also in the projects that are restricted to it and the instances that stay in it."""
    if name == DEFAULT_GROUP:
        raise Forbidden('The "default" group cannot be renamed')
    group = get(tx, name)
    _check_new_name(tx, new)
    tx.delete(CLUSTER_GROUPS, name)
    tx.put(CLUSTER_GROUPS, new, group)
    for member in members_of(tx, name):
        _set_groups(tx, member, {*settings_of(tx, member.number).groups, new} - {name})
    for id, project in list(tx.all(PROJECTS)):
        if name in _groups_of(project):
            value = ",".join(new if group == name else group for group in _groups_of(project))
            config = project.config | {restrictions.CLUSTER_GROUPS: value}
            tx.put(PROJECTS, id, msgspec.structs.replace(project, config=config))
    _replace_in_instances(tx, name, new)
    tx.event("cluster-group-renamed", url(new), old_name=name)


def delete(tx: Tx, name: str) -> None:
    """Delete a cluster group that has no members, and to which no project is restricted."""
    if name == DEFAULT_GROUP:
        raise Forbidden("The 'default' cluster group cannot be deleted")
    get(tx, name)
    if members := ", ".join(member.name for member in members_of(tx, name)):
        raise Invalid(with_remedy("Only empty cluster groups can be removed", f'"{name}" contains {members}'))
    if users := ", ".join(project.name for _id, project in tx.all(PROJECTS) if name in _groups_of(project)):
        raise Invalid(
            f'Cannot delete cluster group "{name}": it is in {restrictions.CLUSTER_GROUPS} of {users}. Remove the '
            "group from that project setting first"
        )
    tx.delete(CLUSTER_GROUPS, name)
    _replace_in_instances(tx, name, "")
    tx.event("cluster-group-deleted", url(name))


def record(tx: Tx, ids: Collection[str], group: str) -> None:
    """Record the cluster group that the instances with these IDs must stay in. An empty `group` clears it."""
    for id in ids:
        if status := tx.get(STATUS, id):
            volatile = without_empty(status.volatile | {CLUSTER_GROUP: group})
            tx.put(STATUS, id, msgspec.structs.replace(status, volatile=volatile))


def _replace_in_instances(tx: Tx, old: str, new: str) -> None:
    # Read through the transaction, this would conflict with every start or stop.
    record(tx, [id for id, status in tx.peek.all(STATUS) if status.volatile.get(CLUSTER_GROUP) == old], new)


def _groups_of(project: Project) -> list[str]:
    return split_list(project.config.get(restrictions.CLUSTER_GROUPS, ""))


def _check_new_name(view: View, name: str) -> None:
    if not name:
        raise Invalid("No name provided")
    if name in ("*", ".", "..") or len(name) > 200 or not name.isprintable() or set(name) & set("/ _,'\""):
        raise Invalid(
            f'Invalid cluster group name "{name}": it may not contain slashes, spaces, underscores, commas or quotes'
        )
    if name in names(view):
        raise AlreadyExists(f'Cluster group "{name}" already exists')


def _put(tx: Tx, name: str, description: str) -> None:
    tx.put(CLUSTER_GROUPS, name, ClusterGroup(description=description))


def _set_members(tx: Tx, name: str, members: Collection[str]) -> None:
    wanted = {member_db.resolve_target(tx, member) for member in members}
    for member in member_db.members(tx):
        others = set(settings_of(tx, member.number).groups) - {name}
        if not others and member.number not in wanted:
            raise Invalid(f'Cannot remove "{member.name}" from group "{name}": a member needs at least one group')
        _set_groups(tx, member, others | {name} if member.number in wanted else others)


def _set_groups(tx: Tx, member: Member, groups: Collection[str]) -> None:
    settings = msgspec.structs.replace(settings_of(tx, member.number), groups=tuple(sorted(groups)))
    member_db.put_settings(tx, member, settings)
