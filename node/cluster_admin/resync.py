"""Resynchronize a lost or damaged database from the other cluster members, before the daemon does anything else.

A local state file lists the members to ask. raft/DESIGN.md explains why the procedure is safe. A standalone server
refuses to start instead, because no other server has its data.
"""

from functools import partial
from pathlib import Path
from urllib.parse import quote

import msgspec
import structlog
import trio
from msgspec.structs import replace

from lxdnode.node.cluster_admin.accept_join import PeerInfo, peer_infos, resolve_member
from lxdnode.node.cluster_admin.raft_supervisor import RaftSession, RaftSupervisor
from lxdnode.node.errors import NodeError
from lxdnode.node.http.connection import request
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members.db import is_clustered, members
from lxdnode.node.members.peers import dial_member, dial_raft
from lxdnode.node.records.schema_version import check_not_too_old
from lxdnode.node.store.tables import View
from lxdnode.raft.fsm.state import State
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.log import Identity

logger = structlog.get_logger(__name__)

RETRY_INTERVAL = 1.0
"""Seconds between rounds of requests to all members. There is no event when an offline member returns."""
REQUEST_TIMEOUT = 15.0
_MAX_RESPONSE_SIZE = 256 << 10
"""Maximum response size in bytes, enough for 1000 members. Decoding a huge malicious response would time out the
others.
"""
DAMAGED_DIRECTORY = "raft.damaged"
"""Name of the directory in which the damaged database is kept for inspection."""
_DISPUTED = (
    "the members contradict each other about who is in the cluster. Disconnect any server that was removed from the "
    "cluster, and restart lxd-node on this server"
)


class SavedMembership(msgspec.Struct, frozen=True):
    """Local state file with this server's cluster identity and the list of all members, including itself."""

    identity: Identity
    members: list[PeerInfo]


KIND = StateKind("cluster", SavedMembership)
NAME = "members"


class ResyncResponse(msgspec.Struct, frozen=True):
    """Response of a member that has recorded another member's database loss.

    Attributes:
        term: Raft term at which the new log may begin.
        index: Raft index at which the new log may begin.
        members: The other members at that point.
    """

    identity: Identity
    term: int
    index: int
    members: list[PeerInfo]


async def save_membership(local_state: LocalState, raft: RaftNode) -> None:
    """Save the member list to a local state file, if it has changed."""
    view, identity = View(raft.state), raft.identity
    if not is_clustered(view):
        await local_state.delete(KIND, NAME)
        return
    membership = SavedMembership(identity, peer_infos(members(view)))
    if local_state.get(KIND, NAME) != membership:
        await local_state.put(KIND, NAME, membership)


def load_membership(local_state: LocalState) -> SavedMembership | None:
    """Return the saved identity and the list of other members, or None if this server has no other members."""
    membership = local_state.get(KIND, NAME)
    others = (
        [member for member in membership.members if member.number != membership.identity.member] if membership else []
    )
    return replace(membership, members=others) if membership and others else None


class Removed(Exception):
    """This server was removed from its cluster, so its lost database cannot be resynchronized."""


