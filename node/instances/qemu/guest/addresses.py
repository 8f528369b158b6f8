"""Find the addresses that managed networks have given to a guest without an agent."""

import socket
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.netlink import Address
from lxdnode.drivers.network import leases, network
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.node.errors import NotFound
from lxdnode.node.records.networks import NETWORKS, ports_of
from lxdnode.node.state import Node


async def leased(node: Node, id: str, device: str, nic: Nic) -> list[Address]:
    """Return the addresses of an instance's NIC: those of its overlay port, or its DHCP leases on a managed bridge."""
    view = node.store.view()
    if (port := ports_of(view, id).get(device)) and (overlay := view.get(NETWORKS, port.network)):
        return [_address(address, overlay.config) for address in (port.ipv4, port.ipv6) if address]
    with suppress(NotFound, DriverError, ValueError):
        bridge = view.get_by_name(NETWORKS, nic.link)[1]
        known = await trio.to_thread.run_sync(leases.read, node.directory / network.NETWORKS / nic.link)
        return [_address(lease.address, bridge.config) for lease in known if lease.hwaddr == nic.hwaddr.lower()]
    return []


async def open_socket(nic: Nic, address: Address) -> socket.socket:
    """Return a TCP socket for connecting to a guest's IP address, confined to the overlay or bridge of its NIC."""
    family = socket.AF_INET if address.family == "inet" else socket.AF_INET6
    if nic.namespace:
        return await Namespace(Path(nic.namespace)).call(socket.socket, family)
    with socket.socket(family) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, nic.link.encode())
        return sock.dup()


def _address(address: str, config: Mapping[str, str]) -> Address:
    parsed = ip_address(address)
    prefix = config.get(f"ipv{parsed.version}.address", "").partition("/")[2] or str(parsed.max_prefixlen)
    return Address("inet" if parsed.version == 4 else "inet6", address, prefix, "global")
