"""Bridges of Open vSwitch and their ports, by its tool `ovs-vsctl`.

Owns what differs from a bridge of the kernel; refuses addresses and links, which are set alike for both. Its functions
block for some milliseconds. Where the kernel lacks the module, the switch's own process moves the frames."""

import array
import fcntl
import shutil
import signal
import socket
import struct
import subprocess

from pyroute2 import GenericNetlinkSocket, NetlinkError
from pyroute2.netlink import genlmsg

from lxdnode.drivers.errors import DriverError

_PATIENCE = "30"
"""Seconds that the switch has to take over a change; without a limit the tool waits for ever for one that is down."""
_ETHTOOL, _GET_DRIVER, _SET_SEND_CHECKSUMS = 0x8946, 0x3, 0x17
_BY_KERNEL, _BY_PROCESS = "openvswitch", "tun"
"""What drives the interface of a bridge: the kernel's module, or the switch's own process."""


def is_switch(bridge: str) -> bool:
    """Whether an interface of this host is a bridge of Open vSwitch."""
    return _driver(bridge) in (_BY_KERNEL, _BY_PROCESS)


def is_in_process(bridge: str) -> bool:
    """Whether a bridge's frames go through the switch's process: the kernel does not know its ports then."""
    return _driver(bridge) == _BY_PROCESS


def check_runs() -> None:
    """DriverError when the switch's process does not run."""
    _run("ovs-appctl", "version")


def make(bridge: str) -> None:
    """Makes a bridge, which is an interface of the host from then on. DriverError."""
    kind = "system" if _has_module() else "netdev"
    _ask("--may-exist", "add-br", bridge, "--", "set", "bridge", bridge, f"datapath_type={kind}")
    if not is_switch(bridge):
        _ask("del-br", bridge)
        raise DriverError("Open vSwitch cannot make a bridge on this host: its log says why")


def pin(bridge: str, mtu: int, hwaddr: str) -> None:
    """Has a bridge keep an MTU and a MAC address: the switch would choose others with each port. DriverError."""
    address = ["set", "bridge", bridge, f'other_config:hwaddr="{hwaddr}"']
    _ask("set", "interface", bridge, f"mtu_request={mtu}", "--", *address)


def remove(bridge: str) -> None:
    """Removes a bridge; its ports stay interfaces of the host. Nothing when there is none. DriverError."""
    _ask("--if-exists", "del-br", bridge)


def ports(bridge: str) -> set[str]:
    """The names of a bridge's ports, also of those whose interface has gone. DriverError."""
    return set(_ask("list-ports", bridge).split())


def add_port(bridge: str, port: str, vlan: int = 0) -> None:
    """Puts an interface into a bridge, and there into a VLAN unless that is 0. DriverError."""
    tag = ["--", "set", "port", port, f"tag={vlan}"] if vlan else []
    _ask("--may-exist", "add-port", bridge, port, *tag)


def remove_port(bridge: str, port: str) -> None:
    """Takes an interface out of a bridge, or forgets one that has gone, as soon as the switch runs. DriverError."""
    _ask("--no-wait", "--if-exists", "del-port", bridge, port)


def send_checksums(interface: str) -> None:
    """Has packets leave an interface with their checksums: the switch's process passes them on as they come, and takes
    no work off them as hardware and the kernel do. OSError."""
    _ethtool(interface, struct.pack("=II", _SET_SEND_CHECKSUMS, 0))


def _driver(interface: str) -> str:
    """The name of an interface's driver; "" for one that has none, or is not there."""
    try:
        told = _ethtool(interface, struct.pack("=I", _GET_DRIVER) + bytes(192))
    except OSError:
        return ""
    return told[4:36].partition(b"\0")[0].decode(errors="replace")


def _ethtool(interface: str, question: bytes) -> bytes:
    data = array.array("B", question)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as query:
        name = interface.encode()[:15]
        fcntl.ioctl(query, _ETHTOOL, struct.pack("16sP", name, data.buffer_info()[0]) + bytes(16))
    return data.tobytes()


def _has_module() -> bool:
    """Whether the kernel has the switch's module by now: the service loads it."""
    with GenericNetlinkSocket() as kernel:
        try:
            kernel.bind("ovs_datapath", genlmsg)
        except NetlinkError:
            return False
    return True


def _ask(*words: str) -> str:
    return _run("ovs-vsctl", *words)


def _run(tool: str, *words: str) -> str:
    """DriverError with the tool's words, and what to do when the switch is not installed or does not run."""
    if shutil.which(tool) is None:
        raise DriverError("Open vSwitch isn't installed on this system: install the package openvswitch-switch")
    done = subprocess.run([tool, f"--timeout={_PATIENCE}", *words], capture_output=True, text=True)
    if done.returncode == 0:
        return done.stdout
    if tool == "ovs-appctl" or "database connection failed" in done.stderr or done.returncode == -signal.SIGALRM:
        raise DriverError("Open vSwitch does not answer: start its service, openvswitch-switch")
    raise DriverError(f"Open vSwitch: {done.stderr.strip().removeprefix('ovs-vsctl: ')}")
