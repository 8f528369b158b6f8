"""Proxies without a process: the kernel gives connections to addresses of the host another target (`nat`).

Owns the rules; leaves the host's loopback addresses alone, which the kernel routes to nobody else."""

import hashlib
from collections.abc import Sequence
from ipaddress import ip_address

from lxdnode.drivers.devices import flows, tables
from lxdnode.drivers.devices.device import Plug
from lxdnode.drivers.devices.relay import Address

_CHAINS = """\
  chain arriving {{
    type nat hook prerouting priority dstnat; policy accept;
    {rule}
  }}
  chain own {{
    type nat hook output priority -100; policy accept;
    {rule}
  }}
  chain returning {{
    type nat hook postrouting priority srcnat; policy accept;
    {family} saddr {target} {family} daddr {target} masquerade
  }}
"""
"""The last one is for a container that asks for its own service by the host's address. It gets no answer where bridges
send their frames through the firewall (`net.bridge.bridge-nf-call-iptables`)."""


def apply(plug: Plug, listen: Sequence[Address], connect: Sequence[Address]) -> None:
    """Leads each port of `listen` to the one of `connect` in the same place. All are of one protocol, and have one host
    a side. Blocks. DriverError."""
    target = ip_address(connect[0].host)
    family, loopback = ("ip", "127.0.0.0/8") if target.version == 4 else ("ip6", "::1")
    local = f"{family} daddr != {loopback} fib daddr type local"
    host = "" if _is_any(listen[0].host) else listen[0].host
    where = f"{family} daddr {host}" if host else local
    ports = ", ".join(f"{one.port} : {target} . {other.port}" for one, other in zip(listen, connect, strict=True))
    rule = f"{where} dnat {family} to {listen[0].protocol} dport map {{ {ports} }}"
    flows.keep(plug.keep(flows.KIND, "nat"), listen[0].protocol, host, (one.port for one in listen), str(target))
    note = plug.keep(tables.KIND, "nat")
    name = hashlib.sha256(bytes(note)).hexdigest()[:16]  # Containers of other daemons have the same names.
    tables.apply(note, f"inet lxd-node-proxy-{name}", _CHAINS.format(rule=rule, family=family, target=target))


def _is_any(host: str) -> bool:
    return not host or ip_address(host).is_unspecified
