"""Interfaces of the host in bridges, of the kernel or of Open vSwitch: put in and taken out.

Owns the difference between the two; refuses to know whose interfaces they are. Its functions block for some
milliseconds, and take pyroute2's IPRoute."""

import socket
import subprocess
from pathlib import Path
from typing import Any

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import openvswitch
from lxdnode.drivers.runtime.configure import port_files, port_guard, router_files


def join(kernel: Any, bridge: str, port: str, vlan: int = 0) -> None:
    """Puts an interface into a bridge and brings it up; `vlan`: of a bridge of Open vSwitch. NetlinkError,
    DriverError."""
    index = socket.if_nametoindex(port)
    if openvswitch.is_switch(bridge):
        openvswitch.add_port(bridge, port, vlan)
    else:
        kernel.link("set", index=index, master=socket.if_nametoindex(bridge))
    kernel.link("set", index=index, state="up")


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
    for file in map(Path, router_files(interface)):
        if file.exists():  # Else this host has no IPv6.
            file.write_text("0")


def guard(port: str) -> None:
    """Drops what comes from a port and would pass its bridge by. DriverError."""
    for file in filter(Path.exists, map(Path, port_files(port))):
        file.write_text("1")
    for command in port_guard(port):
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            raise DriverError(f"tc does not take the filter of {port}: {done.stderr.strip()}")
