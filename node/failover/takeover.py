"""The new member's side of a failover: take over instances that have stopped on their old member, and start them.

The old member has either confirmed the stop, or its lease has expired.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError, Unavailable, error_message
from lxdnode.node.failover import db, freshness, full_pools, handover, replica_db, takeover_db
from lxdnode.node.failover.differences import Differences
from lxdnode.node.failover.diverged import DivergedData
from lxdnode.node.failover.replication import replicas_in
from lxdnode.node.failover.standby import Standby, missing_interface
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members.db import name_of
from lxdnode.node.moves.recovery import MoveRecovery
from lxdnode.node.records.failover import (
    TAKEOVERS,
    Divergence,
    Handover,
    Takeover,
    VolumeRef,
    by_volume,
    pending_handover,
    takeover_of,
)
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.pools import apply_size
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_CLEANUP_TIMEOUT = 10.0
"""Seconds that a forced failover spends on the cleanup after an aborted move."""
_LOCAL_STARTS = 3
"""Failed starts after a takeover from which on another member is tried."""


class Takeovers:
    """The new member's side of a failover. Methods can be repeated, and raise NodeError or DriverError."""

    def __init__(
        self,
        node: Node,
        storage: Storage,
        instances: Lifecycle,
        standby: Standby,
        diverged: DivergedData,
        differences: Differences,
        reports: StatusWriter,
        lease: LeaseHolder,
        maas: Registration,
        moves: MoveRecovery,
    ) -> None:
        self._node = node
        self._reports = reports
        self._lease = lease
        self._maas = maas
        self._moves = moves
        self._storage = storage
        self._instances = instances
        self._standby = standby
        self._diverged = diverged
        self._differences = differences
        self._failed_starts = Counter[str]()

    async def commit(self, id: str) -> None:
        """Make this member the owner of an instance's group in the database, if the instance is to fail over to it."""
        node = self._node
        view = node.store.view()
        if view.get(INSTANCES, id) is None:
            return
        async with node.locks.hold_together((other.id for other in groups.of(view, expand(view, id))), (), Action.MOVE):
            await node.store.catch_up()  # Many takeovers at once make a barrier slow.
            if db.is_assigned(node.store.view(), id, node.member):
                await self._check_promotable(id)
                await self._commit(id, None)
            elif (pending := pending_handover(node.store.view(), id)) and pending.target == node.member:
                await (self._take_with_copy if pending.copy else self._take_from_member)(id, pending)

    async def finish(self, id: str) -> Sequence[str]:
        """Create the volumes of the instances that have failed over to this member, and return those instances.

        The failover is identified by one of its instances or volumes.
        """
        node = self._node
        key = takeover_of(node.store.view(), id)
        takeover = node.store.view().get(TAKEOVERS, key)
        if takeover is None or takeover.member != node.member:
            return ()
        custom = [volume.id for volume in takeover.volumes if volume.kind is Kind.CUSTOM]
        async with node.locks.hold_together(takeover.instances, custom, Action.MOVE):
            takeover = node.store.view().get(TAKEOVERS, key)
            if takeover is None:  # The job for another of its instances was first.
                return ()
            await node.watermark.advance()
            instances = [expand(node.store.view(), id) for id in takeover.instances]
            for instance in instances:
                await self._instances.root_volumes.remove_stale_logs(instance.qualified_name)
            fetched = await self._create_volumes(takeover)
            for parts in by_volume(takeover.volumes).values():
                await self._prepare_volume(key, takeover, parts)
            finish = partial(takeover_db.finish, key=key, takeover=takeover, fetched=fetched)
            await self._transact(finish, f"finish the failover of instance {_qualified_names(instances)}", waits=True)
            await node.watermark.advance()
        for instance in instances:
            self._maas.schedule_sync(instance)
        return takeover.instances

    async def _check_promotable(self, id: str) -> None:
        """Check that the data from which an instance's group is to start is here, and that its names are free."""
        view = self._node.store.view()
        member = self._node.member
        ids = replica_db.replicated_ids(view, groups.of(view, expand(view, id)))
        choice = takeover_db.requested_copy(view, id, member)
        parts = [part for volume in ids for part in replica_db.parts_of(view, volume, incomplete=True)]
        if chosen := takeover_db.chosen_data(view, member, choice):
            await self._diverged.check_startable(chosen.values())
        else:
            for volume in ids:
                await self._standby.check_present(volume)
        await self._standby.check_names_free(parts)

    def _check_interfaces(self, id: str) -> None:
        """Refuse to take a group that serves where it is, and that would not start here.

        A group that has not started since its failover is taken, because only then does it move on to the next member.
        """
        view = self._node.store.view()
        group = groups.of(view, expand(view, id))
        if any(db.unstarted_on(view, instance) for instance in group):
            return
        for obstacle in filter(None, map(missing_interface, group)):
            raise NodeError(f"{name_of(view, self._node.member)} {obstacle}")

    async def _take_from_member(self, id: str, pending: Handover) -> None:
        try:
            await self._check_promotable(id)
            if not pending.accepts_loss:
                self._check_interfaces(id)
            await self._finish_aborted_moves(id, pending)
            await self._commit(id, await handover.obtain_release(self._node, id, pending))
        except (NodeError, DriverError, OSError) as error:
            if pending.accepts_loss and isinstance(error, Unavailable):
                raise  # It is repeated until the old member responds or its lease expires.
            await handover.abort(self._node, pending, error_message(error))

    async def _finish_aborted_moves(self, id: str, pending: Handover) -> None:
        """Clean up after a group's aborted move to this member, under the locks that the caller holds.

        The last replication would otherwise wait for that cleanup, and the cleanup for those locks.
        """
        view = self._node.store.view()
        volumes = replica_db.volume_ids(view, groups.of(view, expand(view, id)))
        if not pending.accepts_loss:
            await self._moves.finish_moves(volumes)
            return
        # The cleanup needs an answer from the old member, but a forced failover must not depend on that member.
        with suppress(Unavailable), trio.move_on_after(_CLEANUP_TIMEOUT):
            await self._moves.finish_moves(volumes)

    async def _take_with_copy(self, id: str, pending: Handover) -> None:
        """Commit a takeover with the copy that an administrator has chosen, once the instance is fenced."""
        if not db.is_fenced(self._node.store.view(), id):
            return  # The expiry of the lease calls for this again.
        try:
            await self._check_promotable(id)
            await self._commit(id, None)
        except Unavailable:
            raise
        except (NodeError, DriverError, OSError) as error:
            await handover.abort(self._node, pending, error_message(error))

    async def _commit(self, id: str, release: db.Release | None) -> None:
        view = self._node.store.view()
        instance = expand(view, id)
        group = groups.of(view, instance)
        names = _qualified_names(group)
        request = f"fail over instance {names} from {name_of(view, instance.record.member)}"
        report = freshness.report_of(self._node.members, instance.record.member)
        take_over = partial(takeover_db.take_over, id=id, host=self._instances.host, release=release, report=report)
        lacks_room = bool(full_pools.pool_without_room(group, self._node.members, self._node.member))
        failed_at = 0.0 if release else self._failed_at(instance.record.member)
        await self._transact(partial(take_over, lacks_room=lacks_room, failed_at=failed_at), request)
        logger.warning("taking over instance", instance=names)

    def _failed_at(self, member: int) -> float:
        """Return the Unix time of a member's last heartbeat, or 0 if it responds or has announced its shutdown."""
        members = self._node.members
        age = self._node.log.liveness().get(member)
        return 0.0 if age is None or member in members.reachable() | members.stopping() else time.time() - age

    async def _create_volumes(self, takeover: Takeover) -> dict[str, Divergence]:
        """Create the local volumes from the chosen or else the newest data. Return what the old member gave, by key."""
        view = self._node.store.view()
        all_volumes = by_volume(takeover.volumes).items()
        volumes = {id: parts for id, parts in all_volumes if failover_policy.is_replicated(view, parts[-1].pool)}
        for pool in {parts[-1].pool for parts in volumes.values()}:
            await replicas_in(self._storage, pool).make_way()
        if chosen := takeover_db.chosen_data(view, takeover.member, takeover.copy):
            await self._diverged.create_volumes((part for parts in volumes.values() for part in parts), chosen.values())
            return {}
        if fetched := await self._fetch_newer(takeover, volumes):
            return fetched
        for parts in volumes.values():
            await self._standby.promote(parts)
        return {}

    async def _fetch_newer(self, takeover: Takeover, volumes: Mapping[str, list[VolumeRef]]) -> dict[str, Divergence]:
        """Create volumes from the old member's data. Return no records unless that has worked for all of them."""
        try:
            records = await self._diverged.find_newer(takeover)
            for left in records.values():
                newer = await self._differences.receive(takeover.source, left)
                for id in left.volume_ids:
                    await self._standby.promote(volumes[id], newer.get(id, ""))
                await self._diverged.fetch(takeover.source, left, newer)
        except (NodeError, DriverError, OSError) as error:
            logger.warning(
                "cannot fetch the newest data from the old member: using the replica",
                instance=", ".join(map(self._reports.name, takeover.instances)),
                error=error_message(error),
            )
            return {}
        return records

    async def _prepare_volume(self, key: str, takeover: Takeover, parts: list[VolumeRef]) -> None:
        """Make a volume ready for use: activate it on shared storage, or else check that it exists and set its size.

        Args:
            parts: Its snapshots, followed by the volume.
        """
        store = self._node.store
        root_volumes = self._instances.root_volumes
        volume = parts[-1]
        driver = self._storage.driver(volume.pool)

        async def confirm() -> None:
            await store.confirm()
            if store.view().get(TAKEOVERS, key) != takeover:
                raise NodeError("The instance has failed over to another member")
            if not all(db.is_failing_over(store.view(), id, takeover.member) for id in takeover.instances):
                raise Unavailable(
                    'Another member has also begun to fail over the instance. See "lxd-node failover list"'
                )

        if driver.is_shared:
            await driver.evict(volume.on_host, confirm)
            for part in parts:
                await driver.activate(part.on_host)
        elif not await driver.has_volume(volume.on_host):
            raise NodeError(f"Cannot fail over: the {volume.on_host} is missing from its storage pool on this member")
        elif volume.kind is Kind.CUSTOM:
            await apply_size(driver, volumes_db.locate(store.view(), volume.id)[1])
            await fsutil.sync(driver.path(volume.on_host))
        else:
            await root_volumes.apply_quota(expand(store.view(), volume.id))
            await root_volumes.sync_to_disk(volume.pool, volume.name, ())
        if volume.kind is Kind.CONTAINER:
            self._storage.link_all(volume.pool, volume.name)

    async def start(self, id: str, is_due: Callable[[str], bool]) -> None:
        """Start a protected instance that was running before its failover, or before it was killed for lack of a lease.

        If the instance keeps failing to start after a failover, it fails over again, to a member that has not tried
        yet.

        Args:
            is_due: Returns whether the instance with a given ID is due to start too. The instances of a group start in
                order.
        """
        node = self._node

        async def start_one(instance_id: str) -> bool:
            if instance_id == id:
                return await self._start_or_leave(id)
            with suppress(NodeError, DriverError, OSError):  # Its own job reports the error, and tries again.
                return is_due(instance_id) and await self._start(instance_id)
            return False

        await self._kill_fenced(id)
        await node.log.wait_until(lambda: not self._lease.is_handing_over(id))
        view = node.store.view()
        group = groups.of(view, expand(view, id)) if view.get(INSTANCES, id) else []
        if group:
            async with node.locks.hold_briefly(f"start:{group[0].id}"):
                await groups.start_in_order(group, start_one)

    async def _start_or_leave(self, id: str) -> bool:
        node = self._node
        try:
            has_started = await self._start(id)
        except (NodeError, DriverError, OSError):
            self._failed_starts[id] += 1
            tried = db.unstarted_on(node.store.view(), expand(node.store.view(), id))
            if tried and self._failed_starts[id] >= _LOCAL_STARTS:
                with suppress(NodeError):  # No other member has the data yet, or all have tried.
                    planned = handover.plan(
                        node, id, "the instance did not start on that member", accepts_loss=False, exclude=tried
                    )
                    await handover.request(node, id, planned, f"member:{node.member}")
            raise
        del self._failed_starts[id]
        return has_started

    async def _kill_fenced(self, id: str) -> None:
        if id in self._lease.fence.fenced() and (live := self._instances.runner.live(id)):
            await live.running.kill()  # A frozen instance has yet to be thawed.
            await live.ended.wait()

    async def _start(self, id: str) -> bool:
        node, runner = self._node, self._instances.runner
        await self._kill_fenced(id)
        await node.log.wait_until(lambda: not self._lease.is_handing_over(id))
        async with node.locks.hold(id, Action.START):
            record = node.store.view().get(INSTANCES, id)
            if record and (record.member, record.phase) == (node.member, "created") and not runner.live(id):
                self._lease.fence.disarm(id)
                instance = self._reports.expand_with_pending(id)
                is_evacuated = instance.status.stopped_for and settings_of(node.store.view(), node.member).evacuated
                if failover_policy.should_run(instance) and not is_evacuated and not node.shutdown.is_set():
                    await runner.start(id)
                    return True
        return False

    async def _transact(self, func: Callable[[Tx], None], request: str, *, waits: bool = False) -> None:
        await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request, waits=waits)


def _qualified_names(instances: list[Expanded]) -> str:
    return ", ".join(instance.qualified_name for instance in instances)
