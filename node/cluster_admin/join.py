"""The joining server's side of a cluster join, with rollback of each step.

The old database is kept until the join completes, so a failed join leaves the server unchanged. A failed join deletes
no pool that has volumes or that the server had before.

A server that is killed after it has switched to the cluster's database cannot go back. If the cluster has dropped the
join by then, the server becomes an empty standalone server. The server waits indefinitely for the outcome of the join's
last step, because the cluster never drops a member whose join is complete.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import structlog
import trio

from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.qemu.host import hypervisor
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.cluster_admin.accept_join import JoinResponse, resolve_member
from lxdnode.node.cluster_admin.raft_supervisor import RaftSession, RaftSupervisor
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.connection import request
from lxdnode.node.members.db import find_member, finish_join
from lxdnode.node.members.join_request import JoinPayload, JoinResource
from lxdnode.node.members.peers import RevocableStream, dial, dial_raft
from lxdnode.node.records.schema_version import check_not_too_old
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.settings.db import advertised_address
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View
from lxdnode.node.tls import keypair
from lxdnode.node.tls.fingerprint import fingerprint_of_pem
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.node.version import VERSION
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

CATCH_UP_TIMEOUT = 120.0
"""Seconds within which a joining server must receive the Raft log."""
_REQUESTOR = "join"


@dataclass(frozen=True)
class JoinRequest:
    """A request to join a cluster, from `PUT /1.0/cluster`. `member_config` holds (entity, name, key, value) tuples."""

    name: str
    address: str
    cluster_address: str
    cluster_certificate: str
    password: str
    member_config: tuple[tuple[str, str, str, str], ...]
    is_witness: bool = False


class Join:
    """One attempt by this server to join a cluster.

    Args:
        addresses: The server's address settings, which it keeps in the cluster.
    """

    def __init__(
        self,
        node: Node,
        sessions: RaftSupervisor,
        endpoints: Endpoints,
        resources: ResourceManagers,
        wanted: JoinRequest,
        addresses: Mapping[str, str],
    ) -> None:
        self._node = node
        self._sessions = sessions
        self._endpoints = endpoints
        self._resources = resources
        self._join_request = wanted
        self._addresses = addresses
        self._address = advertised_address(addresses)
        self._accepted: JoinResponse | None = None
        self._session: RaftSession | None = None

    async def run(self) -> None:
        """Join the cluster. On failure, roll everything back and re-raise the error."""
        node = self._node
        self._resources.check_empty(node.store.view(), node.member)
        accepted = self._accepted = await self._request_accept()
        pair = KeyPair(accepted.certificate, accepted.private_key)
        async with Rollback() as undo:
            undo.add("restore the standalone server", self._roll_back, node.log, node.member, node.server_keypair)
            undo.add("remove the pools and networks of the join", self._remove_resources, node.log)
            undo.add("abort the join on the cluster", self._abort_on_cluster)
            self._endpoints.set_certificate(pair)
            self._session = await self._sessions.start_join(
                accepted.cluster, accepted.epoch, accepted.number, self._dial
            )
            await self._catch_up(self._session.log)
            check_not_too_old(self._session.log.state.level, "The cluster")
            self._resources.check_empty(
                node.store.view(), node.member
            )  # Something may have been created in the meantime.
            await self._become_member(pair, undo)
        self._sessions.delete_inactive()

    def number_of(self, fingerprint: str) -> int:
        """Return the ID of the cluster member with this key fingerprint, or 0 if there is none.

        This works even before the joining server has received the cluster's database.
        """
        known = self._accepted.members if self._accepted else []
        return next((resource.number for resource in known if fingerprint in resource.keys), 0)

    async def serve_raft(self, stream: trio.abc.Stream, number: int, key: str) -> None:
        """Serve an incoming Raft connection from a cluster member, if the new Raft node has been created."""
        if self._session is not None:
            await self._session.log.serve(
                RevocableStream(stream, lambda: key not in self._resolve_member(number)[1]), number
            )

    async def _request_accept(self) -> JoinResponse:
        """Ask the cluster to accept this server, which assigns its member ID."""
        wanted = self._join_request
        joiner = JoinPayload(
            witness=wanted.is_witness,
            has_authority=self._node.ca_certificate is not None,
            name=wanted.name,
            address=self._address,
            password=wanted.password,
            level=SCHEMA_VERSION,
            version=VERSION,
            architecture=host_architectures()[0],
            hypervisor=hypervisor(),
            member_config=list(wanted.member_config),
            pools=_definitions(self._resources.storage.definitions()),
            networks=_definitions(self._resources.networks.definitions()),
            addresses=dict(self._addresses),
        )
        try:
            metadata = await self._request("/internal/cluster/accept", joiner)
        except NodeError as error:
            raise NodeError(_join_error_message(str(error))) from error
        return msgspec.convert(metadata, JoinResponse)

    async def _request(self, path: str, body: object) -> Any:
        pin = fingerprint_of_pem(self._join_request.cluster_certificate)
        stream = await dial(self._node.directory, self._join_request.cluster_address, {pin})
        try:
            return (await request(stream, "POST", path, body)).metadata()
        finally:
            await trio.aclose_forcefully(stream)

    async def _dial(self, number: int) -> trio.abc.Stream:
        return await dial_raft(self._node.directory, partial(self._resolve_member, number))

    def _resolve_member(self, number: int) -> tuple[str, set[str]]:
        """Return a member's address and accepted fingerprints.

        They come from the join response until the received database includes this join.
        """
        assert self._accepted is not None
        accepted = self._accepted
        view = View(self._session.log.state if self._session else State())
        if find_member(view, accepted.number) is None:
            view = View(State())
        return resolve_member(view, accepted.members, number)

    async def _catch_up(self, joining: RaftNode) -> None:
        with trio.move_on_after(CATCH_UP_TIMEOUT) as scope:
            await joining.wait_until_caught_up()
        if scope.cancelled_caught:
            raise Unavailable(
                f"the cluster's database did not arrive within {CATCH_UP_TIMEOUT:g} s. Check that the cluster's "
                f"leader can reach this server at {self._address}"
            )

    async def _become_member(self, pair: KeyPair, undo: Rollback) -> None:
        """Switch to the received database, create the pools and networks, and commit the join.

        The outcome of the commit is always awaited. Otherwise the cluster could count on a member that has discarded
        its log.
        """
        node, accepted = self._node, self._accepted
        assert self._session is not None and accepted is not None
        keypair.save(node.directory, "cluster", pair)
        await self._sessions.adopt(self._session)
        node.switch_raft_node(self._session.log, accepted.number)
        self._sessions.start_tasks()
        await self._resources.create_all_on_host()
        joined = partial(finish_join, number=accepted.number)
        await node.store.transact(joined, requestor=_REQUESTOR, request="PUT /1.0/cluster", undo=undo, joins=True)

    async def _abort_on_cluster(self) -> None:
        """Ask the cluster to discard this failed join. If that fails, the cluster discards it after a minute."""
        assert self._accepted is not None
        try:
            await self._request("/internal/cluster/drop", {"number": self._accepted.number})
        except NodeError as error:
            logger.warning("failed to notify the cluster that the join failed", error=str(error))

    async def _remove_resources(self, before: RaftNode) -> None:
        if self._node.log is not before:
            await self._resources.remove_created_by_join(self._node.store.view(), self._node.member, before)

    async def _roll_back(self, log: RaftNode, member: int, presented: KeyPair) -> None:
        """Roll back a failed join on this server, restoring its previous database and certificate."""
        node = self._node
        if node.store.log is not log:
            node.switch_raft_node(await self._sessions.revert(), member)
            self._sessions.start_tasks()
        if self._session is not None:
            await self._sessions.discard(self._session)
        keypair.remove(node.directory, "cluster")
        self._endpoints.set_certificate(presented)


def _definitions(definitions: Mapping[str, tuple[str, Mapping[str, str]]]) -> list[JoinResource]:
    return [JoinResource(name, dict(config), driver) for name, (driver, config) in sorted(definitions.items())]


def _join_error_message(message: str) -> str:
    """Prefix a join error as LXD does.

    A wrong password fails in LXD's trust setup, before the request to add the node.
    """
    if message == "not authorized":
        return (
            "Failed to setup cluster trust: Failed to add client cert to cluster: not authorized. The trust password "
            "does not match the cluster's. To set a new one, run lxd-node config set core.trust_password on a member"
        )
    return f"failed to request to add node: {message}"
