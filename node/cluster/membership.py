"""Cluster membership operations: bootstrap, join, resynchronization, and authentication of Raft connections."""

import ssl
from collections.abc import Callable, Iterator
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.cluster.accept import (
    Accepted,
    check_authority,
    check_certificate,
    check_entities,
    check_same,
    neighbours,
)
from lxdnode.node.cluster.join import Join, JoinRequest
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.refetch import Refetching
from lxdnode.node.cluster.removals import Removals
from lxdnode.node.cluster.sessions import Sessions
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.members import rules
from lxdnode.node.members.callers import Peer
from lxdnode.node.members.joiner import Joiner
from lxdnode.node.members.peers import Keyed
from lxdnode.node.members.records import Member
from lxdnode.node.node import Node
from lxdnode.node.operations.operations import Operation
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.endpoints import Endpoints
from lxdnode.node.settings.keys import ADDRESS, ADDRESS_KEYS, CLUSTER_ADDRESS, with_port
from lxdnode.node.settings.rules import advertised, change
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.wire import keypair
from lxdnode.node.wire.fingerprint import fingerprint_of
from lxdnode.node.wire.waiting import unless
from lxdnode.raft.transport import BROKEN

logger = structlog.get_logger(__name__)

_CLUSTERED = "the node is already part of a cluster"


