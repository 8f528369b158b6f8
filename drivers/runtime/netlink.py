"""Reads the interfaces of a network namespace by one netlink dump each of links and addresses, sets a filter, and
moves and resets an interface.

Owns the binary format; refuses everything else (pyroute2's IPRoute took 16 ms for what takes 0.2 here, and keeps
the namespace). Entering a namespace concerns the calling thread alone: call it from a worker thread."""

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
_DUMP, _DONE, _ERROR = 0x301, 3, 2
_RTM_NEWQDISC, _RTM_NEWTFILTER, _RTM_NEWLINKPROP, _RTM_DELLINKPROP = 36, 44, 108, 109
_ASK, _ORDER = 0x1, 0x5
_REPLACE = 0x505
"""A request that is answered, and makes something or replaces it."""
_INGRESS, _INGRESS_PARENT, _ETH_P_ALL = 0xFFFF0000, 0xFFFFFFF1, 3
_TCA_KIND, _TCA_OPTIONS, _TCA_BPF_OPS_LEN, _TCA_BPF_OPS, _TCA_BPF_FLAGS, _DIRECT_ACTION = 1, 2, 4, 5, 8, 1
_IFLA_ADDRESS, _IFLA_IFNAME, _IFLA_MTU, _IFLA_LINK, _IFLA_MASTER, _IFLA_STATS64 = 1, 3, 4, 5, 10, 23
_IFLA_EXT_MASK, _IFLA_PROP_LIST, _IFLA_ALT_IFNAME, _HAS_PARTS = 29, 52, 53, 0x8000
_IFLA_IFALIAS, _IFLA_NET_NS_FD, _IFLA_NEW_IFINDEX = 20, 28, 49
_SETTINGS = (2, 13, 17, _IFLA_IFALIAS, 27, 39, 40, 41, 58, 63, 64)
"""Broadcast address, length of the queue, mode, alias, group, protodown, and the limits of GSO and GRO."""
_FLAGS = 0xF3A4
"""Those that can be set, such as NOARP and PROMISC, without UP."""
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_IFF_UP, _IFF_BROADCAST, _IFF_LOOPBACK, _IFF_POINTOPOINT = 0x1, 0x2, 0x8, 0x10
_NESTED = 0x3FFF
_CLONE_NEWNET = 0x40000000
_SCOPES = {0: "global", 200: "global", 253: "link", 254: "local"}
_MOST = 4096
"""Interfaces, and addresses, that are read of a container: its root can have millions, and whoever lists containers
would wait for each."""
WHOLE = 1 << 31
"""An `ext_mask` that asks for nothing more. Without any the kernel ends a list before the first interface that takes
more than a page or a few, as one does to which root in a container has given further names."""
_LONGEST = 1 << 17
"""Bytes of one answer: the further names of an interface take up to half of that."""
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass
class Address:
    """`family` inet or inet6; `netmask` is the prefix length; `scope` global, link or local."""

    family: str
    address: str
    netmask: str
    scope: str


@dataclass
class Interface:
    """One interface as LXD shows it. `peer`: interface number of the other end in its own namespace, 0 if none.
    `master`: that of the bridge that it is in, 0 if none."""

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
    addresses: list[Address] = field(default_factory=list)


class Kernel(socket.socket):
    """A socket in the network namespace of the calling thread, whose `recvfrom` hears the kernel alone. Root in a
    container may send to each socket in its network, and could answer in the kernel's place."""

    def __init__(self) -> None:
        super().__init__(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE)
        self.connect((0, 0))  # Others are refused once this returns, but it has its number a moment before.

    def recvfrom(self, size: int, flags: int = 0, /) -> tuple[bytes, Any]:
        while True:
            data, sender = super().recvfrom(size, flags)
            if sender[0] == 0:
                return data, sender


def interfaces_of(namespace: str) -> list[Interface]:
    """The interfaces in a network namespace, by its file; the first ones if there are very many. OSError."""
    with network_namespace(namespace):
        links, addresses = Kernel(), Kernel()
    with links, addresses:
        return _read(links, addresses, _MOST)


def own_interfaces() -> dict[str, Interface]:
    """The interfaces of the daemon's own network namespace, by name."""
    with Kernel() as links, Kernel() as addresses:
        return {found.name: found for found in _read(links, addresses)}


