"""DNAT rules for proxy devices with `nat=true`, which need no proxy process.

Loopback addresses are excluded, because the kernel does not route them off the host.
"""

import hashlib
from collections.abc import Sequence
from ipaddress import ip_address

from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.device import DeviceContext
from lxdnode.drivers.devices.proxy import conntrack
from lxdnode.drivers.devices.proxy.address import Address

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
"""The last chain is hairpin NAT for a container that connects to its own service through the host's address. It does
not work if `net.bridge.bridge-nf-call-iptables` is enabled.
"""


def apply(context: DeviceContext, listen: Sequence[Address], connect: Sequence[Address]) -> None:
    """Install DNAT rules from each `listen` port to the `connect` port at the same index. Blocks.

    All addresses must share one protocol, and each side one host.

    Raises:
        DriverError: nftables rejected the rules.
    """
    target = ip_address(connect[0].host)
    family, loopback = ("ip", "127.0.0.0/8") if target.version == 4 else ("ip6", "::1")
    local = f"{family} daddr != {loopback} fib daddr type local"
    host = "" if _is_any(listen[0].host) else listen[0].host
    where = f"{family} daddr {host}" if host else local
    ports = ", ".join(f"{source.port} : {target} . {other.port}" for source, other in zip(listen, connect, strict=True))
    rule = f"{where} dnat {family} to {listen[0].protocol} dport map {{ {ports} }}"
    conntrack.record(
        context.state_path(conntrack.KIND, "nat"),
        listen[0].protocol,
        host,
        (address.port for address in listen),
        str(target),
    )
    state_file = context.state_path(nftables.KIND, "nat")
    name = hashlib.sha256(bytes(state_file)).hexdigest()[
        :16
    ]  # Other daemons on this host may use the same container names.
    nftables.apply(state_file, f"inet lxd-node-proxy-{name}", _CHAINS.format(rule=rule, family=family, target=target))


def _is_any(host: str) -> bool:
    return not host or ip_address(host).is_unspecified
