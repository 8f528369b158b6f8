"""Replay this member's change history from any log index, backfill gaps from other members, and prune it."""

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec
import structlog
import trio

from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.history import readable
from lxdnode.node.history.queries import QueryResult, find, find_transaction, parse_query, with_member_names
from lxdnode.node.members.db import members
from lxdnode.node.members.peers import Peers
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.store import Store
from lxdnode.raft.fsm.transaction import Transaction
from lxdnode.raft.fsm.watch import Change, Reset
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import Chunk
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.disk import Disk

logger = structlog.get_logger(__name__)

DAY = 86400.0
DAYS = "cluster.history_days"
PRUNE_INTERVAL = 3600.0
"""Seconds between checks for expired history."""
BACKFILL_RETRY = 60.0
"""Seconds before retrying a backfill from members that were unreachable, once they are back."""
_FETCH_TIMEOUT = 10.0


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

    def __init__(self, history: "History", raft: RaftNode, after: int) -> None:
        self._history = history
        self._log = raft
        self._after = after
        self._ready: deque[Change | Gap] = deque()

    def __aiter__(self) -> "Replay":
        return self

    async def __anext__(self) -> Change | Gap:
        while not self._ready:
            if not await self._log.wait_for_change(self._after):
                raise StopAsyncIteration
            self._ready.extend(await self._history.changes_after(self._log, self._after))
        item = self._ready.popleft()
        self._after = item.index
        return item