class Membership:
    """Entry point for this member's cluster membership operations."""

    def __init__(
        self, node: Node, sessions: Sessions, configuration: Configuration, endpoints: Endpoints, nouns: Nouns
    ) -> None:
        self._node = node
        self._sessions = sessions
        self._configuration = configuration
        self._endpoints = endpoints
        self._nouns = nouns
        self.removals = Removals(node, nouns)
        self._join: Join | None = None

    # Queries

    def member_keys(self, view: View) -> Iterator[tuple[str, str, str]]:
        """Yield (entity, name, key) for each member-specific key in the `member_config` of a joining server."""
        for name, key in self._nouns.storage.member_keys(view):
            yield "storage-pool", name, key
        for name, key in self._nouns.networks.member_keys(view):
            yield "network", name, key

    # Bootstrap

    def bootstrap(self, name: str, author: str) -> Operation:
        """Start an operation that makes this server the first member of a new cluster.

        Its certificate becomes the cluster certificate, so existing clients keep working, and it generates a new one
        for itself.
        """

        async def run(_operation: Operation) -> None:
            node = self._node
            async with node.locks.hold("cluster", "found"):
                if rules.is_clustered(node.store.view()):
                    raise NodeError("inconsistent state: found leftover cluster certificate")
                address = advertised(node.settings.all())
                # This file stays after a failure. The next start removes it if the server is not clustered.
                keypair.save(node.directory, "cluster", node.own)
                await node.store.transact(
                    lambda draft: rules.bootstrap(draft, node.member, name, address, node.own.certificate),
                    author=author,
                    request="PUT /1.0/cluster",
                    waits=True,
                )
                await self._endpoints.replace_own(keypair.make(), author, "PUT /1.0/cluster")

        return self._node.operations.create(
            kind="task", description="Creating bootstrap node", run=run, resources={"cluster": []}, author=author
        )

    # Joining: the cluster's side

    async def accept(self, joiner: Joiner, certificate: bytes, check: Callable[[View], None]) -> Accepted:
        """Accept a joining server, adding its member record and its pool and network state in one transaction.

        Args:
            check: Runs in the transaction, and raises to reject the server.
        """
        node = self._node
        check_entities(joiner)
        check_authority(joiner, node.authority)
        check_certificate(certificate)
        await node.store.barrier()
        await self._endpoints.part_keys()

        def rule(draft: Draft) -> Accepted:
            check(draft)
            wanted = Member(
                proves_of=0 if joiner.proves else -1,
                number=0,
                name=joiner.name,
                address=joiner.address,
                fingerprint=fingerprint_of(certificate),
                certificate=ssl.DER_cert_to_PEM_cert(certificate),
                level=joiner.level,
                version=joiner.version,
            )
            present = neighbours(rules.members(draft))
            for earlier in rules.unfinished_joins(draft, wanted.fingerprint):
                self.removals.forget_join(draft, earlier)
            accepted = rules.accept(draft, wanted)
            self._check_definitions(draft, joiner)
            addresses = {key: value for key, value in joiner.addresses.items() if key in ADDRESS_KEYS}
            change(draft, accepted.number, addresses, "", replace=False)
            self._nouns.storage.add_member(draft, accepted.number, joiner)
            self._nouns.networks.add_member(draft, accepted.number, joiner)
            pair = rules.shown_pair(draft) or keypair.load(node.directory, "cluster")
            assert pair is not None, "a cluster has a key pair"
            identity = node.log.identity
            return Accepted(
                cluster=identity.cluster,
                epoch=identity.epoch,
                number=accepted.number,
                certificate=pair.certificate,
                private_key=pair.key,
                members=present,
            )

        return await node.store.transact(rule, author=f"certificate:{fingerprint_of(certificate)}", request="join")

    def _check_definitions(self, draft: Draft, joiner: Joiner) -> None:
        if joiner.member_config:
            return
        pools = {one.name: (one.driver, one.config) for one in joiner.pools}
        networks = {one.name: ("", one.config) for one in joiner.networks}
        check_same("storage pool", self._nouns.storage.definitions(draft), pools)
        check_same("network", self._nouns.networks.definitions(draft), networks)

    # Resynchronizing a member that lost its database

    async def refetch(self, number: int, life: str | None) -> Refetching | str:
        """Record that a member has lost its database, and return the parameters with which it resynchronizes.

        Args:
            life: The member's fencing token, `Member.life`. Older versions send none. If it is outdated, nothing
                changes and the current token is returned instead.
        """
        node = self._node
        try:
            await node.store.transact(
                lambda draft: rules.forget_vote(draft, number, life),
                author=f"member:{number}",
                request="record lost database",
            )
        # NotFound would make it give up permanently, but it may have rejoined under another ID.
        except NotFound as error:
            raise Unavailable(f"{error}; try again") from error
        except rules.OtherLife as present:
            return str(present)
        identity = msgspec.structs.replace(node.log.identity, member=number)
        others = [one for one in rules.members(node.store.view()) if one.number != number]
        return Refetching(identity, node.log.status().term, node.log.state.index, neighbours(others))

    # Joining: this server's side

    async def join(self, wanted: JoinRequest, author: str) -> Operation:
        """Validate a join request and start the join operation.

        Raises:
            Invalid: The request is invalid. Messages match LXD's.
        """
        node = self._node
        if not wanted.cluster_certificate:
            raise Invalid("No target cluster node certificate provided")
        addresses = await self._own_addresses(wanted.address, author)
        join = Join(node, self._sessions, self._endpoints, self._nouns, wanted, addresses)

        async def run(_operation: Operation) -> None:
            if self._join is not None:
                raise NodeError(_CLUSTERED)
            self._join = join
            try:
                async with node.locks.hold("cluster", "join"):
                    # It may have bootstrapped one while this waited for the lock.
                    if rules.is_clustered(node.store.view()):
                        raise NodeError(_CLUSTERED)
                    await join.run()
            finally:
                self._join = None

        return node.operations.create(
            kind="task", description="Joining cluster", run=run, resources={"cluster": []}, author=author
        )

    async def _own_addresses(self, wanted: str, author: str) -> dict[str, str]:
        """Return this server's address settings for a join, first listening on the requested address if it is new.

        The requested address becomes `core.https_address` if that is unset, and `cluster.https_address` otherwise.
        """
        node = self._node
        config = node.settings.all()
        current, own, address = config.get(ADDRESS, ""), config.get(CLUSTER_ADDRESS, ""), with_port(wanted)
        known = own or current
        if not known and not address:
            raise Invalid("No core.https_address config key is set on this node")
        if address and address != known:
            if own:
                raise Invalid(f"A different {CLUSTER_ADDRESS} is already set on this node")
            key = CLUSTER_ADDRESS if current else ADDRESS
            await self._configuration.change({key: address}, replace=False, author=author, request="PUT /1.0/cluster")
        return node.settings.addresses()

    # Raft

    async def serve_raft(self, stream: trio.abc.Stream, peer: Peer) -> None:
        """Serve an incoming Raft connection if the peer is a cluster member, and reject it otherwise."""
        try:
            await self._serve_raft(stream, peer)
        except BROKEN as error:
            # The peer may have exited or be in another epoch. It is up to the peer to reconnect.
            logger.info("incoming Raft connection closed", address=peer.address, error=str(error))

    async def _serve_raft(self, stream: trio.abc.Stream, peer: Peer) -> None:
        join = self._join
        number = join.number_of(peer.fingerprint) if join is not None else 0
        if join is not None and number:
            await join.serve_raft(stream, number, peer.fingerprint)
            return
        trust = self._node.trust

        async def serve(member: int) -> None:
            await self._node.log.serve(Keyed(stream, partial(trust.has_given_up, member, peer.fingerprint)), member)

        if peer.fingerprint and (number := trust.member_of(peer.fingerprint)):
            await serve(number)
        elif peer.fingerprint and (number := trust.newcomer_of(peer.fingerprint)):
            disowned = partial(trust.until_disowned, peer.fingerprint, number)
            await unless(partial(serve, number), disowned)  # It may also turn out to be a former member.
        elif peer.fingerprint and (number := trust.former_member_of(peer.fingerprint)):
            await self._node.log.dismiss(stream, number)
        else:
            logger.info(
                "rejected Raft connection from a non-member", address=peer.address, fingerprint=peer.fingerprint
            )
