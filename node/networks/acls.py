"""Validation and transaction functions for network ACLs, which belong to the same projects as networks."""

import uuid
from collections.abc import Mapping, Sequence

import msgspec

from lxdnode.drivers.config import hostname, split_list, without_empty
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import acl
from lxdnode.node.errors import Invalid, Unavailable
from lxdnode.node.networks import used_by
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.networks import ACLS, NETWORKS, NOUN, PORT_BACKLOG, Acl, Network, find_network_id, get_acl
from lxdnode.node.records.projects import NETWORKS_FEATURE, check_has_feature
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View


def create(tx: Tx, record: Acl) -> None:
    """Create an ACL. Raises Invalid or AlreadyExists."""
    id = str(uuid.uuid4())
    check_has_feature(tx, record.project, NETWORKS_FEATURE)
    _register(tx, record.project, record.name, id)
    tx.put(ACLS, id, _validated(record))


def replace(tx: Tx, record: Acl) -> list[str]:
    """Replace the ACL with the name of `record`, and return the IDs of the networks that members must now update."""
    id, old = tx.get_by_name(ACLS, record.name, record.project)
    new = _validated(record)
    if new != old:
        tx.put(ACLS, id, new)
    if (new.ingress, new.egress) == (old.ingress, old.egress):
        return []
    names = {nic.get("network") or nic.get("parent", "") for _url, nic in _nics(tx, old)}
    networks = sorted({*users(tx, old), *filter(None, (find_network_id(tx, name, old.project) for name in names))})
    for network in networks:
        per_member_db.request_reapply(NOUN, tx, network)
    return networks


def rename(tx: Tx, project: str, name: str, new: str) -> None:
    """Rename an ACL that no network or NIC uses."""
    id, record = _unused(tx, project, name, "rename")
    _register(tx, project, new, id)
    tx.release_name(ACLS.kind, name, project)
    tx.put(ACLS, id, msgspec.structs.replace(record, name=new))


def delete(tx: Tx, project: str, name: str) -> None:
    """Delete an ACL that no network or NIC uses."""
    tx.delete(ACLS, _unused(tx, project, name, "delete")[0])
    tx.release_name(ACLS.kind, name, project)


def users(view: View, record: Acl) -> dict[str, Network]:
    """Return the networks that use an ACL, or would do so again if their pending update were rolled back, by ID."""
    return {
        id: network
        for id, network in view.in_project(NETWORKS, record.project)
        if record.name in _names(network.config) + _names((network.replaced or network).config)
    }


def of_network(view: View, config: Mapping[str, str], project: str = DEFAULT_PROJECT) -> list[Acl]:
    """Return the ACLs that the configuration of a project's network or NIC names.

    Raises:
        Invalid: One of them does not exist.
    """
    return [get_acl(view, name, project) for name in dict.fromkeys(_names(config))]


def _names(config: Mapping[str, str]) -> list[str]:
    return split_list(config.get(acl.KEY, ""))


def _nics(tx: Tx, record: Acl) -> list[tuple[str, Mapping[str, str]]]:
    """Return (URL of the instance or profile, NIC) for each NIC that names an ACL."""
    nics = used_by.configured_nics(used_by.guarded_view(tx), record.project)
    return [(url, nic) for url, nic in nics if record.name in _names(nic)]


def _unused(tx: Tx, project: str, name: str, action: str) -> tuple[str, Acl]:
    id, record = tx.get_by_name(ACLS, name, project)
    names = sorted(network.name for network in users(tx, record).values())
    names += (url.removeprefix("/1.0/") for url in dict(_nics(tx, record)))
    if not names and tx.raw_records(PORT_BACKLOG.name, ""):  # An outdated port may still name it.
        raise Unavailable(f"Cannot {action} an ACL while a change to many NICs is being applied: try again in a moment")
    if names:
        remedy = f'Remove it from "{acl.KEY}" of {", ".join(names[:5])}{" and more" if names[5:] else ""}'
        raise Invalid(with_remedy(f"Cannot {action} an ACL that is in use", remedy))
    return id, record


def _register(tx: Tx, project: str, name: str, id: str) -> None:
    try:
        hostname(name)
    except ValueError as error:
        raise Invalid(str(error) if name else "Name is required") from None
    tx.register_name(ACLS.kind, name, id, "The network ACL already exists", project=project)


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
