"""Detect iptables-legacy policies, such as Docker's or ufw's, that drop a managed network's traffic.

The rules are never changed; the user is told which commands to run. They are read with getsockopt instead of a
subprocess, and only if the `filter` table exists, because the query itself would create it.
"""

import ctypes
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from lxdnode.drivers.network import firewall
from lxdnode.drivers.network.overlay.layout import HOST_PREFIX
from lxdnode.drivers.suggestions import quote_word

_libc = ctypes.CDLL(None, use_errno=True)
_GET_INFO, _GET_ENTRIES = 64, 65
_HOOKS = {"input": 1, "forward": 2, "output": 3}
_INFO = struct.Struct("32s I 5I 5I I I")
"""`struct ipt_getinfo`: table name, valid hooks, offsets of each hook's first and last rule, rule count and size."""
_SIDES = {"iifname": "-i", "oifname": "-o"}
_DROP = -1
_TARGET = 32
"""Offset of the verdict in a rule's target, in bytes."""
_FAMILIES = {
    4: (socket.AF_INET, socket.IPPROTO_IP, 112, "/proc/thread-self/net/ip_tables_names", "iptables-legacy"),
    6: (socket.AF_INET6, socket.IPPROTO_IPV6, 168, "/proc/thread-self/net/ip6_tables_names", "ip6tables-legacy"),
}
"""Per IP version: socket family, getsockopt level, size of a rule header, file that lists active tables, and command.
"""


def suggested_commands(network: str, config: firewall.Needs) -> str:
    """Return the iptables-legacy commands that would allow a network's traffic.

    Returns "" if nothing is dropped, or if existing rules mention the network, since the administrator has then
    decided.
    """
    return " && ".join(command for version in _FAMILIES for command in _commands(network, config, version))


def _commands(network: str, config: firewall.Needs, version: int) -> Iterator[str]:
    tool = _FAMILIES[version][-1]
    rules, policies = _read(version)
    # One rule covers the overlays that tenants create later.
    pattern = f"{HOST_PREFIX}+" if network.startswith(HOST_PREFIX) else network
    if any(name.encode() + b"\0" in rules for name in (network, pattern)):
        return
    for hook in _HOOKS:
        needed = [match for label, match in firewall.required_matches(network, config, hook) if label == version]
        if needed and policies.get(hook) == _DROP:
            sides = dict.fromkeys(match.split()[0] for match in needed)
            yield from (
                f"{tool} -I {hook.upper()} {_SIDES[side]} {pattern} -j ACCEPT" for side in sides if side in _SIDES
            )
            ports = dict.fromkeys(match.split()[-1] for match in needed if match.split()[0] not in _SIDES)  # Tunnels.
            yield from (f"{tool} -I {hook.upper()} -p udp --dport {quote_word(str(port))} -j ACCEPT" for port in ports)


def _read(version: int) -> tuple[bytes, dict[str, int]]:
    """Return the raw rules of the `filter` table and the policy verdict of each built-in chain."""
    family, level, head, names, _ = _FAMILIES[version]
    path = Path(names)
    if not path.exists() or "filter" not in path.read_text().split():
        return b"", {}
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
        info = _INFO.unpack(_getsockopt(sock, level, _GET_INFO, b"filter", _INFO.size))
        start = 40  # Size of the header (name and size), with padding.
        request = struct.pack("32s I", b"filter", info[-1])
        rules = _getsockopt(sock, level, _GET_ENTRIES, request, start + info[-1])[start:]
        verdicts = {hook: rules[info[7 + number] + head + _TARGET :] for hook, number in _HOOKS.items()}
        return rules, {hook: struct.unpack_from("i", verdict)[0] for hook, verdict in verdicts.items()}
    return b"", {}


def _getsockopt(sock: socket.socket, level: int, option: int, request: bytes, size: int) -> bytes:
    """Call getsockopt with `request` as the initial buffer contents and return the result, or raise `OSError`."""
    buffer, length = ctypes.create_string_buffer(request, size), ctypes.c_uint(size)
    if _libc.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(length)):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return buffer.raw
