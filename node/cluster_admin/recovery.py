"""Disaster recovery: continue after a permanent loss of quorum, or restore a database backup.

Both start a new epoch in which this server is the only member. The previous database is kept next to the new one, so a
mistake loses nothing.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple, NoReturn

import msgspec
import structlog
import trio

from lxdnode.drivers.rollback import Rollback
from lxdnode.node.auth import logins
from lxdnode.node.cluster_admin.raft_supervisor import RaftSession, RaftSupervisor
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.cluster_admin.restore import RestoredDatabase
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, PreconditionFailed
from lxdnode.node.exports import signing
from lxdnode.node.failover import losses
from lxdnode.node.images import db as image_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members import db as member_db
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.networks import FORWARDS, NETWORKS
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.schema_version import check_not_too_old
from lxdnode.node.records.storage import POOLS, VOLUMES
from lxdnode.node.records.trash import TRASH
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from lxdnode.raft.recovery import Contents, Position
from lxdnode.raft.storage.framing import CorruptionError

logger = structlog.get_logger(__name__)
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
        problems: Why pools or networks of a restored database could not be set up on this host.
    """

    epoch: int
    index: int
    commit: int
    kept: str
    asked: list[str]
    problems: Sequence[str] = ()


@dataclass(frozen=True)
class RestorePlan:
    """What the restore of a backup would do.

    Attributes:
        name: This server's member name afterwards.
        address: Its cluster address, or "" if it will be standalone.
        new_pools: Names of the pools that are created empty.
        dropped: Descriptions of the backup's objects that this host does not have.
    """

    name: str
    address: str
    new_pools: list[str]
    dropped: list[str]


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
        """Raise the error for a server that asks about a recovery, but whose key belongs to no current member.

        Raises:
            Forbidden: The cluster is continuing without that server.
            NotFound: The server is merely unknown here. It may have joined while this member was offline, and then has
                a newer log.
        """
        if not fingerprint or self._node.trust.former_member_of(fingerprint) or self.raft_position().leader:
            raise Forbidden
        raise NotFound

    def losses(self) -> list[str]:
        """Describe the instances, custom volumes, images and network forwards that a recovery would lose.

        These are the ones that only other members have. If the database is older than the host's state, this member's
        instances and volumes are included. This call blocks.
        """
        return _dropped(self._as_sole_member(self._node.log.state))

    def member_losses(self, name: str) -> list[str]:
        """Describe the objects that forcibly removing a member would drop, and what is left of their data.

        Raises:
            NotFound: There is no such member.
        """
        view = self._node.store.view()
        number = (member_db.joining(view, name) or member_db.get_by_name(view, name)).number
        members = self._node.members
        lost = [*losses.diverged_data(view, number, members), *losses.last_reachable_copies(view, number, members)]
        for item in (item for item in _inventory(view, view) if item.member == number):
            rest = item.volume and f": {losses.of_volume(view, item.volume, number, members)}"
            lost.append(item.description + rest)
        return lost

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
            async with self._node.locks.hold_named("cluster", "recover"):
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
        session = await self._begin(contents, contents.identity.epoch + 1, self._as_sole_member(contents.state))
        if self._sign_of_life({}) or node.log.position() != contents.position:
            # This member still votes and acknowledges entries in the old epoch until the new database replaces it.
            await self._sessions.discard(session)
            raise Invalid(
                "The cluster made progress while this server's database was being read, so the cluster still works "
                "and there is nothing to recover"
            )
        renewed = await self._adopt(session, contents, sorted(member.name for member, _ in survivors))
        self._resources.instances.schedule_maas_cleanup(view)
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
                    f"{member.name} ({member.address}) has a newer Raft log than this member (index {other.index} of "
                    f"term {other.term}, against {own.index} of {own.term}). To keep the latest changes, run lxd-node "
                    "cluster recover there"
                )

    async def back_up(self) -> Iterator[bytes]:
        """Return an online backup of the cluster database, as the chunks of one file."""
        try:
            await signing.ensure_key(self._node.store)  # The restored cluster must recognize later exports.
        except NodeError as error:  # A backup is needed most when the cluster cannot write.
            logger.warning(
                "the database backup lacks the key for signing exports, so a cluster restored from it will not trust "
                "later exports",
                reason=str(error),
            )
        return self._node.log.back_up()

    async def plan_restore(self, data: bytes) -> RestorePlan:
        """Describe what `restore` would do.

        Raises:
            Invalid: The backup is damaged, or cannot be restored on this server.
        """
        async with self._node.locks.hold_named("cluster", "restore"):
            _contents, restored = await self._adapt(data)
        own = member_db.members(restored.tx)[0]
        pools = sorted(pool.name for pool in restored.pools.missing.values())
        return RestorePlan(own.name, own.address, pools, await trio.to_thread.run_sync(_dropped, restored.tx))

    async def restore(self, data: bytes, amend: Callable[[Tx], None] = lambda tx: None) -> RecoveryResult:
        """Restore a database backup, with this server as the only member, and wait for its pools and networks.

        Volumes on the host that are not in the backup are kept, and are listed as orphaned.

        Args:
            amend: Adds writes to the first transaction of the restored database.

        Raises:
            Invalid: The backup is damaged, or cannot be restored on this server.
            NodeError: A pool cannot be created. Nothing was changed.
        """
        async with self._node.locks.hold_named("cluster", "restore"):
            before = self._node.store.view()
            contents, restored = await self._adapt(data)
            amend(restored.tx)
            epoch = max(self._node.log.identity.epoch, contents.identity.epoch) + 1
            async with Rollback() as undo:
                await restored.pools.create_missing(restored.tx, undo)
                session = await self._begin(contents, epoch, restored.tx)
            result = await self._adopt(session, contents, [])
            if not restored.is_same_cluster:  # Otherwise instances without a record may be using them.
                await self._remove_dropped_networks(before)
            problems = await self._await_pools_and_networks()
            await self._record_instance_states()
            return replace(result, problems=problems)

    async def _adapt(self, data: bytes) -> tuple[Contents, RestoredDatabase]:
        contents = await trio.to_thread.run_sync(_read, data)
        restored = RestoredDatabase(self._node, self._resources, contents)
        await restored.adapt()
        identity = msgspec.structs.replace(contents.identity, member=restored.member)
        return replace(contents, identity=identity), restored

    async def _remove_dropped_networks(self, before: View) -> None:
        # On the host, an overlay is known by its number, and any other network by its name.
        restored = self._node.store.view().all(NETWORKS)
        kept = {network.number or network.name for _id, network in restored if network.phase != "deleting"}
        for _id, network in before.all(NETWORKS):
            if network.phase == "created" and (network.number or network.name) not in kept:
                with log_recovery_errors(network=network.name):
                    await self._resources.networks.remove_from_host(network)

    async def _await_pools_and_networks(self) -> list[str]:
        """Wait until this host has tried to set up every pool and network, and describe the failures."""
        view = self._node.store.view()
        problems = []
        for manager, kind in ((self._resources.storage, POOLS.kind), (self._resources.networks, NETWORKS.kind)):
            for name in manager.definitions(view):
                try:
                    await manager.await_changed(view.find(kind, name) or "")
                except NodeError as error:
                    problems.append(f"{manager.entity} {name}: {error}")
        return problems

    async def _record_instance_states(self) -> None:
        """Replace the states that the instances had at the time of a backup with their actual ones."""
        runner = self._resources.instances.runner
        await runner.discovered.wait()
        for id, _instance in self._node.store.view().all(INSTANCES):
            async with self._node.locks.hold(id, Action.REATTACH):
                with log_recovery_errors(instance=id):
                    await runner.reattach(id)
        await runner.reattacher.report_stopped()

    async def _begin(self, contents: Contents, epoch: int, tx: Tx) -> RaftSession:
        """Create the database of a new epoch next to the current one, with `tx` as its first transaction."""
        ports.update_after_recovery(tx)
        change = tx.transaction("recovery", f"epoch {epoch}", contents.identity.member)
        return await self._sessions.start_from(lambda target: recovery.start_new_epoch(target, contents, epoch, change))

    async def _adopt(self, session: RaftSession, contents: Contents, requested: list[str]) -> RecoveryResult:
        """Switch this member to the database of the new epoch, and keep the previous one."""
        node, epoch = self._node, session.log.identity.epoch
        await self._resources.instances.keep_unknown(View(session.log.state))
        if node.watermark.is_ahead:
            self._sessions.mark_stale()
        await self._sessions.adopt(session)
        node.switch_raft_node(session.log, session.log.identity.member)
        self._sessions.start_tasks()
        kept = self._sessions.keep_previous(epoch)  # Do this last: the member works even if it fails.
        return RecoveryResult(epoch, contents.position.index, contents.commit, str(kept), requested)

    def _as_sole_member(self, state: State) -> Tx:
        """Return a transaction that makes this server the only member of its own database."""
        tx = Tx(state)
        own = member_db.find_member(tx, self._node.member)
        assert own is not None, "a database contains its own member"
        self._resources.remove_other_members(tx, own.number, is_stale=self._node.watermark.is_ahead)
        tx.put(MEMBERS, str(own.number), msgspec.structs.replace(own, phase="member", voter=True))
        logins.revoke_all(tx)  # This database may lack their revocation.
        return tx


