"""Interfaces of the host in bridges, of the kernel or of Open vSwitch: put in and taken out.

Owns the difference between the two; refuses to know whose interfaces they are. Its functions block for some
milliseconds, and take pyroute2's IPRoute."""

import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import openvswitch
from lxdnode.drivers.runtime import netlink

_ROUTERS = ("ipv6/conf/{}/accept_ra", "ipv4/conf/{}/accept_redirects", "ipv4/conf/all/accept_redirects")
"""Where the kernel is told whether it heeds routers behind an interface. A host that forwards nothing heeds those of
IPv4 when either file says so; each other interface has its own."""

_SHUT = ("ipv6/conf/{}/disable_ipv6", "ipv4/conf/{}/rp_filter")
"""Where the kernel is told to take no packets on an interface that has no address, but those from 0.0.0.0 to all. The
process of Open vSwitch only reads the frames of its ports, and it removes their filters."""

_LINK_LOCAL = (
    (0x20, 0, 0, 0),  # Load four bytes of a frame's target.
    (0x15, 0, 3, 0x0180C200),  # Unless they are these, go to the last step.
    (0x28, 0, 0, 4),  # Load the other two.
    (0x25, 1, 0, 0x0F),  # If they are over this, go to the last step.
    (0x06, 0, 0, 2),  # Drop.
    (0x06, 0, 0, 0xFFFFFFFF),  # Ask the next filter.
)
"""Classic BPF, which a daemon in a user namespace may load too. Not every kernel has `action drop`."""

_ALL_BUT_PAUSE = 0xFFFD
"""A bit for each of 01:80:c2:00:00:00 to 0f, but 01 (pause frames): a bridge drops those, and refuses the bit."""


def join(kernel: Any, bridge: str, port: str, vlan: int = 0, *, filtered: bool = False) -> None:
    """Puts an interface into a bridge and brings it up; `vlan`: of a bridge of Open vSwitch. `filtered`: all frames go
    through the bridge's rules, those that `guard` drops too: a container skips tc by way of `ifb`. NetlinkError,
    DriverError."""
    index = socket.if_nametoindex(port)
    if openvswitch.is_switch(bridge):
        openvswitch.add_port(bridge, port, vlan)
    else:
        kernel.link("set", index=index, master=socket.if_nametoindex(bridge))
        if filtered:
            set_filtered(kernel, port, True)
    kernel.link("set", index=index, state="up")


def set_filtered(kernel: Any, port: str, filtered: bool) -> None:
    """Set whether a port of a native bridge passes link-local frames to the bridge's nftables rules. NetlinkError."""
    kernel.brport("set", index=socket.if_nametoindex(port), group_fwd_mask=_ALL_BUT_PAUSE if filtered else 0)


def leave(kernel: Any, bridge: str, port: str) -> None:
    """Takes an interface out of a bridge. NetlinkError, DriverError."""
    if openvswitch.is_switch(bridge):
        openvswitch.remove_port(bridge, port)
    else:
        kernel.link("set", index=socket.if_nametoindex(port), master=0)


def is_in(kernel: Any, bridge: str, port: str) -> bool:
    """Whether an interface is in a bridge. DriverError."""
    if openvswitch.is_switch(bridge):
        return port in openvswitch.ports(bridge)
    masters = [kernel.get_links(index)[0].get_attr("IFLA_MASTER") for index in kernel.link_lookup(ifname=port)]
    return socket.if_nametoindex(bridge) in masters


def heed_no_router(interface: str) -> None:
    """Has the host take no router from what is behind an interface: root in a container could make itself that of the
    whole host by a single message, or send what the host has for others to another machine."""
    _write(_ROUTERS, interface, "0")


def guard(port: str) -> None:
    """Drops what comes from a port for 01:80:c2:00:00:00 to 0f. A bridge hands that to the host on the port itself,
    past all rules for the bridge, and learns its source. For 0e it asks no hook of nftables. OSError, DriverError."""
    _write(_SHUT, port, "1")
    index = socket.if_nametoindex(port)
    try:
        netlink.filter_incoming(index, [struct.pack("=HBBI", *step) for step in _LINK_LOCAL])
    except OSError as error:
        raise DriverError(
            f"The kernel takes no filter for {port} ({error.strerror}): a bridged nic needs sch_ingress and cls_bpf"
        ) from None


def _write(files: Iterable[str], interface: str, value: str) -> None:
    for file in (Path("/proc/sys/net", one.format(interface)) for one in files):
        if file.exists():  # Else this host has no IPv6.
            file.write_text(value)