class History:
    """Query, replay and maintenance of this member's change history."""

    def __init__(self, store: Store, peers: Peers) -> None:
        self._store = store
        self._peers = peers
        self._settings = Settings(store)
        self._backfill_lock = trio.Lock()
        self._unfilled_gaps: set[tuple[int, int]] = set()

    def replay(self, raft: RaftNode, after: int) -> Replay:
        """Return an iterator over all past and future changes after log index `after`."""
        return Replay(self, raft, max(after, history_files.FIRST_LOG_INDEX))

    async def changes_after(self, raft: RaftNode, after: int) -> Sequence[Change | Gap]:
        """Return the next batch of changes or gaps after log index `after`, which must be below the applied index."""
        recent = raft.changes_since(after)
        if recent is not None:
            return recent
        try:
            page_items = await raft.history.read(lambda disk: _read_changes(disk, after))
            if page_items is None or (
                isinstance(page_items[0], Gap) and all(page_items[0].index != end for _, end in self._unfilled_gaps)
            ):
                await self._backfill(raft)
                page_items = await raft.history.read(lambda disk: _read_changes(disk, after))
        except OSError as error:
            logger.warning("the history cannot be read", error=str(error))
            page_items = None
        return page_items or [Gap(after, raft.state.index)]

    async def find(self, values: dict[str, str], *, is_readable: bool = False) -> msgspec.Raw:
        """Run a history query given as URL parameters, and return the result as encoded JSON.

        Entries older than `cluster.history_days` are omitted. With `is_readable`, they have names instead of IDs.

        Raises:
            Invalid: A parameter is malformed.
        """
        view = self._store.view()
        query = parse_query(values, view)
        query = replace(query, since_at=max(query.since_at, self._oldest()))

        def run(disk: Disk) -> msgspec.Raw:
            result = find(disk, query)
            if is_readable:
                result = QueryResult([readable.rewrite(view, entry) for entry in result.entries], result.gaps)
            return msgspec.Raw(msgspec.json.encode(with_member_names(view, result)))

        return await self._store.log.history.read(run)

    async def transaction(self, id: str) -> tuple[Transaction, tuple[bytes | None, ...]]:
        """Return the transaction of a history entry, and the values that its writes replaced.

        Raises:
            NotFound: This member's history has no such entry.
        """
        entry = await self._store.log.history.read(lambda disk: find_transaction(disk, id))
        if entry is None or entry[0].at < self._oldest():
            raise NotFound('it is not in the history. "lxd-node history" lists the changes and their IDs')
        return entry

    async def chunks(self, after: int, until: int) -> bytes:
        """Return the first page of encoded history in the index range (`after`, `until`], for a peer's backfill."""
        return b"".join(
            map(history_files.encode, history_files.clip(await self._store.log.history.page(after), after, until))
        )

    async def maintain(self, raft: RaftNode) -> None:
        """Prune expired history and backfill gaps from other members, until cancelled."""
        if raft.history.read_error is not None:
            logger.error(
                "cannot read a history file; its entries are missing on this member", error=str(raft.history.read_error)
            )
        missed = set(self._others(raft))
        async with raft.watch(SETTINGS.name) as changes:
            while True:
                try:
                    await raft.history.prune(self._oldest())
                    # Finding gaps reads all files, so do it only when a member has come back.
                    if missed & self._recently_seen(raft):
                        self._unfilled_gaps.clear()
                        missed = await self._backfill(raft)
                except OSError as error:  # Not fatal.
                    logger.warning("failed to prune or backfill the history", error=str(error))
                with trio.move_on_after(BACKFILL_RETRY if missed else PRUNE_INTERVAL):
                    async for change in changes:
                        if isinstance(change, Reset):
                            missed = set(self._others(raft))
                        if isinstance(change, Reset) or any(key[2] == DAYS for key in change.keys):
                            break

    def _oldest(self) -> float:
        """Return the Unix time before which history has expired."""
        return time.time() - self._settings.number(DAYS) * DAY

    async def _backfill(self, raft: RaftNode) -> set[int]:
        """Backfill gaps in the history from other members, and return the IDs of those that could not be queried."""
        missed = set[int]()
        async with self._backfill_lock:
            gaps = await raft.history.gaps()
            for number in self._others(raft):
                try:
                    for after, until in filter(self._is_unrequested, gaps):
                        await self._fetch(raft, number, after, until)
                except (NodeError, OSError, trio.TooSlowError) as error:
                    logger.info("failed to fetch missing history from a member", member=number, error=str(error))
                    missed.add(number)
                gaps = gaps and await raft.history.gaps()
            self._unfilled_gaps.update(gaps)
        return missed

    def _is_unrequested(self, gap: tuple[int, int]) -> bool:
        """Return whether a history gap has not been requested from the other members yet.

        The gap at the start of the history is requested only once, because pruning keeps extending it.
        """
        front = gap[0] == history_files.FIRST_LOG_INDEX and any(
            after == history_files.FIRST_LOG_INDEX for after, _ in self._unfilled_gaps
        )
        return not front and gap not in self._unfilled_gaps

    def _others(self, raft: RaftNode) -> list[int]:
        """Return the IDs of the other members, most recently heard from first."""
        ages = raft.liveness()
        others = [member.number for member in members(self._store.view()) if member.number != self._store.member]
        return sorted(others, key=lambda number: ages.get(number, float("inf")))

    def _recently_seen(self, raft: RaftNode) -> set[int]:
        """Return the IDs of the members heard from within the backfill retry interval."""
        return {number for number, age in raft.liveness().items() if age < BACKFILL_RETRY}

    async def _fetch(self, raft: RaftNode, number: int, after: int, until: int) -> None:
        """Copy the history for the index range (`after`, `until`] from one member, as far as that member has it."""
        while after < until:
            path = f"/internal/history/chunks?after={after}&until={until}"
            with trio.fail_after(_FETCH_TIMEOUT):
                response = await self._peers.request(number, "GET", path)
            if response.status != 200:
                response.metadata()
                raise NodeError(f"member {number}: unexpected response status {response.status}")
            chunks = _contiguous_prefix(history_files.clip(history_files.decode(response.body), after, until))
            if not chunks:
                return
            await raft.history.insert(chunks)
            after = chunks[-1].index
            logger.info("fetched missing history from a member", member=number, index=after)


def _read_changes(disk: Disk, after: int) -> list[Change | Gap] | None:
    """Read the next page of changes after a log index from the history files, or the gap that follows it.

    Returns None at the end of the history.
    """
    page = next(history_files.read_oldest_first(disk, after), None)
    if page is None:
        return None
    if page[0].after > after:
        return [Gap(after, page[0].after)]
    changes = [entry.change() for chunk in page for entry in chunk.entries if entry.index > after]
    return [*changes, Change(page[-1].index)]


def _contiguous_prefix(chunks: list[Chunk]) -> list[Chunk]:
    """Return the leading history chunks, up to the first gap between two of them."""
    for position in range(1, len(chunks)):
        if chunks[position].after != chunks[position - 1].index:
            return chunks[:position]
    return chunks
