"""Disaster recovery: continue after a permanent loss of quorum, or restore a database backup.

Both start a new epoch in which this server is the only member. The previous database is kept next to the new one, so a
mistake loses nothing.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NoReturn

import msgspec
import trio

from lxdnode.node.certificates.records import CERTIFICATES
from lxdnode.node.cluster import unfinished
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.sessions import Session, Sessions
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, PreconditionFailed
from lxdnode.node.images.records import IMAGES
from lxdnode.node.members import rules
from lxdnode.node.members.records import MEMBERS, SERVING, Member
from lxdnode.node.node import Node
from lxdnode.node.settings import logins
from lxdnode.node.settings.keys import ORIGIN, PASSWORD
from lxdnode.node.settings.records import CLUSTER, SETTINGS
from lxdnode.node.storage.records import POOLS, VOLUMES
from lxdnode.node.store.documents import Draft, View
from lxdnode.raft import recovery
from lxdnode.raft.framing import Damaged
from lxdnode.raft.recovery import Contents, Position
from lxdnode.raft.state import State

WATCH = 4.0
"""Seconds for which the other members are polled. This is longer than a live majority needs to elect a leader."""
AGAIN = 0.3


class Standing(msgspec.Struct):
    """A surviving member's Raft position, as compared during a recovery.

    Attributes:
        leader: ID of a leader that has quorum, as far as this member knows, or 0.
        recovering: A recovery is in progress on this member.
    """

    epoch: int
    term: int
    index: int
    leader: int = 0
    recovering: bool = False


@dataclass(frozen=True)
class Renewed:
    """The result of a recovery or restore.

    Attributes:
        index: The new epoch contains all Raft entries up to this index.
        commit: Entries above this index may or may not have been acknowledged.
        kept: Path of the previous database.
        asked: Names of the surviving members that were compared.
    """

    epoch: int
    index: int
    commit: int
    kept: str
    asked: list[str]


class Recovery:
    """Implements `lxd-node cluster recover`, `backup` and `restore` on this member."""

    def __init__(self, node: Node, sessions: Sessions, nouns: Nouns) -> None:
        self._node = node
        self._sessions = sessions
        self._nouns = nouns
        self._recovering = False

    def standing(self) -> Standing:
        """Return this member's last Raft log position, committed or not, and its current leader."""
        position, status = self._node.log.position(), self._node.log.status()
        leader = 0 if status.missing else status.leader or 0
        return Standing(self._node.log.identity.epoch, position.term, position.index, leader, self._recovering)

    def refuse(self, fingerprint: str) -> NoReturn:
        """Reject a recovery query from a server whose key does not belong to a current member.

        Raises:
            Forbidden: The cluster is continuing without that server.
            NotFound: The server is merely unknown here. It may have joined while this one was offline, and then has a
                newer log.
        """
        if not fingerprint or self._node.trust.former_member_of(fingerprint) or self.standing().leader:
            raise Forbidden
        raise NotFound

    def losses(self, backup: bytes | None = None) -> list[str]:
        """Describe the containers, custom volumes and images that a recovery, or a restore of `backup`, would lose.

        These are the ones that only other members have. If the database is older than the host's state, this member's
        containers and volumes are included. This call blocks.

        Raises:
            Invalid: The backup is damaged.
        """
        before = Draft(self._node.log.state if backup is None else _read(backup).state)
        self._survive(before, is_backup=backup is not None)
        left = set(_inventory(before))
        return [words for words, member in _inventory(before.peek) if (words, member) not in left]

    def held(self, name: str) -> list[str]:
        """Describe the containers and custom volumes that forcibly removing a member would lose.

        Raises:
            NotFound: There is no such member.
        """
        view = self._node.store.view()
        number = (rules.joining(view, name) or rules.named(view, name)).number
        return [words for words, member in _inventory(view) if member == number]

    async def recover(self) -> Renewed:
        """Recover from a loss of quorum by making this server the cluster's only member.

        Raises:
            Invalid: The cluster is still alive, so a new epoch would cause a split brain.
            PreconditionFailed: Another surviving member, which the message names, has a newer log.
        """
        if not rules.is_clustered(self._node.store.view()):
            raise Invalid("This server is not in a cluster: there is nothing to recover")
        if self._recovering:
            raise Invalid("This server is already being recovered")
        self._recovering = True
        try:
            async with self._node.locks.hold("cluster", "recover"):
                return await self._recover()
        finally:
            self._recovering = False

    async def _recover(self) -> Renewed:
        node, view = self._node, self._node.store.view()
        others = {member.number: member for member in rules.members(view) if member.number != node.member}
        standings = {} if self._sign_of_life({}) else await self._ask(others)
        if sign := self._sign_of_life(standings):
            raise Invalid(f"{sign}: nothing to recover here")
        survivors = [(others[number], standing) for number, standing in standings.items() if standing is not None]
        self._check_best(survivors)
        contents = await trio.to_thread.run_sync(recovery.read, node.directory / "raft")
        session = await self._begin(contents, contents.identity.epoch + 1, self._survive)
        if self._sign_of_life({}) or node.log.position() != contents.position:
            # This member still votes and acknowledges entries in the old epoch until the new database replaces it.
            await self._sessions.discard(session)
            raise Invalid(
                "The cluster made progress while this server's database was being read: nothing to recover here"
            )
        renewed = await self._adopt(session, contents, sorted(member.name for member, _ in survivors))
        self._nouns.containers.give_up(view)
        return renewed

    async def _ask(self, others: Iterable[int]) -> dict[int, Standing | None]:
        """Poll the other members for their Raft positions, stopping early if the cluster turns out to be alive.

        Returns:
            The last response of each member that was reached. None means that it no longer regards this server as a
                member.
        """
        standings: dict[int, Standing | None] = {}
        lives = trio.Event()

        async def ask(number: int) -> None:
            while True:
                # An unreachable member may have a newer log, so the caller is told which were reached. A member that
                # does not know this server yet has an older log.
                with suppress(NodeError):
                    answer = await self._node.peers.request(number, "GET", "/internal/cluster/standing")
                    stranger = answer.status == 403
                    standings[number] = None if stranger else msgspec.convert(answer.metadata(), Standing)
                if self._sign_of_life(standings):
                    lives.set()
                await trio.sleep(AGAIN)

        async with trio.open_nursery() as nursery:
            for number in others:
                nursery.start_soon(ask, number)
            with trio.move_on_after(WATCH):
                await lives.wait()
            nursery.cancel_scope.cancel()
        return standings

    def _sign_of_life(self, standings: Mapping[int, Standing | None]) -> str:
        """Return a message with the evidence that the cluster is alive without a recovery, or "" if there is none."""
        view, own, members = self._node.store.view(), self.standing(), self._node.log.status().members
        known = {**standings, self._node.member: own}
        for number, standing in known.items():
            name = rules.name_of(view, number)
            if standing is None:
                return f"{name} responds, and this server is no longer a member of its cluster"
            if standing.recovering and standing is not own:
                return f"{name} is currently being recovered"
            if standing.leader and standing.epoch == own.epoch:
                return f"The cluster has a majority and {rules.name_of(view, standing.leader)} is the leader"
        whole = [number for number, standing in known.items() if standing and standing.epoch == own.epoch]
        voters = [rules.name_of(view, number) for number in sorted(whole) if number in members.voters]
        if len(voters) >= members.quorum:
            return f"The cluster has a majority, which will elect a leader by itself (responding: {', '.join(voters)})"
        return ""

    def _check_best(self, standings: list[tuple[Member, Standing]]) -> None:
        own = self.standing()
        for member, other in standings:
            if (other.epoch, Position(other.term, other.index)) > (own.epoch, Position(own.term, own.index)):
                raise PreconditionFailed(
                    f"{member.name} ({member.address}) has a newer Raft log than this member (index "
                    f"{other.index} of term {other.term}, against {own.index} of {own.term}): run lxd-node "
                    "cluster recover there"
                )

    def back_up(self) -> Iterator[bytes]:
        """Return an online backup of the cluster database, as the chunks of one file."""
        return self._node.log.back_up()

    async def restore(self, data: bytes) -> Renewed:
        """Restore a database backup, with this server as the only member.

        Volumes on the host that are not in the backup are kept, and are listed as orphaned.
        """
        async with self._node.locks.hold("cluster", "restore"):
            return await self._restore(data)

    async def _restore(self, data: bytes) -> Renewed:
        node = self._node
        contents = await trio.to_thread.run_sync(_read, data)
        own = node.log.identity
        if contents.identity.cluster != own.cluster and any(True for _ in node.store.view().all(CONTAINERS)):
            raise Invalid(
                "The backup is of another cluster, and this server has containers: restore it on an empty server"
            )
        known = rules.find_member(View(contents.state), node.member)
        if known is None or known.phase not in SERVING:
            raise Invalid(
                f"The backup has no member with this server's ID ({node.member}): restore it on another server"
            )
        contents = replace(contents, identity=msgspec.structs.replace(contents.identity, member=node.member))
        present = node.store.view() if contents.identity.cluster == own.cluster else View(State())
        epoch = max(own.epoch, contents.identity.epoch) + 1
        session = await self._begin(contents, epoch, lambda draft: self._go_back(draft, present))
        return await self._adopt(session, contents, [])

    async def _begin(self, contents: Contents, epoch: int, rule: Callable[[Draft], None]) -> Session:
        """Create the database of a new epoch next to the current one, with `rule` as its first transaction."""
        draft = Draft(contents.state)
        rule(draft)
        change = draft.transaction("recovery", f"epoch {epoch}", self._node.member)
        return await self._sessions.begin(lambda target: recovery.renew(target, contents, epoch, change))

    async def _adopt(self, session: Session, contents: Contents, asked: list[str]) -> Renewed:
        """Switch this member to the database of the new epoch, and keep the previous one."""
        node, epoch = self._node, session.log.identity.epoch
        self._nouns.containers.keep_unknown(View(session.log.state))
        if node.bookmark.is_ahead:
            self._sessions.mark_old()
        await self._sessions.adopt(session)
        node.become(session.log, node.member)
        self._sessions.follow()
        kept = self._sessions.keep(epoch)  # Do this last: the member works even if it fails.
        return Renewed(epoch, contents.position.index, contents.commit, str(kept), asked)

    def _survive(self, draft: Draft, *, is_backup: bool = False) -> None:
        """Make this server the only member. A restored backup keeps this member's records, however old they are."""
        own = rules.find_member(draft, self._node.member)
        assert own is not None, "a database contains its own member"
        self._nouns.remove_others(draft, own.number, is_old=self._node.bookmark.is_ahead and not is_backup)
        draft.put(MEMBERS, str(own.number), msgspec.structs.replace(own, phase="member", voter=True))

    def _go_back(self, draft: Draft, present: View) -> None:
        """Adapt the records of a backup to this server's current state.

        The server may have lost its keys with its database, and a backup contains the cluster key only if that was ever
        replaced. The other members in the `present` database are recorded as removed. Otherwise those that the backup
        does not know would never learn of the new epoch, and a majority of them would continue separately.
        """
        node = self._node
        self._survive(draft, is_backup=True)
        for id, other in present.all(MEMBERS):
            if other.number != node.member:
                draft.put(MEMBERS, id, msgspec.structs.replace(other, phase="removed", voter=False))
        unfinished.drop(draft, node.member)
        rules.take_key(draft, node.member, node.own)
        if rules.is_clustered(draft) and (rules.shown_pair(draft) is None or rules.is_clustered(present)):
            rules.show(draft, node.shown)  # A server that has since been removed still has the old key.
        if rules.find_member(present, node.member):
            _keep_common_trust(draft, present)