def _read(backup: bytes) -> Contents:
    """Parse a database backup, or raise Invalid if it is damaged or too old."""
    try:
        contents = recovery.read_backup(backup)
    except CorruptionError as error:
        raise Invalid(str(error)) from error
    check_not_too_old(contents.state.level, "The backup")
    return contents


def _dropped(tx: Tx) -> list[str]:
    """Describe the objects of `_inventory` that a transaction deletes, and the network forwards."""
    before = View(tx.state)
    left = set(_inventory(tx, before))
    dropped = [item.description for item in _inventory(before, before) if item not in left]
    for id, network in before.all(NETWORKS):
        for key, forward in before.all(FORWARDS, id):
            if tx.get(FORWARDS, key, id) is None:
                member = member_db.name_of(before, forward.member)
                dropped.append(f"network forward {network.name}/{forward.listen_address} of {member}")
    return dropped


class _Item(NamedTuple):
    """An object with data outside the database.

    Attributes:
        member: ID of the member that has it, or None for an image.
        volume: Its ID if it is an instance or a custom volume, or "".
    """

    description: str
    member: int | None
    volume: str = ""


def _inventory(view: View, names: View) -> Iterator[_Item]:
    """Yield each object with data outside the database.

    Args:
        names: The database from which to take the members' names.
    """
    for id, instance in view.all(INSTANCES):
        owner = member_db.name_of(names, instance.member)
        yield _Item(f"instance {instance.qualified_name} of {owner}", instance.member, id)
    for pool_id, pool in view.all(POOLS):
        for id, volume in view.all(VOLUMES, pool_id):
            if volume.kind == "custom":
                name = qualify(volume.project, volume.name)
                owner = member_db.name_of(names, volume.member)
                yield _Item(f"volume {pool.name}/{name} of {owner}", volume.member, id)
    for _, entry in view.all(TRASH):
        if trash.is_restorable(view, entry):
            owner = member_db.name_of(names, entry.member)
            yield _Item(f"deleted {entry.type} {entry.name} ({entry.stored_as}) of {owner}", entry.member)
    for fingerprint in image_db.all_fingerprints(view):
        yield _Item(f"image {fingerprint[:12]}", None)
