"""Replay this member's change history from any log index, backfill gaps from other members, and prune it."""

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec
import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.history import entries
from lxdnode.node.history.entries import find
from lxdnode.node.members.peers import Peers
from lxdnode.node.members.rules import members
from lxdnode.node.settings.records import SETTINGS
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.store import Store
from lxdnode.raft import archive
from lxdnode.raft.archive import Chunk
from lxdnode.raft.changes import Change, Reset
from lxdnode.raft.disk import Disk
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

DAY = 86400.0
DAYS = "cluster.history_days"
LOOK_EVERY = 3600.0
"""Seconds between checks for expired history."""
AGAIN = 60.0
"""Seconds before retrying a backfill from members that were unreachable, once they are back."""
_ASK_LIMIT = 10.0


@dataclass(frozen=True, slots=True)
class Gap:
    """A log index range (`after`, `index`] whose changes no reachable member has in its history."""

    after: int
    index: int


class Replay:
    """Async iterator over all changes after a log index, in order, followed by new changes as they are applied.

    Missing ranges are yielded as `Gap`. Iteration ends when the Raft node stops. New changes are not buffered for a
    slow reader.
    """

    def __init__(self, history: "History", own: Log, after: int) -> None:
        self._history = history
        self._log = own
        self._after = after
        self._ready: deque[Change | Gap] = deque()

    def __aiter__(self) -> "Replay":
        return self

    async def __anext__(self) -> Change | Gap:
        while not self._ready:
            if not await self._log.news(self._after):
                raise StopAsyncIteration
            self._ready.extend(await self._history.behind(self._log, self._after))
        item = self._ready.popleft()
        self._after = item.index
        return item


class History:
    """Query, replay and maintenance of this member's change history."""

    def __init__(self, store: Store, peers: Peers) -> None:
        self._store = store
        self._peers = peers
        self._settings = Settings(store)
        self._mending = trio.Lock()
        self._unknown: set[tuple[int, int]] = set()

    def replay(self, own: Log, after: int) -> Replay:
        """Return an iterator over all past and future changes after log index `after`."""
        return Replay(self, own, max(after, archive.BEGINNING))

    async def behind(self, own: Log, after: int) -> Sequence[Change | Gap]:
        """Return the next batch of changes or gaps after log index `after`, which must be below the applied index."""
        recent = own.changes_since(after)
        if recent is not None:
            return recent
        try:
            told = await own.past.read(lambda disk: _told(disk, after))
            if told is None or (isinstance(told[0], Gap) and all(told[0].index != end for _, end in self._unknown)):
                await self._mend(own)
                told = await own.past.read(lambda disk: _told(disk, after))
        except OSError as error:
            logger.warning("the history cannot be read", error=str(error))
            told = None
        return told or [Gap(after, own.state.index)]

    async def find(self, values: dict[str, str]) -> msgspec.Raw:
        """Run a history query given as URL parameters, and return the result as encoded JSON.

        Entries older than `cluster.history_days` are omitted.

        Raises:
            Invalid: A parameter is malformed.
        """
        question = entries.ask(values, self._store.view())
        question = replace(question, since_at=max(question.since_at, self._oldest()))
        return await self._store.log.past.read(lambda disk: msgspec.Raw(msgspec.json.encode(find(disk, question))))

    async def chunks(self, after: int, until: int) -> bytes:
        """Return the first page of encoded history in the index range (`after`, `until`], for a peer's backfill."""
        return b"".join(map(archive.encode, archive.clip(await self._store.log.past.page(after), after, until)))

    async def tend(self, own: Log) -> None:
        """Prune expired history and backfill gaps from other members, until cancelled."""
        if own.past.unread is not None:
            logger.error(
                "cannot read a history file; its entries are missing on this member", error=str(own.past.unread)
            )
        missed = set(self._others(own))
        async with own.watch(SETTINGS.name) as news:
            while True:
                try:
                    await own.past.prune(self._oldest())
                    # Finding gaps reads all files, so do it only when a member has come back.
                    if missed & self._heard(own):
                        self._unknown.clear()
                        missed = await self._mend(own)
                except OSError as error:  # Not fatal.
                    logger.warning("failed to prune or backfill the history", error=str(error))
                with trio.move_on_after(AGAIN if missed else LOOK_EVERY):
                    async for change in news:
                        if isinstance(change, Reset):
                            missed = set(self._others(own))
                        if isinstance(change, Reset) or any(key[2] == DAYS for key in change.keys):
                            break

    def _oldest(self) -> float:
        """Return the Unix time before which history has expired."""
        return time.time() - self._settings.number(DAYS) * DAY

    async def _mend(self, own: Log) -> set[int]:
        """Backfill gaps in the history from other members, and return the IDs of those that could not be queried."""
        missed = set[int]()
        async with self._mending:
            gaps = await own.past.gaps()
            for number in self._others(own):
                try:
                    for after, until in filter(self._is_unasked, gaps):
                        await self._fetch(own, number, after, until)
                except (NodeError, OSError, trio.TooSlowError) as error:
                    logger.info("failed to fetch missing history from a member", member=number, error=str(error))
                    missed.add(number)
                gaps = gaps and await own.past.gaps()
            self._unknown.update(gaps)
        return missed

    def _is_unasked(self, gap: tuple[int, int]) -> bool:
        """Return whether a history gap has not been requested from the other members yet.

        The gap at the start of the history is requested only once, because pruning keeps extending it.
        """
        front = gap[0] == archive.BEGINNING and any(after == archive.BEGINNING for after, _ in self._unknown)
        return not front and gap not in self._unknown

    def _others(self, own: Log) -> list[int]:
        """Return the IDs of the other members, most recently heard from first."""
        ages = own.liveness()
        others = [one.number for one in members(self._store.view()) if one.number != self._store.member]
        return sorted(others, key=lambda number: ages.get(number, float("inf")))

    def _heard(self, own: Log) -> set[int]:
        """Return the IDs of the members heard from within the backfill retry interval."""
        return {number for number, age in own.liveness().items() if age < AGAIN}

    async def _fetch(self, own: Log, number: int, after: int, until: int) -> None:
        """Copy the history for the index range (`after`, `until`] from one member, as far as that member has it."""
        while after < until:
            path = f"/internal/history/chunks?after={after}&until={until}"
            with trio.fail_after(_ASK_LIMIT):
                answer = await self._peers.request(number, "GET", path)
            if answer.status != 200:
                answer.metadata()
                raise NodeError(f"member {number}: unexpected response status {answer.status}")
            chunks = _connected(archive.clip(archive.decode(answer.body), after, until))
            if not chunks:
                return
            await own.past.insert(chunks)
            after = chunks[-1].index
            logger.info("fetched missing history from a member", member=number, index=after)


def _told(disk: Disk, after: int) -> list[Change | Gap] | None:
    """Read the next page of changes after a log index from the history files, or the gap that follows it.

    Returns None at the end of the history.
    """
    page = next(archive.forwards(disk, after), None)
    if page is None:
        return None
    if page[0].after > after:
        return [Gap(after, page[0].after)]
    changes = [one.change() for chunk in page for one in chunk.entries if one.index > after]
    return [*changes, Change(page[-1].index)]


def _connected(chunks: list[Chunk]) -> list[Chunk]:
    """Return the leading history chunks, up to the first gap between two of them."""
    for place in range(1, len(chunks)):
        if chunks[place].after != chunks[place - 1].index:
            return chunks[:place]
    return chunks
