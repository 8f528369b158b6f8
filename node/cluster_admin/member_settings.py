"""Validate and write the settings that administrators give to a cluster member."""

from collections.abc import Collection

import msgspec

from lxdnode.drivers.config import InvalidKey, without_empty
from lxdnode.node.cluster_admin import groups
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.members import db as member_db
from lxdnode.node.members.keys import MEMBER_KEYS
from lxdnode.node.members.members import DATABASE, DATABASE_ROLES
from lxdnode.node.records.members import DEFAULT_DOMAIN, WITNESS, Member, MemberSettings, settings_of
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.storage import POOLS
from lxdnode.node.store.tables import Tx, View


def assigned_roles(requested: Collection[str], database_roles: Collection[str]) -> tuple[str, ...]:
    """Return the roles to record for a member, given all roles in a request.

    Args:
        database_roles: The roles that the cluster has given to the member, which clients send back.

    Raises:
        Invalid: A role is unknown, or the request changes a database role.
    """
    for role in requested:
        if role in DATABASE_ROLES and role not in database_roles:
            raise Invalid(f'The "{role}" role cannot be added at this time: the cluster assigns it')
        if role in ("event-hub", "ovn-chassis"):
            raise Invalid(f'The "{role}" role is not supported: lxd-node has neither event hubs nor OVN')
        if role not in (*DATABASE_ROLES, WITNESS):
            raise Invalid(f'Invalid cluster role "{role}": only "{WITNESS}" can be assigned')
    if DATABASE in database_roles and DATABASE not in requested:
        raise Invalid(f'The "{DATABASE}" role cannot be dropped at this time: the cluster assigns it')
    return tuple(sorted(set(requested) - set(DATABASE_ROLES)))


def replace(tx: Tx, resources: ResourceManagers, member: Member, wanted: MemberSettings) -> None:
    """Replace the settings of a member.

    Raises:
        NodeError: The settings are invalid, or the member cannot start or stop being a witness.
    """
    member_db.check_clustered(tx)
    old = settings_of(tx, member.number)
    new = msgspec.structs.replace(
        wanted,
        config=without_empty(wanted.config),
        groups=tuple(sorted(set(wanted.groups))),
        failure_domain=wanted.failure_domain or DEFAULT_DOMAIN,
    )
    try:
        MEMBER_KEYS.validate(new.config)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    if not new.groups:
        raise Invalid("Cluster members need to belong to at least one group")
    for name in new.groups:
        groups.get(tx, name)
    if new.is_witness and not old.is_witness:
        _check_can_become_witness(tx, resources, member)
    if old.is_witness and not new.is_witness:
        _check_has_resources(tx, member)
    member_db.put_settings(tx, member, new)


def _check_can_become_witness(view: View, resources: ResourceManagers, member: Member) -> None:
    refusal = f'Cannot make "{member.name}" a witness'
    if member_db.hosts(view) == [member]:
        raise Invalid(f"{refusal}: no other member could run instances")
    try:
        for manager in resources:
            manager.check_removable(view, member.number)
    except NodeError as error:
        raise Invalid(f"{refusal}: {error}. Move or delete them first") from None


def _check_has_resources(view: View, member: Member) -> None:
    """Raise Invalid if a witness lacks a pool or network. Only a join can supply their member-specific keys."""
    records = [*(pool for _id, pool in view.all(POOLS)), *(network for _id, network in view.all(NETWORKS))]
    in_use = (record for record in records if record.phase in ("creating", "created"))
    if missing := sorted(record.name for record in in_use if str(member.number) not in record.parts):
        raise Invalid(
            f'Cannot remove the role "{WITNESS}" from "{member.name}": it lacks the pools or networks '
            f"{', '.join(missing)}. Remove the member from the cluster, and let it join again as an ordinary member"
        )
