"""Collect the problems of all members on the leader, which sends them (node/DESIGN.md, "Notifications")."""

import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec
import trio

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.machinery.tasks import Task, Wakeup
from lxdnode.node.members.db import members
from lxdnode.node.notifications import channels
from lxdnode.node.notifications.dispatcher import Dispatcher, Sender
from lxdnode.node.notifications.ledger import Ledger, key_of
from lxdnode.node.notifications.quorum import QuorumReporter
from lxdnode.node.records.notifications import (
    CHANNELS,
    DELIVERIES,
    NO_QUORUM,
    PROBLEMS,
    SEVERITIES,
    Channel,
    Delivery,
    Problem,
)
from lxdnode.node.records.offsite_backups import RECOVERY
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Table, Tx
from lxdnode.raft.node import RaftNode

REPORT_PATH = "/internal/notifications/problems"
MAX_PROBLEMS = 500
"""Maximum number of problems that one member reports. The least severe problems wait until others have ended."""
_BATCH_SIZE = 50
_POLL_INTERVAL = 1.0
"""Seconds between looks at the heartbeats, whose absence causes no event."""
_SETTLE = 3.0
"""Seconds until a new leader has heard from all live members."""
_REPORT_TIMEOUT = 15.0
_RECOVERY = 120.0
"""Seconds after a member has failed or returned in which the consequences are checked every `_RECHECK` seconds."""
_RECHECK = 10.0


class Observation(msgspec.Struct):
    """The result of a member's diagnostic checks.

    Attributes:
        skipped: The checks that have not given a complete result.
    """

    problems: list[Problem] = []
    skipped: list[str] = []


