"""Groups, the identity provider's groups that map to them, and the grants that follow from both.

An identity refers to its groups by their random IDs. The deletion of a group does not rewrite the identities in it,
because there may be thousands of them.
"""

import re
import uuid
from collections.abc import Hashable, Iterable
from dataclasses import replace

import msgspec

from lxdnode.node.auth.entities import entity_of
from lxdnode.node.auth.entitlements import ADMIN_ROLE, ENTITLEMENTS
from lxdnode.node.auth.grants import ADMIN, NOTHING, Entitlements, Grants, InstanceGrant
from lxdnode.node.errors import AlreadyExists, Invalid, not_found
from lxdnode.node.records.auth import GROUPS, PROVIDER_GROUPS, Group, GroupPermission, IdentityRecord, ProviderGroup
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State

_FOREIGN_NAME = re.compile(r"(?!\.{1,2}$)[^\x00-\x1f\x7f]{1,255}")


def create(tx: Tx, name: str, description: str, permissions: Iterable[GroupPermission]) -> str:
    """Create a group and return its ID. Raises Invalid or AlreadyExists for a bad name."""
    id = str(uuid.uuid4())
    _register_name(tx, name, id)
    tx.put(GROUPS, id, Group(name=name, description=description, permissions=sorted(set(permissions))))
    return id


def update(tx: Tx, name: str, description: str, permissions: Iterable[GroupPermission]) -> None:
    """Replace a group's description and permissions."""
    id, _old = tx.get_by_name(GROUPS, name)
    tx.put(GROUPS, id, Group(name=name, description=description, permissions=sorted(set(permissions))))


def rename(tx: Tx, name: str, new_name: str) -> None:
    """Rename a group, which keeps its members."""
    id, group = tx.get_by_name(GROUPS, name)
    _register_name(tx, new_name, id)
    tx.release_name(GROUPS.kind, name)
    tx.put(GROUPS, id, msgspec.structs.replace(group, name=new_name))


def delete(tx: Tx, name: str) -> None:
    """Delete a group, even if it has members."""
    tx.delete(GROUPS, tx.get_by_name(GROUPS, name)[0])
    tx.release_name(GROUPS.kind, name)


def _register_name(tx: Tx, name: str, id: str) -> None:
    if "/" in name or ":" in name:
        raise Invalid(f'Invalid group name "{name}": it must not contain a slash or a colon')
    tx.register_name(GROUPS.kind, name, id, f'Group "{name}" already exists')


def ids_of(view: View, names: Iterable[str]) -> list[str]:
    """Return the sorted IDs of the named groups, or raise NotFound."""
    return sorted(view.get_by_name(GROUPS, name)[0] for name in set(names))


def names_of(view: View, ids: Iterable[str]) -> list[str]:
    """Return the sorted names of the groups with these IDs, omitting those that have been deleted."""
    return sorted(group.name for id in ids if (group := view.get(GROUPS, id)))


def drop_orphaned_permissions(tx: Tx) -> None:
    """Remove the permissions on objects that a transaction deletes, and on instances that it moves to another project.

    A moved instance loses its permissions because the new project may lack the restrictions that made them safe.
    """
    gone = set()
    for table, _group, id in tx.written_keys:
        if table == INSTANCES.name and (old := tx.peek.get(INSTANCES, id)):
            new = tx.get(INSTANCES, id)
            if new is None or new.project != old.project:
                gone.add(id)
        elif table == PROJECTS.name and tx.get(PROJECTS, id) is None:
            gone.add(id)
    if gone:
        for id, group in list(tx.all(GROUPS)):
            kept = [permission for permission in group.permissions if permission.entity not in gone]
            if len(kept) < len(group.permissions):
                tx.put(GROUPS, id, msgspec.structs.replace(group, permissions=kept))


# The identity provider's groups.


def check_foreign_name(name: str) -> None:
    """Validate the name of an identity, or of a group of the identity provider.

    Such a name may contain slashes, as Keycloak's "/team/admins" does.
    """
    if not _FOREIGN_NAME.fullmatch(name):
        raise Invalid(f'Invalid name {name!r}: use 1 to 255 printable characters, other than "." and ".."')


def get_mapping(view: View, name: str) -> ProviderGroup:
    """Return the record of a provider's group, or raise NotFound."""
    if (mapping := view.get(PROVIDER_GROUPS, name)) is None:
        raise not_found("Identity provider group", name)
    return mapping


def create_mapping(tx: Tx, name: str, ids: list[str]) -> None:
    """Map a provider's group to the groups with these IDs. Raises Invalid or AlreadyExists for a bad name."""
    check_foreign_name(name)
    if tx.get(PROVIDER_GROUPS, name):
        raise AlreadyExists(f'Identity provider group "{name}" already exists')
    tx.put(PROVIDER_GROUPS, name, ProviderGroup(groups=ids))


def delete_mapping(tx: Tx, name: str) -> list[str]:
    """Delete the record of a provider's group, and return the IDs of the groups that it mapped to."""
    mapping = get_mapping(tx, name)
    tx.delete(PROVIDER_GROUPS, name)
    return mapping.groups


# Grants.


def effective_groups(view: View, identity: IdentityRecord) -> dict[str, Group]:
    """Return, by ID, the groups that an identity is in, directly or through the provider's groups."""
    ids = list(identity.groups)
    for name in identity.provider_groups:
        if mapping := view.get(PROVIDER_GROUPS, name):
            ids += mapping.groups
    return {id: group for id in ids if (group := view.get(GROUPS, id))}


def permission_grants(view: View, permissions: Iterable[GroupPermission]) -> Grants:
    """Combine a list of group permissions into the `Grants` against which requests are authorized."""
    on_server = NOTHING
    in_projects: dict[str, Entitlements] = {}
    on_instances: dict[str, InstanceGrant] = {}
    for permission in permissions:
        if (entity := entity_of(view, permission)) is None:
            continue
        actions = ENTITLEMENTS[permission.entity_type][permission.entitlement].actions
        if entity.instance:
            if earlier := on_instances.get(permission.entity):
                actions |= earlier.entitlements
            on_instances[permission.entity] = InstanceGrant(entity.project, entity.instance, actions)
        elif entity.project:
            in_projects[entity.project] = in_projects.get(entity.project, NOTHING) | actions
        elif permission.entitlement == ADMIN_ROLE:
            return ADMIN
        else:
            on_server |= actions
    return Grants(on_server, in_projects, on_instances)


class _GrantsCache:
    """The grants of memberships in the database snapshot last asked for. A request needs them several times."""

    def __init__(self) -> None:
        self._latest: tuple[State | None, dict[Hashable, Grants]] = (None, {})

    def get(self, state: State, identity: IdentityRecord) -> Grants:
        cached_state, known = self._latest  # One attribute, because transactions call this in worker threads.
        if cached_state is not state:
            known = {}
            self._latest = (state, known)
        key = (tuple(identity.groups), tuple(identity.provider_groups))
        if key not in known:
            view = View(state)
            groups = effective_groups(view, identity)
            permissions = (permission for group in groups.values() for permission in group.permissions)
            known[key] = replace(permission_grants(view, permissions), groups=frozenset(groups))
        return known[key]


_cache = _GrantsCache()


def grants_of(view: View, identity: IdentityRecord) -> Grants:
    """Return what the committed permissions of an identity's groups allow, even if the identity is blocked.

    A transaction that calls this conflicts with changes of the groups, but not with changes of the instances that the
    permissions name.
    """
    if isinstance(view, Tx):
        effective_groups(view, identity)  # Only to record the reads.
    return _cache.get(view.state, identity)
