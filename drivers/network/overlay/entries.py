"""The static forwarding entries, neighbours and routes in an overlay's namespace.

The functions block, and work in the calling thread's namespace. They use netlink directly, because a large overlay has
tens of thousands of entries, and `ip -batch` cannot skip those that are already gone. Failures raise `OSError`.
"""

import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_address
from typing import NamedTuple

from lxdnode.drivers.linux import netlink
from lxdnode.drivers.linux.netlink import attribute
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.spec import Port, Spec
from lxdnode.drivers.network.spoof_rules import link_local

# The message types RTM_NEW*. Each is followed by RTM_DEL* and RTM_GET*.
_ROUTE = 24
_NEIGHBOR = 28
_RULE = 32

_ACK = 0x5
_REPLACE = 0x505
_EXCLUSIVE = 0x605
_APPEND = 0xC05
_NDA_DST = 1
_NDA_LLADDR = 2
_NTF_SELF = 2
_NTF_MASTER = 4
_NUD_NOARP = 0x40
_NUD_PERMANENT = 0x80
_RTA_DST = 1
_RTA_GATEWAY = 5
_RTA_PRIORITY = 6
_FRA_FWMARK = 10
_RTA_TABLE = 15
_STATIC = 4
_MAIN_TABLE = 254
_RETURN_TABLES = 1000
"""This plus a member's ID is the routing table for the replies to connections that came through that member."""
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_FLOOD = bytes(6)
_NDMSG = struct.Struct("=B3xiHBx")


class _Entry(NamedTuple):
    """The netlink message that creates an entry. The same body deletes it."""

    kind: int
    body: bytes
    flags: int = _REPLACE


def replace_all(spec: Spec, ports: Iterable[Port]) -> None:
    """Make the entries match the members and ports, without touching those that are right."""
    links = _links(spec)
    with netlink.KernelSocket() as sock:
        wanted = {*_of_members(spec, links), *_of_ports(spec, links, ports)}
        _change(sock, set(_read(sock, links)), wanted)


def update(spec: Spec, old: Iterable[Port], new: Iterable[Port]) -> None:
    """Replace the entries of some ports with those of others."""
    links = _links(spec)
    with netlink.KernelSocket() as sock:
        _change(sock, set(_of_ports(spec, links, old)), set(_of_ports(spec, links, new)))


def pin(hwaddrs: Iterable[str]) -> None:
    """Direct MAC addresses to their bridge ports, except those that are not attached or belong to another member."""
    links = {name: index for index, name in socket.if_nameindex()}
    with netlink.KernelSocket() as sock:
        for hwaddr in hwaddrs:
            if index := links.get(layout.port_name(hwaddr)):
                entry = _neighbor(socket.AF_BRIDGE, index, _mac(hwaddr))
                with _ignoring(errno.EEXIST, errno.ENODEV, errno.EOPNOTSUPP):  # The NIC may be coming or going.
                    netlink.request(sock, entry.kind, _EXCLUSIVE, entry.body)


def _links(spec: Spec) -> dict[str, int]:
    names = (layout.BRIDGE, layout.TUNNEL, layout.TRANSIT) if spec.mesh.endpoints else (layout.BRIDGE,)
    return {name: socket.if_nametoindex(name) for name in names}


def _change(sock: netlink.KernelSocket, old: set[_Entry], new: set[_Entry]) -> None:
    for entry in old - new:
        with _ignoring(errno.ENOENT, errno.ESRCH):
            netlink.request(sock, entry.kind + 1, _ACK, entry.body)
    for entry in new - old:
        with _ignoring(errno.EEXIST):
            netlink.request(sock, entry.kind, entry.flags, entry.body)


