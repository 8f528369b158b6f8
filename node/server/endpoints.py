"""Where this member is reached, and which certificates it shows there.

Owns bringing the listener in line with the documents, and the steps to another certificate; refuses to change
addresses (`configuration.py` does, and moves the listener first)."""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
import structlog
import trio

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.members import rules
from lxdnode.node.members.records import CLUSTERS, Member
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.settings.keys import ADDRESS_KEYS
from lxdnode.node.settings.records import SETTINGS
from lxdnode.node.settings.rules import listened
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.wire import keypair
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.node.wire.waiting import ungrouped
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

DAY = 24 * 3600.0
_AGAIN = 60.0
"""Seconds until a member whose key was not replaced tries again: that others have come back makes no event."""
_ANSWER_LIMIT = 5.0
"""Seconds that a member has to say that it knows the key which comes."""
_SHARED = "shared-keys"


class _Shared(msgspec.Struct):
    """The key whose fingerprint the note is called by has been this member's own and the cluster's."""


class Listener(Protocol):
    """What the node needs of the network listener (`api/tls_listener.py`)."""

    @property
    def addresses(self) -> Collection[str]:
        """What is listened on."""

    async def listen(self, addresses: Collection[str]) -> None:
        """Listens on these and on no other. NodeError when one cannot be bound; those before are kept then."""

    def show(self, pair: KeyPair, own: KeyPair) -> None:
        """Shows `pair` from the next connection on, and `own` to members that ask for this member's own key."""


