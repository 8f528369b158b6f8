"""Report the loss and the return of quorum, from one member of each network partition.

Without a quorum, nothing can be committed. The members therefore ask each other which of them reports the loss. That
member, the speaker, records what it has sent in a local file.
"""

import time
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.members.db import members, name_of
from lxdnode.node.notifications import channels
from lxdnode.node.notifications.dispatcher import Dispatcher, Sender
from lxdnode.node.notifications.ledger import Ledger
from lxdnode.node.records.notifications import NO_QUORUM, NO_QUORUM_REMEDY, Problem
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)

PATH = "/internal/notifications/quorum"
_KIND = StateKind("ledger", Ledger)
_NAME = "quorum"
_ASK_TIMEOUT = 5.0
_ASK_INTERVAL = 5.0


class QuorumState(msgspec.Struct):
    """A member's answer when the other members ask who reports a loss of quorum.

    Attributes:
        is_speaking: The member has taken on reporting the current loss of quorum.
        can_speak: The member knows a notification channel, and is still part of the cluster.
    """

    has_quorum: bool
    is_speaking: bool
    can_speak: bool


class QuorumReporter:
    """Decides whether this member reports a loss of quorum. `dispatcher` sends the messages.

    Args:
        story: Returns what the loss of the quorum means for the services, or "" if no member is missing.
    """

    def __init__(self, node: Node, sender: Sender, story: Callable[[], Awaitable[str]]) -> None:
        self._story = story
        self._node = node
        self._ask_at: float | None = None
        file = LocalState(node.directory / "notifications")
        try:
            ledger = file.get(_KIND, _NAME)
        except (OSError, msgspec.DecodeError) as error:
            logger.warning("failed to read the state of notifications", error=str(error))
            ledger = None
        self.dispatcher = Dispatcher(node, sender, ledger or Ledger(), partial(file.put, _KIND, _NAME))

    def state(self) -> QuorumState:
        """Return whether this member reports, or could report, a loss of quorum. The other members ask for this."""
        node = self._node
        can_speak = channels.exist(node.store.view()) and not node.store.exclusion_reason
        return QuorumState(
            node.log.status().has_quorum, can_speak and bool(self.dispatcher.ledger.open_keys(0)), can_speak
        )

    async def check(self) -> None:
        """Check whether the quorum was lost or has returned, so that a notification can be sent.

        Call this about once a second.
        """
        own = self.state()
        if own.has_quorum:
            self._ask_at = None
            if own.is_speaking:
                self._record([])
        elif self._ask_at is None:  # An election or a restart is no news.
            self._ask_at = trio.current_time() + self._node.settings.number("cluster.offline_threshold")
        elif own.can_speak and not own.is_speaking and trio.current_time() >= self._ask_at:
            others = await self._ask_others()
            self._ask_at = trio.current_time() + _ASK_INTERVAL
            if not self.state().has_quorum and not any(self._takes_precedence(*other) for other in others.items()):
                self._record([await self._problem({self._node.member, *others})])

    def _takes_precedence(self, member: int, state: QuorumState) -> bool:
        # If another member has quorum, only this one is cut off, and the leader reports that.
        return state.has_quorum or state.is_speaking or (state.can_speak and member < self._node.member)

    async def _ask_others(self) -> dict[int, QuorumState]:
        """Return the states of the members that respond. Without a leader, no heartbeats say which these are."""
        states: dict[int, QuorumState] = {}

        async def ask(member: int) -> None:
            try:
                response = await self._node.peers.request(member, "GET", PATH)
                states[member] = msgspec.convert(response.metadata(), QuorumState)
            except NodeError as error:
                logger.debug("no response from a member", member=member, error=str(error))

        with trio.move_on_after(_ASK_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for member in members(self._node.store.view()):
                    if member.number != self._node.member:
                        nursery.start_soon(ask, member.number)
        return states

    async def _problem(self, reached: set[int]) -> Problem:
        view = self._node.store.view()
        missing = ", ".join(member.name for member in members(view) if member.number not in reached)
        side = ", ".join(name_of(view, number) for number in sorted(reached))
        cause = f"No response from {missing}" if missing else "All members respond, but they cannot elect a leader"
        return Problem(
            type=NO_QUORUM,
            severity="high",
            message=await self._story() or f"There is no quorum on {side}, so nothing can be changed there. {cause}",
            remedy=NO_QUORUM_REMEDY,
        )

    def _record(self, problems: list[Problem]) -> None:
        self.dispatcher.ledger.update(0, problems, time.time())
        self.dispatcher.wakeup.set()
