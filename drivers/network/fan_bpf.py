"""BPF program on a fan's VXLAN tunnel that sends each frame to the host that owns its destination address.

It replaces the `fan-map` patch that only Ubuntu kernels have. A forwarding entry per host would not scale, since an
underlay can have 65,534 hosts.

The tunnel receives everything on its UDP port, so a host has one fan and its other tunnels need other ports. Rejected:
`fan.type=ipip`, which offers nothing over VXLAN.
"""

import os
from collections.abc import Mapping
from ipaddress import IPv4Interface
from typing import Any

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.bpf import instruction, load
from lxdnode.drivers.network import fan
from lxdnode.drivers.network.fan import Fan

_CLASSIFIER = 3
_EGRESS = 0xFFFFFFF3
_PASS, _DROP = 0, 2
_LOAD_BYTES, _SET_TUNNEL_KEY = 26, 21
"""BPF helper function IDs."""
_IP, _ARP = 0x0800, 0x0806
_IP_TARGET, _ARP_TARGET = 14 + 16, 14 + 24
"""Offsets of the destination IP address in IPv4 and ARP frames."""


def attach_program(ipr: Any, link: int, config: Mapping[str, str]) -> None:
    """Attach the fan's BPF program to the egress of a tunnel interface.

    Args:
        link: Interface index of the tunnel.
        config: The fan's configuration, translated to a standard bridge.

    Raises:
        DriverError: The program could not be loaded.
        NetlinkError: The program could not be attached.
    """
    spread = fan.from_config(config)
    program = _load(_program(spread, spread.host_number(IPv4Interface(config["ipv4.address"]).ip)))
    try:
        if not [qdisc for qdisc in ipr.get_qdiscs(index=link) if qdisc.get_attr("TCA_KIND") == "clsact"]:
            ipr.tc("add", "clsact", link)
        options = {"fd": program, "name": "fan", "direct_action": True, "prio": 1, "handle": 1}
        ipr.tc("replace-filter", "bpf", link, parent=_EGRESS, **options)
    finally:
        os.close(program)


def _program(fan: Fan, own: int) -> bytes:
    """Assemble the BPF program that sets the tunnel's remote address from a frame's destination IP.

    Frames for this host (number `own`), for the broadcast address or for no host are dropped, since the bridge floods
    them. Tuples in the instruction list are conditional jumps to the final drop.
    """
    mask = int(fan.underlay.hostmask)
    steps = [
        instruction(0xBF, 6, 1),  # r6 = frame
        instruction(0x61, 2, 6, 16),  # r2 = its protocol
        instruction(0xB7, 7, value=_ARP_TARGET),
        instruction(0x15, 2, jump=2, value=_swap(_ARP)),
        instruction(0xB7, 7, value=_IP_TARGET),
        (0x55, 2, _swap(_IP)),
        instruction(0xBF, 1, 6),
        instruction(0xBF, 2, 7),
        instruction(0xBF, 3, 10),
        instruction(0x07, 3, value=-4),
        instruction(0xB7, 4, value=4),
        instruction(0x85, value=_LOAD_BYTES),
        (0x55, 0, 0),
        instruction(0x61, 2, 10, -4),  # r2 = the address
        instruction(0xDC, 2, value=32),
        instruction(0xBC, 3, 2),
        instruction(0x54, 3, value=int(fan.overlay.netmask)),
        (0x56, 3, int(fan.overlay.network_address)),
        instruction(0x74, 2, value=fan.shift),
        instruction(0x54, 2, value=mask),  # r2 = the number of its host
        *((0x16, 2, number) for number in (own, 0, mask)),
        instruction(0x44, 2, value=int(fan.underlay.network_address)),
        instruction(0x62, 10, jump=-16, value=int(fan.overlay.network_address) >> 8),
        instruction(0x63, 10, 2, -12),
        instruction(0xBF, 1, 6),
        instruction(0xBF, 2, 10),
        instruction(0x07, 2, value=-16),
        instruction(0xB7, 3, value=8),
        instruction(0xB7, 4, value=0),
        instruction(0x85, value=_SET_TUNNEL_KEY),
        (0x55, 0, 0),
        instruction(0xB7, 0, value=_PASS),
        instruction(0x95),
    ]
    end = len(steps)
    linked = [
        step if isinstance(step, bytes) else instruction(step[0], step[1], jump=end - at - 1, value=step[2])
        for at, step in enumerate(steps)
    ]
    return b"".join([*linked, instruction(0xB7, 0, value=_DROP), instruction(0x95)])


def _swap(number: int) -> int:
    """Byte-swap a 16-bit number into network order."""
    return int.from_bytes(number.to_bytes(2, "big"), "little")


def _load(program: bytes) -> int:
    """Load a tc classifier program and return its descriptor, or raise `DriverError`."""
    try:
        return load(_CLASSIFIER, program)
    except OSError as error:
        raise DriverError(f"Failed to load the BPF program for a fan network: {error.strerror or error}") from None
