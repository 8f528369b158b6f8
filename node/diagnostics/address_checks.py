"""Diagnostic checks of the fixed addresses of overlays."""

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Skip
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks.external import backend_health, db
from lxdnode.node.networks.external.status import Candidates, Problem, location_of
from lxdnode.node.records.external_addresses import services
from lxdnode.node.records.notifications import Severity
from lxdnode.node.records.offsite_backups import is_paused

_MOVE = 'Correct the problem that the message names, or move the address to another member with "{move}"'
_FINDINGS: dict[Problem, tuple[str, Severity, str]] = {
    Problem.DOWN: (FindingType.ADDRESS_DOWN, "high", _MOVE),
    Problem.NO_FAILOVER: (FindingType.ADDRESS_NO_FAILOVER, "moderate", _MOVE),
    Problem.LOST_BACKENDS: (
        FindingType.ADDRESS_LOST_BACKENDS,
        "high",
        'Repair the network between those members, or move the address with "{move}"',
    ),
    Problem.SILENT_GATEWAY: (
        FindingType.ADDRESS_SILENT_GATEWAY,
        "high",
        "Check the router, and the members' default routes. Clients outside your LAN may not reach the address",
    ),
    Problem.NO_GATEWAY: (
        FindingType.ADDRESS_NO_GATEWAY,
        "low",
        "Give each member a default route on its LAN interface. If the member already has another default route, "
        "give the new route a higher metric",
    ),
}
"""The type, severity and remedy of each problem."""


async def check_fixed_addresses(context: Context) -> list[Finding]:
    """Check that each fixed address is on a member, leads to instances and, with failover, could move elsewhere."""
    if is_paused(context.view):
        raise Skip("the addresses are paused until the disaster recovery is confirmed")
    daemon = context.require_daemon()
    candidates = Candidates(context.view, daemon.node.members)
    findings = []
    async for service in Sliced(services(context.view)):
        state = candidates.state(service)
        network = service.network.name
        if state.problem and state.problem is daemon.address_problems.current.get(service.address):
            type, severity, _general = _FINDINGS[state.problem]
            holder = location_of(context.view, service.address)
            finding = Finding(
                type,
                severity,
                f'Fixed address {service.address} of network "{network}": {state.message}',
                remedy_for(state.problem, service.address, candidates),
                service.address,
                db.url_of(service),
                cluster_wide=True,
                is_outage=state.problem is Problem.DOWN,
                cause=min(_silent_backends(service.address, candidates), default=holder),
            )
            findings.append(finding)
        if vacant := backend_health.vacancy(context.view, service):
            # A load balancer has further backends for this case, but each target of a forward has its own ports.
            is_outage = vacant.is_total or service.type == "forward"
            finding = Finding(
                FindingType.ADDRESS_TARGET_VACANT,
                "moderate" if is_outage else "low",
                f"Fixed address {service.address} {vacant.message}",
                vacant.remedy,
                service.address,
                db.url_of(service),
                cluster_wide=True,
                is_outage=is_outage,
            )
            findings.append(finding)
    return findings


def remedy_for(problem: Problem, address: str, candidates: Candidates) -> str:
    """Return the remedy for a problem of a fixed address.

    Moving the address does not help if the members of its backends have failed.
    """
    backends = candidates.paths(address).backends
    silent = _silent_backends(address, candidates)
    is_outage = problem is Problem.DOWN and len(silent) == len(backends)
    if silent and (is_outage or problem is Problem.LOST_BACKENDS):
        return f'Bring back {", ".join(silent)}. "lxd-node failover list" shows which backends fail over by themselves'
    return _FINDINGS[problem][2].format(move=shell_command("lxd-node address move", address))


def _silent_backends(address: str, candidates: Candidates) -> list[str]:
    """Return the names of the members that have backends of an address, and do not respond."""
    return sorted(
        name for member, name in candidates.paths(address).backends.items() if member not in candidates.reachable
    )