class Endpoints:
    """The endpoints of one member."""

    def __init__(self, node: Node, listener: Listener) -> None:
        self._node = node
        self._listener = listener

    def show(self, pair: KeyPair) -> None:
        """Shows another certificate to those who connect from now on."""
        self._node.shown = pair
        self._listener.show(pair, self._node.own)

    def reconcilers(self) -> list[Reconciler]:
        """What `node/reconcile/loop.py` runs."""
        return [
            Reconciler(SETTINGS.name, lambda: ADDRESS_KEYS, self.reconcile_address),
            Reconciler(CLUSTERS.name, lambda: [CLUSTERS.name], self.reconcile_certificate),
        ]

    # Addresses

    async def start(self) -> None:
        """Listens for the first time; what cannot be bound yet is tried again by the loop."""
        try:
            await self._listen()
        except NodeError as error:
            logger.error("the API is not served over TLS", error=str(error))

    async def reconcile_address(self, key: str) -> None:
        """Listens where the settings say, when the changed one is an address. A server that is joining has its settings
        in the new store only when it has joined."""
        found = rules.find_member(self._node.store.view(), self._node.member)
        if key not in ADDRESS_KEYS or found is None or found.phase == "joining":
            return
        async with self._node.locks.hold("configuration", "listen"):
            await self._listen()

    async def _listen(self) -> None:
        """Listens wherever it can. NodeError for the last address that cannot be bound: one may not be there yet when a
        host has just started, and must not keep the others closed."""
        listener, wanted = self._listener, listened(self._node.settings.all())
        failed: NodeError | None = None
        for address in wanted:
            try:
                await listener.listen({address, *listener.addresses} & set(wanted))
            except NodeError as error:
                failed = NodeError(f"{address}: {error}")
        if not wanted:
            await listener.listen(())
        if failed is not None:
            raise failed

    # Certificates

    async def reconcile_certificate(self, _id: str) -> None:
        """Shows the pair that the documents have for all servers of the cluster."""
        node = self._node
        pair = rules.shown_pair(node.store.view())
        if pair is None:
            return
        if keypair.load(node.directory, "cluster") != pair:
            keypair.save(node.directory, "cluster", pair)
        if node.shown != pair:
            self.show(pair)

    async def replace_shared(self, pair: KeyPair, author: str, request: str) -> None:
        """Has all servers of the cluster show another pair: this one at once, the others as they apply it, who is away
        when it returns."""

        def rule(draft: Draft) -> None:
            rules.check_no_members_key(draft, pair)
            rules.check_upgraded(rules.members(draft))
            rules.show(draft, pair)

        await self._node.store.transact(rule, author=author, request=request)
        await self.reconcile_certificate(CLUSTERS.name)

    async def replace_own(self, pair: KeyPair, author: str, request: str) -> None:
        """Takes another key as this member's own. Whoever has not learned of it could not talk to this member any more,
        so Unavailable when a member is away; both keys are good until the new one is in place, here and in its
        document, and a daemon that dies in between records at its start the one that it has."""
        node = self._node
        async with node.locks.hold("certificate", request):
            self._check_all_there(node.store.view())
            self._finish_own()
            await self._announce(pair, author, request)
            try:
                await self._await_others()
                keypair.stage(node.directory, "server", pair)
            except Exception:
                await self._announce(None, author, request)  # who has that key must not be taken for this member
                raise
            keypair.commit(node.directory, "server")
            self._use(pair)
            node.log.await_new_links()  # Those that there are end with the old key.
            await node.store.transact(
                lambda draft: rules.take_key(draft, node.member, pair), author=author, request=request
            )

    def _finish_own(self) -> None:
        """Puts a key in place that is half there, or raises OSError. The next start would take it, so no other one may
        be announced instead of it."""
        node = self._node
        found = rules.find_member(node.store.view(), node.member)
        if found is None or not found.next_fingerprint:
            return
        if (pair := keypair.load(node.directory, "server")) and pair.fingerprint == found.next_fingerprint:
            self._use(pair)

    def _use(self, own: KeyPair) -> None:
        node = self._node
        node.own = own
        self.show(node.shown if rules.is_clustered(node.store.view()) else own)

    async def keep_key_apart(self, own: Log) -> None:
        """Takes another key when this member's own is or was the cluster's, as that of a first member was in older
        versions. All members have the cluster's key, and who was removed still has it: with it one could pose as this
        member, also when the cluster shows another one by now."""
        node, shared = self._node, self._note_shared()
        while rules.is_clustered(node.store.view()) and shared & self._own_keys():
            before = self._numbers()
            try:
                await self.replace_own(keypair.make(), f"member:{node.member}", "a key of its own")
            except NodeError as error:
                logger.warning("this member's own key is still the cluster's", why=str(error))
                with trio.move_on_after(_AGAIN):  # Who was in the way may be removed.
                    await own.until(partial(self._are_others, before))
            except OSError as error:  # The key may be half in place, and must stay known: no other one is announced.
                logger.warning("this member's own key is still the cluster's", why=f"{error}. Mend that, and restart")
                return

    def _note_shared(self) -> set[str]:
        """The fingerprints of this member that others have the key of."""
        node = self._node
        shared = set(node.notes.names(_SHARED))
        if rules.is_clustered(node.store.view()):
            pairs: list[KeyPair | None] = [node.shown]
            with suppress(OSError):  # It writes, to finish a save that broke off.
                pairs.append(keypair.load(node.directory, "cluster"))
            if any(pair and keypair.have_one_key(pair.certificate, node.own.certificate) for pair in pairs):
                shared.add(node.own.fingerprint)
                with suppress(OSError):  # A full disk must not end the daemon.
                    node.notes.put(_SHARED, node.own.fingerprint, _Shared())
        return shared

    def _own_keys(self) -> set[str]:
        """The one in place, and the one that the others know: the last step between the two may have failed."""
        found = rules.find_member(self._node.store.view(), self._node.member)
        return {self._node.own.fingerprint, found.fingerprint if found else ""}

    def _numbers(self) -> list[int]:
        return [member.number for member in rules.members(self._node.store.view())]

    def _are_others(self, before: list[int]) -> bool:
        return self._numbers() != before

    async def part_keys(self) -> None:
        """Before a first joiner gets the cluster's key: the founding may have broken off while that was still this
        member's own. NodeError when it stays so."""
        if self._is_alone_with_one_key():
            async with self._node.locks.hold("cluster", "accept"):  # The founding may be at it, or another joiner.
                if self._is_alone_with_one_key():
                    await self.replace_own(keypair.make(), f"member:{self._node.member}", "a key of its own")

    def _is_alone_with_one_key(self) -> bool:
        view = self._node.store.view()
        keys = [member.fingerprint for member in rules.members(view)]
        return rules.is_clustered(view) and keys == [self._node.shown.fingerprint]

    async def _announce(self, pair: KeyPair | None, author: str, request: str) -> None:
        def rule(draft: Draft) -> None:
            if pair is not None:
                rules.check_own_key(draft, self._node.member, pair.certificate)
            # The key in place may be known only as the one to come, when the last step towards it has failed.
            rules.take_key(draft, self._node.member, self._node.own)
            rules.announce_key(draft, self._node.member, pair.fingerprint if pair else "")

        await self._node.store.transact(rule, author=author, request=request)

    def _check_all_there(self, view: View) -> None:
        there = {*self._node.members.reachable(), self._node.member}
        away = [member.name for member in rules.members(view) if member.number not in there]
        if away:
            raise Unavailable(
                f"Nothing was changed: {', '.join(away)} must know the new key before it is used. "
                "Start these members, or remove them"
            )
        older = [member.name for member in rules.members(view) if not member.proves_itself]
        if older:
            raise Unavailable(f"Nothing was changed: {', '.join(older)} must be upgraded first, and know one key alone")

    async def _await_others(self) -> None:
        """Returns when every other member has on its disk what was committed before: who starts without the new key
        refuses the leader that could tell it. NodeError when one does not say so."""
        with ungrouped():
            async with trio.open_nursery() as nursery:
                for other in rules.members(self._node.store.view()):
                    if other.number != self._node.member:
                        nursery.start_soon(self._ask, other)

    async def _ask(self, other: Member) -> None:
        try:
            with trio.fail_after(_ANSWER_LIMIT):
                answer = await self._node.peers.request(other.number, "GET", "/internal/kept")
                if answer.status == 404:  # An older version. It has applied it when it answers this.
                    answer = await self._node.peers.request(other.number, "GET", "/1.0/cluster")
                answer.metadata()
        except trio.TooSlowError:
            raise Unavailable(
                f"Nothing was changed: {other.name} does not answer. Start it anew, or remove it"
            ) from None

    async def warn(self, _log: Log) -> None:
        """Says in the log once a day which certificates have expired, or soon will: nothing stops for it here, but
        clients may refuse them."""
        while True:
            for what, pair in (("the cluster's", self._node.shown), ("this member's own", self._node.own)):
                if (state := keypair.validity(pair.certificate)) != keypair.VALID:
                    logger.warning("a certificate must be replaced", certificate=what, state=state)
            await trio.sleep(DAY)
