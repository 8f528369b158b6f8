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

from lxdnode.node.auth import logins
from lxdnode.node.certificates.records import TABLES as CERTIFICATE_TABLES
from lxdnode.node.certificates.records import TOKEN_TABLES
from lxdnode.node.cluster.raft_supervisor import RaftSession, RaftSupervisor
from lxdnode.node.cluster.resource_hooks import ResourceManagers, drop_in_progress
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, PreconditionFailed
from lxdnode.node.images import db as image_db
from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.members import db as member_db
from lxdnode.node.members.records import MEMBERS, SERVING, Member
from lxdnode.node.projects.records import qualify
from lxdnode.node.settings import candid
from lxdnode.node.settings.keys import METRICS_AUTHENTICATION, ORIGIN, PASSWORD, TRUST_CA
from lxdnode.node.settings.records import CLUSTER, CLUSTER_EXTRA, SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.storage.records import POOLS, VOLUMES
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from lxdnode.raft.recovery import Contents, Position
from lxdnode.raft.storage.framing import CorruptionError

PROBE_DURATION = 4.0
"""Seconds for which the other members are polled. This is longer than a live majority needs to elect a leader."""
PROBE_INTERVAL = 0.3


class RaftPosition(msgspec.Struct):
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
class RecoveryResult:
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

    def __init__(self, node: Node, sessions: RaftSupervisor, resources: ResourceManagers) -> None:
        self._node = node
        self._sessions = sessions
        self._resources = resources
        self._recovering = False

    def raft_position(self) -> RaftPosition:
        """Return this member's last Raft log position, committed or not, and its current leader."""
        position, status = self._node.log.position(), self._node.log.status()
        leader = 0 if status.missing else status.leader or 0
        return RaftPosition(self._node.log.identity.epoch, position.term, position.index, leader, self._recovering)

    def reject_non_member(self, fingerprint: str) -> NoReturn:
        """Reject a recovery query from a server whose key does not belong to a current member.

        Raises:
            Forbidden: The cluster is continuing without that server.
            NotFound: The server is merely unknown here. It may have joined while this one was offline, and then has a
                newer log.
        """
        if not fingerprint or self._node.trust.former_member_of(fingerprint) or self.raft_position().leader:
            raise Forbidden
        raise NotFound

    def losses(self, backup: bytes | None = None) -> list[str]:
        """Describe the containers, custom volumes and images that a recovery, or a restore of `backup`, would lose.

        These are the ones that only other members have. If the database is older than the host's state, this member's
        containers and volumes are included. This call blocks.

        Raises:
            Invalid: The backup is damaged.
        """
        before = Tx(self._node.log.state if backup is None else _read(backup).state)
        self._become_sole_member(before, is_backup=backup is not None)
        left = set(_inventory(before))
        return [description for description, member in _inventory(before.peek) if (description, member) not in left]

    def member_losses(self, name: str) -> list[str]:
        """Describe the containers and custom volumes that forcibly removing a member would lose.

        Raises:
            NotFound: There is no such member.
        """
        view = self._node.store.view()
        number = (member_db.joining(view, name) or member_db.get_by_name(view, name)).number
        return [description for description, member in _inventory(view) if member == number]

    async def recover(self) -> RecoveryResult:
        """Recover from a loss of quorum by making this server the cluster's only member.

        Raises:
            Invalid: The cluster is still alive, so a new epoch would cause a split brain.
            PreconditionFailed: Another surviving member, which the message names, has a newer log.
        """
        if not member_db.is_clustered(self._node.store.view()):
            raise Invalid("This server is not in a cluster: there is nothing to recover")
        if self._recovering:
            raise Invalid("This server is already being recovered")
        self._recovering = True
        try:
            async with self._node.locks.hold("cluster", "recover"):
                return await self._recover()
        finally:
            self._recovering = False

    async def _recover(self) -> RecoveryResult:
        node, view = self._node, self._node.store.view()
        others = {member.number: member for member in member_db.members(view) if member.number != node.member}
        positions = {} if self._sign_of_life({}) else await self._probe_members(others)
        if sign := self._sign_of_life(positions):
            raise Invalid(f"{sign}: nothing to recover here")
        survivors = [(others[number], position) for number, position in positions.items() if position is not None]
        self._check_newest_log(survivors)
        contents = await trio.to_thread.run_sync(recovery.read, node.directory / "raft")
        session = await self._begin(contents, contents.identity.epoch + 1, self._become_sole_member)
        if self._sign_of_life({}) or node.log.position() != contents.position:
            # This member still votes and acknowledges entries in the old epoch until the new database replaces it.
            await self._sessions.discard(session)
            raise Invalid(
                "The cluster made progress while this server's database was being read: nothing to recover here"
            )
        renewed = await self._adopt(session, contents, sorted(member.name for member, _ in survivors))
        self._resources.containers.schedule_maas_cleanup(view)
        return renewed

    async def _probe_members(self, others: Iterable[int]) -> dict[int, RaftPosition | None]:
        """Poll the other members for their Raft positions, stopping early if the cluster turns out to be alive.

        Returns:
            The last response of each member that was reached. None means that it no longer regards this server as a
                member.
        """
        positions: dict[int, RaftPosition | None] = {}
        is_alive = trio.Event()

        async def probe(number: int) -> None:
            while True:
                # An unreachable member may have a newer log, so the caller is told which were reached. A member that
                # does not know this server yet has an older log.
                with suppress(NodeError):
                    response = await self._node.peers.request(number, "GET", "/internal/cluster/standing")
                    is_rejected = response.status == 403
                    positions[number] = None if is_rejected else msgspec.convert(response.metadata(), RaftPosition)
                if self._sign_of_life(positions):
                    is_alive.set()
                await trio.sleep(PROBE_INTERVAL)

        async with trio.open_nursery() as nursery:
            for number in others:
                nursery.start_soon(probe, number)
            with trio.move_on_after(PROBE_DURATION):
                await is_alive.wait()
            nursery.cancel_scope.cancel()
        return positions

    def _sign_of_life(self, positions: Mapping[int, RaftPosition | None]) -> str:
        """Return a message with the evidence that the cluster is alive without a recovery, or "" if there is none."""
        view, own, members = self._node.store.view(), self.raft_position(), self._node.log.status().members
        known = {**positions, self._node.member: own}
        for number, position in known.items():
            name = member_db.name_of(view, number)
            if position is None:
                return f"{name} responds, and this server is no longer a member of its cluster"
            if position.recovering and position is not own:
                return f"{name} is currently being recovered"
            if position.leader and position.epoch == own.epoch:
                return f"The cluster has a majority and {member_db.name_of(view, position.leader)} is the leader"
        intact = [number for number, position in known.items() if position and position.epoch == own.epoch]
        voters = [member_db.name_of(view, number) for number in sorted(intact) if number in members.voters]
        if len(voters) >= members.quorum:
            return f"The cluster has a majority, which will elect a leader by itself (responding: {', '.join(voters)})"
        return ""

    def _check_newest_log(self, positions: list[tuple[Member, RaftPosition]]) -> None:
        own = self.raft_position()
        for member, other in positions:
            if (other.epoch, Position(other.term, other.index)) > (own.epoch, Position(own.term, own.index)):
                raise PreconditionFailed(
                    f"{member.name} ({member.address}) has a newer Raft log than this member (index "
                    f"{other.index} of term {other.term}, against {own.index} of {own.term}): run lxd-node "
                    "cluster recover there"
                )

    def back_up(self) -> Iterator[bytes]:
        """Return an online backup of the cluster database, as the chunks of one file."""
        return self._node.log.back_up()

    async def restore(self, data: bytes) -> RecoveryResult:
        """Restore a database backup, with this server as the only member.

        Volumes on the host that are not in the backup are kept, and are listed as orphaned.
        """
        async with self._node.locks.hold("cluster", "restore"):
            return await self._restore(data)

    async def _restore(self, data: bytes) -> RecoveryResult:
        node = self._node
        contents = await trio.to_thread.run_sync(_read, data)
        own = node.log.identity
        if contents.identity.cluster != own.cluster and any(True for _ in node.store.view().all(CONTAINERS)):
            raise Invalid(
                "The backup is of another cluster, and this server has containers: restore it on an empty server"
            )
        known = member_db.find_member(View(contents.state), node.member)
        if known is None or known.phase not in SERVING:
            raise Invalid(
                f"The backup has no member with this server's ID ({node.member}): restore it on another server"
            )
        contents = replace(contents, identity=msgspec.structs.replace(contents.identity, member=node.member))
        present = node.store.view() if contents.identity.cluster == own.cluster else View(State())
        epoch = max(own.epoch, contents.identity.epoch) + 1
        session = await self._begin(contents, epoch, lambda tx: self._adapt_backup(tx, present))
        return await self._adopt(session, contents, [])

    async def _begin(self, contents: Contents, epoch: int, rule: Callable[[Tx], None]) -> RaftSession:
        """Create the database of a new epoch next to the current one, with `rule` as its first transaction."""
        tx = Tx(contents.state)
        rule(tx)
        change = tx.transaction("recovery", f"epoch {epoch}", self._node.member)
        return await self._sessions.start_from(lambda target: recovery.start_new_epoch(target, contents, epoch, change))

    async def _adopt(self, session: RaftSession, contents: Contents, requested: list[str]) -> RecoveryResult:
        """Switch this member to the database of the new epoch, and keep the previous one."""
        node, epoch = self._node, session.log.identity.epoch
        self._resources.containers.keep_unknown(View(session.log.state))
        if node.watermark.is_ahead:
            self._sessions.mark_stale()
        await self._sessions.adopt(session)
        node.switch_raft_node(session.log, node.member)
        self._sessions.start_tasks()
        kept = self._sessions.keep_previous(epoch)  # Do this last: the member works even if it fails.
        return RecoveryResult(epoch, contents.position.index, contents.commit, str(kept), requested)

    def _become_sole_member(self, tx: Tx, *, is_backup: bool = False) -> None:
        """Make this server the only member. A restored backup keeps this member's records, however old they are."""
        own = member_db.find_member(tx, self._node.member)
        assert own is not None, "a database contains its own member"
        self._resources.remove_other_members(tx, own.number, is_stale=self._node.watermark.is_ahead and not is_backup)
        tx.put(MEMBERS, str(own.number), msgspec.structs.replace(own, phase="member", voter=True))
        logins.revoke_all(tx)  # This database may lack their revocation.

    def _adapt_backup(self, tx: Tx, present: View) -> None:
        """Adapt the records of a backup to this server's current state.

        The server may have lost its keys with its database, and a backup contains the cluster key only if that was ever
        replaced. The other members in the `present` database are recorded as removed. Otherwise those that the backup
        does not know would never learn of the new epoch, and a majority of them would continue separately.
        """
        node = self._node
        self._become_sole_member(tx, is_backup=True)
        for id, other in present.all(MEMBERS):
            if other.number != node.member:
                tx.put(MEMBERS, id, msgspec.structs.replace(other, phase="removed", voter=False))
        drop_in_progress(tx, node.member)
        member_db.activate_key(tx, node.member, node.client_keypair)
        if member_db.is_clustered(tx) and (member_db.cluster_keypair(tx) is None or member_db.is_clustered(present)):
            member_db.set_cluster_keypair(
                tx, node.server_keypair
            )  # A server that has since been removed still has the old key.
        for table in TOKEN_TABLES:  # The tokens may have been used or revoked since the backup.
            for id, _token in list(tx.all(table)):
                tx.delete(table, id)
        if member_db.find_member(present, node.member):
            _keep_common_trust(tx, present)


