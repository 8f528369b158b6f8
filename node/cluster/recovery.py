"""Going on when the majority is gone for good, and going back to a backup: a new epoch with this member alone.

Owns which survivor may do so, and what the documents of the new epoch say; `raft/recovery.py` makes its files. The
store before is kept beside the new one, so that nothing is lost by a mistake."""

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
"""Seconds for which the others are asked, again and again: longer than a living majority is without a leader."""
AGAIN = 0.3


class Standing(msgspec.Struct):
    """How far a survivor's log reaches, who leads a majority as far as it knows (0: nobody), and whether it is being
    recovered at this moment."""

    epoch: int
    term: int
    index: int
    leader: int = 0
    recovering: bool = False


@dataclass(frozen=True)
class Renewed:
    """What the new epoch was made of: all entries up to `index`; of those above `commit` nobody knows whether they were
    acknowledged. `kept` is where the store before lies, `asked` which survivors were compared."""

    epoch: int
    index: int
    commit: int
    kept: str
    asked: list[str]


class Recovery:
    """What `lxd-node cluster recover`, `backup` and `restore` ask of this member."""

    def __init__(self, node: Node, sessions: Sessions, nouns: Nouns) -> None:
        self._node = node
        self._sessions = sessions
        self._nouns = nouns
        self._recovering = False

    def standing(self) -> Standing:
        """How far this member's log reaches, committed or not, and whether it is led."""
        position, status = self._node.log.position(), self._node.log.status()
        leader = 0 if status.missing else status.leader or 0
        return Standing(self._node.log.identity.epoch, position.term, position.index, leader, self._recovering)

    def refuse(self, fingerprint: str) -> NoReturn:
        """Tells a stranger, by its key, that the cluster goes on without it (Forbidden), or only that it is not known
        here (NotFound): it may have joined while this server was away, and then it holds more."""
        if not fingerprint or self._node.trust.former_member_of(fingerprint) or self.standing().leader:
            raise Forbidden
        raise NotFound

    def losses(self, backup: bytes | None = None) -> list[str]:
        """What `recover`, or `restore` with a backup, gives up, in words: containers, custom volumes, and images that
        only the others have. With documents older than the host, its own too but for images. Blocks. Invalid."""
        before = Draft(self._node.log.state if backup is None else _read(backup).state)
        self._survive(before, is_backup=backup is not None)
        left = set(_inventory(before))
        return [words for words, member in _inventory(before.peek) if (words, member) not in left]

    def held(self, name: str) -> list[str]:
        """What a removal by force of a member gives up, in the same words. NotFound."""
        view = self._node.store.view()
        number = (rules.joining(view, name) or rules.named(view, name)).number
        return [words for words, member in _inventory(view) if member == number]

    async def recover(self) -> Renewed:
        """Makes this survivor writable. Invalid when the cluster lives: a new epoch would be a second one beside it.
        PreconditionFailed, naming it, when another survivor holds more."""
        if not rules.is_clustered(self._node.store.view()):
            raise Invalid("This server is not in a cluster: there is nothing to recover")
        if self._recovering:
            raise Invalid("This server is being recovered already")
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
            # Until the new store takes its place, this member votes and acknowledges in the old one.
            await self._sessions.discard(session)
            raise Invalid("The cluster went on while this server's store was read: nothing to recover here")
        renewed = await self._adopt(session, contents, sorted(member.name for member, _ in survivors))
        self._nouns.containers.give_up(view)
        return renewed

    async def _ask(self, others: Iterable[int]) -> dict[int, Standing | None]:
        """What those said last that could be reached at all (None: that this server is no member), until they show that
        the cluster lives."""
        standings: dict[int, Standing | None] = {}
        lives = trio.Event()

        async def ask(number: int) -> None:
            while True:
                # Who is not reached may hold more: the caller is told who was asked. Who does not know this server yet
                # holds less.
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
        """What shows that the cluster goes on without a new epoch; "" when nothing does."""
        view, own, members = self._node.store.view(), self.standing(), self._node.log.status().members
        known = {**standings, self._node.member: own}
        for number, standing in known.items():
            name = rules.name_of(view, number)
            if standing is None:
                return f"{name} answers, and this server is no member of its cluster any more"
            if standing.recovering and standing is not own:
                return f"{name} is being recovered at this moment"
            if standing.leader and standing.epoch == own.epoch:
                return f"The cluster has a majority and {rules.name_of(view, standing.leader)} leads"
        whole = [number for number, standing in known.items() if standing and standing.epoch == own.epoch]
        voters = [rules.name_of(view, number) for number in sorted(whole) if number in members.voters]
        if len(voters) >= members.quorum:
            return f"The cluster has a majority, which elects a leader by itself ({', '.join(voters)} answer)"
        return ""

    def _check_best(self, standings: list[tuple[Member, Standing]]) -> None:
        own = self.standing()
        for member, other in standings:
            if (other.epoch, Position(other.term, other.index)) > (own.epoch, Position(own.term, own.index)):
                raise PreconditionFailed(
                    f"{member.name} ({member.address}) holds more than this member (index {other.index} of term "
                    f"{other.term} against {own.index} of {own.term}): run lxd-node cluster recover there"
                )

    def back_up(self) -> Iterator[bytes]:
        """All documents as they are now, as one file, in parts."""
        return self._node.log.back_up()

    async def restore(self, data: bytes) -> Renewed:
        """Makes the documents of a backup those of this member, alone. What is on the host and not in the backup stays,
        and is listed as unknown."""
        async with self._node.locks.hold("cluster", "restore"):
            return await self._restore(data)

    async def _restore(self, data: bytes) -> Renewed:
        node = self._node
        contents = await trio.to_thread.run_sync(_read, data)
        own = node.log.identity
        if contents.identity.cluster != own.cluster and any(True for _ in node.store.view().all(CONTAINERS)):
            raise Invalid(
                "The backup is of another cluster, and this server has containers: restore it on an empty one"
            )
        known = rules.find_member(View(contents.state), node.member)
        if known is None or known.phase not in SERVING:
            raise Invalid(
                f"The backup knows no member with the number of this one ({node.member}): restore it on another"
            )
        contents = replace(contents, identity=msgspec.structs.replace(contents.identity, member=node.member))
        present = node.store.view() if contents.identity.cluster == own.cluster else View(State())
        epoch = max(own.epoch, contents.identity.epoch) + 1
        session = await self._begin(contents, epoch, lambda draft: self._go_back(draft, present))
        return await self._adopt(session, contents, [])

    async def _begin(self, contents: Contents, epoch: int, rule: Callable[[Draft], None]) -> Session:
        """Begins the new epoch with what a rule writes, beside this member's store."""
        draft = Draft(contents.state)
        rule(draft)
        change = draft.transaction("recovery", f"epoch {epoch}", self._node.member)
        return await self._sessions.begin(lambda target: recovery.renew(target, contents, epoch, change))

    async def _adopt(self, session: Session, contents: Contents, asked: list[str]) -> Renewed:
        """Makes the new epoch this member's store."""
        node, epoch = self._node, session.log.identity.epoch
        self._nouns.containers.keep_unknown(View(session.log.state))
        if node.bookmark.is_ahead:
            self._sessions.mark_old()
        await self._sessions.adopt(session)
        node.become(session.log, node.member)
        self._sessions.follow()
        kept = self._sessions.keep(epoch)  # Last: the member works also when this fails.
        return Renewed(epoch, contents.position.index, contents.commit, str(kept), asked)

    def _survive(self, draft: Draft, *, is_backup: bool = False) -> None:
        """This member is the only one. Who restores a backup wants its documents, however old."""
        own = rules.find_member(draft, self._node.member)
        assert own is not None, "a store knows whose it is"
        self._nouns.remove_others(draft, own.number, is_old=self._node.bookmark.is_ahead and not is_backup)
        draft.put(MEMBERS, str(own.number), msgspec.structs.replace(own, phase="member", voter=True))

    def _go_back(self, draft: Draft, present: View) -> None:
        """Makes the documents of a backup fit this server as it is now. It may have lost its keys with its store, and a
        backup has that of the cluster only once it was replaced.

        The other members of the `present` are written as removed ones. Nobody would tell those whom the backup does not
        know of the new epoch, and a majority of them would go on beside it."""
        node = self._node
        self._survive(draft, is_backup=True)
        for id, other in present.all(MEMBERS):
            if other.number != node.member:
                draft.put(MEMBERS, id, msgspec.structs.replace(other, phase="removed", voter=False))
        unfinished.drop(draft, node.member)
        rules.take_key(draft, node.member, node.own)
        if rules.is_clustered(draft) and (rules.shown_pair(draft) is None or rules.is_clustered(present)):
            rules.show(draft, node.shown)  # A server that was removed since has the key of then.
        if rules.find_member(present, node.member):
            _keep_common_trust(draft, present)


