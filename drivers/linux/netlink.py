"""Minimal rtnetlink client to list, filter, move and reset network interfaces.

pyroute2 takes 16 ms for what takes 0.2 ms here, and keeps the namespace alive. Functions work in the calling thread's
network namespace and some switch it, so call them from a worker thread. Failures raise `OSError`.
"""

import ctypes
import errno
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

_RTM_NEWLINK, _RTM_GETLINK, _RTM_NEWADDR, _RTM_GETADDR = 16, 18, 20, 22
_RTM_DELLINK = 17
_DUMP, _DONE, _ERROR = 0x301, 3, 2
_RTM_NEWQDISC, _RTM_NEWTFILTER, _RTM_NEWLINKPROP, _RTM_DELLINKPROP = 36, 44, 108, 109
_REQUEST, _REQUEST_ACK = 0x1, 0x5
_REPLACE = 0x505
"""NLM_F_REQUEST, NLM_F_ACK, NLM_F_CREATE and NLM_F_REPLACE."""
_INGRESS, _INGRESS_PARENT, _ETH_P_ALL = 0xFFFF0000, 0xFFFFFFF1, 3
_TCA_KIND, _TCA_OPTIONS, _TCA_BPF_OPS_LEN, _TCA_BPF_OPS, _TCA_BPF_FLAGS, _DIRECT_ACTION = 1, 2, 4, 5, 8, 1
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_LINK, _IFLA_MASTER, _IFLA_STATS64 = 1, 3, 4, 5, 10, 23
_IFLA_EXT_MASK, _IFLA_PROP_LIST, _IFLA_ALT_IFNAME, _NLA_F_NESTED = 29, 52, 53, 0x8000
_IFLA_IFALIAS, _IFLA_NET_NS_FD, _IFLA_NEW_IFINDEX = 20, 28, 49
_SETTINGS = (2, 13, 17, _IFLA_IFALIAS, 27, 39, 40, 41, 58, 63, 64)
"""Link attributes to save: broadcast address, queue length, link mode, alias, group, protodown, and GSO and GRO limits.
"""
_FLAGS = 0xF3A4
"""The settable interface flags, such as NOARP and PROMISC, except UP."""
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFF_UP, _IFF_BROADCAST, _IFF_LOOPBACK, _IFF_POINTOPOINT = 0x1, 0x2, 0x8, 0x10
_NESTED = 0x3FFF
_CLONE_NEWNET = 0x40000000
_SCOPES = {0: "global", 200: "global", 253: "link", 254: "local"}
_MAX_ENTRIES = 4096
"""Maximum interfaces, and addresses, to read per container. It could create millions and stall container listings."""
FULL_DUMP_MASK = 1 << 31
"""An `ext_mask` that requests nothing extra. Without any mask, the kernel ends a dump at the first interface that needs
more than a few pages, such as one with many alternative names.
"""
_RECEIVE_SIZE = 1 << 17
"""Receive buffer size in bytes. An interface's alternative names can take half of it."""
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass
class Address:
    """An IP address. `family` is inet or inet6, `netmask` the prefix length, and `scope` global, link or local."""

    family: str
    address: str
    netmask: str
    scope: str


@dataclass
class Interface:
    """A network interface as LXD reports it.

    Attributes:
        peer: Index of the peer interface in its own namespace, or 0.
        master: Index of the bridge that the interface is attached to, or 0.
    """

    name: str
    hwaddr: str
    mtu: int
    state: str
    type: str
    peer: int
    master: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    packets_received: int = 0
    packets_sent: int = 0
    errors_received: int = 0
    errors_sent: int = 0
    packets_dropped_inbound: int = 0
    packets_dropped_outbound: int = 0
    addresses: list[Address] = field(default_factory=list)


