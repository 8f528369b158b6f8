"""Manage Open vSwitch bridges and ports with `ovs-vsctl`.

Without the kernel module, bridges use the userspace datapath. The functions block for a few milliseconds, and raise
`DriverError` if a command fails. The daemon attaches containers itself, because liblxc would hang if the switch is not
running.
"""

import array
import fcntl
import shutil
import signal
import socket
import struct
import subprocess

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import iproute

_TIMEOUT = "30"
"""Command timeout in seconds. Without one, `ovs-vsctl` waits forever if the service is down."""
_ETHTOOL, _GET_DRIVER, _SET_SEND_CHECKSUMS = 0x8946, 0x3, 0x17
_KERNEL_DRIVER, _USERSPACE_DRIVER = "openvswitch", "tun"
"""Driver names of a bridge's interface with the kernel datapath and with the userspace datapath."""


def is_switch(bridge: str) -> bool:
    """Return whether a host interface is an Open vSwitch bridge."""
    return _driver(bridge) in (_KERNEL_DRIVER, _USERSPACE_DRIVER)


def is_userspace(bridge: str) -> bool:
    """Return whether a bridge uses the userspace datapath, whose ports the kernel does not know about."""
    return _driver(bridge) == _USERSPACE_DRIVER


def check_running() -> None:
    """Raise `DriverError` if the Open vSwitch daemon is not running."""
    _run("ovs-appctl", "version")


def create(bridge: str) -> None:
    """Create an Open vSwitch bridge, which appears as a host interface."""
    # The service loads the kernel module when it starts.
    kind = "system" if iproute.has_generic_family("ovs_datapath") else "netdev"
    _vsctl("--may-exist", "add-br", bridge, "--", "set", "bridge", bridge, f"datapath_type={kind}")
    if not is_switch(bridge):
        _vsctl("del-br", bridge)
        raise DriverError("Open vSwitch failed to create a bridge on this host. See its log for the cause")


def pin(bridge: str, mtu: int, hwaddr: str) -> None:
    """Fix a bridge's MTU and MAC address, which Open vSwitch would otherwise change as ports are added."""
    address = ["set", "bridge", bridge, f'other_config:hwaddr="{hwaddr}"']
    _vsctl("set", "interface", bridge, f"mtu_request={mtu}", "--", *address)


def remove(bridge: str) -> None:
    """Delete an Open vSwitch bridge if it exists. Its ports remain as host interfaces."""
    _vsctl("--if-exists", "del-br", bridge)


def ports(bridge: str) -> set[str]:
    """Return the names of a bridge's ports, including those whose interface no longer exists."""
    return set(_vsctl("list-ports", bridge).split())


def add_port(bridge: str, port: str, *columns: str) -> None:
    """Add an interface to an Open vSwitch bridge unless it is a port already, and set columns such as `tag=5`."""
    settings = ["--", "set", "port", port, *columns] if columns else []
    _vsctl("--may-exist", "add-port", bridge, port, *settings)


def remove_port(bridge: str, port: str) -> None:
    """Remove a port from an Open vSwitch bridge, without waiting for the daemon to apply the change."""
    _vsctl("--no-wait", "--if-exists", "del-port", bridge, port)


def disable_checksum_offload(interface: str) -> None:
    """Disable transmit checksum offload on an interface, because the userspace datapath does not compute checksums.

    Raises:
        OSError: The ethtool request failed.
    """
    _ethtool(interface, struct.pack("=II", _SET_SEND_CHECKSUMS, 0))


def _driver(interface: str) -> str:
    """Return an interface's driver name, or "" if it has none or does not exist."""
    try:
        info = _ethtool(interface, struct.pack("=I", _GET_DRIVER) + bytes(192))
    except OSError:
        return ""
    return info[4:36].partition(b"\0")[0].decode(errors="replace")


def _ethtool(interface: str, request: bytes) -> bytes:
    data = array.array("B", request)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as query:
        name = interface.encode()[:15]
        fcntl.ioctl(query, _ETHTOOL, struct.pack("16sP", name, data.buffer_info()[0]) + bytes(16))
    return data.tobytes()


def _vsctl(*args: str) -> str:
    return _run("ovs-vsctl", *args)


def _run(tool: str, *args: str) -> str:
    """Run an Open vSwitch command and return its output.

    Raises:
        DriverError: Open vSwitch is not installed or not running, or the command failed.
    """
    if shutil.which(tool) is None:
        raise DriverError("Open vSwitch isn't installed on this system: install the package openvswitch-switch")
    done = subprocess.run([tool, f"--timeout={_TIMEOUT}", *args], capture_output=True, text=True)
    if done.returncode == 0:
        return done.stdout
    if tool == "ovs-appctl" or "database connection failed" in done.stderr or done.returncode == -signal.SIGALRM:
        raise DriverError("Open vSwitch is not responding: start the openvswitch-switch service")
    raise DriverError(f"Open vSwitch: {done.stderr.strip().removeprefix('ovs-vsctl: ')}")
