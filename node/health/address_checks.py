"""Health checks of the external addresses of overlays."""

from lxdnode.node.health.findings import Context, Finding
from lxdnode.node.networks.external import db
from lxdnode.node.networks.external.records import services
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.trio_util import Sliced


async def check_external_addresses(context: Context) -> list[Finding]:
    """Check that a member answers for each external address and, with failover, that another could take over."""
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
    return findings
