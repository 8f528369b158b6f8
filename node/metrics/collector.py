"""Produce this member's metrics. Only local state is read, so a scrape works without quorum."""

import math
from collections import Counter, defaultdict
from collections.abc import Set

import psutil
import structlog
import trio
from cryptography import x509

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.cluster_admin.health import unready_reason
from lxdnode.node.diagnostics.warnings import Warnings
from lxdnode.node.errors import NodeError
from lxdnode.node.failover import status as failover_status
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.members import db as member_db
from lxdnode.node.members.members import EVACUATED, ONLINE, daemon_version, member_status
from lxdnode.node.metrics import backups, instances
from lxdnode.node.metrics.exposition import Samples
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.notifications.notifier import Notifier
from lxdnode.node.offsite_backups.coverage import Coverages
from lxdnode.node.operations.operations import CANCELLED, FAILURE, STATUSES, SUCCESS
from lxdnode.node.projects import trash
from lxdnode.node.records.external_addresses import holding_of, services
from lxdnode.node.records.failover import LEASES
from lxdnode.node.records.instances import FROZEN, INSTANCES, RUNNING, STOPPED, expand, local_instances
from lxdnode.node.records.notifications import CHANNELS
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View
from lxdnode.node.version import VERSION
from lxdnode.raft.histogram import Histogram

logger = structlog.get_logger(__name__)
_POOL_TIMEOUT = 3.0
"""Seconds, on an idle host, after which a pool counts as down. Prometheus gives up on a scrape after ten."""
_FINGERPRINT_DIGITS = 12


