# Prometheus alert rules for lxd-node. See ../monitoring.md.
# Use one job per cluster, with a name that starts with "lxd-node".
groups:
  - name: lxd-node-cluster
    rules:
      - alert: LxdNodeScrapeFailing
        expr: up{job=~"lxd-node.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: The daemon is down or unreachable, or it rejects the metrics certificate. See Prometheus's targets page.

      # No `for`: the leader has already waited for cluster.offline_threshold.
      - alert: LxdNodeMemberOffline
        expr: max by (job, member) (lxd_node_member_online == 0 and on (job, instance) lxd_node_raft_is_leader == 1)
        labels:
          severity: warning
        annotations:
          summary: Cluster member {{ $labels.member }} is not online
          description: Run "lxc cluster list" for the reason. Start or upgrade the member, or remove it if it is lost.

      - alert: LxdNodeNoQuorum
        expr: lxd_node_raft_has_quorum == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no quorum"
          description: Nothing can be changed through this member, and its protected instances are killed. Run "lxd-node status" on it.

      - alert: LxdNodeNoFailureTolerance
        expr: max by (job) (lxd_node_raft_failure_tolerance) == 0 and max by (job) (lxd_node_raft_voters) >= 3
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} loses quorum if another voter fails"
          description: Bring the offline members back, and postpone maintenance until then.

      - alert: LxdNodeNotReady
        expr: lxd_node_ready == 0 and lxd_node_raft_has_quorum == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not accept changes"
          description: Its /readyz page gives the reason.

      - alert: LxdNodeFrequentElections
        expr: max by (job) (increase(lxd_node_raft_elections_total[15m])) > 5
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} keeps changing
          description: Look for packet loss between the members, slow disks and event loop lag.

      - alert: LxdNodeMemberBehind
        expr: max by (job) (lxd_node_raft_commit_index) - on (job) group_right lxd_node_raft_applied_index > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} changes behind the cluster"
          description: Check its disk and its connection to the leader.

      - alert: LxdNodeClockSkew
        expr: max by (job, member) (abs(lxd_node_member_clock_skew_seconds)) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The clock of {{ $labels.member }} differs from the leader's by {{ $value | humanizeDuration }}
          description: Enable time synchronization on all members.

      - alert: LxdNodeCertificateExpiring
        expr: min by (job, type, fingerprint) (lxd_node_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        labels:
          severity: warning
        annotations:
          summary: The {{ $labels.type }} certificate {{ $labels.fingerprint }} expires within 30 days, or has expired
          description: Replace it. Remove client and metrics certificates that are no longer used from the trust store.

  - name: lxd-node-members
    rules:
      - alert: LxdNodeDatabaseDiskFull
        expr: lxd_node_raft_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no space for its database"
          description: The member is read-only until you free space on the file system of its state directory.

      - alert: LxdNodeSlowDisk
        expr: histogram_quantile(0.9, rate(lxd_node_raft_fsync_duration_seconds_bucket[10m])) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Database writes on {{ $labels.instance }} take {{ $value | humanizeDuration }}
          description: Limit the I/O of instances that share the disk of the state directory, or move it to a faster disk.

      - alert: LxdNodeEventLoopLag
        expr: histogram_quantile(0.99, rate(lxd_node_event_loop_lag_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The daemon on {{ $labels.instance }} reacts {{ $value | humanizeDuration }} late
          description: The host is short of CPU or is swapping. This can cause elections.

      - alert: LxdNodeBackgroundTaskFailing
        expr: avg_over_time(lxd_node_task_up[15m]) < 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The task {{ $labels.task }} keeps failing on {{ $labels.instance }}
          description: Scheduled snapshots or other background work is not being done. Run "lxd-node doctor" there.

      - alert: LxdNodeNotificationsFailing
        expr: min by (job, channel) (lxd_node_notification_channel_up) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Notifications do not reach the channel {{ $labels.channel }}
          description: Run "lxd-node notification list" for the cause, and "lxd-node notification test" after fixing it.

      - alert: LxdNodeTrashNotFreed
        expr: lxd_node_trash_pending_deletions > 0
        for: 3h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not free the space of its trash"
          description: Expired or deleted trash entries still have their data. Run "lxd-node doctor" there.

      - alert: LxdNodeStoragePoolDown
        expr: lxd_node_storage_pool_up == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Storage pool {{ $labels.pool }} is unavailable on {{ $labels.instance }}
          description: The pool is not mounted, is read-only or does not respond. Run "lxd-node doctor" there.

      - alert: LxdNodeStoragePoolAlmostFull
        expr: lxd_node_storage_pool_usage_ratio > 0.85
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Storage pool {{ $labels.pool }} on {{ $labels.instance }} is {{ $value | humanizePercentage }} full
          description: Delete instances, snapshots, volumes or images, or grow the pool.

  - name: lxd-node-instances
    rules:
      - alert: LxdNodeInstanceLowOnMemory
        expr: lxd_memory_MemAvailable_bytes / lxd_memory_MemTotal_bytes < 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Instance {{ $labels.name }} has {{ $value | humanizePercentage }} of its memory left
          description: Raise its limits.memory before the kernel kills its processes.

      - alert: LxdNodeInstanceUnprotected
        expr: lxd_node_failover_protected == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Instance {{ $labels.name }} would not fail over
          description: lxd-node failover list shows the reason.

      - alert: LxdNodeInstanceFailedOver
        expr: time() - max by (job, project, name) (lxd_node_failover_last_timestamp_seconds) < 3600
        labels:
          severity: warning
        annotations:
          summary: Instance {{ $labels.name }} failed over {{ $value | humanizeDuration }} ago
          description: lxc warning list says why, and whether writes may be missing.

      - alert: LxdNodeServiceDown
        expr: max by (job, type, subject) (lxd_node_finding{impact="down"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.type }}: {{ $labels.subject }}"
          description: lxd-node status shows what is down, and what to do.

      - alert: LxdNodeReplicaOld
        expr: lxd_node_failover_replica_late == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The replica of instance {{ $labels.name }} is out of date
          description: A failover would lose more than cluster.failover.interval. lxc warning list has the replication's error.

      - alert: LxdNodeInstanceUnreadable
        expr: lxd_node_instances_unreadable > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} running instances on {{ $labels.instance }} have no metrics"
          description: The daemon's log has their IDs. The usual cause is a disk device on a file system that hangs.

  - name: lxd-node-backups
    rules:
      # A failed backup is tried again after 15 minutes.
      - alert: LxdNodeBackupFailing
        expr: max by (job, project, kind, name, target) (lxd_node_backup_failed) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The backup of {{ $labels.kind }} {{ $labels.name }} to {{ $labels.target }}, or its restore test, has failed
          description: lxd-node backup status shows the reason.

      - alert: LxdNodeBackupOverdue
        expr: max by (job, project, kind, name, target) (lxd_node_backup_overdue) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The backup of {{ $labels.kind }} {{ $labels.name }} to {{ $labels.target }} is overdue
          description: Check that its member is online, and that backups.concurrency and limits.upload let the backups keep up.

      - alert: LxdNodeBackupTargetDamaged
        expr: max by (job, target) (lxd_node_backup_target_damaged) == 1
        labels:
          severity: critical
        annotations:
          summary: The repository of backup target {{ $labels.target }} is damaged
          description: Back up to another target now, and see "A damaged repository" in the manual.

      - alert: LxdNodeBackupMaintenanceFailing
        expr: max by (job, target) (lxd_node_backup_target_maintenance_failed) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Backup target {{ $labels.target }} cannot be verified or pruned
          description: lxd-node backup target list shows the reason.
