"""Maintain the recovery files, from which a pool's contents can be recovered without the database.

These are the `backup.yaml` in each instance's volume, and the descriptions of custom volumes. They are written in the
background shortly after a change. Rejected: writing them in each operation, as LXD does, which slows every operation
down and makes an instance with a full disk unable to start.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator

import msgspec
import structlog
import trio

from lxdnode.drivers.storage.base import BACKUP_YAML, Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.base_mounted import MountingDriver
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.node.errors import error_message
from lxdnode.node.exports import format as backup_format
from lxdnode.node.instances import snapshot_db
from lxdnode.node.members.db import name_of
from lxdnode.node.records.failover import HANDOVERS, pending_handover
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, STATUS, Instance, expand, local_instances
from lxdnode.node.records.networks import PORTS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Pool,
    Volume,
    VolumeSnapshot,
    to_driver_snapshot,
    to_driver_volume,
)
from lxdnode.node.state import Node
from lxdnode.node.storage import recovery_files, snapshots_db, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.raft.fsm.watch import Reset
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_DELAY = 0.5
"""Seconds between a change and the write, so that a sequence such as create and start causes only one."""
_SLOT_TIMEOUT = 0.05
"""Seconds after which the next job starts although the previous one still runs, for example waiting for a lock."""
_TABLES = (INSTANCES, STATUS, SNAPSHOTS, PORTS, PROFILES, POOLS, VOLUMES, VOLUME_SNAPSHOTS, HANDOVERS)
_Job = tuple[Callable[[str], Awaitable[None]], str]
"""A function that writes recovery files, and the ID of its instance or pool."""
_Records = dict[HostVolume, tuple[Volume, VolumeSnapshot | None]]
"""The records that describe each custom volume and snapshot of a pool."""


class RecoveryWriter:
    """Writes the recovery files of this member's instances and custom volumes."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        self._due: OrderedDict[_Job, float] = OrderedDict()
        """The waiting jobs with their start times on trio's clock, earliest first."""
        self._has_jobs = trio.Event()
        self._active: dict[_Job, bool] = {}
        """The running jobs, and whether each must run again."""
        self._pools: dict[str, Pool] = {}
        """What this member knew of each pool when it last checked all files, by pool ID."""
        self._described: dict[str, _Records] = {}
        """The records that the description files of custom volumes were written from, by pool ID."""
        self._stored: dict[str, dict[HostVolume, tuple[str, bytes]]] = {}
        """The record ID and description that each volume is known to have, by pool ID. Ceph is slow to read them."""

    async def run(self, log: RaftNode) -> None:
        """Check all recovery files, and then update them after each change, until cancelled."""
        self._active.clear()
        async with trio.open_nursery() as nursery, log.watch(*(table.name for table in _TABLES)) as changes:
            nursery.start_soon(self._start_jobs, nursery)
            self._schedule(self._all_jobs())
            async for change in changes:
                if isinstance(change, Reset):
                    self._schedule(self._all_jobs())
                    continue
                for table, group, id in change.keys:
                    self._schedule(self._jobs_for(table, group, id))

    def _all_jobs(self) -> Iterator[_Job]:
        view = self._node.store.view()
        self._pools = {id: self._local_part(pool) for id, pool in view.all(POOLS)}
        yield from ((self._write_instance, id) for id in local_instances(self._node.log))
        yield from ((self._write_volumes, id) for id, _ in view.all(POOLS))

    def _local_part(self, pool: Pool) -> Pool:
        """Return a pool's record without the state of the other members, which changes whenever one joins or fails."""
        return msgspec.structs.replace(pool, parts={"": pool.member_state(self._node.member)})

    def _jobs_for(self, table: str, group: str, id: str) -> Iterator[_Job]:
        view, instances = self._node.store.view(), []
        if table in (INSTANCES.name, STATUS.name, SNAPSHOTS.name, HANDOVERS.name):
            instances = [group or id]
        elif table == PORTS.name:
            instances = [id.partition("/")[0]]
        elif table == PROFILES.name and view.users(PROFILES.reference(id)):
            instances = [key for key, record in local_instances(self._node.log).items() if id in record.profiles]
        elif table == POOLS.name:  # The pool may have been unavailable until now.
            if (pool := view.get(POOLS, id)) is None:
                yield self._write_volumes, id
            elif self._local_part(pool) != self._pools.get(id):
                yield from self._all_jobs()
        elif table in (VOLUMES.name, VOLUME_SNAPSHOTS.name):
            yield from ((self._write_volumes, pool_id) for pool_id, _ in view.all(POOLS))
        yield from ((self._write_instance, key) for key in instances if self._local_instance(key))

    def _schedule(self, jobs: Iterable[_Job]) -> None:
        start = trio.current_time() + _DELAY
        for job in jobs:
            if job in self._active:
                self._active[job] = True
            else:
                self._due.setdefault(job, start)
                self._has_jobs.set()

    async def _start_jobs(self, nursery: trio.Nursery) -> None:
        """Start the jobs one after the other. Thousands of waiting tasks would cause long garbage collections."""
        while True:
            await self._has_jobs.wait()
            while self._due:
                await trio.sleep_until(next(iter(self._due.values())))
                job, _start = self._due.popitem(last=False)
                self._active[job] = False
                nursery.start_soon(self._run_job, job, done := trio.Event())
                with trio.move_on_after(_SLOT_TIMEOUT):
                    await done.wait()
            self._has_jobs = trio.Event()

    async def _run_job(self, job: _Job, done: trio.Event) -> None:
        write, id = job
        try:
            await write(id)
        except Exception as error:  # The volume may be full. The next change tries again.
            logger.warning("failed to write the files for recovery", id=id, error=error_message(error))
        if self._active.pop(job):
            self._schedule([job])
        done.set()

    def _local_instance(self, id: str) -> Instance | None:
        instance = self._node.store.view().get(INSTANCES, id)
        return instance if instance and (instance.member, instance.phase) == (self._node.member, "created") else None

    async def _write_instance(self, id: str) -> None:
        if (instance := self._local_instance(id)) is None:
            return
        view = self._node.store.view()
        snapshots = [snapshot for _, snapshot in snapshot_db.list_snapshots(view, id)]
        pool, location = view.get_by_name(POOLS, instance.pool)[1], name_of(view, self._node.member)
        text = await backup_format.write_config(view, expand(view, id), snapshots, pool, location)
        async with self._node.locks.hold_briefly(id):  # Otherwise the volume could be renamed or unmounted.
            # After a change, this job is due again. A write during a handover would follow the last replication.
            if self._local_instance(id) == instance and not pending_handover(self._node.store.view(), id):
                path = self._storage.instance_path(instance.pool, instance.qualified_name)
                # A file in the bare mount point would prevent the volume's release.
                if not isinstance(self._storage.driver(instance.pool), MountingDriver) or path.is_mount():
                    await trio.to_thread.run_sync(recovery_files.write, path / BACKUP_YAML, text)

    async def _write_volumes(self, pool_id: str) -> None:
        view = self._node.store.view()
        pool = view.get(POOLS, pool_id)
        if pool is None or pool.phase != "created":
            self._described.pop(pool_id, None)
            self._stored.pop(pool_id, None)
            return
        wanted: _Records = {}
        ids = dict[HostVolume, str]()
        for id, volume in volumes_db.all_volumes(view, pool_id):
            if (volume.kind, volume.member) == ("custom", self._node.member):
                wanted[to_driver_volume(volume)] = (volume, None)
                ids[to_driver_volume(volume)] = id
                for key, snapshot in snapshots_db.list_snapshots(view, id).items():
                    wanted[to_driver_snapshot(key)] = (volume, snapshot)
        driver = self._storage.driver_of(pool)
        if isinstance(driver, RecoverableDriver):
            await self._store_descriptions(pool_id, pool, driver, wanted, ids)
        else:
            await self._write_description_files(pool_id, pool, driver, wanted)

    async def _write_description_files(self, pool_id: str, pool: Pool, driver: Driver, wanted: _Records) -> None:
        described = self._described.pop(pool_id, {})

        def write() -> None:
            if driver.is_mounted:
                for volume, records in wanted.items():
                    if described.get(volume) != records:
                        text = recovery_files.encode_description(pool, *records)
                        recovery_files.write_description(driver.mount_point, volume.name, text)
                recovery_files.delete_stale_descriptions(driver.mount_point)

        async with self._storage.mount_lock(pool.name):
            await trio.to_thread.run_sync(write)
        self._described[pool_id] = wanted

    async def _store_descriptions(
        self, pool_id: str, pool: Pool, driver: RecoverableDriver, wanted: _Records, ids: dict[HostVolume, str]
    ) -> None:
        def encode() -> dict[HostVolume, tuple[str, bytes]]:
            return {
                key: (ids.get(key, ""), recovery_files.encode_description(pool, volume, snapshot, driver.can_store))
                for key, (volume, snapshot) in wanted.items()
                if (snapshot or volume).phase == "created"
            }

        entries, known = await trio.to_thread.run_sync(encode) if wanted else {}, self._stored.get(pool_id, {})
        known = self._stored[pool_id] = {key: entry for key, entry in entries.items() if known.get(key) == entry}
        if not (due := entries.keys() - known.keys()):
            return
        async with self._storage.mount_lock(pool.name):
            if driver.is_mounted:
                for volume, stored in (await driver.descriptions(due)).items():
                    if (text := entries[volume][1]) != stored and driver.can_store(text):
                        await driver.describe(volume, text)
                    known[volume] = entries[volume]