class Metrics:
    """Counts API requests and collects all metrics on demand."""

    def __init__(
        self, node: Node, runner: Runner, storage: Storage, notifier: Notifier, coverages: Coverages, warnings: Warnings
    ) -> None:
        self._node = node
        self._runner = runner
        self._storage = storage
        self._notifier = notifier
        self._coverages = coverages
        self._warnings = warnings
        self._requests = Counter[tuple[str, str, int]]()
        self._durations = defaultdict[str, Histogram](Histogram)
        self._lock = trio.Lock()
        self._latest = (-math.inf, Samples())
        """The time at which the last collection started, and its result."""

    def count_request(self, method: str, route: str, code: int, seconds: float | None) -> None:
        """Count an API request. `method` and `route` become labels, so they must come from a fixed set."""
        self._requests[method, route, code] += 1
        if seconds is not None:
            self._durations[method].record(seconds)

    async def scrape(self, projects: Set[str] | None = None) -> bytes:
        """Return the metrics in Prometheus's text format, all of them read after this call began.

        One collection runs at a time, and all callers that waited for it to finish share the next.

        Args:
            projects: Return only the metrics of the instances in these projects.
        """
        requested_at = trio.current_time()
        async with self._lock:
            if self._latest[0] <= requested_at:
                self._latest = (trio.current_time(), await self._collect())
            samples = self._latest[1]
            return await trio.to_thread.run_sync(
                lambda: (samples if projects is None else samples.of_projects(projects)).encode()
            )

    async def _collect(self) -> Samples:
        samples, node = Samples(), self._node
        view = node.store.view()
        async with trio.open_nursery() as nursery:
            for _id, pool in view.all(POOLS):
                if pool.member_state(node.member).state == "created":
                    nursery.start_soon(self._add_pool, samples, pool.name)
            readings, unreadable = await instances.read_all(self._runner)
        samples.add("lxd_node_instances_unreadable", unreadable)
        instances.add_health(samples, self._runner)
        self._add_daemon(samples)
        self._add_raft(samples)
        self._add_members(samples)
        self._add_failover(samples)
        self._add_external_addresses(samples)
        self._add_notifications(samples)
        self._add_findings(samples)
        await backups.add_samples(samples, node, self._coverages)
        certificates = self._certificates()

        def finish() -> Samples:
            instances.add_samples(samples, readings)
            _add_certificates(samples, certificates)
            _add_trash(samples, view, node.member)
            _add_process(samples)
            return samples

        return await trio.to_thread.run_sync(finish)

    async def _add_pool(self, samples: Samples, name: str) -> None:
        try:
            with trio.fail_after(scaled_timeout(_POOL_TIMEOUT)):
                driver = self._storage.driver(name)
                if failure := await driver.describe_failure():
                    raise DriverError(failure)
                resources, gauges = await driver.resources(), await driver.gauges()
        except (trio.TooSlowError, DriverError, NodeError, OSError) as error:
            logger.info("failed to read storage pool usage", pool=name, error=str(error) or "timeout")
            samples.add("lxd_node_storage_pool_up", 0, name)
        else:
            samples.add("lxd_node_storage_pool_up", 1, name)
            samples.add("lxd_node_storage_pool_size_bytes", resources.total, name)
            samples.add("lxd_node_storage_pool_used_bytes", resources.used, name)
            fullest = max((gauge.fraction for gauge in gauges), default=0.0)
            samples.add("lxd_node_storage_pool_usage_ratio", min(fullest, 1.0), name)

    def _add_daemon(self, samples: Samples) -> None:
        node, view = self._node, self._node.store.view()
        samples.add("lxd_node_info", 1, member_db.name_of(view, node.member), VERSION)
        samples.add("lxd_node_ready", not unready_reason(node, self._storage))
        samples.add_histogram("lxd_node_event_loop_lag_seconds", node.log.loop_lag)
        states = Counter(map(self._runner.state, local_instances(node.log)))
        if self._runner.discovered.is_set():
            for state in (RUNNING, FROZEN, STOPPED):
                samples.add("lxd_node_instances", states[state], state.lower())
        samples.add("lxd_node_operations_running", sum(not operation.is_final for operation in node.operations.all()))
        for status in (SUCCESS, FAILURE, CANCELLED):
            samples.add("lxd_node_operations_total", node.operations.finished[status], STATUSES[status].lower())
        for name, task in sorted(node.tasks.statuses.items()):
            samples.add("lxd_node_task_up", not task.errors, name)
            samples.add("lxd_node_task_failures_total", task.failures, name)
            if task.succeeded_at:
                samples.add("lxd_node_task_last_success_timestamp_seconds", task.succeeded_at, name)
        for (method, route, code), count in sorted(self._requests.items()):
            samples.add("lxd_node_api_requests_total", count, method, route, str(code))
        for method, durations in sorted(self._durations.items()):
            samples.add_histogram("lxd_node_api_request_duration_seconds", durations, method)

    def _add_raft(self, samples: Samples) -> None:
        raft = self._node.log
        status = raft.status()
        samples.add("lxd_node_raft_has_quorum", status.has_quorum)
        samples.add("lxd_node_raft_is_leader", raft.is_leader)
        samples.add("lxd_node_raft_term", status.term)
        samples.add("lxd_node_raft_elections_total", raft.elections)
        samples.add("lxd_node_raft_voters", len(status.members.voters))
        samples.add("lxd_node_raft_failure_tolerance", self._node.members.failure_tolerance())
        samples.add("lxd_node_raft_commit_index", status.commit)
        samples.add("lxd_node_raft_applied_index", status.applied)
        samples.add("lxd_node_raft_apply_lag_entries", max(status.commit - status.applied, 0))
        samples.add("lxd_node_raft_disk_full", status.disk_full)
        samples.add_histogram("lxd_node_raft_fsync_duration_seconds", raft.sync_durations)

    def _add_members(self, samples: Samples) -> None:
        node, view = self._node, self._node.store.view()
        ages, skews, reports = node.log.liveness(), node.log.skews(), node.log.reports()
        threshold = node.settings.number("cluster.offline_threshold")
        for member in member_db.members(view):
            status = member_status(view, member, daemon_version(member, reports), ages, threshold).status
            samples.add("lxd_node_member_online", status in (ONLINE, EVACUATED), member.name)
            if member.number in skews:
                samples.add("lxd_node_member_clock_skew_seconds", skews[member.number], member.name)

    def _add_failover(self, samples: Samples) -> None:
        view = self._node.store.view()
        members = self._node.members
        for instance in failover_status.requested(view, self._node.member):
            status = failover_status.status_of(view, instance, members)
            labels = (status.name, status.project)
            samples.add("lxd_node_failover_protected", status.status not in ("Unprotected", "Failing over"), *labels)
            samples.add("lxd_node_failovers_total", status.last_failover.count if status.last_failover else 0, *labels)
            if status.last_failover:
                samples.add("lxd_node_failover_last_timestamp_seconds", status.last_failover.at.timestamp(), *labels)
            if status.replica_age is not None:
                samples.add("lxd_node_failover_replica_age_seconds", status.replica_age, *labels, status.standby)
                samples.add("lxd_node_failover_replica_late", status.replica_late, *labels)
        # A dead member cannot report its own instances.
        leased = {id for _member, lease in view.all(LEASES) for id in lease.containers if self._node.log.is_leader}
        for instance in (expand(view, id) for id in sorted(leased) if view.get(INSTANCES, id)):
            is_down = failover_status.is_down(view, instance, members)
            samples.add("lxd_node_failover_down", is_down, instance.name, instance.project)

    def _add_external_addresses(self, samples: Samples) -> None:
        view = self._node.store.view()
        for status in map(Candidates(view, self._node.members).status, services(view)):
            labels = (status.address, status.network, status.project)
            holding = holding_of(view, status.address)
            if self._node.log.is_leader:
                samples.add("lxd_node_external_address_up", status.status != "Down" and holding.applied > 0, *labels)
            if holding.member == self._node.member:
                samples.add("lxd_node_external_address_protected", status.status == "Protected", *labels)

    def _add_notifications(self, samples: Samples) -> None:
        attempts = self._notifier.sender.attempts
        for id, channel in self._node.store.view().all(CHANNELS):
            samples.add("lxd_node_notification_channel_up", not self._notifier.delivery(id).error, channel.name)
            samples.add("lxd_node_notifications_total", attempts[id, True], channel.name, "success")
            samples.add("lxd_node_notifications_total", attempts[id, False], channel.name, "failure")

    def _add_findings(self, samples: Samples) -> None:
        findings = {(finding.type, finding.subject): finding for finding in self._warnings.current()}
        for finding in findings.values():
            samples.add("lxd_node_finding", 1, finding.type, finding.subject, finding.severity, finding.get_impact())

    def _certificates(self) -> list[tuple[str, str, str]]:
        """Return (type, fingerprint, PEM text) for this server's certificates and those in the trust store."""
        node, view = self._node, self._node.store.view()
        own = {"server": node.server_keypair}
        if member_db.is_clustered(view):
            own["member"] = node.client_keypair
        return [
            *((kind, pair.fingerprint, pair.certificate) for kind, pair in own.items()),
            *((record.type, fingerprint, record.certificate) for fingerprint, record in certificate_db.list_all(view)),
        ]


def _add_certificates(samples: Samples, certificates: list[tuple[str, str, str]]) -> None:
    for kind, fingerprint, text in certificates:
        expiry = x509.load_pem_x509_certificate(text.encode()).not_valid_after_utc.timestamp()
        samples.add("lxd_node_certificate_expiry_timestamp_seconds", expiry, kind, fingerprint[:_FINGERPRINT_DIGITS])


def _add_trash(samples: Samples, view: View, member: int) -> None:
    entries = [entry for _id, entry in trash.on_member(view, member) if not entry.in_transit]
    kept = Counter(
        (trash.project_name(view, entry), trash.pool_name(view, entry), entry.type)
        for entry in entries
        if trash.is_restorable(view, entry)
    )
    for labels, count in sorted(kept.items()):
        samples.add("lxd_node_trash_entries", count, *labels)
    samples.add("lxd_node_trash_pending_deletions", len(entries) - kept.total())


def _add_process(samples: Samples) -> None:
    process = psutil.Process()
    times = process.cpu_times()
    samples.add("process_cpu_seconds_total", times.user + times.system)
    samples.add("process_open_fds", process.num_fds())
    samples.add("process_resident_memory_bytes", process.memory_info().rss)
    samples.add("process_start_time_seconds", process.create_time())
