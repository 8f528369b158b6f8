"""Back up this member's instances, custom volumes and images, and the cluster's configuration."""

import tempfile
from collections.abc import Iterable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from urllib.parse import quote

import msgspec
import structlog
import trio

from lxdnode.drivers.config import format_size
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.restic import disk_segments, sparse_files
from lxdnode.drivers.restic.disk_segments import ParentUnusable
from lxdnode.drivers.restic.repository import Summary
from lxdnode.drivers.storage import block_volume_files
from lxdnode.drivers.storage.base import BACKUP_YAML, STATE, Kind, Volume
from lxdnode.drivers.storage.block_volume_files import FILE
from lxdnode.drivers.storage.snapshot_keys import is_never
from lxdnode.node.cluster_admin.recovery import Recovery
from lxdnode.node.cluster_admin.restore_pools import is_in_state_directory
from lxdnode.node.errors import Invalid, NodeError, error_message, first_exception
from lxdnode.node.images import db as image_db
from lxdnode.node.images.images import Images
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import members, name_of
from lxdnode.node.offsite_backups import catalog, manifest
from lxdnode.node.offsite_backups.capture import Captured, CaptureLost, Capturer, Chain
from lxdnode.node.offsite_backups.coverage import Subject, all_subjects, volume_subject, with_group
from lxdnode.node.offsite_backups.jobs import POSTPONED, PROGRESS, Jobs, Session
from lxdnode.node.offsite_backups.manifest import (
    DATABASE_TREE,
    FILES_PART,
    MANIFEST_PART,
    PARTIAL_PART,
    ListedBackup,
    Manifest,
    SavedCluster,
    SavedImage,
    SavedObject,
    SavedPool,
)
from lxdnode.node.operations import turns
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible, point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects.limits import disk_limit_key
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.offsite_backups import Backup, InstanceRef, Outcome, Series, VolumeRef, listings, stored_id
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.transfer import scratch_volume
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_ARGUMENT_BYTES = 1 << 20
"""The room on restic's command line for the names of sparse files."""


