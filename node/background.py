"""The table of the daemon's background tasks. `node/machinery/tasks.py` runs them."""

from functools import partial

import trio

from lxdnode.node.cluster_admin import health, new_addresses, resync, upgrade, voters
from lxdnode.node.diagnostics import instance_checks
from lxdnode.node.failover import monitor as failover_monitor
from lxdnode.node.instances import logs
from lxdnode.node.instances.addresses import ports
from lxdnode.node.instances.placement import vm_features
from lxdnode.node.instances.volumes.quota_repair import repair_quotas
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.metrics.usage_history import UsageRecorder
from lxdnode.node.networks.external import holder as address_holder
from lxdnode.node.reconcile.loop import run_reconcilers
from lxdnode.node.records.failover import FAILOVERS
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import PORT_BACKLOG
from lxdnode.node.records.storage import VOLUME_BACKUPS
from lxdnode.node.records.trash import TRASH
from lxdnode.node.server import tls_endpoints
from lxdnode.node.services import Services
from lxdnode.node.storage import transfer, trash_volumes
from lxdnode.raft.node import RaftNode

_MINUTE = 60.0
_DAY = 86400.0


def background_tasks(parts: Services, raft: RaftNode, host_may_change: trio.Event) -> tuple[Task, ...]:
    """Return the tasks that run as long as a Raft node does.

    Args:
        host_may_change: Set once the database is at least as new as the pools and networks on this host.
    """
    node = parts.node
    storage = parts.storage
    networks = parts.networks
    instances = parts.instances
    reconcilers = [
        reconciler for owner in (storage, networks, parts.images, instances) for reconciler in owner.reconcilers()
    ]
    listeners = tls_endpoints.TASK
    on_host = partial(Task, after=host_may_change)
    when_ready = partial(Task, after=node.ready)
    return (
        Task("lifecycle-events", partial(parts.events.follow, parts.history, raft)),
        Task("event-forwarding", partial(parts.event_forwarder.run, raft)),
        Task("history", partial(parts.history.maintain, raft)),
        Task("own-removal", partial(parts.cluster_leave.watch_removal, raft)),
        Task("member-removals", partial(parts.cluster.removals.run_cleanup, raft)),
        Task("voters", partial(voters.run, node, parts.cluster.removals, raft)),
        Task("schema-version", partial(upgrade.raise_version, node, raft), tables=[MEMBERS.name]),
        Task("member-list", partial(resync.save_membership, node.local_state, raft), tables=[MEMBERS.name]),
        Task("member-reports", partial(node.members.send_reports, raft)),
        Task("member-presence", partial(health.watch_members, node, raft)),
        Task("lease-expiry", partial(failover_monitor.run, node, raft)),
        Task("member-key", parts.endpoints.separate_keys),
        Task("certificate-expiry", parts.endpoints.warn_about_expiry, interval=_DAY),
        *parts.acme.tasks(raft),
        Task("health-checks", parts.warnings.poll, delay=5 * _MINUTE, interval=5 * _MINUTE),
        when_ready("requested-checks", parts.warnings.check_on_request),
        *parts.notifier.tasks(raft, FAILOVERS.name),
        Task("port-backlog", partial(ports.work_off_backlog, node.store, raft), tables=[PORT_BACKLOG.name]),
        Task("launches", partial(instances.launches.run, raft)),
        Task(listeners, partial(run_reconcilers, node.tasks, listeners, parts.endpoints.reconcilers(), raft)),
        Task(
            "new-addresses",
            partial(new_addresses.record_own_address, node),
            tables=[MEMBERS.name],
            wakeup=parts.endpoints.overrides_changed,
        ),
        node.deletion_retries.task,
        node.sagas.task,
        on_host("reconcilers", partial(run_reconcilers, node.tasks, "reconcilers", reconcilers, raft)),
        on_host("image-updates", partial(parts.updates.run, raft)),
        on_host("abandoned-pool-changes", partial(storage.finalize_abandoned, raft)),
        on_host("abandoned-network-changes", partial(networks.finalize_abandoned, raft)),
        on_host("static-leases", partial(networks.sync_static_leases, raft)),
        on_host(address_holder.TASK, partial(parts.external_addresses.run, raft)),
        on_host("fan-names", partial(networks.fan_names.run, raft)),
        *networks.aliases.tasks(host_may_change),
        *networks.overlays.tasks(host_may_change),
        on_host("network-repairs", partial(networks.repairs.run, instances.runner)),
        # No event says that a pool fills up, or that the kernel has made it read-only.
        when_ready("pool-usage", storage.usage_monitor.check, interval=_MINUTE),
        when_ready("pool-contents", storage.contents.check, interval=_MINUTE, wakeup=storage.contents.wakeup),
        when_ready("usage-estimates", storage.estimates.check, tables=[TRASH.name], interval=_MINUTE, pause=lambda: 1),
        when_ready("pool-health", storage.health.poll, interval=5.0),
        when_ready("pool-space", storage.free_space.poll, interval=5.0),
        when_ready("quota-repair", partial(repair_quotas, node, storage)),
        when_ready("volume-recovery", storage.volumes.snapshots.recover_and_expire, delay=_MINUTE, interval=_MINUTE),
        when_ready(
            "volume-backups", storage.backups.expire, tables=[VOLUME_BACKUPS.name], interval=_MINUTE, pause=lambda: 0.5
        ),
        when_ready("scratch-cleanup", storage.delete_stale_scratch, wakeup=transfer.cleanup_due),
        when_ready("trash", storage.volumes.trash.delete_due, tables=trash_volumes.TABLES, pause=lambda: 0.2),
        when_ready("image-replication", partial(parts.image_replicator.run, raft)),
        when_ready("failover", partial(instances.failover.run, raft)),
        when_ready("recovery-files", partial(instances.recovery_writer.run, raft)),
        when_ready("log-expiry", partial(logs.remove_expired, node), interval=_DAY),
        storage.scheduler.jobs.task(),
        instances.scheduler.jobs.task(),
        instances.update_scheduler.jobs.task(),
        instance_checks.task(node),
        vm_features.task(node),
        UsageRecorder(node, instances.runner).task,
        *parts.offsite.tasks(),
        instances.refreshes.cleanup,
    )
