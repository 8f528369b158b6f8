"""State shared by all daemon services: the database, keys, cluster peers and per-object locks."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import trio

from lxdnode.node.auth.trust import Authenticator, CandidLogins
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.sagas import Sagas
from lxdnode.node.machinery.tasks import TaskRunner, Wakeup
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.members.address_overrides import AddressOverrides
from lxdnode.node.members.db import find_member
from lxdnode.node.members.members import Members
from lxdnode.node.members.peers import Peers
from lxdnode.node.operations.operations import Operations
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.applied_index import WatermarkWriter
from lxdnode.node.store.deletion_retries import DeletionRetries
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.crl import read_revoked_serials
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.raft.node import RaftNode


@dataclass
class Node:
    """State shared by all services of the daemon.

    Attributes:
        client_keypair: Key pair that this member presents as a TLS client.
        server_keypair: Key pair that it presents as a TLS server. In a cluster, this is the cluster's key pair.
        diagnostics_due: Call its `set` to have the diagnostic checks run at once, because a finding has begun or ended.
        unrecovered: IDs of the instances for which, or for whose volumes, crash recovery has yet to do work.
        ready: Set once instances may be created and changed.
        shutdown: Set when the host is shutting down.
        shutdown_forced: Set if the shutdown must not wait for running operations.
    """

    directory: Path
    store: Store
    client_keypair: KeyPair
    server_keypair: KeyPair
    operations: Operations
    locks: Locks = field(default_factory=Locks)
    deletion_retries: DeletionRetries = field(default_factory=DeletionRetries)
    diagnostics_due: Wakeup = field(default_factory=Wakeup)
    unrecovered: set[str] = field(default_factory=set)
    ready: trio.Event = field(default_factory=trio.Event)
    shutdown: trio.Event = field(default_factory=trio.Event)
    shutdown_forced: trio.Event = field(default_factory=trio.Event)

    @property
    def log(self) -> RaftNode:
        """The current Raft node. It is replaced when this server joins a cluster."""
        return self.store.log

    @property
    def member(self) -> int:
        """This member's numeric ID."""
        return self.store.member

    @cached_property
    def tasks(self) -> TaskRunner:
        """The runner of background tasks, which keeps their errors."""
        return TaskRunner(self.diagnostics_due)

    @cached_property
    def jobs(self) -> WorkQueue:
        """Background work on instances and volumes. It begins once the running instances are known.

        Unlike a background task, it outlives a change of the Raft node.
        """
        return WorkQueue(self.tasks, "instances")

    @cached_property
    def settings(self) -> Settings:
        """The effective server configuration."""
        return Settings(self.store)

    @cached_property
    def members(self) -> Members:
        """Leadership and reachability of the cluster members."""
        return Members(self.store, self.settings)

    @cached_property
    def trust(self) -> Authenticator:
        """The authenticator for API clients."""
        return Authenticator(self.store, self.settings, self.logins, has_ca=self.ca_certificate is not None)

    @cached_property
    def ca_certificate(self) -> str | None:
        """The PEM CA certificate for PKI mode, or None. It is read once at startup."""
        paths = (self.directory / name for name in ("server.ca", "cluster.ca"))
        return next((path.read_text() for path in paths if path.exists()), None)

    @cached_property
    def revoked_serials(self) -> frozenset[int]:
        """Serial numbers of the certificates that the CA has revoked in `ca.crl`. It is read once at startup."""
        return read_revoked_serials(self.directory / "ca.crl", self.ca_certificate)

    @cached_property
    def logins(self) -> CandidLogins:
        """Candid authentication of API clients."""
        return CandidLogins(self.store, self.settings)

    @cached_property
    def peers(self) -> Peers:
        """Connections to the other cluster members."""
        return Peers(self.directory, self.store, self.address_overrides.address_of)

    @cached_property
    def address_overrides(self) -> AddressOverrides:
        """The addresses from `lxd-node cluster set-addresses` that the database does not have yet."""
        return AddressOverrides(self.local_state)

    @cached_property
    def local_state(self) -> LocalState:
        """Durable state of this host that is not replicated."""
        return LocalState(self.directory / "notes", self.watermark.advance)

    @cached_property
    def sagas(self) -> Sagas:
        """The runner of sagas: work of several commits that is completed or rolled back after a crash."""
        return Sagas(self.local_state, self.locks, self.ready)

    @cached_property
    def watermark(self) -> WatermarkWriter:
        """Writer of the file that records the Raft index at which this member last changed the host.

        Advance it before changing the host. Local state writes do so automatically.
        """
        return WatermarkWriter(self.directory, self.store)

    def unrecorded_address(self) -> str:
        """Return the new host:port of this member if the database does not have it yet, or else ""."""
        member = find_member(self.store.view(), self.member)
        overrides = self.address_overrides
        return overrides.address_of(member) if member and overrides.is_overridden(member) else ""

    def switch_raft_node(self, log: RaftNode, member: int) -> None:
        """Replace this daemon's Raft node and member ID, for example after joining a cluster."""
        self.store.log, self.store.member = log, member
        record = find_member(self.store.view(), member)
        self.operations.set_identity(member, record.incarnation if record else 0)

    async def query_members(self, path: str) -> dict[int, Any]:
        """GET a path from the other reachable members, and return the metadata of each success by member ID."""
        responses: dict[int, Any] = {}

        async def query(member: int) -> None:
            with suppress(NodeError):
                responses[member] = (await self.peers.query(member, path)).metadata()

        async with trio.open_nursery() as nursery:
            for member in self.members.reachable() - {self.member}:
                nursery.start_soon(query, member)
        return responses

    async def delete_records(self, func: Callable[[Tx], None], request: str) -> None:
        """Commit a transaction that deletes the records of an object already removed from this host.

        Raises:
            Unavailable: There is no quorum. The transaction has been queued for retry.
        """
        await self.delete_records_in_batches([func], request)

    async def delete_records_in_batches(self, funcs: Sequence[Callable[[Tx], None]], request: str) -> None:
        """Commit a sequence of transactions that delete the records of objects already removed from this host.

        Raises:
            Unavailable: There is no quorum. All the transactions have been queued for retry, in order.
        """

        async def commit(requestor: str) -> None:
            for func in funcs:
                await self.store.transact(func, requestor=requestor, request=request)

        await self.deletion_retries.run_or_enqueue(commit, f"member:{self.member}")

    async def wait_until_ready(self) -> None:
        """Wait until startup has progressed far enough for instances to be created and changed.

        Raises:
            Unavailable: The daemon is not ready yet and there is no quorum.
        """
        if not self.ready.is_set():
            self.store.check_quorum()
            await self.ready.wait()
