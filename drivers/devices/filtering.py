"""Frames that a container sends under a foreign MAC address: dropped where they enter the bridge.

Owns the rules; refuses addresses of IP. Rejected: ebtables, as LXD (its rules must be found again one by one), and tc
(no match of kernels in use negates)."""

import re

from lxdnode.drivers.devices import tables
from lxdnode.drivers.devices.device import Plug
from lxdnode.drivers.errors import DriverError

_NAME = re.compile(r"[A-Za-z0-9_.-]{1,15}")
_ADDRESS = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
_CHAINS = """\
  chain source {{
    type filter hook prerouting priority filter; policy accept;
    iifname "{interface}" ether saddr != {hwaddr} drop
    iifname "{interface}" ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 drop
  }}
"""
"""The second rule is `ports.guard` again, for frames that skip tc. `ports.join` has the bridge pass them here."""


def apply(plug: Plug, interface: str, hwaddr: str) -> None:
    """Lets frames with the source `hwaddr` alone come from an interface, whether it is there already or not. Blocks.
    DriverError."""
    if not _NAME.fullmatch(interface) or not _ADDRESS.fullmatch(hwaddr):
        raise DriverError(f"The MAC addresses of '{interface}' cannot be filtered by '{hwaddr}': one of them is odd")
    chains = _CHAINS.format(interface=interface, hwaddr=hwaddr)
    tables.apply(plug.keep(tables.KIND, interface), f"bridge lxd-node-nic-{interface}", chains)