def filter_incoming(index: int, steps: Sequence[bytes]) -> None:
    """Makes a program of classic BPF the first filter of what comes from an interface of the daemon's own network
    namespace; what it returns is what happens to a frame. pyroute2 has no word for such a program. OSError."""
    program = attribute(_TCA_BPF_OPS_LEN, struct.pack("=H", len(steps))) + attribute(_TCA_BPF_OPS, b"".join(steps))
    options = attribute(_TCA_OPTIONS, program + attribute(_TCA_BPF_FLAGS, struct.pack("=I", _DIRECT_ACTION)))
    queue = struct.pack("=4xiIII", index, _INGRESS, _INGRESS_PARENT, 0)
    first = struct.pack("=4xiIII", index, 1, _INGRESS, 1 << 16 | socket.htons(_ETH_P_ALL))
    with Kernel() as kernel:
        _ask(kernel, _RTM_NEWQDISC, _REPLACE, queue + attribute(_TCA_KIND, b"ingress\0"))
        _ask(kernel, _RTM_NEWTFILTER, _REPLACE, first + attribute(_TCA_KIND, b"bpf\0") + options)


def further_names(index: int) -> list[bytes]:
    """What else an interface is called (`altname`). OSError. This and the following work in the network namespace of
    the calling thread."""
    return [name.rstrip(b"\0") for _kind, name in _attributes(_link(index)[1].get(_IFLA_PROP_LIST, b""), 0)]


def remove_names(index: int, kept: Sequence[bytes] = ()) -> None:
    """Takes its further names away, but for some. OSError."""
    for name in set(further_names(index)) - set(kept):
        _order(_RTM_DELLINKPROP, index, _further_name(name))


def add_name(index: int, name: bytes) -> None:
    """Gives it a further name. OSError."""
    _order(_RTM_NEWLINKPROP, index, _further_name(name))


def _further_name(name: bytes) -> bytes:
    return attribute(_IFLA_PROP_LIST | _HAS_PARTS, attribute(_IFLA_ALT_IFNAME, name + b"\0"))


def settings(index: int) -> bytes:
    """Its flags and `_SETTINGS`, which the kernel leaves to it wherever it goes. OSError."""
    flags, link = _link(index)
    return struct.pack("=I", flags) + b"".join(attribute(kind, link[kind]) for kind in _SETTINGS if kind in link)


def apply_settings(index: int, noted: bytes) -> None:
    """Gives it what `settings` has returned; nothing for none. OSError."""
    if noted:
        (flags,) = struct.unpack_from("=I", noted)
        _order(_RTM_NEWLINK, index, _changes(index, dict(_attributes(noted, 4))), flags, _FLAGS)


def reset(index: int, name: str, hwaddr: str = "", mtu: int = 0, *, is_up: bool = False) -> None:
    """Gives it a name, and an address and MTU unless they are empty. It is down meanwhile if any differs. OSError."""
    wanted = {_IFLA_IFNAME: os.fsencode(name) + b"\0"}
    if hwaddr:
        wanted[_IFLA_ADDRESS] = bytes.fromhex(hwaddr.replace(":", ""))
    if mtu:
        wanted[_IFLA_MTU] = struct.pack("=I", mtu)
    if changes := _changes(index, wanted):
        _order(_RTM_NEWLINK, index, b"", 0, _IFF_UP)
    _order(_RTM_NEWLINK, index, changes, _IFF_UP if is_up else 0, _IFF_UP)


def move(index: int, namespace: int, name: str, number: int = 0) -> None:
    """Moves it into the network namespace of a descriptor, where it is down and has a name, and a `number` if one is
    given and free there. OSError."""
    where = attribute(_IFLA_NET_NS_FD, struct.pack("=I", namespace)) + attribute(_IFLA_IFNAME, name.encode() + b"\0")
    wish = attribute(_IFLA_NEW_IFINDEX, struct.pack("=i", number)) if number else b""
    try:
        _order(_RTM_NEWLINK, index, where + wish)
    except OSError as error:
        if not wish or error.errno != errno.EBUSY:
            raise
        _order(_RTM_NEWLINK, index, where)


def _changes(index: int, wanted: dict[int, bytes]) -> bytes:
    """Drivers refuse what they do not know, even as it is."""
    _flags, link = _link(index)
    return b"".join(attribute(kind, value) for kind, value in wanted.items() if link.get(kind) != value)


