"""Diagnostic checks of the external addresses of overlays."""

from ipaddress import ip_address

from lxdnode.node.diagnostics.findings import Context, Finding, Skip
from lxdnode.node.networks import port_addresses
from lxdnode.node.networks.external import db
from lxdnode.node.networks.external.records import Service, holding_of, services
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.offsite_backups.records import is_paused
from lxdnode.node.store.tables import View
from lxdnode.node.trio_util import Sliced


async def check_external_addresses(context: Context) -> list[Finding]:
    """Check that each external address is held, leads to instances and, with failover, could be taken over."""
    if is_paused(context.view):
        raise Skip("the addresses are paused until the disaster recovery is confirmed")
    candidates = Candidates(context.view, context.require_daemon().node.members)
    findings = []
    async for service in Sliced(services(context.view)):
        status = candidates.status(service)
        is_down = status.status == "Down"
        if is_down or (status.status == "Unprotected" and not db.why_not_automatic(context.view)):
            finding = Finding(
                "External address is down" if is_down else "External address cannot fail over",
                "high" if is_down else "moderate",
                f'External address {service.address} of network "{status.network}": {status.message}',
                'Fix that cause, or move the address with "lxd-node address move"',
                service.address,
                db.url_of(service),
                cluster_wide=True,
            )
            findings.append(finding)
        if vacant := _vacant_targets(context.view, service):
            finding = Finding(
                "External address has a target without an instance",
                "low",
                f'External address {service.address} leads to {vacant[0]}, which no NIC on "{status.network}" has',
                'Change the target to an address from "lxc network list-leases", or set this one on a NIC',
                service.address,
                db.url_of(service),
                cluster_wide=True,
            )
            findings.append(finding)
    return findings


def _vacant_targets(view: View, service: Service) -> list[str]:
    network = holding_of(view, service.address).network
    distribution = service.distribution()
    targets = {distribution.default_target, *(port.target_address for port in distribution.targets)} - {""}
    return sorted(one for one in targets if not port_addresses.holder(view, network, str(ip_address(one))))
