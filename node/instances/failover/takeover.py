"""Take over containers from a member whose lease has expired, and clean up on that member when it returns."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

import structlog

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.instances import intents
from lxdnode.node.instances.backups import paths as backup_paths
from lxdnode.node.instances.failover import db, policy
from lxdnode.node.instances.failover.monitor import should_run
from lxdnode.node.instances.failover.records import DIVERGENCES, Divergence, VolumeRef
from lxdnode.node.instances.failover.replication import host_volume
from lxdnode.node.instances.failover.standby import Standby
from lxdnode.node.instances.lifecycle import Lifecycle
from lxdnode.node.instances.records import CONTAINERS, Expanded, expand
from lxdnode.node.members.db import name_of
from lxdnode.node.state import Node
from lxdnode.node.storage import volume_snapshots, volumes_db
from lxdnode.node.storage.instance_volumes import Storage
from lxdnode.node.storage.pools import apply_size
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)


class Takeovers:
    """Both sides of a failover. Methods can be repeated after a crash, and raise NodeError or DriverError."""

    def __init__(self, node: Node, storage: Storage, containers: Lifecycle, standby: Standby) -> None:
        self._node = node
        self._storage = storage
        self._containers = containers
        self._standby = standby

    async def take_over(self, id: str) -> bool:
        """Take over a container that the leader has assigned to this member. Return False if it no longer is."""
        node, runner = self._node, self._containers.runner
        async with node.locks.hold(id, "move"):
            await node.store.confirm()
            if db.is_assigned(view := node.store.view(), id, node.member):
                instance = expand(view, id)
                await self._standby.check_promotable(instance)
                request = (
                    f"fail over container {instance.qualified_name} from {name_of(view, instance.container.member)}"
                )
                await self._transact(partial(db.take_over, id=id, host=self._containers.host), request)
                logger.warning("taking over container", container=instance.qualified_name)
            if not db.is_failing_over(node.store.view(), id, node.member):
                return False
            await node.watermark.advance()
            await self._provide_volumes(instance := expand(node.store.view(), id))
            finish = partial(db.finish, id=id, member=node.member)
            await self._transact(finish, f"finish the failover of container {instance.qualified_name}", waits=True)
            await node.watermark.advance()
        runner.maas.schedule_sync(instance)
        return True

    async def _provide_volumes(self, instance: Expanded) -> None:
        storage, view = self._storage, self._node.store.view()

        async def confirm() -> None:
            await self._node.store.confirm()
            if not db.is_failing_over(self._node.store.view(), instance.id, self._node.member):
                raise NodeError("The container has failed over to another member")

        await self._standby.promote(instance)
        for *snapshots, volume in db.volumes_of(view, instance):
            driver = storage.driver(volume.pool)
            if driver.is_shared:
                await driver.evict(host_volume(volume), confirm)
                for part in (*snapshots, volume):
                    await driver.activate(host_volume(part))
            elif volume.kind is Kind.CUSTOM:
                await apply_size(driver, volumes_db.locate(view, volume.id)[1])
            else:
                await self._containers.root_volumes.apply_quota(instance)
        pool, name = instance.container.pool, instance.qualified_name
        if policy.is_replicated(view, pool):
            await self._containers.root_volumes.sync_to_disk(pool, name, ())
        storage.link_all(pool, name)

    async def start(self, id: str) -> None:
        """Start a container of this member that was running before its failover, or before it was fenced."""
        node, runner = self._node, self._containers.runner
        if id in runner.lease.fence.fenced() and (live := runner.live(id)):
            await live.running.kill()  # A frozen container has yet to be thawed.
            await live.ended.wait()
        async with node.locks.hold(id, "start"):
            container = node.store.view().get(CONTAINERS, id)
            if container and (container.member, container.phase) == (node.member, "created") and not runner.live(id):
                runner.lease.fence.disarm(id)
                instance = runner.reports.expand_with_pending(id)
                if should_run(instance) and instance.status.stopped_for != node.member and not node.shutdown.is_set():
                    await runner.start(id)

    async def set_aside(self, key: str) -> None:
        """Rename the volumes that a failover has left on this member. They become orphaned volumes."""
        node, group = self._node, str(self._node.member)
        await node.store.confirm()
        if (divergence := node.store.view().get(DIVERGENCES, key, group)) is None:
            return
        async with node.locks.hold(divergence.container, "move"):
            intents.drop_taken_over_intents(node.local_state, node.store.view(), node.member)
            for volume in divergence.volumes:
                with suppress(NotFound):  # The pool has been deleted.
                    await self._rename(volume, divergence)
            if divergence.backups:
                name = db.diverged_name(Kind.CONTAINER, divergence.name, divergence.container, divergence.suffix)
                kept = backup_paths.set_aside(node.directory, divergence.backups, name)
                logger.warning("keeping the backups of a container that has failed over", path=str(kept))
            request = f"keep the diverged data of container {divergence.name}"
            await self._transact(lambda tx: tx.delete(DIVERGENCES, key, group), request)
        logger.warning("keeping diverged data (see lxd-node adopt and forget)", container=divergence.name)

    async def _rename(self, left: VolumeRef, divergence: Divergence) -> None:
        storage, runner, volume = self._storage, self._containers.runner, host_volume(left)
        driver = storage.driver(left.pool)
        if volume in set(volumes_db.member_volumes(self._node.store.view(), left.pool, self._node.member)):
            return  # The volume was deleted by hand, and its name has been used again.
        if volume.kind is Kind.CONTAINER:
            await runner.kill_by_name(volume.name)
        elif volume.kind is Kind.CUSTOM:
            volume_snapshots.drop_intents(self._node.local_state, left.id)
        new = db.diverged_name(left.kind, left.name, divergence.container, divergence.suffix)
        if await driver.has_volume(volume) and not await driver.has_volume(Volume(volume.kind, new)):
            await driver.rename_volume(volume, new)
        if volume.kind is Kind.CONTAINER:
            storage.unlink(volume.name)
            storage.snapshots.link(left.pool, volume.name)
            runner.remove_runtime_files(volume.name)

    async def _transact(self, func: Callable[[Tx], None], request: str, *, waits: bool = False) -> None:
        await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request, waits=waits)
