"""Resynchronize a lost or damaged database from the other cluster members, before the daemon does anything else.

A local state file lists the members to ask. raft/DESIGN.md explains why the procedure is safe. A standalone server
refuses to start instead, because no other server has its data.
"""

from functools import partial
from math import inf
from pathlib import Path
from urllib.parse import quote

import msgspec
import structlog
import trio
from msgspec.structs import replace

from lxdnode.node.cluster.accept import Neighbour, neighbours, reach
from lxdnode.node.cluster.sessions import Session, Sessions
from lxdnode.node.durable import Notes
from lxdnode.node.errors import NodeError
from lxdnode.node.members.peers import dial_member, dial_raft
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.members.rules import is_clustered, members
from lxdnode.node.store.documents import View
from lxdnode.node.wire import keypair
from lxdnode.node.wire.http import request
from lxdnode.node.wire.waiting import unless
from lxdnode.raft.journal import Identity
from lxdnode.raft.log import Log
from lxdnode.raft.state import State

logger = structlog.get_logger(__name__)

KIND, NAME = "cluster", "members"
AGAIN = 1.0
"""Seconds between rounds of requests to all members. There is no event when an offline member returns."""
ASK_LIMIT = 15.0
_LARGEST = 256 << 10
"""Maximum response size in bytes, enough for 1000 members. Decoding a huge malicious response would time out the
others.
"""
WRITE_AGAIN = 10.0
"""Seconds between attempts to write the member list after a disk error."""
KEPT = "raft.damaged"
"""Name of the directory in which the damaged database is kept for inspection."""
_DISPUTED = "the members contradict each other: disconnect any server that was removed, and restart this one"


class Place(msgspec.Struct, frozen=True):
    """Local state file with this server's cluster identity and the list of all members, including itself.

    The first release omits the server itself, and therefore rewrites the file after a downgrade. That matters because
    the old file would say that the members present their own keys.
    """

    identity: Identity
    members: list[Neighbour]


class Refetching(msgspec.Struct, frozen=True):
    """Response of a member that has recorded another member's database loss.

    Attributes:
        term: Raft term at which the new log may begin.
        index: Raft index at which the new log may begin.
        members: The other members at that point. The first release does not send them.
    """

    identity: Identity
    term: int
    index: int
    members: list[Neighbour] = []


async def keep_note(notes: Notes, own: Log) -> None:
    """Save the member list to a local state file whenever it changes, until cancelled."""
    async with own.watch(MEMBERS.name) as changes:
        while True:
            pause = inf
            try:
                _write_note(notes, own)
            except OSError as error:  # A full disk must not crash the daemon.
                logger.warning("failed to save the list of cluster members, will retry", error=str(error))
                pause = WRITE_AGAIN
            with trio.move_on_after(pause):
                await anext(changes)


def _write_note(notes: Notes, own: Log) -> None:
    view, identity = View(own.state), own.identity
    if not is_clustered(view):
        notes.delete(KIND, NAME)
        return
    place = Place(identity, neighbours(members(view)))
    if notes.get(KIND, NAME, Place) != place:
        notes.put(KIND, NAME, place)


def place_of(notes: Notes) -> Place | None:
    """Return the saved identity and the list of other members, or None if this server has no other members."""
    place = notes.get(KIND, NAME, Place)
    others = [one for one in place.members if one.number != place.identity.member] if place else []
    return replace(place, members=others) if place and others else None


class Removed(Exception):
    """This server was removed from its cluster, so its lost database cannot be resynchronized."""


