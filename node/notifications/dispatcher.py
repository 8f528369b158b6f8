"""Send the notifications that are due to all channels, with pauses between messages and retries after failures.

A `Ledger` has the current problems, and records what each channel has already been told.
"""

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import structlog
import trio

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.machinery.tasks import Wakeup
from lxdnode.node.members.db import members
from lxdnode.node.notifications import channels, mail, messages, webhook
from lxdnode.node.notifications.ledger import Ledger
from lxdnode.node.records.notifications import CHANNELS, Channel, Delivery, Problem
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)

_TIMEOUT = 30.0
_GATHER = 1.0
"""Seconds for which a message waits for related problems, which the members report separately."""
_FIRST_RETRY = 2.0
_LAST_RETRY = 300.0
_FAILURES_UNTIL_WARNING = 3
_SAVE_RETRY = 5.0


class Sender:
    """Sends single messages. `attempts` counts them by channel ID and by whether they have succeeded."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.attempts = Counter[tuple[str, bool]]()

    async def send(self, id: str, channel: Channel, problems: Sequence[Problem]) -> str:
        """Send one message about `problems` to a channel.

        Returns:
            "" on success, or an error message if only some of the recipients were refused.

        Raises:
            NodeError: The message has not been accepted. The error's text has no secret.
        """
        is_sent = False
        try:
            with trio.move_on_after(_TIMEOUT):
                refused = await self._send(channel, problems)
                is_sent = True
                return f"the mail server refused the recipients {', '.join(refused)}" if refused else ""
            raise NodeError(f"the receiver has not responded within {_TIMEOUT:g} s")
        finally:
            self.attempts[id, is_sent] += 1

    async def _send(self, channel: Channel, problems: Sequence[Problem]) -> list[str]:
        message = messages.compose(self._node.store.view(), self._node.member, channel, problems)
        if channel.type == "webhook":
            await webhook.send(channel, message, Proxies.from_settings(self._node.settings.get))
            return []
        return await mail.send(channel, message)


@dataclass
class _Pace:
    """When a channel with the configuration `channel` may get its next message, on trio's clock."""

    channel: Channel
    next_at: float = -math.inf
    failures: int = 0


class Dispatcher:
    """Sends each notification channel the problems that it has not been told about yet, as recorded in a `Ledger`.

    Set `wakeup` after the ledger or a channel changes.

    Args:
        save: Stores the ledger. If that fails, messages are still sent, because a full disk must be reported too.
        confirm: Awaited before each message. It raises Unavailable if this member may no longer send.
    """

    def __init__(
        self,
        node: Node,
        sender: Sender,
        ledger: Ledger,
        save: Callable[[Ledger], Awaitable[None]],
        confirm: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self._node = node
        self._sender = sender
        self._save = save
        self._confirm = confirm
        self._paces: dict[str, _Pace] = {}
        self._busy: set[str] = set()
        self._saved = ledger.copy()
        self._changed = Wakeup()
        self.ledger = ledger
        self.wakeup = Wakeup()

    async def run(self) -> None:
        """Send due notifications and record what was sent, until cancelled. A slow receiver delays no other channel."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_saved)
            while True:
                self.wakeup.event = trio.Event()
                with trio.move_on_after(max(self._start_due(nursery), 0)):
                    await self.wakeup.event.wait()

    def record_test(self, id: str) -> None:
        """Record that a test message has reached a channel, and stop waiting for the next retry."""
        if (delivery := self.ledger.deliveries.get(id)) and delivery.error:
            self.ledger.deliveries[id] = Delivery(sent_at=delivery.sent_at)
            self._paces.pop(id, None)
            self._node.diagnostics_due.set()
            self.wakeup.set()

    def _start_due(self, nursery: trio.Nursery) -> float:
        """Start the deliveries that are due, and return the seconds until the next."""
        now = time.time()
        current = dict(self._node.store.view().all(CHANNELS))
        waits = [self.ledger.prune(current, now) - now]
        self._paces = {id: pace for id, pace in self._paces.items() if current.get(id) == pace.channel}
        silent = self._silent()
        # A rehearsed disaster recovery has the channels of the cluster that it copies, and would mislead its readers.
        if not is_paused(self._node.store.view()):
            for id in current.keys() - self._busy:
                pace = self._paces.setdefault(id, _Pace(current[id]))
                due, later = self.ledger.due(id, pace.channel, now, silent)
                if due and pace.next_at <= trio.current_time():
                    self._busy.add(id)
                    nursery.start_soon(self._deliver, id, pace)
                else:
                    waits.append(pace.next_at - trio.current_time() if due else later - now)
        self._changed.set()
        return min(waits)

    def _silent(self) -> set[str]:
        reachable = self._node.members.reachable()
        return {member.name for member in members(self._node.store.view()) if member.number not in reachable}

    async def _deliver(self, id: str, pace: _Pace) -> None:
        try:
            await trio.sleep(_GATHER)
            await self._confirm()
        except Unavailable:
            pass
        else:
            is_current = self._node.store.view().get(CHANNELS, id) == pace.channel
            if is_current and (due := self.ledger.due(id, pace.channel, time.time(), self._silent())[0]):
                await self._attempt(id, pace, due)
        self._busy.remove(id)
        self.wakeup.set()

    async def _attempt(self, id: str, pace: _Pace, problems: Sequence[Problem]) -> None:
        previous = self.ledger.deliveries.get(id, Delivery())
        try:
            delivery = Delivery(error=await self._sender.send(id, pace.channel, problems), sent_at=time.time())
        except NodeError as error:
            delivery = Delivery(error=str(error), sent_at=previous.sent_at)
            pause = min(_FIRST_RETRY * 2 ** min(pace.failures, 10), _LAST_RETRY)
            pace.failures += 1
            needs_check = pace.failures == _FAILURES_UNTIL_WARNING
        else:
            logger.info("sent a notification", channel=pace.channel.name, problems=len(problems))
            self.ledger.mark_sent(id, problems)
            pause = int(channels.setting(pace.channel, "interval"))
            pace.failures = 0
            needs_check = delivery.error != previous.error
        if delivery.error not in ("", previous.error):
            logger.warning("failed to send a notification", channel=pace.channel.name, error=delivery.error)
        pace.next_at = trio.current_time() + pause
        self.ledger.deliveries[id] = delivery
        if needs_check:
            self._node.diagnostics_due.set()

    async def _keep_saved(self) -> None:
        last_error = ""
        while True:
            self._changed.event = trio.Event()
            if (ledger := self.ledger.copy()) == self._saved:
                await self._changed.event.wait()
                continue
            try:
                await self._save(ledger)
            except (NodeError, OSError) as error:
                if str(error) != last_error:
                    logger.warning("cannot record sent notifications yet; some may be repeated", error=str(error))
                last_error = str(error)
                await trio.sleep(_SAVE_RETRY)
            else:
                self._saved = ledger
                last_error = ""
