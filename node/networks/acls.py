"""Validation and transaction functions for network ACLs, which all projects share like the networks that use them."""

import uuid
from collections.abc import Mapping, Sequence

import msgspec

from lxdnode.drivers.config import hostname, split_list, without_empty
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import acl
from lxdnode.node.cluster_resources import db as definition_db
from lxdnode.node.errors import Invalid
from lxdnode.node.networks.records import ACLS, NETWORKS, NOUN, Acl, Network
from lxdnode.node.store.tables import Tx, View


def create(tx: Tx, record: Acl) -> None:
    """Create an ACL. Raises Invalid or AlreadyExists."""
    id = str(uuid.uuid4())
    _register(tx, record.name, id)
    tx.put(ACLS, id, _validated(record))


def replace(tx: Tx, record: Acl) -> list[str]:
    """Replace the ACL with the name of `record`, and return the IDs of the networks that members must now update."""
    id, old = tx.get_by_name(ACLS, record.name)
    new = _validated(record)
    if new != old:
        tx.put(ACLS, id, new)
    if (new.ingress, new.egress) == (old.ingress, old.egress):
        return []
    networks = list(users(tx, record.name))
    for network in networks:
        definition_db.request_reapply(NOUN, tx, network)
    return networks


def rename(tx: Tx, name: str, new: str) -> None:
    """Rename an ACL that no network uses."""
    id, record = _unused(tx, name, "rename")
    _register(tx, new, id)
    tx.release_name(ACLS.kind, name)
    tx.put(ACLS, id, msgspec.structs.replace(record, name=new))


def delete(tx: Tx, name: str) -> None:
    """Delete an ACL that no network uses."""
    tx.delete(ACLS, _unused(tx, name, "delete")[0])
    tx.release_name(ACLS.kind, name)


def users(view: View, name: str) -> dict[str, Network]:
    """Return the networks that use an ACL, or would do so again if their pending update were rolled back, by ID."""
    return {
        id: network
        for id, network in view.all(NETWORKS)
        if network.phase != "deleting" and name in _names(network.config) + _names((network.replaced or network).config)
    }


def of_network(view: View, config: Mapping[str, str]) -> list[Acl]:
    """Return the ACLs that a network's configuration names.

    Raises:
        Invalid: One of them does not exist.
    """
    names = _names(config)
    if missing := [name for name in names if view.find(ACLS.kind, name) is None]:
        raise Invalid(
            with_remedy(f'Network ACL "{missing[0]}" does not exist', 'Create it with "lxc network acl create"')
        )
    return [view.get_by_name(ACLS, name)[1] for name in dict.fromkeys(names)]


def _names(config: Mapping[str, str]) -> list[str]:
    return split_list(config.get(acl.KEY, ""))


def _unused(view: View, name: str, action: str) -> tuple[str, Acl]:
    id, record = view.get_by_name(ACLS, name)
    if networks := sorted(network.name for network in users(view, name).values()):
        raise Invalid(
            with_remedy(
                f"Cannot {action} an ACL that is in use", f'Remove it from "{acl.KEY}" of {", ".join(networks)}'
            )
        )
    return id, record


def _register(tx: Tx, name: str, id: str) -> None:
    try:
        hostname(name)
    except ValueError as error:
        raise Invalid(str(error) if name else "Name is required") from None
    tx.register_name(ACLS.kind, name, id, "The network ACL already exists")


def _validated(record: Acl) -> Acl:
    """Return an ACL with normalized rules, or raise Invalid."""
    for key in record.config:
        if not key.startswith("user."):
            raise Invalid(f'Invalid config option "{key}": an ACL has only user.* keys')
    ingress, egress = _validated_rules("ingress", record.ingress), _validated_rules("egress", record.egress)
    return msgspec.structs.replace(record, config=without_empty(record.config), ingress=ingress, egress=egress)


def _validated_rules(direction: str, rules: Sequence[acl.Rule]) -> list[acl.Rule]:
    numbers: dict[acl.Rule, int] = {}
    for number, rule in enumerate(map(acl.normalize, rules)):
        try:
            acl.check(rule)
        except ValueError as error:
            raise Invalid(f"Invalid {direction} rule {number}: {error}") from None
        if numbers.setdefault(rule, number) != number:
            raise Invalid(f"Duplicate of {direction} rule {numbers[rule]}")
    return list(numbers)