class Resync:
    """Rebuilds this member's lost database from the other cluster members."""

    def __init__(self, directory: Path, membership: SavedMembership, sessions: RaftSupervisor) -> None:
        self._directory = directory
        self._membership = membership
        self._sessions = sessions
        self._responses: dict[int, ResyncResponse | None] = {}  # None means "this server was removed"
        self._last_warning: dict[int, str] = {}
        self._start: ResyncResponse
        self._session: RaftSession | None = None

    async def run(self, cause: Exception) -> RaftNode:
        """Resynchronize, and return a Raft node that has everything committed before the resynchronization began.

        This waits indefinitely for the other members, and logs while it does.

        Raises:
            Removed: This server was removed from the cluster. The next start does not ask again.
            Invalid: The cluster's schema version is too old for this daemon.
        """
        logger.error("the database is damaged: resynchronizing from the other members", reason=str(cause))
        while (session := await self._fetch()) is None:  # noqa: ASYNC110 - no poll: who lies must not keep all busy
            await trio.sleep(RETRY_INTERVAL)
        check_not_too_old(session.log.state.level, "The cluster")
        await self._sessions.replace_lost(session, DAMAGED_DIRECTORY)
        logger.warning(
            "database resynchronization complete", index=session.log.state.index, damaged_one=DAMAGED_DIRECTORY
        )
        return session.log

    async def _fetch(self) -> RaftSession | None:
        """Fetch the Raft log from the other members, and return the Raft session once it has caught up.

        Returns None if the cluster turns out to have excluded this member.
        """
        start = self._start = await self._get_start_position()
        others = [member.number for member in start.members]
        session = self._session = await self._sessions.start_resync(
            start.identity, others, term=start.term, index=start.index, dial=self._dial
        )

        def is_excluded() -> bool:
            return session.log.is_removed or session.log.is_superseded

        await run_until(session.log.wait_until_caught_up, partial(session.log.wait_until, is_excluded))
        if not is_excluded():
            return session
        await self._sessions.discard(session)
        self._session, self._responses = None, {}
        return None

    async def _get_start_position(self) -> ResyncResponse:
        """Report this member's database loss to all members, and return the Raft position to resync from.

        A response is used only if the other responders list its sender as a member, because a member in the saved list
        may have been removed since. Responses are kept across rounds, so a malicious server gains nothing by waiting.
        """
        while True:
            async with trio.open_nursery() as nursery:
                for other in self._membership.members:
                    if other.number not in self._responses:
                        nursery.start_soon(self._query_member, other)
            if self._responses and not any(self._responses.values()):
                await LocalState(self._directory / "notes").delete(KIND, NAME)
                raise Removed
            for other in self._membership.members:
                if start := self._responses.get(other.number):
                    if self._is_undisputed(other):
                        return start
                    self._warn(other, _DISPUTED)
            await trio.sleep(RETRY_INTERVAL)

    def _is_undisputed(self, other: PeerInfo) -> bool:
        """Return whether every other member that responded confirms that `other` is still a cluster member.

        Members are matched by ID or by key, since a rejoined member has a new ID.
        """
        return all(
            start
            and any(
                member.number == other.number or member.fingerprint == other.fingerprint for member in start.members
            )
            for number, start in self._responses.items()
            if number != other.number
        )

    async def _query_member(self, other: PeerInfo) -> None:
        try:
            with trio.fail_after(REQUEST_TIMEOUT):
                self._responses[other.number] = await self._request(other)
        except (NodeError, msgspec.ValidationError, trio.TooSlowError) as error:
            self._warn(other, str(error)[:500] or "no response")

    def _warn(self, other: PeerInfo, message: str) -> None:
        if self._last_warning.get(other.number) != message:
            logger.warning("cannot resynchronize from member yet", member=other.number, error=message)
        self._last_warning[other.number] = message

    async def _request(self, other: PeerInfo) -> ResyncResponse | None:
        """Report this member's database loss to another member, and return the resynchronization parameters.

        The report needs this member's fencing token. That was lost with the database, so it is first fetched from the
        other member. Returns None if this server was removed.
        """
        start = await self._report_loss(other, "unknown")
        while isinstance(
            start, str
        ):  # Repeat if the other member was behind. `REQUEST_TIMEOUT` bounds a malicious one.
            start = await self._report_loss(other, start)
        return start

    async def _report_loss(self, other: PeerInfo, incarnation: str) -> ResyncResponse | str | None:
        """Report the database loss to one member, and return its response. None means that this server was removed."""
        path = f"/internal/cluster/refetch?life={quote(incarnation, safe='')}"
        stream = await dial_member(self._directory, other.address, other.keys)
        try:
            response = await request(stream, "POST", path, limit=_MAX_RESPONSE_SIZE)
        finally:
            await trio.aclose_forcefully(stream)
        return None if response.status == 404 else msgspec.convert(response.metadata(), ResyncResponse | str)

    async def _dial(self, number: int) -> trio.abc.Stream:
        return await dial_raft(self._directory, partial(self._resolve_member, number))

    def _resolve_member(self, number: int) -> tuple[str, set[str]]:
        """Return a member's address and accepted certificate fingerprints during a resynchronization.

        They come from the resynchronization response until the database has caught up.
        """
        state = self._session.log.state if self._session else State()
        view = View(state if state.index >= self._start.index else State())
        return resolve_member(view, self._start.members, number)