class KernelSocket(socket.socket):
    """An rtnetlink socket in the calling thread's network namespace that receives only from the kernel.

    Container root can send to any netlink socket in its namespace and could forge replies.
    """

    def __init__(self) -> None:
        super().__init__(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE)
        self.connect((0, 0))  # Rejects other senders from now on, but the socket is bound a moment earlier.

    def recvfrom(self, size: int, flags: int = 0, /) -> tuple[bytes, Any]:
        while True:
            data, sender = super().recvfrom(size, flags)
            if sender[0] == 0:
                return data, sender


def interfaces_of(namespace: str) -> list[Interface]:
    """Return the interfaces of the network namespace at a path, up to a fixed maximum."""
    with network_namespace(namespace):
        links, addresses = KernelSocket(), KernelSocket()
    with links, addresses:
        return _read(links, addresses, _MAX_ENTRIES)


def host_interfaces() -> dict[str, Interface]:
    """Return the interfaces of the calling thread's network namespace, usually the host's, by name."""
    with KernelSocket() as links, KernelSocket() as addresses:
        return {interface.name: interface for interface in _read(links, addresses)}


def set_ingress_filter(index: int, steps: Sequence[bytes]) -> None:
    """Install a classic BPF program as the first tc ingress filter of a host interface.

    Its return value is the tc action. pyroute2 does not support classic BPF here.
    """
    program = attribute(_TCA_BPF_OPS_LEN, struct.pack("=H", len(steps))) + attribute(_TCA_BPF_OPS, b"".join(steps))
    options = attribute(_TCA_OPTIONS, program + attribute(_TCA_BPF_FLAGS, struct.pack("=I", _DIRECT_ACTION)))
    queue = struct.pack("=4xiIII", index, _INGRESS, _INGRESS_PARENT, 0)
    first = struct.pack("=4xiIII", index, 1, _INGRESS, 1 << 16 | socket.htons(_ETH_P_ALL))
    with KernelSocket() as sock:
        request(sock, _RTM_NEWQDISC, _REPLACE, queue + attribute(_TCA_KIND, b"ingress\0"))
        request(sock, _RTM_NEWTFILTER, _REPLACE, first + attribute(_TCA_KIND, b"bpf\0") + options)


def altnames(index: int) -> list[bytes]:
    """Return an interface's alternative names (`altname`)."""
    return [name.rstrip(b"\0") for _kind, name in attributes_of(_link(index)[1].get(_IFLA_PROP_LIST, b""), 0)]


def remove_altnames(index: int, kept: Sequence[bytes] = ()) -> None:
    """Remove an interface's alternative names, except those in `kept`."""
    for name in set(altnames(index)) - set(kept):
        _change_link(_RTM_DELLINKPROP, index, _altname_attribute(name))


def add_altname(index: int, name: bytes) -> None:
    """Add an alternative name to an interface."""
    _change_link(_RTM_NEWLINKPROP, index, _altname_attribute(name))


def _altname_attribute(name: bytes) -> bytes:
    return attribute(_IFLA_PROP_LIST | _NLA_F_NESTED, attribute(_IFLA_ALT_IFNAME, name + b"\0"))


def settings(index: int) -> bytes:
    """Serialize an interface's flags and the attributes that persist across namespace moves."""
    flags, link = _link(index)
    return struct.pack("=I", flags) + b"".join(attribute(kind, link[kind]) for kind in _SETTINGS if kind in link)


def apply_settings(index: int, saved: bytes) -> None:
    """Restore an interface's flags and attributes from `saved`, as serialized by `settings()`.

    Does nothing if `saved` is empty.
    """
    if saved:
        (flags,) = struct.unpack_from("=I", saved)
        _change_link(_RTM_NEWLINK, index, _changes(index, dict(attributes_of(saved, 4))), flags, _FLAGS)


