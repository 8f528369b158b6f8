"""A store that is lost or damaged: this member fetches its state from the others before it does anything else.

Owns the steps of this side and the note that tells whom to ask; why they are safe stands in raft/DESIGN.md ("A member
that lost its log"). A server that stands alone refuses to start: nobody else has what it lost."""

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
"""Seconds between two rounds of asking everybody: who is away makes no event."""
ASK_LIMIT = 15.0
_LARGEST = 256 << 10
"""Bytes of an answer: a thousand members fit. While that of a liar is decoded, the time of the others runs out."""
WRITE_AGAIN = 10.0
"""Seconds until a note that the disk did not take is written again."""
KEPT = "raft.damaged"
"""Where the damaged store stays, for whoever wants to look at it."""
_DISPUTED = "the members contradict each other: cut off any server that was removed, and start this one again"


class Place(msgspec.Struct, frozen=True):
    """The note: which member of which cluster this server is, and who the members are.

    It is one of them. The first release leaves it out, and so writes the note anew after a downgrade: what it would
    keep says of its members that they show keys of their own."""

    identity: Identity
    members: list[Neighbour]


class Refetching(msgspec.Struct, frozen=True):
    """The answer of a member that had the loss recorded: from which term and index on a new log may begin, and who the
    members are there. The first release does not say who."""

    identity: Identity
    term: int
    index: int
    members: list[Neighbour] = []


async def keep_note(notes: Notes, own: Log) -> None:
    """Writes down who the members are whenever that changes, until cancelled."""
    async with own.watch(MEMBERS.name) as changes:
        while True:
            pause = inf
            try:
                _write_note(notes, own)
            except OSError as error:  # A disk that is full must not end the daemon.
                logger.warning("who the members are is not noted yet", error=str(error))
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
    """What is noted, with the other members alone, or None for a server that has no others."""
    place = notes.get(KIND, NAME, Place)
    others = [one for one in place.members if one.number != place.identity.member] if place else []
    return replace(place, members=others) if place and others else None


class Removed(Exception):
    """The others go on without this server, and nobody has what it lost."""


class Refetch:
    """One member on its way back into its cluster."""

    def __init__(self, directory: Path, place: Place, sessions: Sessions) -> None:
        self._directory = directory
        self._place = place
        self._sessions = sessions
        self._answers: dict[int, Refetching | None] = {}  # None: that this server was removed
        self._said: dict[int, str] = {}
        self._start: Refetching
        self._session: Session | None = None
        pair = keypair.load(directory, "cluster")
        self._shown = pair.certificate if pair else ""

    async def run(self, why: Exception) -> Log:
        """The log of this member, which holds all that was committed when it began. Waits for the others as long as
        that takes, and says so. Removed: the next start asks nobody any more."""
        logger.error("the store is damaged: fetching it from the other members", reason=str(why))
        while (session := await self._fetch()) is None:  # noqa: ASYNC110 - no poll: who lies must not keep all busy
            await trio.sleep(AGAIN)
        await self._sessions.replace_lost(session, KEPT)
        logger.warning("the store is whole again", index=session.log.state.index, damaged_one=KEPT)
        return session.log

    async def _fetch(self) -> Session | None:
        """One that has caught up; None when it has heard instead that the cluster goes on without this member."""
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
        """Has the loss recorded by all members that can, and believes one whom the others that answer call a member:
        one of the note may have been removed since. What was answered stays, so that a liar gains nothing by time."""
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
        """One that has left and joined again has another number, and its key."""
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
            self._warn(other, str(error)[:500] or "no answer")

    def _warn(self, other: Neighbour, words: str) -> None:
        if self._said.get(other.number) != words:
            logger.warning("a member does not help yet", member=other.number, error=words)
        self._said[other.number] = words

    async def _request(self, other: Neighbour) -> Refetching | None:
        """Asks in which life this member is, which it has lost with its store, and then tells of the loss in that."""
        start = await self._tell(other, "unknown")
        while isinstance(start, str):  # Again when the other one was behind. `ASK_LIMIT` ends a liar's turn.
            start = await self._tell(other, start)
        if start is None or start.members:
            return start
        # One of the first release does not say who they are: then others may have been downgraded to it as well.
        return replace(start, members=[replace(one, proves=False) for one in self._place.members])

    async def _tell(self, other: Neighbour, life: str) -> Refetching | str | None:
        """What `Membership.refetch` answers there; None: that this server was removed."""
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
        """Address and keys of a member, by what its document says, or before that is the newest by what was told."""
        state = self._session.log.state if self._session else State()
        view = View(state if state.index >= self._start.index else State())
        return reach(view, self._start.members, self._shown, number)
