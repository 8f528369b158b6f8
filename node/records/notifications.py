"""Database records of notification channels, and of what has been sent to them."""

from typing import Literal

from lxdnode.node.store.tables import Record, Table

Severity = Literal["low", "moderate", "high"]
SEVERITIES: tuple[Severity, ...] = ("low", "moderate", "high")
RESOLVED = "resolved"
OUTDATED = "outdated"
MEMBER_OFFLINE = "Offline cluster member"
"""The problem type for an offline member. The message of such a problem describes the whole incident."""
NO_QUORUM = "Cluster has no quorum"
"""The problem type that the members report while the cluster has no leader."""
NO_QUORUM_REMEDY = (
    'Run "lxd-node status" on the missing members: they may have a quorum of their own. Start those members, or '
    'repair their network. If their addresses have changed, run "lxd-node cluster set-addresses" on each member. Only '
    "if they are lost for good, run: lxd-node cluster recover"
)


class Channel(Record, frozen=True):
    """Database record of a receiver of notifications, keyed by ID.

    Attributes:
        type: `webhook` or `email`.
        secrets: The secret keys of the configuration, which `config` lacks.
    """

    name: str = ""
    type: str = ""
    description: str = ""
    config: dict[str, str] = {}
    secrets: dict[str, str] = {}
    created_at: float = 0.0


class Problem(Record, frozen=True):
    """Database record of a finding of the diagnostic checks, keyed by `ledger.key_of`. Times are Unix times.

    Attributes:
        member: The ID of the member that has found the problem, or 0 if the problem is cluster-wide.
        ended_at: When the problem was found to be gone, or 0.
        recurrences: How often the problem has returned soon after its end.
        sent: What each channel was last told, by ID: the severity, `RESOLVED`, or `OUTDATED` after progress.
        cause: Copied from the `Finding`, which documents it. So are `progress` and `is_provisional`.
    """

    type: str = ""
    subject: str = ""
    severity: Severity = "low"
    message: str = ""
    remedy: str = ""
    entity_url: str = ""
    check: str = ""
    is_event: bool = False
    cause: str = ""
    progress: str = ""
    is_provisional: bool = False
    member: int = 0
    started_at: float = 0.0
    ended_at: float = 0.0
    recurrences: int = 0
    sent: dict[str, str] = {}


class Delivery(Record, frozen=True):
    """Database record of the latest attempt to send to a channel, keyed by the channel's ID.

    Attributes:
        sent_at: Unix time of the latest message that the receiver has accepted, or 0.
        error: Why the latest attempt has failed, or "". It has no secrets.
    """

    sent_at: float = 0.0
    error: str = ""


CHANNELS = Table("notification-channels", Channel, "notification_channel")
PROBLEMS = Table("notification-problems", Problem)
DELIVERIES = Table("notification-deliveries", Delivery)