class Refetch:
    """Rebuilds this member's lost database from the other cluster members."""

    def __init__(self, directory: Path, place: Place, sessions: Sessions) -> None:
        self._directory = directory
        self._place = place
        self._sessions = sessions
        self._answers: dict[int, Refetching | None] = {}  # None means "this server was removed"
        self._said: dict[int, str] = {}
        self._start: Refetching
        self._session: Session | None = None
        pair = keypair.load(directory, "cluster")
        self._shown = pair.certificate if pair else ""

    async def run(self, why: Exception) -> Log:
        """Resynchronize, and return a Raft node that has everything committed before the resynchronization began.

        This waits indefinitely for the other members, and logs while it does.

        Raises:
            Removed: This server was removed from the cluster. The next start does not ask again.
        """
        logger.error("the database is damaged: resynchronizing from the other members", reason=str(why))
        while (session := await self._fetch()) is None:  # noqa: ASYNC110 - no poll: who lies must not keep all busy
            await trio.sleep(AGAIN)
        await self._sessions.replace_lost(session, KEPT)
        logger.warning("database resynchronization complete", index=session.log.state.index, damaged_one=KEPT)
        return session.log

    async def _fetch(self) -> Session | None:
        """Return a Raft session that has caught up, or None if it learns that the cluster has excluded this member."""
        start = self._start = await self._ask()
        others = [one.number for one in start.members]
        session = self._session = await self._sessions.relearn(
            start.identity, others, term=start.term, index=start.index, dial=self._dial
        )

        def is_excluded() -> bool:
            return session.log.is_removed or session.log.is_superseded

        await unless(session.log.caught_up, partial(session.log.until, is_excluded))
        if not is_excluded():
            return session
        await self._sessions.discard(session)
        self._session, self._answers = None, {}
        return None

    async def _ask(self) -> Refetching:
        """Ask all members to record the loss, and return a response whose sender the other responders list as a member.

        A member in the saved list may have been removed since. Responses are kept across rounds, so a malicious server
        gains nothing by waiting.
        """
        while True:
            async with trio.open_nursery() as nursery:
                for other in self._place.members:
                    if other.number not in self._answers:
                        nursery.start_soon(self._hear, other)
            if self._answers and not any(self._answers.values()):
                Notes(self._directory / "notes").delete(KIND, NAME)
                raise Removed
            for other in self._place.members:
                if start := self._answers.get(other.number):
                    if self._is_undisputed(other):
                        return start
                    self._warn(other, _DISPUTED)
            await trio.sleep(AGAIN)

    def _is_undisputed(self, other: Neighbour) -> bool:
        """Return whether all other responders list a member, by ID or by key, since a rejoined member has a new ID."""
        return all(
            start and any(one.number == other.number or one.fingerprint == other.fingerprint for one in start.members)
            for number, start in self._answers.items()
            if number != other.number
        )

    async def _hear(self, other: Neighbour) -> None:
        try:
            with trio.fail_after(ASK_LIMIT):
                self._answers[other.number] = await self._request(other)
        except (NodeError, msgspec.ValidationError, trio.TooSlowError) as error:
            self._warn(other, str(error)[:500] or "no response")

    def _warn(self, other: Neighbour, words: str) -> None:
        if self._said.get(other.number) != words:
            logger.warning("cannot resynchronize from member yet", member=other.number, error=words)
        self._said[other.number] = words

    async def _request(self, other: Neighbour) -> Refetching | None:
        """Get this member's fencing token, lost with the database, from another member and report the loss with it."""
        start = await self._tell(other, "unknown")
        while isinstance(start, str):  # Repeat if the other member was behind. `ASK_LIMIT` bounds a malicious one.
            start = await self._tell(other, start)
        if start is None or start.members:
            return start
        # The first release sends no member list, and other members may have been downgraded to it too.
        return replace(start, members=[replace(one, proves=False) for one in self._place.members])

    async def _tell(self, other: Neighbour, life: str) -> Refetching | str | None:
        """Report the database loss to one member, and return its response. None means that this server was removed."""
        path = f"/internal/cluster/refetch?life={quote(life, safe='')}"
        stream = await dial_member(self._directory, other.address, other.pins(self._shown))
        try:
            answer = await request(stream, "POST", path, limit=_LARGEST)
        finally:
            await trio.aclose_forcefully(stream)
        return None if answer.status == 404 else msgspec.convert(answer.metadata(), Refetching | str)

    async def _dial(self, number: int) -> trio.abc.Stream:
        return await dial_raft(self._directory, partial(self._reach, number))

    def _reach(self, number: int) -> tuple[str, set[str]]:
        """Return a member's address and accepted fingerprints, from the response until the database has caught up."""
        state = self._session.log.state if self._session else State()
        view = View(state if state.index >= self._start.index else State())
        return reach(view, self._start.members, self._shown, number)
