"""Remove a member, or a server whose join is incomplete, from the cluster. A failed removal is rolled back."""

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
"""Seconds within which a leaving member must lose its vote, and again within which it must confirm its reset."""

_REMOVALS = "removals"
_KEEP_AGAIN = 5.0
"""Seconds between attempts to roll back a failed removal."""


class _Removal(msgspec.Struct):
    """Intent record for a member removal that this member is performing, keyed by the ID of the member to remove."""


class Removals:
    """Performs the member removals requested on this member."""

    def __init__(self, node: Node, nouns: Nouns) -> None:
        self._node = node
        self._nouns = nouns
        self._not_kept = trio.Event()  # Set when a failed removal could not be rolled back.

    # Joining servers

    async def remove_joiner(self, name: str, force: bool, author: str) -> bool:
        """Remove a server that is still joining, and return whether there was one with this name.

        With `force`, the cluster certificate is replaced, because the server was given its key.
        """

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
        """Discard a failed join. Return True if the join had in fact succeeded, in which case the server stays a
        member.
        """

        def rule(draft: Draft) -> bool:
            self.forget_join(draft, number)
            found = rules.find_member(draft, number)
            return found is not None and found.phase == "member"

        return await self._node.store.transact(rule, author="join", request="drop")

    def forget_join(self, draft: Draft, number: int) -> None:
        """Delete the record and the pool and network state of a server that is still joining. Members are unaffected."""
        found = rules.find_member(draft, number)
        if found is not None and found.phase == "joining":
            rules.remove(draft, found)
            self._nouns.storage.remove_member(draft, number)
            self._nouns.networks.remove_member(draft, number)

    # Members

    async def remove(self, name: str, force: bool, author: str) -> None:
        """Remove a member: demote it from voter, revoke its access, and ask it to reset itself.

        With `force`, the member is not reset and so keeps the cluster's private key. The cluster certificate is
        therefore replaced, and clients must accept the new one.
        """
        node = self._node
        await node.store.barrier()
        view = node.store.view()
        leaving = rules.named(view, name)
        if not force:
            for noun in self._nouns:
                noun.check_removable(view, leaving.number)
            rules.check_removable(view)
        elif keypair.is_own_make(node.shown.certificate):
            staying = node.members.reachable() - {leaving.number}  # An offline member may be the next to be removed.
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
        """Demote a member from voter, then mark it as removed and delete its records."""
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
                    # Something may have been created there in the meantime.
                    noun.check_removable(draft, leaving.number)
                if with_all:
                    noun.remove_member(draft, leaving.number)
            if renewed is not None:
                rules.show(draft, renewed)

        renewed, before = self._other_pair(leaving) if force else None, node.store.view()
        try:
            await node.store.transact(rule, author=author, request="remove member")
        except TooLarge:  # Revoke its access no matter how many records it has.
            await node.store.transact(partial(rule, with_all=False), author=author, request="remove member", waits=True)
            await remains.forget(node, self._nouns, leaving.number)
        else:
            self._nouns.containers.give_up(before)

    async def _keep(self, number: int, author: str) -> None:
        """Roll back a failed removal. A member left in the leaving phase would never vote again."""
        try:
            await self._node.store.transact(
                lambda draft: rules.keep(draft, number, self._node.member),
                author=author,
                request="roll back member removal",
            )
        except NodeError as error:
            logger.warning("failed to roll back a member removal, will retry", member=number, error=str(error))
            self._not_kept.set()
        else:
            self._node.notes.delete(_REMOVALS, str(number))

    async def end_removals(self, own: Log) -> None:
        """Roll back unfinished removals begun on this member, and clean up after removed members, until cancelled."""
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
        """Generate a new cluster key pair after a forced removal.

        Returns None, and logs an error, if the certificate was supplied by an administrator, who must then replace it.
        """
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
        """Connect to the leaving member while it is still trusted."""
        try:
            return await self._node.peers.connect(leaving.number)
        except Unavailable as error:
            raise Unavailable(f"{error}. Remove it with force if it is permanently unavailable") from error

    async def _tell_reset(self, leaving: Member, stream: trio.abc.Stream) -> None:
        """Ask a removed member to reset itself.

        Time and response size are limited, because it is no longer trusted and other removals are waiting.
        """
        try:
            with trio.fail_after(LEAVE_LIMIT):
                (await request(stream, "PUT", "/1.0/cluster", {"enabled": False}, limit=2**16)).metadata()
        except (NodeError, trio.TooSlowError) as error:
            logger.warning("a removed member did not reset itself", member=leaving.name, error=str(error) or "silent")

    async def _until(self, condition: Callable[[], bool], words: str) -> None:
        """Wait until a change to the member records makes a condition true.

        Raises:
            Unavailable: The condition is still false after `LEAVE_LIMIT` seconds. The message starts with `words`.
        """
        async with self._node.log.watch(MEMBERS.name) as changes:
            with trio.move_on_after(LEAVE_LIMIT):
                while not condition():
                    await anext(changes)
                return
        raise Unavailable(f"{words} within {LEAVE_LIMIT:g} s; try again")
