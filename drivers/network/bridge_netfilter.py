"""Pass the traffic between a bridge's ports through connection tracking and the `inet` rules, as ACLs require."""

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.linux import kernel_modules

_SYSCTLS = trio.Path("/proc/sys/net/bridge")


async def load() -> None:
    """Load br_netfilter if necessary, without making the host's firewall filter all of its bridges."""
    if not await _SYSCTLS.exists():
        await kernel_modules.load("br_netfilter")
        for name in ("bridge-nf-call-iptables", "bridge-nf-call-ip6tables"):
            await (_SYSCTLS / name).write_text("0")


async def enable(bridge: str) -> None:
    """Turn the filtering on for one bridge of the host."""
    await load()
    await run("ip", "link", "set", "dev", bridge, "type", "bridge", "nf_call_iptables", "1", "nf_call_ip6tables", "1")
