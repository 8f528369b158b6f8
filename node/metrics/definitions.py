"""The table of all metrics that `GET /1.0/metrics` exports. The manual's reference page is generated from it."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Metric:
    """Definition of a metric. A histogram is exported as NAME_bucket, NAME_sum and NAME_count."""

    name: str
    type: Literal["counter", "gauge", "histogram"]
    labels: tuple[str, ...]
    help: str


_INSTANCE = ("project", "name", "type")
_DEVICE = (*_INSTANCE, "device")
_FILESYSTEM = ("project", "name", "device", "fstype", "mountpoint")  # LXD 5.0 has no `type` here.
_BACKED_UP = ("project", "kind", "pool", "name", "location", "target")

INSTANCE_METRICS = (
    Metric("lxd_cpu_effective_total", "gauge", _INSTANCE, "CPUs on which the instance can run."),
    Metric(
        "lxd_cpu_seconds_total",
        "counter",
        (*_INSTANCE, "cpu", "mode"),
        "CPU time in user or system mode. On cgroup v2, all of it is attributed to CPU 0.",
    ),
    Metric("lxd_disk_read_bytes_total", "counter", _DEVICE, "Bytes read from a block device of the host."),
    Metric("lxd_disk_reads_completed_total", "counter", _DEVICE, "Reads from a block device of the host."),
    Metric("lxd_disk_written_bytes_total", "counter", _DEVICE, "Bytes written to a block device of the host."),
    Metric("lxd_disk_writes_completed_total", "counter", _DEVICE, "Writes to a block device of the host."),
    Metric("lxd_filesystem_avail_bytes", "gauge", _FILESYSTEM, "Space on a disk device that all users can use."),
    Metric("lxd_filesystem_free_bytes", "gauge", _FILESYSTEM, "Free space on a disk device, with root's reserve."),
    Metric("lxd_filesystem_size_bytes", "gauge", _FILESYSTEM, "Size of the file system of a disk device."),
    Metric("lxd_memory_Active_anon_bytes", "gauge", _INSTANCE, "Anonymous memory on the active LRU list."),
    Metric("lxd_memory_Active_file_bytes", "gauge", _INSTANCE, "File-backed memory on the active LRU list."),
    Metric("lxd_memory_Active_bytes", "gauge", _INSTANCE, "Memory on the active LRU lists."),
    Metric("lxd_memory_Cached_bytes", "gauge", _INSTANCE, "Memory in the page cache."),
    Metric("lxd_memory_Dirty_bytes", "gauge", _INSTANCE, "Memory that waits to be written to disk."),
    Metric("lxd_memory_Inactive_anon_bytes", "gauge", _INSTANCE, "Anonymous memory on the inactive LRU list."),
    Metric("lxd_memory_Inactive_file_bytes", "gauge", _INSTANCE, "File-backed memory on the inactive LRU list."),
    Metric("lxd_memory_Inactive_bytes", "gauge", _INSTANCE, "Memory on the inactive LRU lists."),
    Metric("lxd_memory_Mapped_bytes", "gauge", _INSTANCE, "Memory of mapped files."),
    Metric("lxd_memory_MemAvailable_bytes", "gauge", _INSTANCE, "Free memory plus the page cache."),
    Metric("lxd_memory_MemFree_bytes", "gauge", _INSTANCE, "Total memory minus the memory in use."),
    Metric("lxd_memory_MemTotal_bytes", "gauge", _INSTANCE, "The memory limit, or the host's memory if that is less."),
    Metric(
        "lxd_memory_OOM_kills_total",
        "counter",
        _INSTANCE,
        "Processes killed for lack of memory. cgroup v1 omits nested cgroups. A VM's count is from its agent.",
    ),
    Metric("lxd_memory_RSS_bytes", "gauge", _INSTANCE, "Anonymous memory."),
    Metric("lxd_memory_Shmem_bytes", "gauge", _INSTANCE, "Shared memory, including tmpfs."),
    Metric("lxd_memory_Swap_bytes", "gauge", _INSTANCE, "Swap space in use, if the kernel accounts for it."),
    Metric("lxd_memory_Unevictable_bytes", "gauge", _INSTANCE, "Memory that cannot be reclaimed."),
    Metric("lxd_memory_Writeback_bytes", "gauge", _INSTANCE, "Memory that is being written to disk."),
    Metric("lxd_network_receive_bytes_total", "counter", _DEVICE, "Bytes received on an interface."),
    Metric("lxd_network_receive_drop_total", "counter", _DEVICE, "Inbound packets dropped on an interface."),
    Metric("lxd_network_receive_errs_total", "counter", _DEVICE, "Receive errors on an interface."),
    Metric("lxd_network_receive_packets_total", "counter", _DEVICE, "Packets received on an interface."),
    Metric("lxd_network_transmit_bytes_total", "counter", _DEVICE, "Bytes sent on an interface."),
    Metric("lxd_network_transmit_drop_total", "counter", _DEVICE, "Outbound packets dropped on an interface."),
    Metric("lxd_network_transmit_errs_total", "counter", _DEVICE, "Transmit errors on an interface."),
    Metric("lxd_network_transmit_packets_total", "counter", _DEVICE, "Packets sent on an interface."),
    Metric("lxd_procs_total", "gauge", _INSTANCE, "Processes and threads."),
)
"""Metrics of each running instance of the scraped member, with the names and labels of LXD 5.0."""

MEMBER_METRICS = (
    Metric("lxd_node_info", "gauge", ("member", "version"), "Always 1. The labels describe the scraped member."),
    Metric("lxd_node_ready", "gauge", (), "1 if /readyz succeeds."),
    Metric("lxd_node_instances", "gauge", ("status",), "Instances on this member: running, frozen or stopped."),
    Metric("lxd_node_instances_unreadable", "gauge", (), "Running instances that are missing from this scrape."),
    Metric(
        "lxd_node_failover_protected",
        "gauge",
        ("name", "project"),
        "For each of this member's instances with `cluster.failover=true`, 1 if it would fail over now.",
    ),
    Metric(
        "lxd_node_failover_down",
        "gauge",
        ("name", "project"),
        "On the leader, 1 for a protected instance that should run, but is stopped, restarts or has lost its member.",
    ),
    Metric("lxd_node_failovers_total", "counter", ("name", "project"), "Failovers of one of this member's instances."),
    Metric(
        "lxd_node_failover_last_timestamp_seconds",
        "gauge",
        ("name", "project"),
        "Unix time of the latest failover of one of this member's instances.",
    ),
    Metric(
        "lxd_node_failover_replica_late",
        "gauge",
        ("name", "project"),
        "1 if the replica of one of this member's instances is older than two actual intervals and 30 seconds.",
    ),
    Metric(
        "lxd_node_failover_replica_age_seconds",
        "gauge",
        ("name", "project", "standby"),
        "Seconds since the replica of one of this member's instances was last known to be current.",
    ),
    Metric(
        "lxd_node_external_address_up",
        "gauge",
        ("address", "network", "project"),
        "1 if a member answers for the address of an overlay's forward or load balancer. Only the leader reports it.",
    ),
    Metric(
        "lxd_node_external_address_protected",
        "gauge",
        ("address", "network", "project"),
        "1 if a fixed address that this member holds would fail over.",
    ),
    Metric(
        "lxd_node_notification_channel_up",
        "gauge",
        ("channel",),
        "0 if the latest attempt to send to a notification channel has failed.",
    ),
    Metric(
        "lxd_node_notifications_total",
        "counter",
        ("channel", "status"),
        "This member's attempts to send a notification, including tests: success or failure.",
    ),
    Metric("lxd_node_member_online", "gauge", ("member",), "1 if a member is online, as in `lxc cluster list`."),
    Metric(
        "lxd_node_member_clock_skew_seconds",
        "gauge",
        ("member",),
        "How far a member's clock is ahead of the leader's.",
    ),
    Metric("lxd_node_raft_has_quorum", "gauge", (), "1 if this member has a leader and reaches a majority."),
    Metric("lxd_node_raft_is_leader", "gauge", (), "1 if this member is the leader."),
    Metric("lxd_node_raft_term", "gauge", (), "The current Raft term."),
    Metric("lxd_node_raft_elections_total", "counter", (), "Successful elections that this member has seen."),
    Metric("lxd_node_raft_voters", "gauge", (), "Voters in the cluster."),
    Metric("lxd_node_raft_failure_tolerance", "gauge", (), "Voters that can still fail without a loss of quorum."),
    Metric("lxd_node_raft_commit_index", "gauge", (), "The last log entry that this member knows to be committed."),
    Metric("lxd_node_raft_applied_index", "gauge", (), "The last log entry that this member has applied."),
    Metric("lxd_node_raft_apply_lag_entries", "gauge", (), "Committed log entries that this member has yet to apply."),
    Metric("lxd_node_raft_disk_full", "gauge", (), "1 if the database is read-only here for lack of disk space."),
    Metric("lxd_node_raft_fsync_duration_seconds", "histogram", (), "Time to sync a write of the database to disk."),
    Metric("lxd_node_event_loop_lag_seconds", "histogram", (), "How late the daemon's event loop runs Raft."),
    Metric(
        "lxd_node_api_requests_total",
        "counter",
        ("method", "route", "code"),
        "HTTP requests by route pattern and status. A forwarded request counts on the member that handles it.",
    ),
    Metric(
        "lxd_node_api_request_duration_seconds",
        "histogram",
        ("method",),
        "Time until the response starts, except for requests that wait by design.",
    ),
    Metric("lxd_node_operations_running", "gauge", (), "Operations in progress."),
    Metric("lxd_node_operations_total", "counter", ("status",), "Finished operations: success, failure or cancelled."),
    Metric(
        "lxd_node_finding",
        "gauge",
        ("type", "subject", "severity", "impact"),
        "1 for each finding of lxd-node status, whose impact is down, risk or notice. The leader has the cluster's.",
    ),
    Metric("lxd_node_task_up", "gauge", ("task",), "0 while a background task is retrying after an error."),
    Metric("lxd_node_task_failures_total", "counter", ("task",), "Errors of a background task."),
    Metric("lxd_node_task_last_success_timestamp_seconds", "gauge", ("task",), "When a periodic task last finished."),
    Metric("lxd_node_storage_pool_up", "gauge", ("pool",), "1 if a pool is mounted, writable and responsive here."),
    Metric("lxd_node_storage_pool_size_bytes", "gauge", ("pool",), "Size of a pool."),
    Metric("lxd_node_storage_pool_used_bytes", "gauge", ("pool",), "Used space of a pool."),
    Metric(
        "lxd_node_storage_pool_usage_ratio",
        "gauge",
        ("pool",),
        "How full a pool is, from 0 to 1. Unlike the used bytes, this includes metadata and reserved space.",
    ),
    Metric(
        "lxd_node_trash_entries",
        "gauge",
        ("project", "pool", "type"),
        "Deleted instances or custom volumes that can be restored from this member's trash.",
    ),
    Metric(
        "lxd_node_trash_pending_deletions",
        "gauge",
        (),
        "Expired or deleted trash entries whose data this member has yet to delete.",
    ),
    Metric(
        "lxd_node_instance_health",
        "gauge",
        (*_INSTANCE, "status"),
        "For a running instance with a health check, 1 for its status (starting, healthy or unhealthy), else 0.",
    ),
    Metric(
        "lxd_node_backup_last_success_timestamp_seconds",
        "gauge",
        _BACKED_UP,
        "Unix time of an object's newest off-site backup. Its member reports it, or the leader while that is offline.",
    ),
    Metric(
        "lxd_node_backup_failed",
        "gauge",
        _BACKED_UP,
        "1 if an object's last backup or restore test has failed, or if its newest backup has disappeared.",
    ),
    Metric("lxd_node_backup_overdue", "gauge", _BACKED_UP, "1 if an object's scheduled backup is overdue."),
    Metric(
        "lxd_node_backup_target_damaged",
        "gauge",
        ("target",),
        "On the leader, 1 if the last verification of a backup target has found damage.",
    ),
    Metric(
        "lxd_node_backup_target_maintenance_failed",
        "gauge",
        ("target",),
        "On the leader, 1 if the last verification or pruning of a backup target could not finish.",
    ),
    Metric(
        "lxd_node_backup_target_last_verification_timestamp_seconds",
        "gauge",
        ("target",),
        "On the leader, the Unix time at which the last verification of a backup target has finished.",
    ),
    Metric(
        "lxd_node_certificate_expiry_timestamp_seconds",
        "gauge",
        ("type", "fingerprint"),
        "Unix time at which a certificate expires: the server's, this member's own, or a client or metrics one.",
    ),
    Metric("process_cpu_seconds_total", "counter", (), "CPU time of the daemon."),
    Metric("process_open_fds", "gauge", (), "Open file descriptors of the daemon."),
    Metric("process_resident_memory_bytes", "gauge", (), "Resident memory of the daemon."),
    Metric("process_start_time_seconds", "gauge", (), "Unix time at which the daemon started."),
)
"""Metrics of the scraped member's daemon and of the cluster as that member sees it. LXD 5.0 has none of them."""

METRICS = (*INSTANCE_METRICS, *MEMBER_METRICS)
