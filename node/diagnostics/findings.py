"""The input and the results of diagnostic checks."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from lxdnode.drivers.errors import split_remedy
from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.failover.manager import Failover
from lxdnode.node.images.images import Images
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.networks.external.problems import LastingProblems
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.notifications.notifier import Notifier
from lxdnode.node.offsite_backups.coverage import Coverages
from lxdnode.node.records.notifications import SEVERITIES, Severity
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View

Impact = Literal["down", "risk", "notice"]
IMPACTS: tuple[Impact, ...] = ("down", "risk", "notice")


class Finding(msgspec.Struct, frozen=True):
    """One problem that a check has found.

    Attributes:
        type: The title of a `FindingType`.
        message: What is wrong. The hint of a quoted error (see `with_remedy`) becomes its last sentence.
        remedy: How to fix the problem.
        subject: What has the problem, if several things can. With `type`, it identifies the problem over time.
        entity_url: API URL of the affected object.
        cluster_wide: Every member finds this problem, so only the leader records a warning for it.
        check: Name of the check. `report_of` sets it.
        is_outage: A service is down because of the problem.
        is_event: The finding reports something that has happened. One notification is sent, whatever the severity, and
            none when the finding ends. The `subject` must be unique in the cluster.
        code: The stable name of the type, such as `instance_down`. By default, it is looked up in `FindingType`. It
            is a plain string, so that the findings of a member with a newer version can be decoded.
        cause: The member whose failure would explain the problem, or "". While that member has an incident, the finding
            is a detail of the incident.
        progress: Words for what has happened since the problem began, such as the services that have failed over. A
            new word causes a notification, and ends an acknowledgement.
        is_provisional: The outcome will be known in a moment, so the notification waits for the outcome.
    """

    type: str
    severity: Severity
    message: str
    remedy: str
    subject: str = ""
    entity_url: str = ""
    cluster_wide: bool = False
    check: str = ""
    is_event: bool = False
    is_outage: bool = False
    code: str = ""
    cause: str = ""
    progress: str = ""
    is_provisional: bool = False

    def __post_init__(self) -> None:
        if not self.code:
            msgspec.structs.force_setattr(self, "code", FindingType(self.type).name.lower())
        message, hint = split_remedy(self.message)
        if hint:  # It stays out of `remedy`, which administrators trust, because a message can quote a guest.
            msgspec.structs.force_setattr(self, "message", f"{message}. {hint}")

    def get_impact(self) -> Impact:
        """Return whether a service is down, something needs attention, or this is only for information."""
        if self.is_outage:
            return "down"
        return "notice" if self.is_event or self.severity == "low" else "risk"

    def is_worse_than(self, earlier: "Finding") -> bool:
        """Return whether somebody who has acknowledged an earlier form of this problem needs to look again."""
        return (
            SEVERITIES.index(self.severity) > SEVERITIES.index(earlier.severity)
            or self.is_outage > earlier.is_outage
            or not set(self.progress.split()) <= set(earlier.progress.split())
        )


class Recorded(msgspec.Struct):
    """The stored warning that belongs to a finding. `type` and `subject` identify the finding."""

    type: str
    subject: str
    uuid: str
    is_acknowledged: bool


class Report(msgspec.Struct):
    """The result of all checks on one member.

    Attributes:
        skipped: The reason for each check that gave no result.
        pending: The checks that have not finished once since the daemon started.
        warnings: The member's warnings that are not resolved. Only the leader has those of cluster-wide findings.
    """

    findings: list[Finding] = []
    passed: list[str] = []
    skipped: dict[str, str] = {}
    pending: list[str] = []
    warnings: list[Recorded] = []


class Skip(Exception):
    """A check cannot give a result at the moment. The message says why."""


@dataclass(frozen=True)
class RunningDaemon:
    """The state of a running daemon. `id_range` is the subordinate ID range that it read at startup."""

    node: Node
    storage: Storage
    id_range: Range | None
    failover: Failover
    overlays: Overlays
    notifier: Notifier
    backups: Coverages
    address_problems: LastingProblems
    runner: Runner
    images: Images


@dataclass(frozen=True)
class Context:
    """The input of a diagnostic check: the member to check, and its database.

    If the daemon is not running, `view` is the database as read from disk.
    """

    directory: Path
    view: View
    member: int
    daemon: RunningDaemon | None = None

    def require_daemon(self) -> RunningDaemon:
        """Return the running daemon, or raise `Skip` if there is none."""
        if self.daemon is None:
            raise Skip("the check requires a running daemon")
        return self.daemon
