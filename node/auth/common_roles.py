"""The common roles, such as viewer or operator, each of which can be granted or revoked with a single request.

Only groups hold permissions, so each granted role is an ordinary group with that one permission. Such a group is
recognized by its description, and is deleted with the next change once it is unused. If someone edits the group, this
module leaves it alone from then on.
"""

import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

from lxdnode.node.auth import directory, entities, entitlements, groups, root_access, trust
from lxdnode.node.auth.entities import Entity
from lxdnode.node.auth.entitlements import ADMIN_ROLE, INSTANCE, PROJECT, SERVER
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.records.auth import GROUPS, PROVIDER_GROUPS, Group, GroupPermission, IdentityRecord, ProviderGroup
from lxdnode.node.settings.oidc import GROUPS_CLAIM
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View

ROLES = {
    (SERVER, ADMIN_ROLE): "Administrator",
    (SERVER, "viewer"): "Viewer of everything",
    (PROJECT, "operator"): "Operator of a project",
    (PROJECT, "viewer"): "Viewer of a project",
    (INSTANCE, "operator"): "Operator of one instance",
    (INSTANCE, "user"): "User of one instance",
}
"""The title of each role, by entity type and entitlement."""
_DESCRIPTION = "Holds a granted role"
"""Marks the groups of this module. It is stored, so it must not change."""


class Holder(NamedTuple):
    """Someone who can have roles, with the IDs of their groups.

    This is an identity or, if there is no `entry`, a group of the identity provider.
    """

    name: str
    groups: list[str]
    entry: directory.KnownIdentity | None = None


class Grant(NamedTuple):
    """A role that a user or a group of the identity provider has.

    `group` names the group that gives the role. It is "" if the role was granted directly, so that `revoke` can end it.
    """

    holder: Holder
    role: str
    entity: Entity
    group: str


def find_holder(view: View, identity: str, provider_group: str) -> Holder:
    """Look up who is to gain or lose a role: the identity METHOD/NAME_OR_ID, or a group of the identity provider.

    The provider's group need not be mapped to a local group yet.

    Raises:
        Invalid: Both or neither are given, or the name is invalid or ambiguous.
        NotFound: There is no such identity.
    """
    if bool(identity) == bool(provider_group):
        raise Invalid('A role needs either "identity" or "provider_group"')
    if identity:
        method, _, name = identity.partition("/")
        return _holder_of(directory.find(view, method, name))
    groups.check_foreign_name(provider_group)
    return Holder(provider_group, (view.get(PROVIDER_GROUPS, provider_group) or ProviderGroup()).groups)


def _holder_of(entry: directory.KnownIdentity) -> Holder:
    return Holder(entry.record.email or entry.name or entry.id[:12], entry.record.groups, entry)


def list_holders(view: View) -> Iterator[Holder]:
    """Yield everyone who can have roles: all identities, and the identity provider's groups that are mapped."""
    yield from map(_holder_of, directory.list_all(view))
    yield from (Holder(name, mapping.groups) for name, mapping in view.all(PROVIDER_GROUPS))


def list_grants(view: View) -> Iterator[Grant]:
    """Yield each role in `ROLES` that an identity, or a mapped group of the identity provider, has through a group."""
    for holder in list_holders(view):
        for group in filter(None, (view.get(GROUPS, id) for id in holder.groups)):
            for permission in group.permissions:
                if (permission.entity_type, permission.entitlement) in ROLES and (
                    entity := entities.entity_of(view, permission)
                ):
                    yield Grant(
                        holder, permission.entitlement, entity, "" if _holds_only(group, permission) else group.name
                    )


def describe(role: str, entity: Entity) -> str:
    """Return a phrase such as `viewer of project "web"`."""
    return f"{role} of {entity}"