class Notifier:
    """Reports this member's problems to the leader and, on the leader, sends the notifications.

    Without a notification channel, it does nothing. `quorum_story` returns the text for a notification about a lost
    quorum.
    """

    def __init__(self, node: Node, quorum_story: Callable[[], Awaitable[str]]) -> None:
        self._node = node
        self._started_at = trio.current_time()
        self.sender = Sender(node)
        self.quorum = QuorumReporter(node, self.sender, quorum_story)
        self._leading: Dispatcher | None = None
        self._leading_since = math.inf
        self._latest: Observation | None = None
        self._latest_began_at = -math.inf
        self._report = Wakeup()

    def tasks(self, raft: RaftNode, *events: str) -> tuple[Task, ...]:
        """Return the background tasks. A change in any table named in `events` triggers the diagnostic checks."""
        return (
            Task("notification-triggers", self._on_change, tables=[CHANNELS.name, RECOVERY.name, *events]),
            Task("notification-reports", self._send_report, wakeup=self._report),
            Task("notifications", partial(self._lead, raft)),
            Task("notification-heartbeats", partial(self._watch_cluster, raft)),
            Task("quorum-notifications", self.quorum.dispatcher.run),
        )

    def observe(self, problems: Iterable[Problem], skipped: Iterable[str], began_at: float) -> None:
        """Pass on the result of this member's diagnostic checks, which began at `began_at` on trio's clock."""
        if not channels.exist(self._node.store.view()):
            self._latest = None
            return
        found = sorted((problem for problem in problems if problem.type != NO_QUORUM), key=_priority)
        incomplete = {*skipped, *(problem.check for problem in found[MAX_PROBLEMS:])}
        self._latest = Observation(found[:MAX_PROBLEMS], sorted(incomplete))
        self._latest_began_at = began_at
        self._report.set()

    def receive(self, member: int, observation: Observation) -> None:
        """On the leader, record a member's problems. Raises Unavailable on any other member."""
        if (leading := self._leading) is None:
            raise Unavailable("This member is not the leader")
        ledger = leading.ledger
        now = time.time()
        own = [msgspec.structs.replace(problem, member=member) for problem in observation.problems if problem.member]
        ledger.update(member, own, now, observation.skipped)
        shared = [problem for problem in observation.problems if not problem.member]
        if member != self._node.member:
            # Only the leader's own view of the cluster counts, or two members could undo each other's reports.
            if set(map(key_of, shared)) != ledger.open_keys(0):
                self._node.diagnostics_due.set()
        elif self._latest_began_at >= self._settled_at():
            ledger.update(0, shared, now, observation.skipped)
            present = {0, *(other.number for other in members(self._node.store.view()))}
            for removed in {problem.member for problem in ledger.problems.values()} - present:
                ledger.update(removed, [], now)
        leading.wakeup.set()

    def delivery(self, id: str) -> Delivery:
        """Return the result of the latest attempt to send to a notification channel.

        If this member's own last attempt has failed, that error is returned in preference to the recorded result.
        """
        own = self.quorum.dispatcher.ledger.deliveries.get(id)
        if own is not None and own.error and self.quorum.dispatcher.ledger.problems:
            return own
        shared = self._leading.ledger.deliveries.get(id) if self._leading else None
        return shared or self._node.store.view().get(DELIVERIES, id) or Delivery()

    async def test(self, id: str, channel: Channel) -> None:
        """Send a test message from this member.

        Raises:
            NodeError: The message was not accepted for all recipients.
        """
        problem = Problem(
            type="Test message",
            message=f'This is a test of notification channel "{channel.name}"',
            remedy="Nothing needs to be done",
            is_event=True,
            member=self._node.member,
            started_at=time.time(),
        )
        try:
            error = await self.sender.send(id, channel, [problem])
        except NodeError as failure:
            error = str(failure)
        if error:
            raise NodeError(f'Cannot send to notification channel "{channel.name}": {error}')
        for dispatcher in self._dispatchers():
            dispatcher.record_test(id)

    def _dispatchers(self) -> list[Dispatcher]:
        return [dispatcher for dispatcher in (self._leading, self.quorum.dispatcher) if dispatcher is not None]

    def _settled_at(self) -> float:
        """Return from when the leader knows who is offline. A new daemon counts the silence from its start."""
        if not self._node.log.has_peers:
            return -math.inf
        threshold = self._node.settings.number("cluster.offline_threshold")
        return max(self._leading_since + _SETTLE, self._started_at + threshold + _POLL_INTERVAL)

    async def _on_change(self) -> None:
        if channels.exist(self._node.store.view()):
            self._node.diagnostics_due.set()
        for dispatcher in self._dispatchers():
            dispatcher.wakeup.set()

    async def _send_report(self) -> None:
        node = self._node
        if self._latest is None or node.store.exclusion_reason:
            return
        if (leader := node.log.status().leader) is None:
            raise Unavailable("The cluster has no leader")
        observation = self._latest
        if leader == node.member:
            self.receive(leader, observation)
        else:
            try:
                with trio.fail_after(_REPORT_TIMEOUT):
                    (await node.peers.request(leader, "PUT", REPORT_PATH, msgspec.to_builtins(observation))).metadata()
            except (NodeError, trio.TooSlowError) as error:  # Another member may have become the leader.
                raise Unavailable(f"Cannot report to the leader: {str(error) or 'timed out'}") from error

    async def _watch_cluster(self, raft: RaftNode) -> None:
        """React to a lost quorum, a new leader, and members that go offline or return."""
        node = self._node
        known_leader: object = None
        known_presence: object = None
        known_reachable: object = None
        changed_at = -math.inf
        while True:
            await self._wait_for_channel(raft)
            await self.quorum.check()
            status = raft.status()
            if known_leader != (status.term, status.leader):
                known_leader = (status.term, status.leader)
                self._report.set()  # The previous leader may not have saved the last report.
            now = trio.current_time()
            if not self._leading or now >= self._settled_at():
                threshold = node.settings.number("cluster.offline_threshold")
                offline = {number for number, age in raft.liveness().items() if age > threshold}
                presence = (status.term, bool(self._leading), offline)
                if presence != known_presence:
                    known_presence = presence
                    changed_at = now
                    node.diagnostics_due.set()
            if self._is_unsettled(now - changed_at, now - self._latest_began_at):
                node.diagnostics_due.set()
            if self._leading and known_reachable != (known_reachable := node.members.reachable()):
                self._leading.wakeup.set()
            if status.has_quorum:
                await raft.wait_for_peers()
            await trio.sleep(_POLL_INTERVAL)

    def _is_unsettled(self, since_change: float, since_check: float) -> bool:
        """Return whether to repeat the checks, because a notification waits for a failover or for a recovery.

        Args:
            since_change: Seconds since a member went offline or returned.
            since_check: Seconds since the last checks began.
        """
        problems = self._latest.problems if self._latest else []
        if self._leading and any(problem.is_provisional for problem in problems):
            return True
        return since_change < _RECOVERY and since_check > _RECHECK and any(problem.cause for problem in problems)

    async def _wait_for_channel(self, raft: RaftNode) -> None:
        if not channels.exist(self._node.store.view()):
            async with raft.watch(CHANNELS.name) as changes:
                while not channels.exist(self._node.store.view()):
                    await anext(changes)

    async def _lead(self, raft: RaftNode) -> None:
        """While this member is the leader, keep the ledger and send the messages."""
        if not self._node.store.view().raw_records(PROBLEMS.name, ""):
            await self._wait_for_channel(raft)
        while await raft.wait_until(lambda: raft.is_leader):
            term = raft.status().term
            await self._confirm(term)
            view = self._node.store.view()
            ledger = Ledger(dict(view.all(PROBLEMS)), dict(view.all(DELIVERIES)))
            save = partial(self._save, term)
            self._leading = Dispatcher(self._node, self.sender, ledger, save, partial(self._confirm, term))
            self._leading_since = trio.current_time()
            self._report.set()
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._leading.run)
                    await raft.wait_until(lambda: not raft.is_leader)
                    nursery.cancel_scope.cancel()
            finally:
                self._leading = None
                self._leading_since = math.inf

    async def _confirm(self, term: int) -> None:
        """Raise Unavailable unless this member still leads in `term`. A standalone server does, even on a full disk."""
        if self._node.log.has_peers:
            await self._node.store.catch_up()
            self._check_leads(term)

    def _check_leads(self, term: int) -> None:
        if self._node.log.has_peers and not (self._node.log.is_leader and self._node.log.status().term == term):
            raise Unavailable("This member is no longer the leader")

    async def _save(self, term: int, ledger: Ledger) -> None:
        def write(table: Table[Any], records: Mapping[str, Any], keys: list[str], tx: Tx) -> None:
            self._check_leads(term)
            for key in keys:
                if key in records:
                    tx.put(table, key, records[key])
                else:
                    tx.delete(table, key)

        store = self._node.store
        tables: list[tuple[Table[Any], Mapping[str, Any]]] = [
            (PROBLEMS, ledger.problems),
            (DELIVERIES, ledger.deliveries),
        ]
        for table, records in tables:
            stored = dict(store.view().all(table))
            changed = [key for key in stored.keys() | records.keys() if stored.get(key) != records.get(key)]
            for first in range(0, len(changed), _BATCH_SIZE):
                batch = partial(write, table, records, changed[first : first + _BATCH_SIZE])
                await store.transact(batch, requestor=f"member:{store.member}", request="record notifications")


def _priority(problem: Problem) -> tuple[bool, int]:
    return not problem.is_event, -SEVERITIES.index(problem.severity)
