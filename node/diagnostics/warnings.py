"""Keep the findings of the diagnostic checks as LXD warnings, which have a status and a history.

Each member stores its own warnings in a local file instead of the replicated database, because they matter most when
that cannot be written: without quorum or on a full disk. A list is collected from all reachable members.
"""

import math
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

import msgspec
import structlog
import trio
from msgspec.structs import replace

from lxdnode.node.diagnostics.checks import CHECKS, FROM_MEMORY, Outcome, report_of, run_check
from lxdnode.node.diagnostics.findings import Context, Finding, Recorded, Report, RunningDaemon
from lxdnode.node.errors import NotFound
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue
from lxdnode.node.members.db import name_of
from lxdnode.node.records.notifications import Problem

logger = structlog.get_logger(__name__)

Status = Literal["new", "acknowledged", "resolved"]
_KEEP_RESOLVED = timedelta(days=1)
_REQUEST_PAUSE = 2.0
"""Seconds between runs of the checks that the daemon itself requests."""
_MAX_AGE = 30.0
"""Seconds after which the findings are renewed while the metrics are being scraped."""
_CHECK = JobKind("run the check", "")
_SAVE = JobKind("save the warnings", "")
_MAX_TEXT = 1000
"""Characters of each text of a finding that a notification has."""


class Record(msgspec.Struct, frozen=True):
    """A stored warning. `count` is how often it has appeared, and `finding` is its latest description."""

    uuid: str
    finding: Finding
    first_seen_at: datetime
    last_seen_at: datetime
    status: Status = "new"
    count: int = 1


class _Saved(msgspec.Struct):
    warnings: dict[str, Record]


_KIND = StateKind("warnings", _Saved)
_NAME = "all"


def _identity(finding: Finding) -> tuple[str, str]:
    return finding.type, finding.subject


def _problem(finding: Finding, member: int) -> Problem:
    return Problem(
        type=finding.type,
        subject=finding.subject[:_MAX_TEXT],
        severity=finding.severity,
        message=finding.message[:_MAX_TEXT],
        remedy=finding.remedy[:_MAX_TEXT],
        entity_url=finding.entity_url[:_MAX_TEXT],
        check=finding.check,
        is_event=finding.is_event,
        cause=finding.cause,
        progress=finding.progress[:_MAX_TEXT],
        is_provisional=finding.is_provisional,
        member=0 if finding.cluster_wide else member,
    )