def grant(tx: Tx, holder: Holder, role: str, entity: Entity) -> list[str]:
    """Grant a role, unless it is granted already, and return warnings about its effect.

    Raises:
        Invalid: The entity has no such role, or the holder is an unrestricted certificate.
        NotFound: The entity does not exist.
    """
    permission = _resolve(tx, role, entity)
    _delete_unused_groups(tx)
    id = min(_groups_for(tx, permission), default="") or _create_group(tx, permission, entity)
    if id not in holder.groups:
        _set_groups(tx, holder, {*holder.groups, id})
    warnings = [
        f'Project "{project}" {cause}, so this role can become root on the members. {remedy}'
        for project, cause, remedy in root_access.openings(tx, groups.permission_grants(tx, [permission]))
    ]
    if holder.entry is None and not value_of(tx, 0, GROUPS_CLAIM):
        warnings.append(f"Roles of the identity provider's groups have no effect until {GROUPS_CLAIM} is set")
    if holder.entry and holder.entry.record.blocked:
        warnings.append(f'The role has no effect until "{holder.name}" is unblocked')
    return warnings


def revoke(tx: Tx, holder: Holder, role: str, entity: Entity) -> list[str]:
    """Undo `grant`, and return a warning if the holder keeps that access in another way.

    Raises:
        Invalid: The entity has no such role.
        NotFound: The entity does not exist, or the role was not granted.
    """
    permission = _resolve(tx, role, entity)
    granting = _groups_for(tx, permission)
    if granting.isdisjoint(holder.groups):
        raise NotFound(
            f'"{holder.name}" was not granted {describe(role, entity)}. '
            'To find access that comes from a group, run "lxd-node auth list" or "lxd-node auth explain"'
        )
    _set_groups(tx, holder, set(holder.groups) - granting)
    _delete_unused_groups(tx)
    if holder.entry:
        left = trust.grants(tx, holder.entry.identity)
    else:
        left = groups.grants_of(tx, IdentityRecord(provider_groups=[holder.name]))
    if left and entitlements.has(left, entity.type, role, entity.project, permission.entity):
        return [
            f'"{holder.name}" still has this access in another way. To find out how, run "lxd-node auth list" or '
            '"lxd-node auth explain"'
        ]
    return []


def _resolve(view: View, role: str, entity: Entity) -> GroupPermission:
    if (entity.type, role) not in ROLES:
        known = ", ".join(f"{name} ({kind})" for kind, name in ROLES)
        raise Invalid(
            f'There is no role "{role}" of {entity}. The roles, and what each can be granted on, are: {known}'
        )
    return GroupPermission(entity_type=entity.type, entity=entity.find_id(view), entitlement=role)


def _holds_only(group: Group, permission: GroupPermission) -> bool:
    return group.description == _DESCRIPTION and group.permissions == [permission]


def _groups_for(view: View, permission: GroupPermission) -> set[str]:
    return {id for id, group in view.all(GROUPS) if _holds_only(group, permission)}


def _create_group(tx: Tx, permission: GroupPermission, entity: Entity) -> str:
    words = [*filter(None, entity)] or [SERVER]
    base = re.sub(r"[^A-Za-z0-9_.]", "-", "-".join([*words, permission.entitlement]))[:150]
    names = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2)))
    name = next(name for name in names if tx.find(GROUPS.kind, name) is None)
    return groups.create(tx, name, _DESCRIPTION, [permission])


def _set_groups(tx: Tx, holder: Holder, ids: set[str]) -> None:
    existing = sorted(id for id in ids if tx.get(GROUPS, id))
    if holder.entry:
        directory.update(tx, holder.entry, existing, blocked=holder.entry.record.blocked)
    elif existing:
        tx.put(PROVIDER_GROUPS, holder.name, ProviderGroup(groups=existing))
    else:
        groups.delete_mapping(tx, holder.name)


def _delete_unused_groups(tx: Tx) -> None:
    """Delete the groups of roles that have lost their last member, or their project or instance."""
    used = {id for holder in list_holders(tx) for id in holder.groups}
    for id, group in list(tx.all(GROUPS)):
        is_unused = not group.permissions or (len(group.permissions) == 1 and id not in used)
        if group.description == _DESCRIPTION and is_unused:
            groups.delete(tx, group.name)
