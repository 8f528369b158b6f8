"""Diagnostic checks of the overlay networks on this member, and of its tunnels to the others."""

from collections.abc import Iterator
from pathlib import Path

import trio

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.network import firewall
from lxdnode.drivers.network.overlay import host_rules, probe
from lxdnode.drivers.network.overlay.overlay import Overlay
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Skip
from lxdnode.node.diagnostics.resource_checks import blockers
from lxdnode.node.members.db import name_of
from lxdnode.node.records.networks import ENDPOINTS, NETWORKS, OVERLAY, Network
from lxdnode.node.records.projects import with_project

_PROBE_TIMEOUT = 4.0
"""Seconds for which each packet size is tried."""
_SMALL_PACKET = 64
_LOG_SYSCTL = Path("/proc/sys/net/netfilter/nf_log_all_netns")


async def check_overlays(context: Context) -> list[Finding]:
    """Check that the overlays match the database, and that their largest packets reach every online member."""
    records = {
        id: network
        for id, network in context.view.all(NETWORKS)
        if network.type == OVERLAY and network.phase == "created"
    }
    if not records:
        return []
    daemon = context.require_daemon()
    if context.member in daemon.node.members.stopping():
        raise Skip("the host is shutting down")
    findings = [_not_applied(records[id], error) for id, error in daemon.overlays.errors.items() if id in records]
    healthy = records.keys() - daemon.overlays.errors.keys()
    running = [(records[id], overlay) for id, overlay in daemon.overlays.running.items() if id in healthy]
    rules = await firewall.read() if running else []
    findings += await trio.to_thread.run_sync(
        lambda: [finding for pair in running for finding in _on_host(*pair, rules)]
    )

    def staying() -> set[int]:
        """Return the members that respond. A host that shuts down removes its overlays before it falls silent."""
        return daemon.node.members.reachable() - daemon.node.members.stopping()

    async def test(member: int) -> None:
        shared = [pair for pair in running if pair[0].member_state(member).state == "created"]
        # All overlays take the same path.
        widest = max(shared, key=lambda pair: pair[1].spec.mtu, default=None)
        finding = await _test_tunnel(context, member, *widest) if widest else None
        if finding and {member, context.member} <= staying():
            findings.append(finding)

    async with trio.open_nursery() as nursery:
        for member in staying() - {context.member}:
            nursery.start_soon(test, member)
    return sorted(findings, key=lambda finding: finding.subject)


def _url(network: Network) -> str:
    return with_project(f"/1.0/networks/{network.name}", network.project)


def _not_applied(network: Network, error: str) -> Finding:
    message = f'Overlay "{network.name}" does not work on this member: {error}'
    remedy = "Correct the error in the message. lxd-node keeps trying to start the overlay"
    return Finding(FindingType.NETWORK_UNAVAILABLE, "high", message, remedy, _url(network), _url(network))


def _on_host(network: Network, overlay: Overlay, rules: firewall.Ruleset) -> Iterator[Finding]:
    spec = overlay.spec
    url = _url(network)
    yield from blockers(network.name, url, spec.uplink.host_name, spec.config, host_rules.openings(spec), rules)
    if overlay.has_logging and _LOG_SYSCTL.exists() and _LOG_SYSCTL.read_text().strip() == "0":
        message = f'The kernel discards the log entries of the ACLs of overlay "{network.name}"'
        remedy = "Run: sysctl -w net.netfilter.nf_log_all_netns=1. Guests can then write to the kernel log too"
        yield Finding(FindingType.ACL_LOGGING_DISABLED, "low", message, remedy, url, url)


async def _test_tunnel(context: Context, member: int, network: Network, overlay: Overlay) -> Finding | None:
    name = name_of(context.view, member)
    mesh = overlay.spec.mesh
    mtu = overlay.spec.mtu
    if await probe.answers(overlay.namespace, member, mtu, scaled_timeout(_PROBE_TIMEOUT)):
        return None
    if await probe.answers(overlay.namespace, member, _SMALL_PACKET, scaled_timeout(_PROBE_TIMEOUT)):
        if await probe.answers(overlay.namespace, member, mtu, scaled_timeout(_PROBE_TIMEOUT) / 4):
            return None  # The member has only just started its overlay.
        message = f'Packets of {mtu} bytes, the MTU of overlay "{network.name}", do not reach member {name}'
        remedy = (
            f"Raise the MTU of the network between the members to {mtu + mesh.overhead} bytes, or lower the MTU of "
            "their interfaces or the overlay's bridge.mtu"
        )
        return Finding(FindingType.OVERLAY_MTU_TOO_LARGE, "high", message, remedy, name, _url(network))
    remedy = f"Allow UDP port {mesh.port} between the members in both directions, and run lxd-node doctor on {name}"
    if member not in mesh.endpoints and context.view.get(ENDPOINTS, str(member)):
        remedy = "Give all members cluster addresses of the same IP version"
    return Finding(
        FindingType.OVERLAY_TUNNEL_BLOCKED, "high", f"Overlay traffic does not reach member {name}", remedy, name
    )
