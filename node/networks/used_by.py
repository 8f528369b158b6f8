"""Find the instances and NICs attached to each network.

This scans the expanded devices instead of keeping references. A NIC can come from a profile, name a network that does
not exist yet, and keep the old name when a network is renamed.
"""

import ipaddress
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from lxdnode.drivers.config import split_list
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records.instances import INSTANCES, Expanded, devices_of, expand
from lxdnode.node.records.networks import Network, network_project
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import instance_url, profile_url, project_names
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

_TYPES = ("bridged", "macvlan", "physical", "sriov", "ipvlan", "routed")
HeldAddresses = Mapping[tuple[str, str], str]
"""Maps (network, IP or MAC address) to the ID of the local running or starting instance that holds the address."""


@dataclass(frozen=True)
class Nic:
    """An instance NIC, with its parent interface on the host and the addresses for its DHCP leases.

    `container` is the qualified name, which is also the DNS name. `NAME.PROJECT` was rejected: dnsmasq ignores the part
    after the dot, so instances of the same name would take each other's record.

    Attributes:
        parent: The host interface. For a NIC in a VLAN it is `PARENT.VLAN`, even if there is no such interface.
        network: The managed network or host interface that the NIC's configuration names.
    """

    instance: str
    device: str
    type: str
    parent: str
    hwaddr: str
    ipv4: str
    ipv6: str
    network: str


def nics(view: View) -> Iterator[Nic]:
    """Yield every NIC of every instance on all members, ordered by instance ID."""
    for id, _instance in view.all(INSTANCES):
        yield from nics_of(expand(view, id))


def nics_of(instance: Expanded) -> Iterator[Nic]:
    """Yield the NICs of one instance."""
    for name, device in instance.effective_devices.items():
        resolved = expand_network(device, instance.networks.get(name))
        if nic := describe(instance.qualified_name, name, resolved, instance.local.get(f"volatile.{name}.hwaddr", "")):
            yield nic


def describe(instance: str, name: str, device: Mapping[str, str], hwaddr: str) -> Nic | None:
    """Return a device as a Nic with its addresses in canonical form, or None if it has no parent interface.

    Args:
        hwaddr: The MAC address to use if the device has none of its own.
    """
    device = expand_network(device)
    if device.get("type") != "nic" or device.get("nictype") not in _TYPES or not device.get("parent"):
        return None
    vlan, parent = device.get("vlan", ""), device["parent"]
    if device["nictype"] == "bridged" and vlan in ("0", "1"):  # The VLAN of the bridge's own DHCP server.
        vlan = ""
    return Nic(
        instance=instance,
        device=name,
        type=device["nictype"],
        parent=f"{parent}.{vlan}" if vlan and device["nictype"] != "sriov" else parent,
        hwaddr=(device.get("hwaddr") or hwaddr).lower(),
        ipv4=_canonical(device.get("ipv4.address", "")),
        ipv6=_canonical(device.get("ipv6.address", "")),
        network=parent if "/" in parent else device.get("network") or parent,  # See `inherited_settings`.
    )


def _canonical(address: str) -> str:
    try:
        return address and str(ipaddress.ip_address(address))
    except ValueError:
        return ""  # `none`, or a list.


def instances(view: View, network: str) -> list[str]:
    """Return the sorted names of the instances attached to a network."""
    return sorted({nic.instance for nic in nics(view) if network in (nic.parent, nic.network)})


def profiles(view: View, network: str) -> list[tuple[str, str]]:
    """Return the sorted (project, name) pairs of the profiles with a NIC that is attached to a host's network."""
    return sorted(
        (profile.project, profile.name)
        for _id, profile in view.all(PROFILES)
        if any(
            (nic := describe("", "", device, "")) and nic.parent == network
            for device in profile.devices.values()
            if not device.get("network") or network_project(view, profile.project) == DEFAULT_PROJECT
        )
    )


def _sharing(view: View, owner: str) -> list[str]:
    """Return the projects that use the networks and ACLs of the project `owner`."""
    names = project_names(view) if owner == DEFAULT_PROJECT else [owner]
    return [name for name in names if network_project(view, name) == owner]


def configured_nics(view: View, owner: str) -> Iterator[tuple[str, Device]]:
    """Yield (URL of the instance or profile, NIC) for each NIC that could use the project `owner`'s networks.

    The same NICs can use that project's ACLs.
    """
    projects = _sharing(view, owner)
    for project in projects:
        for _id, instance in view.in_project(INSTANCES, project):
            url = instance_url(project, instance.name)
            yield from ((url, nic) for nic in devices_of(view, instance).values() if nic.get("type") == "nic")
    for project in projects:
        for _id, profile in view.in_project(PROFILES, project):
            url = profile_url(project, profile.name)
            yield from ((url, nic) for nic in profile.devices.values() if nic.get("type") == "nic")


async def urls_by_name(view: View, owner: str, key: str) -> dict[str, list[str]]:
    """Map each network or ACL name to the URLs of the instances and profiles whose NICs use it.

    `key` is the NIC key that holds the names: `network` or `security.acls`.
    """
    urls: dict[str, dict[str, None]] = {}
    async for url, nic in Sliced(configured_nics(view, owner)):
        for name in split_list(nic.get(key, "")):
            urls.setdefault(name, {})[url] = None
    return {name: list(found) for name, found in urls.items()}


def overlay_instances(view: View, network: Network) -> Iterator[str]:
    """Yield the IDs of the instances with a NIC that names an overlay, even if the NIC has no record on it."""
    for project in _sharing(view, network.project):
        for id, instance in view.in_project(INSTANCES, project):
            if any(nic.get("network") == network.name for nic in devices_of(view, instance).values()):
                yield id


def guarded_view(tx: Tx) -> View:
    """Return a view for scanning NICs. A concurrent write to any instance or profile makes the transaction conflict.

    The thousands of records that a scan reads stay out of the transaction's read set.
    """
    tx.raw_records(INSTANCES.name, "")
    tx.raw_records(PROFILES.name, "")
    return tx.peek


async def by_network(view: View) -> dict[str, list[str]]:
    """Return the sorted names of the instances attached to each network or host interface, in one scan."""
    result: dict[str, set[str]] = {}
    async for nic in Sliced(nics(view)):
        for name in (nic.parent, nic.network):
            result.setdefault(name, set()).add(nic.instance)
    return {parent: sorted(names) for parent, names in result.items()}