def reset(index: int, name: str, hwaddr: str = "", mtu: int = 0, *, is_up: bool = False) -> None:
    """Set an interface's name and up/down state, and its MAC address and MTU if given.

    The interface is first taken down if its name, address or MTU changes.
    """
    wanted = {_IFLA_IFNAME: os.fsencode(name) + b"\0"}
    if hwaddr:
        wanted[_IFLA_ADDRESS] = bytes.fromhex(hwaddr.replace(":", ""))
    if mtu:
        wanted[_IFLA_MTU] = struct.pack("=I", mtu)
    if changes := _changes(index, wanted):
        _change_link(_RTM_NEWLINK, index, b"", 0, _IFF_UP)
    _change_link(_RTM_NEWLINK, index, changes, _IFF_UP if is_up else 0, _IFF_UP)


def move(index: int, namespace: int, name: str, number: int = 0) -> None:
    """Move an interface into another network namespace and rename it. It arrives down.

    Args:
        namespace: Descriptor of the target namespace.
        number: Preferred interface index, used if it is free there.
    """
    where = attribute(_IFLA_NET_NS_FD, struct.pack("=I", namespace)) + attribute(_IFLA_IFNAME, name.encode() + b"\0")
    index_attribute = attribute(_IFLA_NEW_IFINDEX, struct.pack("=i", number)) if number else b""
    try:
        _change_link(_RTM_NEWLINK, index, where + index_attribute)
    except OSError as error:
        if not index_attribute or error.errno != errno.EBUSY:
            raise
        _change_link(_RTM_NEWLINK, index, where)


def delete(index: int) -> None:
    """Delete an interface if it exists."""
    try:
        _change_link(_RTM_DELLINK, index, b"")
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def _changes(index: int, wanted: dict[int, bytes]) -> bytes:
    """Encode the netlink link attributes in `wanted` that differ from the interface's current values.

    Drivers reject unsupported attributes even if the value is unchanged.
    """
    _flags, link = _link(index)
    return b"".join(attribute(kind, value) for kind, value in wanted.items() if link.get(kind) != value)


def _link(index: int) -> tuple[int, dict[int, bytes]]:
    """Return an interface's flags and attributes, with the alias in the form that the kernel accepts."""
    with KernelSocket() as sock:
        body = request(sock, _RTM_GETLINK, _REQUEST, struct.pack("=4xi8x", index))
    link = dict(attributes_of(body, 16))
    return struct.unpack_from("=8xI", body)[0], link | {_IFLA_IFALIAS: link.get(_IFLA_IFALIAS, b"").rstrip(b"\0")}


def _change_link(kind: int, index: int, attributes: bytes, flags: int = 0, mask: int = 0) -> None:
    with KernelSocket() as sock:
        request(sock, kind, _REQUEST_ACK, struct.pack("=4xiII", index, flags & mask, mask) + attributes)


def request(sock: KernelSocket, kind: int, flags: int, body: bytes) -> bytes:
    """Send a netlink request and return the body of its single reply."""
    sock.send(struct.pack("=IHHII", 16 + len(body), kind, flags, 1, 0) + body)
    data, _ = sock.recvfrom(_RECEIVE_SIZE)
    message_type, number = struct.unpack_from("=4xH10xi", data)
    if message_type == _ERROR and number:
        raise OSError(-number, os.strerror(-number))
    return data[16:]


def attribute(kind: int, value: bytes) -> bytes:
    """Encode one netlink attribute, with padding."""
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


@contextmanager
def network_namespace(path: str) -> Iterator[None]:
    """Move the calling thread into a network namespace, such as `/proc/4711/ns/net`, during the `with` block.

    Raises:
        OSError: The namespace no longer exists.
    """
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        target = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            _enter(target)
            try:
                yield
            finally:
                _enter(home)
        finally:
            os.close(target)
    finally:
        os.close(home)


@contextmanager
def temporary_network_namespace() -> Iterator[int]:
    """Move the calling thread into a new, temporary network namespace and yield its descriptor."""
    with network_namespace("/proc/thread-self/ns/net"):
        _check(_libc.unshare(_CLONE_NEWNET))
        with open("/proc/thread-self/ns/net") as netns:
            yield netns.fileno()


def _enter(namespace: int) -> None:
    _check(_libc.setns(namespace, _CLONE_NEWNET))


