"""Joining a cluster: this server's side (node/DESIGN.md, "Joining and leaving").

Owns the order of the steps and the way back from each; the cluster's side is `accept.py`. Until the end the old store
is kept, so that a join that fails leaves the server as it was."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import structlog
import trio

from lxdnode.drivers.undo import Undo
from lxdnode.node.cluster.accept import Accepted, reach
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.sessions import Session, Sessions
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.members.joiner import Definition, Joiner
from lxdnode.node.members.peers import Keyed, dial, dial_raft
from lxdnode.node.members.rules import find_member, set_phase
from lxdnode.node.node import Node
from lxdnode.node.server.endpoints import Endpoints
from lxdnode.node.settings.rules import advertised, change
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.version import VERSION
from lxdnode.node.wire import keypair
from lxdnode.node.wire.fingerprint import fingerprint_of_pem
from lxdnode.node.wire.http import request
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft.log import Log
from lxdnode.raft.state import State
from lxdnode.raft.transaction import LEVEL

logger = structlog.get_logger(__name__)

CATCH_UP = 120.0
"""Seconds in which a joining server must have received the log."""
_AUTHOR = "join"


@dataclass(frozen=True)
class JoinRequest:
    """A request to join, as PUT /1.0/cluster has it. `member_config`: (entity, name, key, value)."""

    name: str
    address: str
    cluster_address: str
    cluster_certificate: str
    password: str
    member_config: tuple[tuple[str, str, str, str], ...]


class Join:
    """One join of this server, which keeps its settings `addresses`. `number_of` tells who dials in while the documents
    are still on their way."""

    def __init__(
        self,
        node: Node,
        sessions: Sessions,
        endpoints: Endpoints,
        nouns: Nouns,
        wanted: JoinRequest,
        addresses: Mapping[str, str],
    ) -> None:
        self._node = node
        self._sessions = sessions
        self._endpoints = endpoints
        self._nouns = nouns
        self._wanted = wanted
        self._addresses = addresses
        self._address = advertised(addresses)
        self._accepted: Accepted | None = None
        self._session: Session | None = None

    async def run(self) -> None:
        """Joins, or leaves everything as it was and raises what went wrong."""
        node = self._node
        self._nouns.check_empty(node.store.view(), node.member)
        accepted = self._accepted = await self._ask()
        pair = KeyPair(accepted.certificate, accepted.private_key)
        async with Undo() as undo:
            undo.add("be the server of before", self._take_back, node.log, node.member, node.shown)
            undo.add("remove the pools and networks of the join", self._remove_parts, node.log)
            undo.add("tell the cluster", self._drop)
            self._endpoints.show(pair)
            self._session = await self._sessions.learn(accepted.cluster, accepted.epoch, accepted.number, self._dial)
            await self._catch_up(self._session.log)
            self._nouns.check_empty(node.store.view(), node.member)  # Something may have been made meanwhile.
            await self._become_member(pair, undo)
        self._sessions.forget()

    def number_of(self, fingerprint: str) -> int:
        """The number of the member that owns a key; 0 for any other."""
        known = self._accepted.members if self._accepted else []
        return next((one.number for one in known if fingerprint in one.keys), 0)

    async def serve_raft(self, stream: trio.abc.Stream, number: int, key: str) -> None:
        """Takes a stream of a member of the cluster, once the log that it feeds exists."""
        if self._session is not None:
            await self._session.log.serve(Keyed(stream, lambda: key not in self._reach(number)[1]), number)

    async def _ask(self) -> Accepted:
        """Asks the cluster to let this server in: it has a number there afterwards."""
        wanted = self._wanted
        joiner = Joiner(
            proves=True,
            has_authority=self._node.authority is not None,
            name=wanted.name,
            address=self._address,
            password=wanted.password,
            level=LEVEL,
            version=VERSION,
            member_config=list(wanted.member_config),
            pools=_definitions(self._nouns.storage.definitions()),
            networks=_definitions(self._nouns.networks.definitions()),
            addresses=dict(self._addresses),
        )
        try:
            metadata = await self._request("/internal/cluster/accept", joiner)
        except NodeError as error:
            raise NodeError(_accept_words(str(error))) from error
        return msgspec.convert(metadata, Accepted)

    async def _request(self, path: str, body: object) -> Any:
        pin = fingerprint_of_pem(self._wanted.cluster_certificate)
        stream = await dial(self._node.directory, self._wanted.cluster_address, {pin})
        try:
            return (await request(stream, "POST", path, body)).metadata()
        finally:
            await trio.aclose_forcefully(stream)

    async def _dial(self, number: int) -> trio.abc.Stream:
        return await dial_raft(self._node.directory, partial(self._reach, number))

    def _reach(self, number: int) -> tuple[str, set[str]]:
        """Address and keys of a member, by what its documents say, or before they came as far as this join by what the
        cluster said."""
        assert self._accepted is not None
        accepted = self._accepted
        view = View(self._session.log.state if self._session else State())
        if find_member(view, accepted.number) is None:
            view = View(State())
        return reach(view, accepted.members, accepted.certificate, number)

    async def _catch_up(self, joining: Log) -> None:
        with trio.move_on_after(CATCH_UP) as scope:
            await joining.caught_up()
        if scope.cancelled_caught:
            raise Unavailable(
                f"the cluster's log did not arrive within {CATCH_UP:g} s: can its leader reach {self._address}?"
            )

    async def _become_member(self, pair: KeyPair, undo: Undo) -> None:
        """Makes the received log the store, makes this member's pools and networks, and says that it has joined. The
        outcome of that is waited for: the cluster would count on a member that has thrown its log away."""
        node, accepted = self._node, self._accepted
        assert self._session is not None and accepted is not None
        keypair.save(node.directory, "cluster", pair)
        await self._sessions.adopt(self._session)
        node.become(self._session.log, accepted.number)
        self._sessions.follow()
        await self._nouns.settle_own()

        def joined(draft: Draft) -> None:
            set_phase(draft, accepted.number, "member")
            # A cluster of an older version has not taken them with the request to join.
            change(draft, accepted.number, self._addresses, "", replace=False)

        await node.store.transact(joined, author=_AUTHOR, request="PUT /1.0/cluster", undo=undo, joins=True)

    async def _drop(self) -> None:
        """Has the cluster forget the join. Who cannot be told forgets by itself after a minute."""
        assert self._accepted is not None
        try:
            await self._request("/internal/cluster/drop", {"number": self._accepted.number})
        except NodeError as error:
            logger.warning("the cluster was not told that the join failed", error=str(error))

    async def _remove_parts(self, before: Log) -> None:
        if self._node.log is not before:
            await self._nouns.remove_settled(self._node.store.view(), self._node.member, before)

    async def _take_back(self, log: Log, member: int, shown: KeyPair) -> None:
        """Leaves no trace on this server."""
        node = self._node
        if node.store.log is not log:
            node.become(await self._sessions.revert(), member)
            self._sessions.follow()
        if self._session is not None:
            await self._sessions.discard(self._session)
        keypair.remove(node.directory, "cluster")
        self._endpoints.show(shown)


def _definitions(found: Mapping[str, tuple[str, Mapping[str, str]]]) -> list[Definition]:
    return [Definition(name, dict(config), driver) for name, (driver, config) in sorted(found.items())]


def _accept_words(words: str) -> str:
    """LXD's two prefixes: a wrong password fails before the request to add the node."""
    if words == "not authorized":
        return (
            "Failed to setup cluster trust: Failed to add client cert to cluster: not authorized. The trust password "
            "is not the cluster's: another one is set on a member by lxc config set core.trust_password"
        )
    return f"failed to request to add node: {words}"
