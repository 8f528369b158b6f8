"""Make the first replica and the first backup of a group that has just been protected, and describe the result."""

import trio

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.errors import NodeError
from lxdnode.node.failover import bound_addresses
from lxdnode.node.failover.manager import Failover
from lxdnode.node.failover.status import FailoverStatus, status_of
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.offsite_backups.coverage import Coverage
from lxdnode.node.offsite_backups.jobs import PROGRESS
from lxdnode.node.offsite_backups.manager import Offsite
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.protection import db, prerequisites
from lxdnode.node.records.failover import LEASES, REPLICAS
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.state import Node

_SETTLE_TIME = 30.0
"""Seconds after the first replication within which a group must be ready to fail over."""
_RECHECK_INTERVAL = 1.0
"""Seconds. The status also depends on the members' reports, which are not in the database."""
_READY = ("Protected", "Down", "Restarting", "Unhealthy")
"""The states of an instance that would fail over."""


class FirstCopies:
    """Makes the first replica and the first backup of a newly protected group of this member's instances.

    Methods raise NodeError or DriverError.

    Attributes:
        summary: Lines that tell the user what has been set up.
        warnings: Sentences that tell the user what is not protected.
        costs: Sentences that tell the user the price of failover.
    """

    def __init__(self, node: Node, id: str, operation: Operation) -> None:
        self._node = node
        self._id = id
        self._operation = operation
        self._progress = operation.progress(PROGRESS)
        self.summary: list[str] = []
        self.warnings: list[str] = []
        self.costs: list[str] = []

    @property
    def _group(self) -> list[Expanded]:
        view = self._node.store.view()
        return groups.of(view, expand(view, self._id))

    async def replicate(self, failover: Failover) -> None:
        """Update the replica of the newly protected instances, and wait until they are able to fail over."""
        view = self._node.store.view()
        if lacks := prerequisites.of_cluster(view):
            self.warnings += [f"No failover is possible now. {lack}" for lack in lacks]
            return
        self._progress("Replicating")
        if failover_policy.needs_replica(view, expand(view, self._id)):
            await failover.replicate(self._id)
        with interruptible():
            statuses = await self._wait_until_ready()
        first = statuses[0]
        self.summary.append(f"Failover: from {first.location} to {first.standby or 'any other member'}")
        self.warnings += [_describe(status) for status in statuses if status.status != "Protected"]
        self.costs = costs(first, failover_policy.threshold(view))

    async def _wait_until_ready(self) -> list[FailoverStatus]:
        node = self._node
        deadline = trio.current_time() + scaled_timeout(_SETTLE_TIME)
        async with node.log.watch(LEASES.name, REPLICAS.name) as changes:
            while True:
                if not db.is_protected(node.store.view(), self._group):
                    raise NodeError("The protection was switched off again before it was complete")
                statuses = [status_of(node.store.view(), instance, node.members) for instance in self._group]
                unready = [status for status in statuses if status.status not in _READY]
                if not unready:
                    return statuses
                if trio.current_time() > deadline:
                    raise NodeError(_describe(unready[0]))
                with trio.move_on_after(_RECHECK_INTERVAL):
                    await anext(changes)

    async def back_up(self, offsite: Offsite, *, may_repeat: bool) -> None:
        """Back up the newly protected instances to each backup target that has no good backup of them.

        Args:
            may_repeat: Whether to also run the backups that are overdue or have failed. That needs the client's
                permission to start backups. Otherwise only the pending backups are run.
        """

        def is_due(coverage: Coverage) -> bool:
            wanted = ("Pending", "Overdue", "Failed") if may_repeat else ("Pending",)
            return coverage.state in wanted and not is_paused(self._node.store.view())

        for _ in self._group:  # One backup covers the group, unless some of its instances are backed up separately.
            if not any(map(is_due, await self._coverages(offsite))):
                break
            self._progress("Waiting for other backups")
            async with offsite.jobs.turn(self._group[0].project):
                due = [coverage for coverage in await self._coverages(offsite) if is_due(coverage)]
                if due:  # The schedule may have been faster.
                    targets = [coverage.series.target for coverage in due if coverage.subject == due[0].subject]
                    await offsite.backups.run(due[0].subject, targets, self._operation)
        group = self._group
        lacks = prerequisites.of_backups(self._node.store.view(), group[0].project, group)
        self.warnings += map(str, lacks)
        for coverage in await self._coverages(offsite):
            subject = coverage.subject
            if coverage.target and coverage.state not in ("Unscheduled", "Excluded"):
                self.summary.append(f"Backups:  {subject.schedule} to {coverage.target.name}")
            if coverage.target and coverage.state != "OK" and not lacks:
                self.warnings.append(f'The backups of {subject.name} need attention. See "lxd-node backup status"')
            self.warnings += [f"Not in any backup: {data}" for data in subject.uncovered]

    async def _coverages(self, offsite: Offsite) -> list[Coverage]:
        ids = [instance.id for instance in self._group]
        return [coverage async for coverage in offsite.coverages.of_local_instances(self._node.store.view(), ids)]

    def describe_addresses(self, *, shows_unbound: bool) -> None:
        """Add the fixed addresses to the summary. With `shows_unbound`, also name addresses that do not fail over."""
        view = self._node.store.view()
        group = self._group
        self.summary += [
            f"Address:  {fixed.address}, {', '.join(fixed.targets)}" for fixed in db.addresses(view, group)
        ]
        if shows_unbound:
            for instance in group:
                phrases = bound_addresses.describe(view, instance, self._node.members)
                self.summary += [f"Not kept when {instance.name} fails over: {phrase}" for phrase in phrases]

    def report(self) -> dict[str, list[str]]:
        """Return the summary, warnings and costs as metadata for the operation, without duplicate lines."""
        lines = {"summary": self.summary, "warnings": self.warnings, "costs": self.costs}
        names = sorted(instance.name for instance in self._group)
        return {"instances": names} | {key: list(dict.fromkeys(value)) for key, value in lines.items()}


def _describe(status: FailoverStatus) -> str:
    return f"{status.name} is {status.status.lower()}: {status.message}"


def costs(status: FailoverStatus, threshold: int) -> list[str]:
    """Return sentences that tell the user the drawbacks of protecting a group of instances, such as the disk space.

    The arguments are the failover status of one of the instances, and `cluster.healing_threshold` in seconds.
    """
    lines = [f"A protected instance runs only with a quorum: it is killed after {threshold} seconds without one."]
    if status.standby:
        lines.append(f"The replica takes the same amount of disk space on {status.standby}.")
        lines.append(
            f"The replica is updated every {status.replica_interval} seconds. A failover loses the writes since the "
            "last update."
        )
    return lines
