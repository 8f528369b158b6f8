"""List, adopt and delete orphaned volumes, which are volumes in this member's pools that have no database record.

Orphans result from restoring a database backup or from copying data into a pool. They are adopted or deleted only on
request. Diverged data does not count as orphaned, but the same code turns it into instances.
"""

import dataclasses
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.devices.disk import attaches_volume, renamed_source, volume_name
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import BACKUP_YAML, DIRECTORIES, Driver, Kind, Volume
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.drivers.storage.block_volume_files import current_size
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.drivers.storage.vm_volumes import is_vm_volume
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cluster_admin import orphan_metadata, renamed_pools
from lxdnode.node.cluster_admin.orphan_metadata import OrphanMetadata
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import AlreadyExists, NodeError, Unavailable
from lxdnode.node.exports import importer
from lxdnode.node.exports.format import BackupInstance
from lxdnode.node.failover import copies
from lxdnode.node.failover.leftovers import true_orphans
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, snapshot_db
from lxdnode.node.instances import name_reservations as instance_name_reservations
from lxdnode.node.instances.config import identity
from lxdnode.node.instances.config.validation import find_profiles_for_create, profile_ids
from lxdnode.node.instances.intents import is_receiving
from lxdnode.node.members.db import name_of
from lxdnode.node.records.failover import DIVERGED, MARKER, Divergence, VolumeRef
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import INSTANCES, KIND, Devices, apply_profiles, find_qualified
from lxdnode.node.records.projects import find_project, split_qualified
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VolumeSnapshot
from lxdnode.node.records.storage import Volume as Custom
from lxdnode.node.records.trash import TRASH
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, name_reservations, recovery_files, volumes_db
from lxdnode.node.storage.deletions import Requested
from lxdnode.node.storage.snapshots_db import check_name_available
from lxdnode.node.store.tables import Tx, View

_CUSTOM = (Kind.CUSTOM, Kind.CUSTOM_SNAPSHOT)
_BATCH_SIZE = 100
"""Volumes whose records one transaction writes when diverged data is opened."""


class OrphanResult(msgspec.Struct):
    """The result for one orphaned volume.

    Attributes:
        name: Path of the volume, such as `POOL/containers/NAME`.
        source: Where its recovered metadata came from.
        problem: Why it cannot be adopted or deleted.
    """

    name: str
    source: str = ""
    problem: str = ""


@dataclass(frozen=True)
class _Orphan:
    pool: str
    volume: Volume

    @property
    def name(self) -> str:
        return f"{self.pool}/{self.volume.path}"