def _keep_common_trust(draft: Draft, present: View) -> None:
    """Keep only the client credentials that are valid in both the backup and the current database.

    Clients that were revoked since the backup stay revoked, and those added since lose access.
    """
    for fingerprint, _certificate in list(draft.all(CERTIFICATES)):
        if present.get(CERTIFICATES, fingerprint) is None:
            draft.delete(CERTIFICATES, fingerprint)
    for keys in ({PASSWORD}, {ORIGIN}, logins.KEYS):
        if any(draft.get(SETTINGS, key, CLUSTER) != present.get(SETTINGS, key, CLUSTER) for key in keys):
            for key in keys:
                draft.delete(SETTINGS, key, CLUSTER)
    logins.end_all(draft)


def _read(backup: bytes) -> Contents:
    """Parse a database backup, or raise Invalid if it is damaged."""
    try:
        return recovery.read_backup(backup)
    except Damaged as error:
        raise Invalid(str(error)) from error


def _inventory(view: View) -> Iterator[tuple[str, int | None]]:
    """Yield (description, member ID) for each object with data outside the database. The ID is None for images."""
    for _, container in view.all(CONTAINERS):
        yield f"container {container.name} of {rules.name_of(view, container.member)}", container.member
    for pool_id, pool in view.all(POOLS):
        for _, volume in view.all(VOLUMES, pool_id):
            if volume.kind == "custom":
                yield f"volume {pool.name}/{volume.name} of {rules.name_of(view, volume.member)}", volume.member
    for fingerprint, _ in view.all(IMAGES):
        yield f"image {fingerprint[:12]}", None
