"""The types of findings, each with a stable code for programs and an English title for people."""

from enum import StrEnum, unique

from lxdnode.node.records import notifications


@unique
class FindingType(StrEnum):
    """A type of finding. Its value is the title, which is LXD's if LXD has such a warning.

    Its name, in lower case, is the `code` in the API. A title may be reworded, but a name must never change, because
    clients such as the web UI act on the code.
    """

    # Access
    ROLE_AMOUNTS_TO_ROOT = "Role amounts to root access"
    REPEATED_WRONG_CODES = "Repeated wrong codes for an account"
    PROVIDER_GROUPS_IGNORED = "Groups of the identity provider are ignored"
    SINGLE_SIGN_ON_INCOMPLETE = "Single sign-on is incomplete"
    IDENTITY_PROVIDER_UNAVAILABLE = "Identity provider is unavailable"

    # Certificates
    CERTIFICATE_EXPIRY = "Certificate expiry"
    CERTIFICATE_INVALID = "Invalid certificate"
    ACME_CLIENT_MISSING = "ACME client is missing"
    ACME_RENEWAL_FAILED = "Unable to update cluster certificate"

    # The cluster
    NO_QUORUM = notifications.NO_QUORUM
    MEMBER_OFFLINE = notifications.MEMBER_OFFLINE
    MEMBER_OUTDATED = "Outdated cluster member"
    MEMBER_EXCLUDED = "Excluded from the cluster"
    MEMBER_ADDRESS = "Member address has changed"
    CLOCK_SKEW = "Time skew detected between leader and local"

    # The daemon
    DAEMON_NOT_RESPONDING = "Daemon is not responding"
    DATABASE_UNREADABLE = "Database is unreadable"
    CHECK_FAILED = "Health check failed"
    TASK_FAILED = "Background task failed"
    NOTIFICATIONS_NOT_DELIVERED = "Notifications are not delivered"

    # The host
    PROGRAM_MISSING = "Missing program"
    LXCFS_UNAVAILABLE = "lxcfs is unavailable"
    SUBORDINATE_IDS_MISSING = "No subordinate IDs"
    SUBORDINATE_IDS_CHANGED = "Subordinate IDs have changed"
    NAMESPACES_UNAVAILABLE = "Namespaces are unavailable"
    CGROUPS_MISSING = "No cgroups"
    KERNEL_LIMIT_TOO_LOW = "Kernel limit is too low"
    DATABASE_DISK_FULL = "Database disk is full"
    DISK_SPACE_LOW = "Low disk space"

    # Instances
    INSTANCE_DOWN = "Instance is down"
    INSTANCE_RESTARTING = "Instance keeps restarting"
    INSTANCE_UNHEALTHY = "Instance is unhealthy"
    INSTANCE_UPDATE_FAILED = "Instance update has failed"
    DNS_ALIAS_INACTIVE = "DNS alias is inactive"
    COPY_WITHOUT_ALIAS = "Copy does not have the DNS alias of its profile"
    APPLICATIONS_CANNOT_START = "Cannot start applications"
    OCI_IMAGES_UNAVAILABLE = "Cannot pull OCI images"
    VMS_UNAVAILABLE = "Instance type not operational"
    VMS_EMULATED = "Virtual machines are emulated"
    VM_CANNOT_WRITE = "Virtual machine cannot write to its disk"

    # Projects
    DISK_LIMIT_NOT_ENFORCED = "Project disk limit is not enforced"
    VOLUME_SIZE_NOT_ENFORCED = "Volume size is not enforced"
    LOWERED_LIMIT_NOT_IN_EFFECT = "Lowered limit is not in effect"
    PROJECT_NEAR_BUDGET = "Project is near a limit"
    PLACEMENT_GROUP_NOT_FOLLOWED = "Placement group is not followed"

    # Storage
    POOL_UNAVAILABLE = "Storage pool unavailable"
    POOL_NEARLY_FULL = "Storage pool is nearly full"
    ORPHANED_IMAGE = "Orphaned image file"
    ORPHANED_VOLUME = "Orphaned volume"
    TRASH_TAKES_SPACE = "Trash takes needed space"
    TRASH_ENTRY_WITHOUT_DATA = "Trash entry has no data"

    # Networks
    NETWORK_UNAVAILABLE = "Network unavailable"
    NETWORK_TRAFFIC_BLOCKED = "Network traffic is blocked"
    OVERLAY_TUNNEL_BLOCKED = "Overlay tunnel is blocked"
    OVERLAY_MTU_TOO_LARGE = "Overlay MTU is too large"
    ACL_LOGGING_DISABLED = "ACL logging is disabled"
    ADDRESS_DOWN = "Fixed address is down"
    ADDRESS_NO_FAILOVER = "Fixed address cannot fail over"
    ADDRESS_LOST_BACKENDS = "Fixed address does not reach some backends"
    ADDRESS_SILENT_GATEWAY = "Gateway of a fixed address does not answer"
    ADDRESS_NO_GATEWAY = "Fixed address has no gateway to probe"
    ADDRESS_TARGET_VACANT = "Fixed address has a target without an instance"

    # Failover
    CANNOT_FAIL_OVER = "Instance cannot fail over"
    REPLICA_OUT_OF_DATE = "Replica is out of date"
    PROTECTED_INSTANCE_LACKS_SPACE = "Protected instance lacks space"
    LEFT_FULL_POOL = "Instance has left a full pool"
    REPLICA_NOT_ENCRYPTED = "Replica is not encrypted"
    FAILOVER_ERROR = "Failover error"
    LEASE_PROBLEM = "Protected instances are at risk"
    FAILED_OVER = "Instance has failed over"
    DIVERGED_DATA = "Diverged data"

    # Off-site backups
    RESTIC_MISSING = "restic is not installed"
    NO_BACKUP_TARGET = "No backup target"
    BACKUP_FAILED = "Backup has failed"
    BACKUP_OVERDUE = "Backup is overdue"
    RESTORE_TEST_FAILED = "Restore test has failed"
    BACKUP_REPOSITORY_DAMAGED = "Backup repository is damaged"
    BACKUP_MAINTENANCE_FAILED = "Backup maintenance has failed"
    RECOVERY_NOT_CONFIRMED = "Disaster recovery is not confirmed"
