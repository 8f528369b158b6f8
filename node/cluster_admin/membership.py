"""Cluster membership operations: bootstrap, join, resynchronization, and authentication of Raft connections."""

import ssl
from collections.abc import Callable, Iterator
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.auth.identity import Peer
from lxdnode.node.certificates import tokens
from lxdnode.node.cluster_admin.accept_join import (
    JoinResponse,
    check_authority,
    check_certificate,
    check_entities,
    check_resources_match,
    peer_infos,
)
from lxdnode.node.cluster_admin.join import Join, JoinRequest
from lxdnode.node.cluster_admin.raft_supervisor import RaftSupervisor
from lxdnode.node.cluster_admin.remove_member import MemberRemovals
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.cluster_admin.resync import ResyncResponse
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.members import db as member_db
from lxdnode.node.members.join_request import JoinPayload
from lxdnode.node.members.peers import RevocableStream
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.members import WITNESS, Member, MemberSettings
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.settings.db import advertised_address, change
from lxdnode.node.settings.keys import ADDRESS, ADDRESS_KEYS, CLUSTER_ADDRESS, with_port
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls import keypair
from lxdnode.node.tls.fingerprint import fingerprint_of
from lxdnode.raft.transport import BROKEN

logger = structlog.get_logger(__name__)

_CLUSTERED = "The member is already part of a cluster"