def _keep_common_trust(draft: Draft, present: View) -> None:
    """Leaves only those ways in that the backup and the present both have. Who was distrusted since stays so, and who
    has let himself in since is out."""
    for fingerprint, _certificate in list(draft.all(CERTIFICATES)):
        if present.get(CERTIFICATES, fingerprint) is None:
            draft.delete(CERTIFICATES, fingerprint)
    for keys in ({PASSWORD}, {ORIGIN}, logins.KEYS):
        if any(draft.get(SETTINGS, key, CLUSTER) != present.get(SETTINGS, key, CLUSTER) for key in keys):
            for key in keys:
                draft.delete(SETTINGS, key, CLUSTER)
    logins.end_all(draft)


def _read(backup: bytes) -> Contents:
    """What a backup holds. Invalid."""
    try:
        return recovery.read_backup(backup)
    except Damaged as error:
        raise Invalid(str(error)) from error


def _inventory(view: View) -> Iterator[tuple[str, int | None]]:
    """What has data outside of the documents, in words, and the member that has them if it is one alone."""
    for _, container in view.all(CONTAINERS):
        yield f"container {container.name} of {rules.name_of(view, container.member)}", container.member
    for pool_id, pool in view.all(POOLS):
        for _, volume in view.all(VOLUMES, pool_id):
            if volume.kind == "custom":
                yield f"volume {pool.name}/{volume.name} of {rules.name_of(view, volume.member)}", volume.member
    for fingerprint, _ in view.all(IMAGES):
        yield f"image {fingerprint[:12]}", None