class Orphans:
    """Lists, adopts and deletes orphaned volumes, identified by path. A failure for one does not affect the others."""

    def __init__(self, node: Node, resources: ResourceManagers) -> None:
        self._node = node
        self._storage = resources.storage
        self._instances = resources.instances.lifecycle

    async def scan(self) -> list[OrphanResult]:
        """Return all orphaned volumes, each with the result that adopting it would have."""
        tx = Tx(self._node.log.state)  # One dry-run transaction for all, since a snapshot needs its instance.

        async def write(orphan: _Orphan, recovered: OrphanMetadata) -> None:
            self._write_records(tx, orphan, recovered)

        return await self._for_each(await self._find_all(), write)

    async def adopt(self, names: Collection[str], requestor: str) -> list[OrphanResult]:
        """Recreate the instance, snapshot and custom volume records of orphans. A running instance keeps running."""
        await self._node.wait_until_ready()
        storage = self._storage

        async def take(orphan: _Orphan, recovered: OrphanMetadata) -> None:
            self._node.store.dry_run(lambda tx: self._write_records(tx, orphan, recovered))
            await storage.driver(orphan.pool).adopt_volume(orphan.volume)
            id = await self._node.store.transact(
                lambda tx: self._write_records(tx, orphan, recovered),
                requestor=requestor,
                request=f"adopt {orphan.name}",
            )
            if storage.shared.is_shared(orphan.pool):  # It may not be active on any member.
                async with self._node.locks.hold_briefly(id):  # `backup.yaml` is written once it is mounted.
                    await storage.driver(orphan.pool).activate(orphan.volume)
            if orphan.volume.kind is Kind.CONTAINER:
                storage.link(orphan.volume.name, storage.instance_path(orphan.pool, orphan.volume.name))
                await self._instances.runner.reattach(id)
            elif orphan.volume.kind is Kind.SNAPSHOT:
                storage.snapshots.link(orphan.pool, orphan.volume.name.partition("/")[0])

        async with self._locked_orphans(names) as volumes:
            return await self._for_each(volumes, take)

    async def open_diverged(self, project: str, name: str, requestor: str) -> None:
        """Turn diverged data on this member into stopped instances, so that a user can read its files.

        Diverged data is the copy that a failover has left on the old member. The data is not copied, and its snapshots
        and volumes are included.

        Raises:
            NodeError: The data cannot be read, a name is taken, or the project does not allow the instances. Nothing
                has changed in that case.
        """
        node = self._node
        await node.wait_until_ready()
        async with node.locks.hold_named("unknown", "open diverged data"):
            await node.store.confirm()
            entry = copies.find(node.store.view(), project, name)
            if problem := copies.unavailable(node.store.view(), entry, node.members):
                raise Unavailable(f'Cannot open diverged data "{name}" yet: {problem}')
            parts = await self._describe_diverged([part.record for part in entry.parts])
            new_names = copies.describe(node.store.view(), entry, node.members).opens_as

            def write(tx: Tx, batch: list[_Orphan]) -> None:
                for orphan in batch:
                    self._write_records(tx, orphan, parts[orphan])

            def write_first(tx: Tx) -> None:
                if copies.claim(tx, project, name) != entry:
                    raise NodeError(f'Diverged data "{name}" has changed while it was being opened. Try again')
                for taken in (new for new in new_names if tx.find(KIND, new, project)):
                    raise AlreadyExists(f'Cannot open diverged data: rename the existing instance "{taken}" first')
                for part in entry.parts:
                    tx.delete(DIVERGED, part.key, str(entry.member))
                write(tx, batches[0])

            # Only very many snapshots need a second transaction. A crash before it leaves them as orphans.
            size = max(_BATCH_SIZE, sum(not orphan.volume.kind.is_snapshot for orphan in parts))
            batches = [list(parts)[first : first + size] for first in range(0, len(parts), size)]
            commit = partial(node.store.transact, requestor=requestor, request=f"open diverged data {name}", waits=True)
            await commit(write_first)
            for batch in batches[1:]:
                await commit(partial(write, batch=batch))
            await node.watermark.advance()
            for orphan in (orphan for orphan in parts if orphan.volume.kind is Kind.CONTAINER):
                self._storage.link_all(orphan.pool, orphan.volume.name)

    async def _describe_diverged(self, records: Sequence[Divergence]) -> dict[_Orphan, OrphanMetadata]:
        """Return the metadata of the volumes of diverged data: custom volumes, root volumes, and then snapshots."""
        custom = dict(pair for record in records for pair in _custom_metadata(self._node.store.view(), record))
        parts = [_Orphan(volume.pool, copies.stored(volume, record)) for record in records for volume in record.volumes]
        parts.sort(key=lambda part: (part.volume.kind.is_snapshot, part.volume.kind is not Kind.CUSTOM))
        found = dict[_Orphan, OrphanMetadata]()

        async def note(orphan: _Orphan, recovered: OrphanMetadata) -> None:
            found[orphan] = recovered

        unknown = [part for part in parts if part not in custom]
        for part, result in zip(unknown, await self._for_each(unknown, note), strict=True):
            if result.problem and not part.volume.kind.is_snapshot:  # A broken snapshot becomes an orphan.
                raise NodeError(f"Cannot read the diverged data in {result.name}: {result.problem}")
        found |= custom
        return {part: found[part] for part in parts if part in found}

    async def forget(self, names: Collection[str], requestor: str) -> list[OrphanResult]:
        """Delete the named orphaned volumes."""
        await self._node.wait_until_ready()
        done = []
        async with self._locked_orphans(names) as volumes:
            running = await self._instances.runner.running_names()
            for orphan in volumes:
                item = OrphanResult(orphan.name, "deleted")
                try:
                    if orphan.volume.kind is Kind.CONTAINER and orphan.volume.name in running:
                        raise NodeError("the orphaned instance is running: adopt it, then stop and delete it")
                    await self._delete(orphan, requestor)
                except (NodeError, DriverError) as error:
                    item = OrphanResult(orphan.name, problem=str(error))
                done.append(item)
        return done

    @asynccontextmanager
    async def _locked_orphans(self, names: Collection[str]) -> AsyncIterator[list[_Orphan]]:
        """Yield the named orphans, while blocking other adoptions and deletions on this member.

        Raises:
            NodeError: It cannot currently be confirmed that they are orphaned.
        """
        async with self._node.locks.hold_named("unknown", "adopt or forget"):
            if await self._node.store.barrier() is not None:
                raise NodeError(
                    "Cannot confirm which volumes are orphaned without quorum: try again when a majority of "
                    "the members is online"
                )
            if self._node.locks.is_any_object_held or is_receiving(self._node):
                # A volume that is being renamed has a name with no record yet.
                raise NodeError("Instances or volumes of this member are being changed: try again when that is done")
            chosen = [orphan for orphan in await self._find_all() if orphan.name in names]
            for orphan in chosen:
                _check_not_reserved(self._node.store.view(), orphan)
            yield chosen

    async def _delete(self, orphan: _Orphan, requestor: str) -> None:
        """Delete an orphaned volume, and its symlink unless that points to a same-named instance in another pool."""
        driver = self._storage.driver(orphan.pool)
        await deletions.delete_volume(driver, orphan.volume, Requested(requestor))
        instance = orphan.volume.name.partition("/")[0]
        link = self._node.directory / DIRECTORIES[orphan.volume.kind][0] / instance
        target = driver.path(Volume(orphan.volume.kind, instance))
        if link.is_symlink() and link.readlink() == target and not target.exists():
            link.unlink()
        if not isinstance(driver, RecoverableDriver):  # Such a driver stores a description in the volume itself.
            async with self._storage.mount_lock(orphan.pool):
                await trio.to_thread.run_sync(recovery_files.delete_stale_descriptions, driver.mount_point)

    async def _find_all(self) -> list[_Orphan]:
        return [_Orphan(*orphan) for orphan in await true_orphans(self._node, self._storage.all_orphans)]

    async def _for_each(
        self, volumes: list[_Orphan], work: Callable[[_Orphan, OrphanMetadata], Awaitable[None]]
    ) -> list[OrphanResult]:
        """Recover the metadata of each orphaned volume, call `work` with it, and return the results."""
        stores = (
            await trio.to_thread.run_sync(lambda: list(orphan_metadata.previous_databases(self._node.directory)))
            if volumes
            else []
        )
        host = self._instances.runner.range
        results, metadata = dict[_Orphan, OrphanResult](), dict[_Orphan, OrphanMetadata]()
        descriptions = dict[str, dict[Volume, bytes]]()
        for orphan in volumes:  # Read everything first: adopting an instance leads to a new `backup.yaml`.
            try:
                driver = self._storage.driver(orphan.pool)
                if isinstance(driver, RecoverableDriver) and orphan.pool not in descriptions:
                    custom = [
                        candidate.volume
                        for candidate in volumes
                        if candidate.pool == orphan.pool and candidate.volume.kind in _CUSTOM
                    ]
                    descriptions[orphan.pool] = await driver.descriptions(custom)
                known = descriptions.setdefault(orphan.pool, {})
                async with driver.read_only(orphan.volume) as path:
                    text = await trio.to_thread.run_sync(_read_description, driver, orphan.volume, path, known)
                    known[orphan.volume] = text
                    metadata[orphan] = await trio.to_thread.run_sync(
                        orphan_metadata.recover_metadata, orphan.pool, orphan.volume, path, stores, host, text
                    )
                    if orphan.volume.kind not in _CUSTOM and is_vm_volume(path):
                        metadata[orphan] = replace(metadata.pop(orphan), disk_size=await current_size(path))
            except (NodeError, DriverError) as error:
                results[orphan] = OrphanResult(orphan.name, problem=str(error))
        for orphan, recovered in (await self._with_renamed_pools(metadata)).items():
            try:
                remarks = self._missing_profiles(orphan, recovered) + self._moved_stack(orphan, recovered)
                await work(orphan, recovered)
                results[orphan] = OrphanResult(orphan.name, recovered.source + remarks)
            except (NodeError, DriverError) as error:
                results[orphan] = OrphanResult(orphan.name, problem=str(error))
        return [results[orphan] for orphan in volumes]

    async def _with_renamed_pools(self, metadata: dict[_Orphan, OrphanMetadata]) -> dict[_Orphan, OrphanMetadata]:
        """Add `renamed_pools` to the metadata of orphans. If pools had the same name, an instance means its own."""
        names = sorted({(recovered.former_pool, orphan.pool) for orphan, recovered in metadata.items()})
        pools = [
            await renamed_pools.describe(self._storage.driver(name), former)
            for former, name in names
            if former not in ("", name)
        ]
        result = dict(metadata)
        for orphan, recovered in metadata.items():
            if recovered.former_pool:
                own = [pool for pool in pools if (pool.former, pool.name) == (recovered.former_pool, orphan.pool)]
                others = [pool for pool in pools if pool.former != recovered.former_pool]
                result[orphan] = replace(recovered, renamed_pools=own + others)
        return result

    def _missing_profiles(self, orphan: _Orphan, recovered: OrphanMetadata) -> str:
        """Return a remark that names the profiles which an adopted instance loses, or "" if all exist."""
        view, project = self._node.store.view(), split_qualified(orphan.volume.name)[0]
        names = recovered.record.profiles if isinstance(recovered.record, BackupInstance) else []
        missing = ", ".join(name for name in names if not profile_ids(view, project, [name]))
        return f", without the missing profiles {missing}" if missing else ""

    def _moved_stack(self, orphan: _Orphan, recovered: OrphanMetadata) -> str:
        """Return a remark that says how an adopted instance rejoins its stack on another member, or ""."""
        project, name = split_qualified(orphan.volume.name)
        if orphan.volume.kind is not Kind.CONTAINER or not isinstance(recovered.record, BackupInstance):
            return ""
        spec = importer.spec_from_backup(project, name, recovered.record, "")
        warnings = instance_db.outside_moved_stack(self._node.store.view(), spec, self._node.member)[1]
        return "".join(f". {warning}" for warning in warnings)

    def _write_records(self, tx: Tx, orphan: _Orphan, recovered: OrphanMetadata) -> str:
        """Write the records for an orphaned volume, and return the ID of its instance or custom volume.

        Raises:
            NodeError: The volume cannot be adopted.
        """
        if isinstance(recovered.record, Custom):
            pool_id, pool = tx.get_by_name(POOLS, orphan.pool)
            fresh = msgspec.structs.replace(recovered.record, member=self._node.member)
            _check_project_exists(tx, fresh.project)
            id = volumes_db.reserve(tx, pool_id, pool, fresh)
            volumes_db.mark_created(tx, pool_id, id)
            return id
        if isinstance(recovered.record, VolumeSnapshot):
            return self._write_snapshot(tx, orphan, recovered.project, recovered.volume, recovered.record)
        project, name = split_qualified(orphan.volume.name)
        _check_project_exists(tx, project)
        if recovered.renamed_pools:
            renamed_pools.update_profiles(tx, recovered.renamed_pools)
        saved = _adapt_to_cluster(tx, project, recovered.record, orphan.pool, name, recovered.renamed_pools)
        keys, description = recovered.root_volume.user_keys, recovered.root_volume.description
        keys |= {"size": str(recovered.disk_size)} if recovered.disk_size else {}
        if orphan.volume.kind is Kind.SNAPSHOT:
            id = self._parent_instance_id(tx, orphan)
            snapshot = importer.snapshot_from_backup(tx, project, saved)
            snapshot_db.add(
                tx, id, msgspec.structs.replace(snapshot, volume=keys or None, volume_description=description)
            )
            return id
        _check_name(tx, orphan)
        is_free = recovered.id and not tx.get(INSTANCES, recovered.id) and not tx.get(TRASH, recovered.id)
        # With the ID of a deleted original, diverged data would get whatever is bound to that ID.
        id = recovered.id if is_free and MARKER not in name else str(uuid.uuid4())
        spec = replace(importer.spec_from_backup(project, name, saved, ""), volume=keys, volume_description=description)
        if MARKER in name:
            spec = instance_db.as_copy(spec, own_disks=spec.devices)
        spec = instance_db.outside_moved_stack(tx, spec, self._node.member)[0]
        instance_db.reserve(tx, id, dataclasses.replace(spec, is_adopted=True), self._instances.host, "")
        instance_db.mark_created(tx, id)
        return id

    def _write_snapshot(self, tx: Tx, orphan: _Orphan, project: str, volume: str, snapshot: VolumeSnapshot) -> str:
        id = volumes_db.find(tx, project, {"pool": orphan.pool, "source": volume}, self._node.member)
        if id is None:
            raise NodeError(f"there is no volume {volume} on this pool")
        check_name_available(tx, id, snapshot.name)
        tx.put(VOLUME_SNAPSHOTS, orphan.volume.name, snapshot, id)
        return id

    def _parent_instance_id(self, tx: Tx, orphan: _Orphan) -> str:
        """Return the ID of the instance to which an orphaned snapshot belongs.

        Raises:
            NodeError: This member has no such instance in the snapshot's pool.
        """
        name = orphan.volume.name.partition("/")[0]
        id = find_qualified(tx, name)
        record = tx.get(INSTANCES, id) if id else None
        if id is None or record is None or (record.member, record.pool) != (self._node.member, orphan.pool):
            raise NodeError(f"there is no instance {name} on this pool")
        return id