class Membership:
    """Entry point for this member's cluster membership operations."""

    def __init__(
        self,
        node: Node,
        sessions: RaftSupervisor,
        configuration: Configuration,
        endpoints: Endpoints,
        resources: ResourceManagers,
    ) -> None:
        self._node = node
        self._sessions = sessions
        self._configuration = configuration
        self._endpoints = endpoints
        self.resources = resources
        self.removals = MemberRemovals(node, resources)
        self._join: Join | None = None

    # Queries

    def member_keys(self, view: View) -> Iterator[tuple[str, str, str]]:
        """Yield (entity, name, key) for each member-specific key in the `member_config` of a joining server."""
        for name, key in self.resources.storage.member_keys(view):
            yield "storage-pool", name, key
        for name, key in self.resources.networks.member_keys(view):
            yield "network", name, key

    # Bootstrap

    def bootstrap(self, name: str, requestor: str) -> Operation:
        """Start an operation that makes this server the first member of a new cluster.

        Its certificate becomes the cluster certificate, so existing clients keep working, and it generates a new one
        for itself.
        """

        async def run(_operation: Operation) -> None:
            node = self._node
            async with node.locks.hold_named("cluster", "found"):
                if member_db.is_clustered(node.store.view()):
                    raise NodeError(
                        "inconsistent state: found leftover cluster certificate: this server is already clustered"
                    )
                address = advertised_address(node.settings.all())
                # This file stays after a failure. The next start removes it if the server is not clustered.
                keypair.save(node.directory, "cluster", node.client_keypair)
                await node.store.transact(
                    lambda tx: member_db.bootstrap(tx, node.member, name, address, node.client_keypair.certificate),
                    requestor=requestor,
                    request="PUT /1.0/cluster",
                    waits=True,
                )
                await self._endpoints.replace_member_keypair(keypair.generate(), requestor, "PUT /1.0/cluster")

        return self._node.operations.create(
            kind="task", description="Creating bootstrap node", run=run, resources={"cluster": []}, requestor=requestor
        )

    # Joining: the cluster's side

    async def accept(self, joiner: JoinPayload, certificate: bytes, check: Callable[[Tx], None]) -> JoinResponse:
        """Accept a joining server, adding its member record and its pool and network state in one transaction.

        Args:
            check: Runs in the transaction, and raises to reject the server.
        """
        node = self._node
        check_entities(joiner)
        check_authority(joiner, node.ca_certificate)
        check_certificate(certificate)
        await node.store.barrier()
        await self._endpoints.separate_keys()

        def rule(tx: Tx) -> JoinResponse:
            check(tx)
            wanted = Member(
                number=0,
                name=joiner.name,
                address=joiner.address,
                fingerprint=fingerprint_of(certificate),
                certificate=ssl.DER_cert_to_PEM_cert(certificate),
                level=joiner.level,
                version=joiner.version,
                architecture=joiner.architecture,
                hypervisor=joiner.hypervisor,
            )
            present = peer_infos(member_db.members(tx))
            for earlier in member_db.unfinished_joins(tx, wanted.fingerprint):
                self.removals.discard_join(tx, earlier)
            accepted = member_db.accept(tx, wanted)
            addresses = {key: value for key, value in joiner.addresses.items() if key in ADDRESS_KEYS}
            change(tx, accepted.number, addresses, "", replace=False)
            if joiner.witness:
                member_db.put_settings(tx, accepted, MemberSettings(roles=(WITNESS,)))
            else:
                self._check_resources(tx, joiner)
                self.resources.storage.add_member(tx, accepted.number, joiner)
                self.resources.networks.add_member(tx, accepted.number, joiner)
            pair = member_db.cluster_keypair(tx) or keypair.load(node.directory, "cluster")
            assert pair is not None, "a cluster has a key pair"
            identity = node.log.identity
            return JoinResponse(
                cluster=identity.cluster,
                epoch=identity.epoch,
                number=accepted.number,
                certificate=pair.certificate,
                private_key=pair.key,
                members=present,
            )

        return await node.store.transact(rule, requestor=f"certificate:{fingerprint_of(certificate)}", request="join")

    def _check_resources(self, tx: Tx, joiner: JoinPayload) -> None:
        is_blank = not joiner.pools and not joiner.networks
        if joiner.member_config or (is_blank and tokens.secret_of(joiner.password) is not None):
            return
        pools = {resource.name: (resource.driver, resource.config) for resource in joiner.pools}
        networks = {resource.name: ("", resource.config) for resource in joiner.networks}
        check_resources_match("storage pool", self.resources.storage.definitions(tx), pools)
        check_resources_match("network", self.resources.networks.definitions(tx), networks)

    # Resynchronizing a member that lost its database

    async def begin_resync(self, number: int, incarnation: str) -> ResyncResponse | str:
        """Record that a member has lost its database, and return the parameters with which it resynchronizes.

        Args:
            incarnation: The member's fencing token, `Member.incarnation_id`. If it is outdated, nothing changes
                and the current token is returned instead.
        """
        node = self._node
        try:
            await node.store.transact(
                lambda tx: member_db.demote_after_data_loss(tx, number, incarnation),
                requestor=f"member:{number}",
                request="record lost database",
            )
        # NotFound would make it give up permanently, but it may have rejoined under another ID.
        except NotFound as error:
            raise Unavailable(f"{error}; try again") from error
        except member_db.IncarnationMismatch as present:
            return str(present)
        identity = msgspec.structs.replace(node.log.identity, member=number)
        others = [member for member in member_db.members(node.store.view()) if member.number != number]
        return ResyncResponse(identity, node.log.status().term, node.log.state.index, peer_infos(others))

    # Joining: this server's side

    async def join(self, wanted: JoinRequest, requestor: str) -> Operation:
        """Validate a join request and start the join operation.

        Raises:
            Invalid: The request is invalid. Messages match LXD's.
        """
        node = self._node
        if not wanted.cluster_certificate:
            raise Invalid("No target cluster member certificate provided: set cluster_certificate, or use a join token")
        addresses = await self._own_addresses(wanted.address, requestor)
        join = Join(node, self._sessions, self._endpoints, self.resources, wanted, addresses)

        async def run(_operation: Operation) -> None:
            if self._join is not None:
                raise NodeError(_CLUSTERED)
            self._join = join
            try:
                async with node.locks.hold_named("cluster", "join"):
                    # It may have bootstrapped one while this waited for the lock.
                    if member_db.is_clustered(node.store.view()):
                        raise NodeError(_CLUSTERED)
                    await join.run()
            finally:
                self._join = None

        return node.operations.create(
            kind="task", description="Joining cluster", run=run, resources={"cluster": []}, requestor=requestor
        )

    async def _own_addresses(self, wanted: str, requestor: str) -> dict[str, str]:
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
            await self._configuration.change(
                {key: address}, replace=False, requestor=requestor, request="PUT /1.0/cluster"
            )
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
            await self._node.log.serve(
                RevocableStream(stream, partial(trust.is_key_revoked, member, peer.fingerprint)), member
            )

        if peer.fingerprint and (number := trust.member_of(peer.fingerprint)):
            await serve(number)
        elif peer.fingerprint and (number := trust.reported_member_of(peer.fingerprint)):
            wait_until_unconfirmed = partial(trust.wait_until_unconfirmed, peer.fingerprint, number)
            await run_until(
                partial(serve, number), wait_until_unconfirmed
            )  # It may also turn out to be a former member.
        elif peer.fingerprint and (number := trust.former_member_of(peer.fingerprint)):
            await self._node.log.notify_removed(stream, number)
        else:
            logger.info(
                "rejected Raft connection from a non-member", address=peer.address, fingerprint=peer.fingerprint
            )