@contextmanager
def _ignoring(*numbers: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise


def _of_members(spec: Spec, links: Mapping[str, int]) -> Iterator[_Entry]:
    for member in spec.mesh.peers:
        remote = _ip(spec.mesh.vxlan_address(member))
        hwaddr = _mac(spec.tag(member, layout.TRANSIT))
        yield _neighbor(socket.AF_BRIDGE, links[layout.TUNNEL], _FLOOD, remote)
        yield _neighbor(socket.AF_BRIDGE, links[layout.TRANSIT], hwaddr, remote)
        for version in spec.versions:
            next_hop = _ip(layout.member_address(member, version))
            yield _neighbor(_FAMILIES[version], links[layout.TRANSIT], hwaddr, next_hop)
            yield _route(_FAMILIES[version], b"", next_hop, _RETURN_TABLES + member)
            yield _return_rule(_FAMILIES[version], member)


def _of_ports(spec: Spec, links: Mapping[str, int], ports: Iterable[Port]) -> Iterator[_Entry]:
    remotes = {member: _ip(spec.mesh.vxlan_address(member)) for member in spec.mesh.peers}
    hops = {(member, version): _ip(layout.member_address(member, version)) for member in remotes for version in (4, 6)}
    for port in ports:
        hwaddr = _mac(port.hwaddr)
        if remote := remotes.get(port.member):
            yield _neighbor(socket.AF_BRIDGE, links[layout.TUNNEL], hwaddr)
            yield _neighbor(socket.AF_BRIDGE, links[layout.TUNNEL], hwaddr, remote)
        for version, text in port.addresses.items():
            address = _ip(text)
            yield _neighbor(_FAMILIES[version], links[layout.BRIDGE], hwaddr, address)
            if remote:
                yield _route(_FAMILIES[version], address, hops[port.member, version], _MAIN_TABLE)
        if port.ipv6:
            yield _neighbor(socket.AF_INET6, links[layout.BRIDGE], hwaddr, link_local(port.hwaddr).packed)


def _read(sock: netlink.KernelSocket, links: Mapping[str, int]) -> Iterator[_Entry]:
    """Yield the existing entries, except for the routing rules, which do no harm without their routes."""
    for selected in (socket.AF_UNSPEC, socket.AF_BRIDGE):
        for body in netlink.dump(sock, _NEIGHBOR + 2, _NDMSG.pack(selected, 0, 0, 0), _NEIGHBOR):
            family, index, state, _flags = _NDMSG.unpack_from(body)
            values = dict(netlink.attributes_of(body, _NDMSG.size))
            address = values.get(_NDA_DST, b"")
            if index in links.values() and state & (_NUD_PERMANENT if address else _NUD_NOARP):
                yield _neighbor(family, index, values[_NDA_LLADDR], address)
    for body in netlink.dump(sock, _ROUTE + 2, bytes(12), _ROUTE):
        family, protocol = struct.unpack_from("=B4xB", body)
        values = dict(netlink.attributes_of(body, 12))
        if protocol == _STATIC and _RTA_GATEWAY in values:
            (table,) = struct.unpack("=I", values[_RTA_TABLE])
            yield _route(family, values.get(_RTA_DST, b""), values[_RTA_GATEWAY], table)


def _neighbor(family: int, index: int, hwaddr: bytes, address: bytes = b"") -> _Entry:
    """Return a neighbour or, for AF_BRIDGE, a forwarding entry: a tunnel's if it has an address, else the bridge's."""
    if not address:
        return _Entry(_NEIGHBOR, _NDMSG.pack(family, index, _NUD_NOARP, _NTF_MASTER) + attribute(_NDA_LLADDR, hwaddr))
    header = _NDMSG.pack(family, index, _NUD_PERMANENT, _NTF_SELF if family == socket.AF_BRIDGE else 0)
    body = header + attribute(_NDA_LLADDR, hwaddr) + attribute(_NDA_DST, address)
    return _Entry(_NEIGHBOR, body, _APPEND if hwaddr == _FLOOD else _REPLACE)


def _route(family: int, address: bytes, next_hop: bytes, table: int) -> _Entry:
    """Return the route to one address or, without one, a default route."""
    header = struct.pack("=BB3xBxB4x", family, 8 * len(address), _STATIC, 1)
    destination = attribute(_RTA_DST, address) if address else b""
    return _Entry(_ROUTE, header + destination + attribute(_RTA_GATEWAY, next_hop) + _number(_RTA_TABLE, table))


def _return_rule(family: int, member: int) -> _Entry:
    values = _number(_RTA_PRIORITY, 100) + _number(_FRA_FWMARK, member) + _number(_RTA_TABLE, _RETURN_TABLES + member)
    return _Entry(_RULE, struct.pack("=B6xB4x", family, 1) + values, _EXCLUSIVE)


def _number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack("=I", value))


def _mac(text: str) -> bytes:
    return bytes.fromhex(text.replace(":", ""))


def _ip(text: str) -> bytes:
    return ip_address(text).packed