def _read_description(driver: Driver, volume: Volume, path: Path, known: Mapping[Volume, bytes]) -> bytes:
    """Return what a pool holds about the volume that is mounted at `path`, or b"". This call blocks.

    Args:
        known: The descriptions that the driver stores itself, and those that have been read so far.
    """
    if volume.kind in _CUSTOM:
        subject = volume
        file = recovery_files.metadata_path(driver.mount_point, volume.name)
    else:  # An instance's `backup.yaml` also describes its snapshots.
        subject = Volume(Kind.CONTAINER, volume.name.partition("/")[0])
        file = (path if subject == volume else driver.path(subject)) / BACKUP_YAML
    return known.get(subject) or recovery_files.read(file) or b""


def _custom_metadata(view: View, divergence: Divergence) -> Iterator[tuple[_Orphan, OrphanMetadata]]:
    """Yield the metadata of the custom volumes in diverged data and of their snapshots. The pool's is for old names."""
    snapshots: list[VolumeRef] = []
    for volume in divergence.volumes:
        if volume.kind is Kind.CUSTOM_SNAPSHOT:  # They precede their volume.
            snapshots.append(volume)
            continue
        if saved := divergence.custom.get(volume.id):
            state = divergence.states.get(volume.id)
            config = {key: value for key, value in saved.config.items() if state is None or key not in IDMAP_KEYS}
            record = msgspec.structs.replace(
                saved, name=copies.custom_name(volume, divergence), config=config | (state or {})
            )
            yield _Orphan(volume.pool, copies.stored(volume, divergence)), OrphanMetadata(record, "")
            for snapshot_volume in snapshots:
                # The failover has deleted the records of the snapshots that the replica lacked.
                unnamed = VolumeSnapshot(
                    f"diverged-{snapshot_volume.id[:8]}", config=record.config, created_at=divergence.until
                )
                snapshot = view.get(VOLUME_SNAPSHOTS, snapshot_volume.id, volume.id) or unnamed
                metadata = OrphanMetadata(snapshot, "", volume=record.name, project=record.project)
                yield _Orphan(snapshot_volume.pool, copies.stored(snapshot_volume, divergence)), metadata
        snapshots = []