class Warnings:
    """Runs the diagnostic checks in the daemon, and keeps this member's warnings."""

    def __init__(self, daemon: RunningDaemon) -> None:
        self.daemon = daemon
        self._node = daemon.node
        self._file = LocalState(self._node.directory / "health")
        self._saved = self._load()
        self._warnings = dict(self._saved)
        self._deleted: set[tuple[str, str]] = set()
        """Current problems whose warning was deleted. As in LXD, they return when they recur or the daemon restarts."""
        self._saving = trio.Lock()
        self._queue = WorkQueue(self._node.tasks, "health-checks")
        self._outcomes: dict[str, Outcome] = {}
        self._began_at = dict.fromkeys(CHECKS, -math.inf)
        """When the run of each check that gave its outcome began, on trio's clock."""
        self._finished = trio.Event()
        self._recorded_at = -math.inf

    async def run(self) -> None:
        """Run the requested checks until cancelled. They run separately, so a hanging check delays no other."""
        await self._queue.run()

    async def poll(self) -> None:
        """Run the checks in the background, to record problems that are gone before anyone lists the warnings."""
        await self.check()

    def current(self) -> list[Finding]:
        """Return the latest findings for which this member keeps warnings. If they are old, request new checks."""
        if trio.current_time() - self._recorded_at > _MAX_AGE:
            self._node.diagnostics_due.set()
        return self._own(report_of(self._outcomes))

    async def check_on_request(self) -> None:
        """Run the checks whenever `Node.diagnostics_due` is set, until cancelled."""
        requests = self._node.diagnostics_due
        while True:
            await requests.event.wait()
            requests.event = trio.Event()
            await self.check()
            await trio.sleep(_REQUEST_PAUSE)

    async def check(self, patience: float = math.inf) -> Report:
        """Run the checks, update the warnings, and return the report. Callers that have to wait share the next run.

        Args:
            patience: Seconds after which the report is returned with the earlier outcomes of the unfinished checks.
                Those in `FROM_MEMORY` are always awaited.
        """
        requested_at = trio.current_time()
        for name in CHECKS:
            self._queue.request(_CHECK, name, self._run_check)
        with trio.move_on_after(patience):
            while min(self._began_at.values()) < requested_at:
                await self._finished.wait()
        while any(self._began_at[name] < requested_at for name in FROM_MEMORY & CHECKS.keys()):
            await self._finished.wait()
        report = report_of(self._outcomes)
        self._update(report)
        self._queue.request(_SAVE, "", lambda _id: self._save())  # The disk may be what hangs.
        report.warnings = [
            Recorded(*_identity(warning.finding), id, warning.status == "acknowledged")
            for id, warning in self._warnings.items()
            if warning.status != "resolved"
        ]
        began_at = min(self._began_at.values())
        if began_at >= requested_at and began_at > self._recorded_at:
            self._recorded_at = began_at
            problems = (_problem(finding, self._node.member) for finding in report.findings)
            self.daemon.notifier.observe(problems, report.skipped, began_at)
        return report

    async def _run_check(self, name: str) -> None:
        node = self._node
        began_at = trio.current_time()
        self._outcomes[name] = await run_check(
            name, Context(node.directory, node.store.view(), node.member, self.daemon)
        )
        self._began_at[name] = began_at
        self._finished.set()
        self._finished = trio.Event()

    def _own(self, report: Report) -> list[Finding]:
        is_follower = self._node.log.status().leader not in (None, self._node.member)
        return [finding for finding in report.findings if not (finding.cluster_wide and is_follower)]

    def _update(self, report: Report) -> None:
        now = datetime.now(UTC)
        current = {_identity(finding): finding for finding in self._own(report)}
        self._deleted &= current.keys()
        for id, warning in list(self._warnings.items()):
            if finding := current.pop(_identity(warning.finding), None):
                if warning.status == "resolved":
                    warning = replace(warning, status="new", count=warning.count + 1)
                elif finding.is_worse_than(warning.finding):
                    warning = replace(warning, status="new")
                self._warnings[id] = replace(warning, finding=finding, last_seen_at=now)
            elif warning.status != "resolved":
                if warning.finding.check not in (*report.skipped, *report.pending):
                    self._warnings[id] = replace(warning, status="resolved")
            elif now - warning.last_seen_at > _KEEP_RESOLVED:
                del self._warnings[id]
        for finding in (finding for identity, finding in current.items() if identity not in self._deleted):
            warning = Record(str(uuid.uuid4()), finding, now, now)
            self._warnings[warning.uuid] = warning
            logger.info("recorded a new warning", type=finding.type, message=finding.message)

    def __contains__(self, id: str) -> bool:
        return id in self._warnings

    def render(self, id: str) -> dict[str, Any]:
        """Return one of this member's warnings as an API object."""
        warning = self._warnings[id]
        return {
            "uuid": id,
            "status": warning.status,
            "type": warning.finding.type,
            "severity": warning.finding.severity,
            "count": warning.count,
            "first_seen_at": warning.first_seen_at,
            "last_seen_at": warning.last_seen_at,
            "last_message": f"{warning.finding.message}. {warning.finding.remedy}",
            "entity_url": warning.finding.entity_url,
            "location": name_of(self._node.store.view(), self._node.member),
            "project": "",
        }

    async def set_status(self, id: str, status: Status) -> None:
        """Set the status of one of this member's warnings."""
        self._warnings[id] = replace(self._warnings[id], status=status)
        await self._save()

    async def delete(self, id: str) -> None:
        """Delete one of this member's warnings."""
        warning = self._warnings.pop(id)
        if warning.status != "resolved":
            self._deleted.add(_identity(warning.finding))
        await self._save()

    async def list_local(self) -> list[dict[str, Any]]:
        """Run the checks, and return this member's warnings as API objects."""
        await self.check()
        return [self.render(id) for id in self._warnings]

    async def list_all(self) -> list[dict[str, Any]]:
        """Return the up-to-date warnings of all reachable members as API objects."""
        by_member = await self._node.query_members("/1.0/warnings?recursion=1")
        by_member[self._node.member] = await self.list_local()
        return [warning for _member, warnings in sorted(by_member.items()) for warning in warnings]

    async def find_owner(self, id: str) -> int:
        """Return the ID of the other member that has a warning.

        Raises:
            NotFound: No reachable member has it.
        """
        try:
            owners = await self._node.query_members(f"/1.0/warnings/{uuid.UUID(id)}")
        except ValueError:
            owners = {}
        if not owners:
            raise NotFound("Warning not found")
        return min(owners)

    def _load(self) -> dict[str, Record]:
        try:
            saved = self._file.get(_KIND, _NAME)
        except (OSError, msgspec.DecodeError) as error:  # The next check finds the current problems again.
            logger.warning("failed to read the saved warnings", error=str(error))
            return {}
        return saved.warnings if saved else {}

    async def _save(self) -> None:
        """Write the warnings if they have changed. On a full disk, they stay in memory until a later call succeeds."""
        async with self._saving:
            if (warnings := dict(self._warnings)) == self._saved:
                return
            try:
                await self._file.put(_KIND, _NAME, _Saved(warnings))
            except OSError as error:
                logger.warning("failed to save the warnings", error=str(error))
            else:
                self._saved = warnings