def _link(index: int) -> tuple[int, dict[int, bytes]]:
    """Its flags and attributes, with the alias as the kernel takes it."""
    with Kernel() as kernel:
        body = _ask(kernel, _RTM_GETLINK, _ASK, struct.pack("=4xi8x", index))
    link = dict(_attributes(body, 16))
    return struct.unpack_from("=8xI", body)[0], link | {_IFLA_IFALIAS: link.get(_IFLA_IFALIAS, b"").rstrip(b"\0")}


def _order(kind: int, index: int, attributes: bytes, flags: int = 0, mask: int = 0) -> None:
    with Kernel() as kernel:
        _ask(kernel, kind, _ORDER, struct.pack("=4xiII", index, flags & mask, mask) + attributes)


def _ask(kernel: Kernel, kind: int, flags: int, body: bytes) -> bytes:
    """The body of the one answer. OSError."""
    kernel.send(struct.pack("=IHHII", 16 + len(body), kind, flags, 1, 0) + body)
    data, _ = kernel.recvfrom(_LONGEST)
    found, number = struct.unpack_from("=4xH10xi", data)
    if found == _ERROR and number:
        raise OSError(-number, os.strerror(-number))
    return data[16:]


def attribute(kind: int, value: bytes) -> bytes:
    """One part of a request."""
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


@contextmanager
def network_namespace(path: str) -> Iterator[None]:
    """The calling thread is in a network namespace while the block runs, by its file (`/proc/4711/ns/net`). OSError
    when it has gone."""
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
def empty_network() -> Iterator[int]:
    """The calling thread is in a new network namespace, which ends with the block; gives its descriptor. OSError."""
    with network_namespace("/proc/thread-self/ns/net"):
        _check(_libc.unshare(_CLONE_NEWNET))
        with open("/proc/thread-self/ns/net") as made:
            yield made.fileno()


def _enter(namespace: int) -> None:
    _check(_libc.setns(namespace, _CLONE_NEWNET))


def _check(failed: int) -> None:
    if failed:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _read(links: Kernel, addresses: Kernel, most: int | None = None) -> list[Interface]:
    """By a socket for each question: one that was not heard to its end answers no other."""
    found: dict[int, Interface] = {}
    every = bytes(16) + attribute(_IFLA_EXT_MASK, struct.pack("=I", WHOLE))
    for body in islice(_dump(links, _RTM_GETLINK, every, _RTM_NEWLINK), most):
        _, _, index, flags, _ = struct.unpack_from("=BxHiII", body)
        found[index] = _interface(flags, dict(_attributes(body, 16)))
    for body in islice(_dump(addresses, _RTM_GETADDR, struct.pack("=BBBBi", 0, 0, 0, 0, 0), _RTM_NEWADDR), most):
        family, prefix, _, scope, index = struct.unpack_from("=BBBBi", body)
        attributes = dict(_attributes(body, 8))
        raw = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS)
        if index in found and raw and family in (socket.AF_INET, socket.AF_INET6):
            word = "inet" if family == socket.AF_INET else "inet6"
            text = str(ipaddress.ip_address(raw))  # Not inet_ntop: pysyncobj puts one for Windows in its place.
            found[index].addresses.append(Address(word, text, str(prefix), _SCOPES.get(scope, "global")))
    return list(found.values())


def _dump(query: Kernel, kind: int, header: bytes, answer: int) -> Iterator[bytes]:
    """The bodies of all messages that answer a dump request."""
    query.send(struct.pack("=IHHII", 16 + len(header), kind, _DUMP, 1, 0) + header)
    while True:
        data, _ = query.recvfrom(_LONGEST)
        while data:
            length, found, _, _, _ = struct.unpack_from("=IHHII", data)
            if found == _DONE:
                return
            if found == _ERROR:
                number = -struct.unpack_from("=i", data, 16)[0]
                raise OSError(number, os.strerror(number))
            if found == answer:
                yield data[16:length]
            data = data[(length + 3) & ~3 :]


def _attributes(body: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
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
        type=next((word for flag, word in types if flags & flag), "unknown"),
        peer=number(_IFLA_LINK),
        master=number(_IFLA_MASTER),
    )
    if _IFLA_STATS64 in attributes:
        received, sent, bytes_received, bytes_sent = struct.unpack_from("=4Q", attributes[_IFLA_STATS64])
        interface.packets_received, interface.packets_sent = received, sent
        interface.bytes_received, interface.bytes_sent = bytes_received, bytes_sent
    return interface


def interface_names() -> dict[int, str]:
    """The names of the daemon's own interfaces by number: a container's veth names its other end by number."""
    return dict(socket.if_nameindex())