def _check(failed: int) -> None:
    if failed:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _read(links: KernelSocket, addresses: KernelSocket, limit: int | None = None) -> list[Interface]:
    """Dump links and addresses on separate sockets, since a partly read dump blocks further requests."""
    interfaces: dict[int, Interface] = {}
    dump_request = bytes(16) + attribute(_IFLA_EXT_MASK, struct.pack("=I", FULL_DUMP_MASK))
    for body in islice(dump(links, _RTM_GETLINK, dump_request, _RTM_NEWLINK), limit):
        _, _, index, flags, _ = struct.unpack_from("=BxHiII", body)
        interfaces[index] = _interface(flags, dict(attributes_of(body, 16)))
    for body in islice(dump(addresses, _RTM_GETADDR, struct.pack("=BBBBi", 0, 0, 0, 0, 0), _RTM_NEWADDR), limit):
        family, prefix, _, scope, index = struct.unpack_from("=BBBBi", body)
        attributes = dict(attributes_of(body, 8))
        raw = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)
        if index in interfaces and raw and family in (socket.AF_INET, socket.AF_INET6):
            family_name = "inet" if family == socket.AF_INET else "inet6"
            text = str(ipaddress.ip_address(raw))  # Not inet_ntop, which pysyncobj replaces with a Windows version.
            interfaces[index].addresses.append(Address(family_name, text, str(prefix), _SCOPES.get(scope, "global")))
    return list(interfaces.values())


def dump(query: KernelSocket, kind: int, header: bytes, reply_type: int) -> Iterator[bytes]:
    """Send a dump request and yield the body of each reply."""
    query.send(struct.pack("=IHHII", 16 + len(header), kind, _DUMP, 1, 0) + header)
    while True:
        data, _ = query.recvfrom(_RECEIVE_SIZE)
        while data:
            length, message_type, _, _, _ = struct.unpack_from("=IHHII", data)
            if message_type == _DONE:
                return
            if message_type == _ERROR:
                number = -struct.unpack_from("=i", data, 16)[0]
                raise OSError(number, os.strerror(number))
            if message_type == reply_type:
                yield data[16:length]
            data = data[(length + 3) & ~3 :]


def attributes_of(body: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute in a message whose header has `offset` bytes."""
    while offset + 4 <= len(body):
        length, kind = struct.unpack_from("=HH", body, offset)
        if length < 4:
            return
        yield kind & _NESTED, body[offset + 4 : offset + length]
        offset += (length + 3) & ~3


def _interface(flags: int, attributes: dict[int, bytes]) -> Interface:
    def number(kind: int) -> int:
        return int(struct.unpack("=I", attributes[kind])[0]) if kind in attributes else 0

    types = ((_IFF_LOOPBACK, "loopback"), (_IFF_POINTOPOINT, "point-to-point"), (_IFF_BROADCAST, "broadcast"))
    interface = Interface(
        name=attributes[_IFLA_IFNAME].rstrip(b"\0").decode(errors="replace"),
        hwaddr=attributes.get(_IFLA_ADDRESS, b"").hex(":") if not flags & _IFF_LOOPBACK else "",
        mtu=number(_IFLA_MTU),
        state="up" if flags & _IFF_UP else "down",
        type=next((type_name for flag, type_name in types if flags & flag), "unknown"),
        peer=number(_IFLA_LINK),
        master=number(_IFLA_MASTER),
    )
    if _IFLA_STATS64 in attributes:
        (
            interface.packets_received,
            interface.packets_sent,
            interface.bytes_received,
            interface.bytes_sent,
            interface.errors_received,
            interface.errors_sent,
            interface.packets_dropped_inbound,
            interface.packets_dropped_outbound,
        ) = struct.unpack_from("=8Q", attributes[_IFLA_STATS64])
    return interface


def interface_names() -> dict[int, str]:
    """Return the host's interface names by index. A container's veth refers to its peer by index."""
    return dict(socket.if_nameindex())