def _check_not_reserved(view: View, orphan: _Orphan) -> None:
    """Raise NodeError if an apparently orphaned volume may belong to an unfinished rename or move.

    In a shared pool, that operation may be running on another member.
    """
    name, is_custom = orphan.volume.name.partition("/")[0], orphan.volume.kind is Kind.CUSTOM
    if name_reservations.is_reserved(view, name) if is_custom else instance_name_reservations.is_reserved(view, name):
        raise NodeError(
            f"{orphan.name} may belong to an unfinished rename or move. Wait until the member that began the rename "
            "or move has completed it"
        )


def _check_name(tx: Tx, orphan: _Orphan) -> None:
    """Raise NodeError if an existing instance has the same name as an orphaned one."""
    project, name = split_qualified(orphan.volume.name)
    if tx.find(KIND, name, project) is not None:
        member = name_of(tx, instance_db.owner(tx, project, name))
        rename = shell_command("lxd-node rename", name, "NEW")
        delete = shell_command("lxd-node forget", orphan.name)
        raise NodeError(
            f"an instance {name} already exists on member {member}. Either rename that instance ({rename}) and adopt "
            f"this volume, or delete this volume ({delete})"
        )


def _check_project_exists(view: View, project: str) -> None:
    if find_project(view, project) is None:
        command = shell_command("lxc project create", project)
        raise NodeError(f'the volume\'s project does not exist: run "{command}", then adopt this volume')


