"""The ACLs of NICs on managed bridges: their validation, and the rules for this member's instances."""

from collections.abc import Iterator, Mapping
from ipaddress import IPv6Network

from lxdnode.drivers.config import is_false, split_list
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS
from lxdnode.drivers.network import acl
from lxdnode.drivers.network.allocation import eui64
from lxdnode.node.errors import Invalid, error_context
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import acls, used_by
from lxdnode.node.records.instances import INSTANCES, ChangedInstances, Devices, Expanded, expand
from lxdnode.node.records.networks import OVERLAY, find_acl, find_nic_network, network_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View
from lxdnode.raft.node import RaftNode

_LINK_LOCAL = IPv6Network("fe80::/64")


def check_changed(tx: Tx, project: str, devices: Devices, old: Devices) -> None:
    """Raise Invalid if a NIC that a transaction adds or changes has a missing or unenforceable ACL."""
    relevant = (acl.KEY, "network", "nictype", "parent", "vlan", "vlan.tagged", *IP_FILTERS.values())
    changed = {
        name: nic
        for name, nic in devices.items()
        if nic.get(acl.KEY) and any(nic.get(key) != old.get(name, {}).get(key) for key in relevant)
    }
    check(tx, project, changed)


def check(view: View, project: str, devices: Devices) -> None:
    """Raise Invalid if a NIC has an ACL that does not exist, or that could not be enforced."""
    for name, nic in devices.items():
        if nic.get(acl.KEY):
            with error_context(f'Device validation failed for "{name}"'):
                if obstacle := _obstacle(view, project, nic):
                    raise Invalid(f'Cannot use "{acl.KEY}" {obstacle}')
                acls.of_network(view, nic, project)


def _obstacle(view: View, project: str, nic: Mapping[str, str]) -> str:
    network = find_nic_network(view, nic, project)
    if not network or network.type not in ("bridge", OVERLAY) or network.project != network_project(view, project):
        return "unless the NIC is on a managed bridge or an overlay of its project"
    if network.config.get("bridge.driver") == "openvswitch":
        return "on an Open vSwitch bridge"
    if nic.get("vlan", "").lstrip("0") or nic.get("vlan.tagged"):
        return "together with VLANs"
    disabled = [key for key in IP_FILTERS.values() if is_false(nic.get(key))]
    return f"with {disabled[0]}=false, because ACLs need that filter. Unset the key" if disabled else ""


def _filtered_nics(instance: Expanded) -> Iterator[tuple[used_by.Nic, dict[str, str]]]:
    if any(acl.KEY in device for device in instance.devices.values()):
        for nic in used_by.nics_of(instance):
            if nic.type == "bridged" and nic.hwaddr and instance.devices[nic.device].get(acl.KEY):
                yield nic, instance.devices[nic.device]


def filtered_bridges(instance: Expanded) -> set[str]:
    """Return the names of the bridges on which an instance has a NIC with ACLs."""
    return {nic.parent for nic, _config in _filtered_nics(instance)}


class NicAcls:
    """Derives the rules for this member's NICs, rereading only the instances that have changed."""

    def __init__(self) -> None:
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.devices)
        self._nics: dict[str, list[tuple[used_by.Nic, dict[str, str]]]] = {}
        """The NICs with ACLs, and their configuration, by instance ID."""

    async def by_network(self, log: RaftNode, held: used_by.HeldAddresses) -> dict[str, list[acl.NicRules]]:
        """Return the rules in the latest database state by bridge. Calls must not overlap."""
        view = View(log.state)
        async for id in Sliced(self._changed.take(log, self._nics)):
            record = view.get(INSTANCES, id)
            # An instance that arrives in a live move starts before its record names this member.
            is_local = record and (record.member == log.identity.member or record.phase == "moving")
            if is_local and (nics := list(_filtered_nics(expand(view, id)))):
                self._nics[id] = nics
            else:
                self._nics.pop(id, None)
        result: dict[str, list[acl.NicRules]] = {}
        async for id in Sliced(sorted(self._nics)):
            for nic, config in self._nics[id]:
                # A stopped copy may have the addresses of an instance that runs.
                if all(held.get((nic.parent, address), id) == id for address in (nic.hwaddr, nic.ipv4, nic.ipv6)):
                    result.setdefault(nic.parent, []).append(_rules(view, nic, config))
        return result


def _rules(view: View, nic: used_by.Nic, config: Mapping[str, str]) -> acl.NicRules:
    applied = [*filter(None, (find_acl(view, name, DEFAULT_PROJECT) for name in split_list(config[acl.KEY])))]
    addresses = (
        nic.ipv4,
        nic.ipv6,
        str(eui64(_LINK_LOCAL, nic.hwaddr)),
        config.get("ipv4.routes"),
        config.get("ipv6.routes"),
    )
    return acl.NicRules(
        hwaddr=nic.hwaddr,
        addresses=",".join(filter(None, addresses)),
        config=config,
        ingress=[rule for acl in applied for rule in acl.ingress],
        egress=[rule for acl in applied for rule in acl.egress],
    )