def _keep_common_trust(tx: Tx, present: View) -> None:
    """Keep only the client credentials that are valid in both the backup and the current database.

    Clients that were revoked since the backup stay revoked, and those added or restricted since lose access.
    """
    for table in CERTIFICATE_TABLES.values():
        for fingerprint, saved in list(tx.all(table)):
            current = present.get(table, fingerprint)
            if current is None or (current.restricted and not saved.restricted):
                tx.delete(table, fingerprint)
            elif current.restricted:
                projects = [id for id in saved.projects if id in current.projects]
                tx.put(table, fingerprint, msgspec.structs.replace(saved, projects=projects))
    for key in (METRICS_AUTHENTICATION, TRUST_CA):
        if present.get(SETTINGS, key, CLUSTER_EXTRA) is None:
            tx.delete(SETTINGS, key, CLUSTER_EXTRA)
    for keys in ({PASSWORD}, {ORIGIN}, candid.KEYS):
        if any(tx.get(SETTINGS, key, CLUSTER) != present.get(SETTINGS, key, CLUSTER) for key in keys):
            for key in keys:
                tx.delete(SETTINGS, key, CLUSTER)
    candid.revoke_all(tx)


def _read(backup: bytes) -> Contents:
    """Parse a database backup, or raise Invalid if it is damaged."""
    try:
        return recovery.read_backup(backup)
    except CorruptionError as error:
        raise Invalid(str(error)) from error


def _inventory(view: View) -> Iterator[tuple[str, int | None]]:
    """Yield (description, member ID) for each object with data outside the database. The ID is None for images."""
    for _, container in view.all(CONTAINERS):
        yield f"container {container.qualified_name} of {member_db.name_of(view, container.member)}", container.member
    for pool_id, pool in view.all(POOLS):
        for _, volume in view.all(VOLUMES, pool_id):
            if volume.kind == "custom":
                name = qualify(volume.project, volume.name)
                yield f"volume {pool.name}/{name} of {member_db.name_of(view, volume.member)}", volume.member
    for fingerprint in image_db.all_fingerprints(view):
        yield f"image {fingerprint[:12]}", None