def _as_separate_instance(view: View, saved: BackupInstance, name: str, expanded: Devices) -> BackupInstance:
    """Keep the data that a failover has left behind from competing with the instance, which runs elsewhere.

    The new instance has no network, and its disks refer to the volumes that were left with it. `db.as_copy` removes the
    rest. Rejected: an overlay of its own, as the copy of a stack gets. The old files may name the live service by its
    public address, which NAT would reach, and a project may not be allowed to have networks.
    """
    _original, marker, time = name.partition("/")[0].rpartition(MARKER)
    if not marker:
        return saved
    devices = dict(saved.devices)
    for key, device in expanded.items():
        if (harmless := identity.isolated_device(device)) != device:
            devices[key] = harmless
        elif attaches_volume(device) and not failover_policy.is_replicated(view, device["pool"]):
            devices[key] = {"type": "none"}  # A volume on shared storage has gone with the instance.
        elif attaches_volume(device):
            devices[key] = device | {"source": renamed_source(device, volume_name(device) + marker + time)}
    config = saved.config | {FAILOVER: "false", "boot.autostart": "false"}
    # A restore test would start a copy of it, and an ephemeral instance would be deleted by its first stop.
    config["backups.test.schedule"] = "@never"
    return msgspec.structs.replace(saved, config=config, devices=devices, ephemeral=False)


def _adapt_to_cluster(
    tx: Tx, project: str, saved: BackupInstance, pool: str, name: str, renamed: Sequence[renamed_pools.RenamedPool]
) -> BackupInstance:
    """Return recovered metadata with only the profiles that exist, and with the root disk on the orphan's pool.

    Disks follow their volumes to the `renamed` pools. If a profile had to keep such a disk, a local one overrides it.
    """
    names = [name for name in saved.profiles if profile_ids(tx, project, [name])]
    existing = [profile for _, profile in find_profiles_for_create(tx, project, names)]
    expanded = apply_profiles(existing, {}, saved.devices)[1]
    changed = renamed_pools.changed_disks(tx, project, expanded, renamed)
    expanded = expanded | changed
    devices = snapshot_db.with_root_pool(saved.devices | changed, expanded, pool)
    return _as_separate_instance(tx, msgspec.structs.replace(saved, profiles=names, devices=devices), name, expanded)
