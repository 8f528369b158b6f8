"""Taking a member out of the cluster, or a server that has not finished its join.

Owns the steps, and their way back after a failure; the rules are in `members/rules.py`."""

from collections.abc import Callable
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.cluster import remains
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.errors import NodeError, TooLarge, Unavailable
from lxdnode.node.members import rules
from lxdnode.node.members.records import MEMBERS, Member
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft
from lxdnode.node.wire import keypair
from lxdnode.node.wire.http import request
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

LEAVE_LIMIT = 30.0
"""Seconds in which a leaving member must have lost its vote, and again in which it must say that it has left."""

_REMOVALS = "removals"
_KEEP_AGAIN = 5.0
"""Seconds between two tries to take back a removal that has failed."""


class _Removal(msgspec.Struct):
    """This member is taking out the one of the number by which the note is called."""


class Removals:
    """Those that this member carries out."""

    def __init__(self, node: Node, nouns: Nouns) -> None:
        self._node = node
        self._nouns = nouns
        self._not_kept = trio.Event()  # set when a removal that failed could not be taken back

    # Joiners

    async def remove_joiner(self, name: str, force: bool, author: str) -> bool:
        """Whether a server of that name was joining, and is forgotten now. `force`: as for `remove`, since it was given
        the cluster's key."""

        def rule(draft: Draft) -> bool:
            if (joiner := rules.joining(draft, name)) is None:
                return False
            self.forget_join(draft, joiner.number)
            if force and (renewed := self._other_pair(joiner)):
                rules.check_upgraded(rules.members(draft))
                rules.show(draft, renewed)
            return True

        return await self._node.store.transact(rule, author=author, request="remove member")

    async def drop(self, number: int) -> bool:
        """Forgets a join that has failed. Whether it had not: the server is a member, and stays one."""

        def rule(draft: Draft) -> bool:
            self.forget_join(draft, number)
            found = rules.find_member(draft, number)
            return found is not None and found.phase == "member"

        return await self._node.store.transact(rule, author="join", request="drop")

    def forget_join(self, draft: Draft, number: int) -> None:
        """Drops a server that did not finish its join, and its parts of pools and networks; no member is one."""
        found = rules.find_member(draft, number)
        if found is not None and found.phase == "joining":
            rules.remove(draft, found)
            self._nouns.storage.remove_member(draft, number)
            self._nouns.networks.remove_member(draft, number)

    # Members

    async def remove(self, name: str, force: bool, author: str) -> None:
        """Takes a member out: it gives up its vote, its document ends its rights, and it is told to reset itself.

        With `force` nobody sees to that, so that it keeps the cluster's key: the others show another one from then
        on, and clients must accept that anew."""
        node = self._node
        await node.store.barrier()
        view = node.store.view()
        leaving = rules.named(view, name)
        if not force:
            for noun in self._nouns:
                noun.check_removable(view, leaving.number)
            rules.check_removable(view)
        elif keypair.is_own_make(node.shown.certificate):
            staying = node.members.reachable() - {leaving.number}  # Who is away may be the next to be removed.
            rules.check_upgraded(one for one in rules.members(view) if one.number in staying)
        async with node.locks.hold("removal", name):
            node.notes.put(_REMOVALS, str(leaving.number), _Removal())
            await self._remove(leaving, force, author)
            node.notes.delete(_REMOVALS, str(leaving.number))

    async def _remove(self, leaving: Member, force: bool, author: str) -> None:
        reset = None
        try:
            reset = None if force else await self._connect(leaving)
            await self._end(leaving, force, author)
            if reset is not None:
                await self._tell_reset(leaving, reset)
        except NodeError:
            await self._keep(leaving.number, author)
            raise
        finally:
            if reset is not None:
                await trio.aclose_forcefully(reset)

    async def _end(self, leaving: Member, force: bool, author: str) -> None:
        """Takes first the vote, then everything else that a member has."""
        node = self._node
        await node.store.transact(
            lambda draft: rules.begin_removal(draft, leaving.number, node.member),
            author=author,
            request="remove member",
        )
        await self._until(lambda: not self._votes(leaving.number), f"{leaving.name} did not give up its vote")

        def rule(draft: Draft, *, with_all: bool = True) -> None:
            rules.remove(draft, leaving)
            for noun in self._nouns:
                if not force:
                    noun.check_removable(draft, leaving.number)  # Something may have been made there meanwhile.
                if with_all:
                    noun.remove_member(draft, leaving.number)
            if renewed is not None:
                rules.show(draft, renewed)

        renewed, before = self._other_pair(leaving) if force else None, node.store.view()
        try:
            await node.store.transact(rule, author=author, request="remove member")
        except TooLarge:  # Its rights end however much it holds.
            await node.store.transact(partial(rule, with_all=False), author=author, request="remove member", waits=True)
            await remains.forget(node, self._nouns, leaving.number)
        else:
            self._nouns.containers.give_up(before)

    async def _keep(self, number: int, author: str) -> None:
        """After a removal that failed: who is leaving would never vote again."""
        try:
            await self._node.store.transact(
                lambda draft: rules.keep(draft, number, self._node.member), author=author, request="keep member"
            )
        except NodeError as error:
            logger.warning("a removal that failed is not taken back yet", member=number, error=str(error))
            self._not_kept.set()
        else:
            self._node.notes.delete(_REMOVALS, str(number))

    async def end_removals(self, own: Log) -> None:
        """Makes members as before whose removal this daemon, or one of before, has begun and not ended, and sees to
        what is left of removed ones, until cancelled."""
        await self._keep_all(own)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remains.tend, self._node, self._nouns, own)
            while True:
                await self._not_kept.wait()
                await trio.sleep(_KEEP_AGAIN)
                self._not_kept = trio.Event()
                await self._keep_all(own)

    async def _keep_all(self, own: Log) -> None:
        await own.caught_up()
        async with self._node.locks.hold("removal", "keep"):
            for number in self._node.notes.names(_REMOVALS):
                await self._keep(int(number), f"member:{self._node.member}")

    def _other_pair(self, leaving: Member) -> KeyPair | None:
        """What the cluster shows once `leaving` may not: None for a certificate that somebody else must replace."""
        if keypair.is_own_make(self._node.shown.certificate):
            return keypair.make()
        logger.error(
            "a removed member has the key of the cluster's certificate: replace it (lxd-node cluster certificate)",
            member=leaving.name,
        )
        return None

    def _votes(self, number: int) -> bool:
        found = rules.find_member(self._node.store.view(), number)
        return found is not None and found.voter

    async def _connect(self, leaving: Member) -> trio.abc.Stream:
        """A connection to the leaving member, made while it still takes part."""
        try:
            return await self._node.peers.connect(leaving.number)
        except Unavailable as error:
            raise Unavailable(f"{error}. Remove it with force if it is gone for good") from error

    async def _tell_reset(self, leaving: Member, stream: trio.abc.Stream) -> None:
        """It is trusted no more, and all other removals wait for this one."""
        try:
            with trio.fail_after(LEAVE_LIMIT):
                (await request(stream, "PUT", "/1.0/cluster", {"enabled": False}, limit=2**16)).metadata()
        except (NodeError, trio.TooSlowError) as error:
            logger.warning("a removed member did not reset itself", member=leaving.name, error=str(error) or "silent")

    async def _until(self, condition: Callable[[], bool], words: str) -> None:
        """Waits until applied documents make a condition true. Unavailable with `words` after LEAVE_LIMIT seconds."""
        async with self._node.log.watch(MEMBERS.name) as changes:
            with trio.move_on_after(LEAVE_LIMIT):
                while not condition():
                    await anext(changes)
                return
        raise Unavailable(f"{words} within {LEAVE_LIMIT:g} s; try again")
