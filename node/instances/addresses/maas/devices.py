"""Synchronize one MAAS device with its instance.

Each step inspects the current state in MAAS first, so an interrupted run can safely be repeated. Rejected: storing MAAS
IDs, which go stale when someone cleans up there.
"""

import ipaddress
from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from lxdnode.node.errors import NodeError
from lxdnode.node.instances.addresses.maas.client import Client


class Interface(msgspec.Struct, frozen=True):
    """An instance NIC to register in MAAS.

    Attributes:
        subnets: IP address for each subnet name, or "" to let MAAS choose one.
    """

    name: str
    address: str
    subnets: Mapping[str, str]


class DeviceSpec(msgspec.Struct, frozen=True):
    """Desired MAAS device for an instance. The name is lowercase, as in DNS. No interfaces means no device."""

    name: str = ""
    interfaces: tuple[Interface, ...] = ()


class DeviceIdentifiers(msgspec.Struct, frozen=True):
    """Names and MAC addresses that identify an instance's MAAS device.

    A device must match one of each. A copy may have the same MAC address, and a machine that MAAS allocated to another
    user may have the same name.
    """

    names: frozenset[str]
    addresses: frozenset[str]

    def __or__(self, other: "DeviceIdentifiers") -> "DeviceIdentifiers":
        return DeviceIdentifiers(self.names | other.names, self.addresses | other.addresses)


class _Object(msgspec.Struct):
    id: int


class _Named(msgspec.Struct):
    name: str


class _Subnet(msgspec.Struct):
    id: int
    name: str
    vlan: _Object


class _Link(msgspec.Struct):
    id: int
    mode: str
    subnet: _Named | None = None
    ip_address: str | None = None


class _Nic(msgspec.Struct):
    id: int
    name: str
    mac_address: str | None = None
    vlan: _Object | None = None
    links: list[_Link] = []


class _Machine(msgspec.Struct):
    system_id: str
    domain: _Named


class _Device(msgspec.Struct):
    system_id: str
    hostname: str
    parent: str | None = None
    interface_set: list[_Nic] = []


async def sync_device(maas: Client, machine: str, wanted: DeviceSpec, known: DeviceIdentifiers) -> None:
    """Create, update or delete the MAAS device of an instance on `machine`.

    Raises:
        NodeError: MAAS rejected a request, or does not have the machine or a subnet.
        Unavailable: MAAS is unreachable.
    """
    device = await _find(maas, known)
    if not wanted.interfaces:
        if device is not None:
            await maas.request(type(None), "DELETE", f"devices/{device.system_id}/")
        return
    subnets = await _subnets(maas, wanted)
    parent = await _machine(maas, machine)
    fields = {"hostname": wanted.name, "domain": parent.domain.name, "parent": parent.system_id}
    if device is None:
        first = wanted.interfaces[0].address
        device = await maas.request(_Device, "POST", "devices/", mac_addresses=first, **fields)
    elif (device.hostname.lower(), device.parent) != (wanted.name, parent.system_id):
        await maas.request(_Device, "PUT", f"devices/{device.system_id}/", **fields)
    path = f"nodes/{device.system_id}/interfaces/"
    existing = {(interface.mac_address or "").lower(): interface for interface in device.interface_set}
    for stale in existing.keys() - {interface.address for interface in wanted.interfaces}:
        await maas.request(type(None), "DELETE", f"{path}{existing[stale].id}/")
    for interface in wanted.interfaces:
        await _sync_interface(maas, path, existing.get(interface.address), interface, subnets)


async def check_not_registered(maas: Client, known: DeviceIdentifiers) -> None:
    """Raise NodeError if MAAS already has a device that matches an instance about to be created.

    That device belongs to another instance, such as the one that a backup was exported from.
    """
    if device := await _find(maas, known):
        raise NodeError(
            f"MAAS already has a device {device.hostname} with the same hardware address. If its instance no "
            "longer exists, delete the device in MAAS. Otherwise give the new instance another name or "
            "address"
        )


async def _find(maas: Client, known: DeviceIdentifiers) -> _Device | None:
    if not known.addresses:
        return None
    devices = await maas.request(list[_Device], "GET", "devices/", mac_address=sorted(known.addresses))
    return next((stat_result for stat_result in devices if stat_result.hostname.lower() in known.names), None)


async def _subnets(maas: Client, wanted: DeviceSpec) -> Mapping[str, _Subnet]:
    subnets = {subnet.name: subnet for subnet in await maas.request(list[_Subnet], "GET", "subnets/")}
    for interface in wanted.interfaces:
        for name in interface.subnets:
            if name not in subnets:
                raise NodeError(
                    f"MAAS has no subnet '{name}', which interface {interface.name} of instance {wanted.name} requires"
                )
    return subnets


async def _machine(maas: Client, name: str) -> _Machine:
    machines = await maas.request(list[_Machine], "GET", "machines/", hostname=name)
    if not machines:
        raise NodeError(f"MAAS has no machine '{name}'. Set maas.machine to this member's name in MAAS")
    return machines[0]


async def _sync_interface(
    maas: Client, path: str, existing: _Nic | None, wanted: Interface, subnets: Mapping[str, _Subnet]
) -> None:
    vlan = subnets[next(iter(wanted.subnets))].vlan.id
    fields: dict[str, Any] = {"name": wanted.name, "mac_address": wanted.address, "vlan": vlan}
    kept: Collection[str] = ()
    if existing is None:
        existing = await maas.request(_Nic, "POST", path, op="create_physical", **fields)
    else:
        kept = await _unlink(maas, f"{path}{existing.id}/", existing, wanted)
        if (existing.name, existing.vlan and existing.vlan.id) != (wanted.name, vlan):
            await maas.request(_Nic, "PUT", f"{path}{existing.id}/", **fields)
    for name, address in wanted.subnets.items():
        if name not in kept:
            link: dict[str, Any] = {"mode": "STATIC", "subnet": subnets[name].id}
            link |= {"ip_address": address} if address else {}
            await maas.request(_Nic, "POST", f"{path}{existing.id}/", op="link_subnet", **link)


async def _unlink(maas: Client, path: str, existing: _Nic, wanted: Interface) -> set[str]:
    """Remove an interface's subnet links that differ from the desired ones, and return the remaining subnet names."""
    kept = set()
    for link in existing.links:
        if link.subnet is None:
            continue  # A link-up entry without a subnet.
        if link.mode == "static" and _address_matches(wanted.subnets.get(link.subnet.name), link.ip_address):
            kept.add(link.subnet.name)
        else:
            await maas.request(_Nic, "POST", path, op="unlink_subnet", id=link.id)
    return kept


def _address_matches(wanted: str | None, actual: str | None) -> bool:
    """Return whether a link has the desired IP address. "" matches any address, and None matches no address."""
    try:
        return wanted == "" or ipaddress.ip_address(wanted or "") == ipaddress.ip_address(actual or "")
    except ValueError:
        return False