class Backups:
    """Backs up the instances, volumes, images and configuration that this member is responsible for."""

    def __init__(self, node: Node, jobs: Jobs, capturer: Capturer, images: Images, recovery: Recovery) -> None:
        self._node = node
        self._jobs = jobs
        self._capturer = capturer
        self._images = images
        self._recovery = recovery

    async def run(self, subject: Subject, targets: Iterable[str], operation: Operation) -> None:
        """Back up an object, with the instances that are saved together with it, to the targets with these IDs.

        The caller must hold one of the member's backup slots (`Jobs.turn`). The operation's metadata gets the IDs of
        the new backups as `backups`, and the names of the other instances in them as `group`.

        Raises:
            NodeError: The backup to a target has failed, which is recorded. The other targets have been tried.
        """
        errors = []
        for target in targets:
            view = self._node.store.view()
            subject = with_group(view, subject)  # It may have changed during the wait.
            series = [included.series(view, target) for included in subject.together]
            for subject_series in series:
                catalog.check_room(view, subject_series)
            failed = partial(_record_failure, series=series)
            try:
                async with catalog.recording(self._node, failed, "record failed backup"):
                    back_up = partial(self._back_up_or_repeat, subject, series[0], operation)
                    id = await turns.restartable(back_up, partial(operation.progress(PROGRESS), POSTPONED))
            except OperationCancelled:
                raise
            except Exception as error:
                errors.append(first_exception(error))
            else:
                metadata = operation.metadata or {}
                ids = [*metadata.get("backups", ()), id]
                others = sorted(included.name for included in subject.together if included.id != subject.id)
                operation.update(metadata={**metadata, "backups": ids, "group": others, PROGRESS: "Done"})
        if len(errors) > 1:
            raise NodeError(". ".join(map(error_message, errors)))
        if errors:
            raise errors[0]

    async def _back_up_or_repeat(self, subject: Subject, series: Series, operation: Operation) -> str:
        """Make a backup. If a virtual machine's disks turn out to be in doubt, make another from all their data."""
        try:
            return await self._back_up(subject, series, operation, is_incremental=True)
        except (CaptureLost, ParentUnusable) as error:
            logger.info("repeating a backup with all data of its disks", subject=subject.label, reason=str(error))
        return await self._back_up(subject, series, operation, is_incremental=False)

    async def _back_up(self, subject: Subject, series: Series, operation: Operation, *, is_incremental: bool) -> str:
        async with self._jobs.session(series.target, "backup", operation, series.key) as session:
            previous = catalog.newest(self._node.store.view(), series) if is_incremental else None
            chain = Chain(series.target, session.id, stored_id(previous.id) if previous else "")
            allocate = partial(
                self._node.store.transact,
                partial(catalog.next_sequence, target=series.target, highest=await catalog.highest_sequence(session)),
                requestor=operation.author,
                request=f"number the backup of {subject.label}",
            )
            async with AsyncExitStack() as stack:
                session.progress("Capturing")
                # A recovery takes what has a lower number than the configuration, and is not in it, for deleted.
                early = await allocate() if subject.kind == "configuration" else 0
                captured = await self._capture(stack, subject, chain)
                captured.manifest.sequence = early or await allocate()
                with interruptible():
                    summaries = await self._upload(session, subject, captured, chain)
            first = captured.manifest.instance
            group_instances = captured.manifest.instances if subject.group else ()
            backup = Backup(
                id=session.id,
                sequence=captured.manifest.sequence,
                created_at=captured.at,
                location=name_of(self._node.store.view(), self._node.member),
                size=sum(summary.total_bytes_processed for summary in summaries.values()),
                added=sum(summary.data_added for summary in summaries.values()),
                volumes=[
                    VolumeRef(id=volume.id, project=volume.record.project, pool=volume.pool, name=volume.record.name)
                    for volume in captured.manifest.volumes
                ],
                was_running=bool(first and first.was_running),
                group=[
                    InstanceRef(
                        id=instance.id, name=instance.own.name, was_running=instance.was_running, stack=instance.stack
                    )
                    for instance in group_instances
                ],
                stack=first.stack if first else "",
            )
            point_of_no_return()
            listed = msgspec.structs.replace(series, backup=Outcome(), test=Outcome())
            await self._complete(
                session, subject, captured.manifest, ListedBackup(self._jobs.cluster, listed, backup, [*summaries])
            )
            await self._node.store.transact_until_committed(
                partial(catalog.add, series=series, backup=backup),
                requestor=operation.author,
                request=f"back up {subject.label}",
            )
            return next(listed.id for own, listed in listings(series, backup) if own.subject == subject.id)

    async def _capture(self, stack: AsyncExitStack, subject: Subject, chain: Chain) -> Captured:
        if subject.kind == "configuration":
            return await self._capture_configuration(stack)
        if subject.kind != "image":
            return await self._capturer.capture(stack, subject, chain)
        with interruptible():
            files = await self._images.ensure_local(subject.id)
        view = self._node.store.view()
        aliases = [(alias.name, alias.description) for alias in image_db.aliases(view, subject.project, subject.id)]
        saved = SavedImage(subject.id, image_db.find(view, subject.project, subject.id)[1], aliases)
        trees = {"metadata": files.image} | ({"rootfs": files.rootfs} if files.rootfs else {})
        return Captured(Manifest(image=saved), trees)

    async def _capture_configuration(self, stack: AsyncExitStack) -> Captured:
        node = self._node
        await node.store.confirm()
        captured = Captured(Manifest())
        frames = await self._recovery.back_up()
        view = node.store.view()
        file = stack.enter_context(tempfile.NamedTemporaryFile(buffering=0))  # noqa: SIM115 - the stack closes it
        async with await trio.open_file(file.name, "wb") as output:
            for frame in frames:
                await output.write(frame)
        subjects = [
            subject
            async for subject in Sliced(all_subjects(view, node))
            if subject and subject.kind in ("instance", "image")
        ]
        objects = [SavedObject(subject.kind, subject.id, subject.project, subject.name) for subject in subjects]
        used = {(instance.project, instance.pool) async for _id, instance in Sliced(view.all(INSTANCES))}
        pools = []
        for id, pool in view.all(POOLS):
            async for volume_id, volume in Sliced(volumes_db.all_volumes(view, id)):
                if volume.kind == "custom" and not volume.reserved_by:
                    excluded = volume if is_never(volume_subject(view, volume_id, pool.name, volume).schedule) else None
                    location = name_of(view, volume.member)
                    used.add((volume.project, pool.name))
                    objects.append(
                        SavedObject("volume", volume_id, volume.project, volume.name, pool.name, location, excluded)
                    )
            sources = sorted({part.config.get("source", "") for part in pool.parts.values()} - {""})
            limited = [project for project, name in used if name == pool.name and disk_limit_key(view, project, name)]
            pools.append(SavedPool(pool.name, pool.driver, sources, is_in_state_directory(pool), sorted(limited)))
        captured.manifest.cluster = SavedCluster([member.name for member in members(view)], pools, objects)
        captured.trees[DATABASE_TREE] = Path(file.name)
        return captured

    async def _upload(self, session: Session, subject: Subject, captured: Captured, chain: Chain) -> dict[str, Summary]:
        """Save the trees, and return the summaries by part."""
        repository = session.repository
        host = _host(subject)
        sparse = {}
        if subject.kind in ("instance", "volume"):
            for tree, path in captured.trees.items():
                names = await sparse_files.find(path, _ARGUMENT_BYTES // len(captured.trees))
                names = [name for name in names if name != FILE or tree not in captured.disks]
                if names:
                    sparse[tree] = names
        captured.manifest.sparse = {tree: manifest.encode_names(names) for tree, names in sparse.items()}
        excluded = [f"/{tree}/{name}" for tree, names in sparse.items() for name in names]
        excluded += [
            f"/{instance.tree}/{name}" for instance in captured.manifest.instances for name in (STATE, BACKUP_YAML)
        ]
        excluded += [f"/{tree}/{FILE}" for tree in captured.disks]
        captured.manifest.disks = {tree: disk.size for tree, disk in captured.disks.items()}
        show = partial(_show_progress, session)
        files = partial(repository.back_up, captured.trees, host, self._tags(session, FILES_PART), excluded, show)
        summaries = {FILES_PART: await self._jobs.unlocking(session, files)}
        for tree, names in sparse.items():
            session.progress("Sparse files")
            part = manifest.sparse_part(tree)
            tags = self._tags(session, part)
            summaries[part] = await sparse_files.back_up(repository, captured.trees[tree], names, host, tags)
        for tree in captured.disks:
            summaries[manifest.disk_part(tree)] = await self._upload_disk(session, subject, captured, tree, chain)
        return summaries

    async def _upload_disk(
        self, session: Session, subject: Subject, captured: Captured, tree: str, chain: Chain
    ) -> Summary:
        disk = captured.disks[tree]
        volume = captured.trees[tree]
        part = manifest.disk_part(tree)
        parent = None
        if disk.changed is not None:
            parent = await disk_segments.read_parent(session.repository, manifest.tags(chain.previous, part))
        data = await block_volume_files.data_extents(volume, disk_segments.segment_size(disk.size))
        planned = await compute(disk_segments.plan, disk.size, data, int(captured.at), parent, disk.changed or ())
        logger.info("backing up a disk", subject=subject.label, tree=tree, size=disk.size, read=planned.bytes_to_read)
        like = Volume(Kind.IMAGE, "", {"size": str(planned.stage_size)})
        async with scratch_volume(disk.driver, like) as scratch, disk.driver.mounted(scratch) as top:
            stage = top / disk_segments.TREE  # The top may have lost+found.
            await trio.Path(stage).mkdir(mode=0o700)
            return await disk_segments.back_up(
                session.repository,
                volume,
                planned,
                stage=stage,
                host=_host(subject),
                tags=self._tags(session, part),
                partial_tags=self._tags(session, PARTIAL_PART),
                progress=partial(_show_progress, session),
            )

    async def _complete(self, session: Session, subject: Subject, saved: Manifest, entry: ListedBackup) -> None:
        """Save the manifest, which makes the backup count."""
        if len(tag := manifest.entry_tag(entry)) > 100_000:
            raise Invalid(
                f"Cannot back up {subject.label}: it has too many volumes, or shares its volumes with too many "
                "instances. Detach some of the volumes"
            )
        with tempfile.TemporaryFile() as file:  # Unlike a pipe, it stays complete if the daemon dies.
            file.write(msgspec.json.encode(saved))
            file.seek(0)
            tags = [*self._tags(session, MANIFEST_PART), tag]
            await session.repository.back_up_stream(file.fileno(), manifest.FILE, _host(subject), tags)

    def _tags(self, session: Session, part: str) -> list[str]:
        return [*manifest.tags(session.id, part), f"cluster={self._jobs.cluster}"]


def _show_progress(session: Session, done: int, total: int) -> None:
    session.progress(f"{min(100 * done // (total or 1), 100)}% of {format_size(total)}")


def _host(subject: Subject) -> str:
    """Return the name under which restic lists a subject's snapshots. It does not depend on the member."""
    if subject.kind == "configuration":
        return subject.kind
    name = subject.group.get(subject.first, subject.name)
    return "/".join(quote(part, safe="") for part in (subject.kind, subject.project, subject.pool, name) if part)


def _record_failure(tx: Tx, series: Iterable[Series], error: BaseException | None) -> None:
    if error:  # A success is recorded together with its backup.
        for subject_series in series:
            catalog.record_outcome(tx, subject_series, "backup", error)
