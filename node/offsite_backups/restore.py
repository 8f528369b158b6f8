"""Restore instances, custom volumes and images from off-site backups, on this member.

A restore is a crash-safe operation of several steps (a saga), and holds the locks of its instances and volumes
throughout. It first creates the objects that are new, and downloads the files of existing objects into temporary
volumes. A single write to a local file then commits the restore. Before that write, a failure or a crash deletes
everything that was created. After it, the downloaded files replace the present files.

The restore of a whole stack also stops and starts its instances, as steps of the same saga. So after a failure or a
crash, either the old stack runs again or the restored one does, and never a mixture of the two.

The configuration in a backup is trusted, because only someone with the repository's key can write a backup. The
configuration is still subject to the limits and restrictions of the project that receives it. The files are unpacked in
the sandbox.
"""

import os
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import format_size, is_true, parse_size, without_empty
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound, Unavailable, error_message
from lxdnode.node.images import db as image_db
from lxdnode.node.images.images import Images, UploadOptions
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import groups
from lxdnode.node.instances.addresses import ports
from lxdnode.node.instances.config import identity, volatile
from lxdnode.node.instances.db import InstanceSpec
from lxdnode.node.instances.lifecycle.autostart import shutdown_timeout
from lxdnode.node.instances.volumes.source import FilesSource
from lxdnode.node.instances.volumes.volume_layout import root_quota, root_volume
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.sagas import Abandoned, Objects, Progress, Saga
from lxdnode.node.networks.external.moves import wait_until_applied
from lxdnode.node.networks.manager import Networks
from lxdnode.node.offsite_backups import manifest, stack_networks
from lxdnode.node.offsite_backups.manifest import FILES_PART, SavedBackup, SavedInstance
from lxdnode.node.offsite_backups.restore_plan import (
    Plan,
    PlannedInstance,
    PlannedVolume,
    Planner,
    RestoreChange,
    RestoreOptions,
    check_expected,
    location_of,
    with_stack_warning,
)
from lxdnode.node.offsite_backups.stack_networks import NetworkPlan, NetworkRestores
from lxdnode.node.operations import cancellation
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import INSTANCES, STATUS, STOPPED, Expanded, expand
from lxdnode.node.records.projects import IMAGES_FEATURE, effective_project
from lxdnode.node.records.storage import POOLS, VolumeSnapshot, to_driver_snapshot, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, disks, volumes_db
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.import_checks import validate_volume
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import Receiver, keep_disk_attribute, size_of
from lxdnode.node.storage.volume_copies import CopyTarget, VolumeContent
from lxdnode.node.storage.volume_snapshots import RestoreIntent
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)
DISK_IDMAP = "volatile.last_state.idmap"
_PROTECTION = "security.protection.delete"
_SNAPSHOT_LIFETIME = 7 * 86400


class _Root(msgspec.Struct, frozen=True):
    """An instance in a restore. The attributes are described in `_Intent`."""

    instance: str
    settings: dict[str, Any] | None = None
    old_mark: str = ""
    root_stage: str = ""


class _StackSteps(msgspec.Struct, frozen=True, kw_only=True):
    """What the restore of a whole stack does besides replacing data. All instances are given by ID.

    Attributes:
        stopped: The instances that exist, which are stopped first.
        resumed: Those of them that were running, which a rollback starts again.
        started: The instances to start once the restore is complete.
        addresses: The saved IP addresses on the stack's own overlays, by instance and device.
        exit_statuses: The saved exit status of each replaced instance, or "". It tells whether a job has completed.
    """

    stopped: list[str] = []
    resumed: list[str] = []
    started: list[str] = []
    addresses: dict[str, dict[str, list[str]]] = {}
    exit_statuses: dict[str, str] = {}


class _Intent(msgspec.Struct, frozen=True, kw_only=True):
    """Intent record for a restore.

    Attributes:
        phase: `staging` is rolled back, and the others are completed. With `committing`, each instance and volume
            have an intent record of their own, or are done. With `starting`, all are done.
        instance: ID of the first instance, or "".
        settings: The arguments of `instance_db.update` for an instance that is replaced, or None for a new one.
        old_mark: The value that `volatile.unfinished_restore` had.
        created: IDs of the new volumes.
        stages: The pending snapshot that receives the files of each overwritten volume, by their IDs.
        root_stage: Likewise for an instance that is replaced.
        snapshot: Name of the snapshots of what is overwritten, or "".
        others: The further instances of a group.
    """

    phase: Literal["staging", "decided", "committing", "starting"] = "staging"
    backup: str
    requestor: str
    instance: str
    settings: dict[str, Any] | None
    old_mark: str
    created: list[str]
    stages: dict[str, str]
    root_stage: str
    snapshot: str
    others: list[_Root] = []
    networks: NetworkPlan = NetworkPlan()
    stack: _StackSteps = _StackSteps()

    @property
    def roots(self) -> list[_Root]:
        first = _Root(self.instance, self.settings, self.old_mark, self.root_stage)
        return [first, *self.others] if self.instance else []

    @property
    def replaced(self) -> list[_Root]:
        return [root for root in self.roots if root.settings is not None]


_INTENTS = StateKind("backup-restores", _Intent)


@dataclass(frozen=True)
class _Tree:
    """A tree of a backup, as the source of a new or refreshed volume."""

    backup: SavedBackup
    name: str
    disk_idmap: str = "[]"
    type: str = CONTAINER
    is_incremental = False

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        await stage.update(self._fill)

    async def _fill(self, destination: Destination) -> None:
        path = destination.volume / destination.directory
        await trio.Path(path).mkdir(exist_ok=True)
        await sandbox.run("find", "/tree", "-xdev", "-mindepth", "1", "-delete", writes={"/tree": path})
        await self.backup.restore_tree(self.name, path)

    async def validate(self, path: Path, snapshot: str) -> None:
        """Validate an instance's volume, whose top directory belongs to the host."""
        await trio.to_thread.run_sync(os.chown, path, 0, 0)
        await trio.Path(path).chmod(0o711)
        await validate_volume(path, None, self.type)


def announce(changes: Sequence[RestoreChange], options: RestoreOptions, operation: Operation) -> bool:
    """Publish a restore's plan as the operation's `plan`, and return whether the plan is to be carried out.

    Raises the same errors as `check_expected`.
    """
    changes = with_stack_warning(changes, options)
    check_expected(options, changes)
    operation.update(metadata={**(operation.metadata or {}), "plan": msgspec.to_builtins(changes)})
    return not options.dry_run


class Restores:
    """Restores backups. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(
        self, node: Node, storage: Storage, networks: Networks, instances: InstanceManager, images: Images
    ) -> None:
        self._node = node
        self._networks = NetworkRestores(node, networks)
        self._storage = storage
        self._volume_snapshots = storage.volumes.snapshots
        self._instances = instances
        self._images = images
        self._saga = node.sagas.register(Saga(_INTENTS, self._conclude, _objects, self._hand_to_objects))

    async def restore(self, backup: SavedBackup, options: RestoreOptions, operation: Operation) -> None:
        """Restore instances with their volumes, a volume or an image. Nothing changes until all data has arrived.

        The operation's metadata gets the name of the snapshots that have what was overwritten as `snapshot`.
        """
        if backup.manifest.image:
            await self._restore_image(backup, options, operation)
            return
        async with AsyncExitStack() as held:
            plan = self.plan(backup, options)
            await self._check(backup, plan, options)  # A refusal need not wait for the locks.
            if not options.dry_run:
                await self._lock(held, plan, backup, options)
            networks = await self._networks.check_addresses(plan.networks, is_permitted=options.may_edit_networks)
            plan = replace(plan, networks=networks)
            location = location_of(self._node.store.view(), self._node.member)
            if not announce(plan.changes(location, not options.no_snapshot), options, operation):
                return
            intent = self._intent(backup, plan, operation, keeps_snapshot=not options.no_snapshot)
            async with self._node.sagas.run(self._saga, intent) as progress:
                await self._stop_stack(plan, intent)
                await self._networks.create(intent.networks, intent.requestor)
                await self._stage(backup, plan, intent, operation)
                cancellation.point_of_no_return()
                await self._mark(intent, {root.instance: intent.backup for root in intent.roots})
                await progress.save(msgspec.structs.replace(intent, phase="decided"))
        if intent.stack.started:
            for saved in plan.networks.addresses:
                with suppress(NodeError):  # The status of the address has the cause.
                    await wait_until_applied(self._node, saved.record.listen_address)
        operation.update(metadata={**(operation.metadata or {}), "snapshot": intent.snapshot})

    @asynccontextmanager
    async def temporary(self, backup: SavedBackup, plan: Plan, operation: Operation) -> AsyncIterator[None]:
        """Restore a backup as a new instance with new volumes, all of which are deleted when the block ends."""
        intent = self._intent(backup, plan, operation, keeps_snapshot=False)
        async with self._node.sagas.run(self._saga, intent):
            await self._stage(backup, plan, intent, operation)
            yield

    def plan(self, backup: SavedBackup, options: RestoreOptions) -> Plan:
        """Return what a restore on this member would do now."""
        return Planner(self._node.store.view(), self._node.member, backup.manifest, options).plan()

    async def _lock(self, held: AsyncExitStack, plan: Plan, backup: SavedBackup, options: RestoreOptions) -> None:
        """Lock what a plan writes, and check that the plan still holds after the wait."""
        instances = [*(planned.id for planned in plan.instances), *(newcomer.id for newcomer in plan.newcomers)]
        if plan.is_stack:  # In a shared pool, another member may hold the volume of a stopped service.
            overwritten = {
                volume.id: {"type": "disk", "pool": volume.pool, "source": f"custom/{volume.record.name}"}
                for volume in plan.with_fate("overwrite")
            }
            await self._storage.shared.acquire_custom_volumes(options.project, overwritten)
        volumes = [volume.id for volume in plan.with_fate("create", "create-empty", "overwrite")]
        with interruptible():
            await held.enter_async_context(self._node.locks.hold_together(instances, volumes, Action.RESTORE))
        now = self.plan(backup, options)
        if (_overwritten(now), now.changes("", False)) != (_overwritten(plan), plan.changes("", False)):
            raise NodeError(
                "The instance or its volumes have changed while the restore was waiting. Run the restore again"
            )
        await self._check(backup, plan, options)

    async def _check(self, backup: SavedBackup, plan: Plan, options: RestoreOptions) -> None:
        """Raise the errors that the present state and the limits of the project would cause."""
        node = self._node
        host = self._instances.lifecycle.host
        runner = self._instances.runner
        stopped = set(plan.stopped)
        for id in plan.replaced:
            if id not in stopped:
                self._instances.refreshes.check_stopped(id, "replace")
        for volume in plan.with_fate("overwrite"):
            running = {user.id for user in disks.users(node.store.view(), volume.id) if runner.live(user.id)}
            if not (stopped and running <= stopped):
                runner.check_volume_not_in_use(volume.id)
            present = volumes_db.locate(node.store.view(), volume.id)[1]
            volumes_db.check_not_reserved(present)
            if present.content_type != volume.record.content_type:
                raise Invalid(
                    f'Cannot replace volume "{present.name}": the volume in the backup has another content type. Use '
                    "--name to restore under a new name"
                )
        if any(_overwritten(plan)) and not options.no_snapshot:
            with _keeping_snapshots():
                owners = {volume.record.project for volume in plan.with_fate("overwrite")}
                for project in owners | ({options.project} if plan.replaced else set()):
                    restrictions.check_action(node.store.view(), project, restrictions.SNAPSHOTS)

        steps = self._stack_steps(backup, plan)

        def rehearse(tx: Tx) -> None:
            stack_networks.rehearse(tx, plan.networks, node.member)
            for volume in plan.with_fate("create", "create-empty"):
                pool_id, pool = tx.get_by_name(POOLS, volume.pool)
                record = msgspec.structs.replace(volume.record, member=node.member)
                volumes_db.mark_created(tx, pool_id, volumes_db.reserve(tx, pool_id, pool, record, volume.id))
            for planned in plan.instances:
                if planned.is_replaced:
                    instance_db.update(tx, planned.id, host, **_change(_settings(planned.spec), expand(tx, planned.id)))
                else:
                    _check_no_original(tx.peek, planned.spec)
                    instance_db.reserve(tx, planned.id, planned.spec, host, "")
            _rehearse_addresses(tx, steps)

        if plan.networks.renumbered:  # The instances still have their present configuration at that step.
            await node.store.dry_run_pure(partial(stack_networks.rehearse, planned=plan.networks, member=node.member))
        await node.store.dry_run_pure(rehearse)

    def _intent(self, backup: SavedBackup, plan: Plan, operation: Operation, *, keeps_snapshot: bool) -> _Intent:
        snapshot = f"before-restore-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"[:-3]
        view = self._node.store.view()
        roots = [
            _Root(
                planned.id,
                _settings(planned.spec) if planned.is_replaced else None,
                _mark_of(view, planned.id),
                str(uuid.uuid4()),
            )
            for planned in plan.instances
        ]
        first = roots[0] if roots else _Root("")
        return _Intent(
            backup=backup.id,
            requestor=operation.author,
            instance=first.instance,
            settings=first.settings,
            old_mark=first.old_mark,
            created=[volume.id for volume in plan.with_fate("create", "create-empty")],
            stages={volume.id: str(uuid.uuid4()) for volume in plan.with_fate("overwrite")},
            root_stage=first.root_stage,
            others=roots[1:],
            snapshot=snapshot if keeps_snapshot and any(_overwritten(plan)) else "",
            networks=plan.networks,
            stack=self._stack_steps(backup, plan),
        )

    def _stack_steps(self, backup: SavedBackup, plan: Plan) -> _StackSteps:
        if not plan.is_stack:
            return _StackSteps()
        own = {network.name for network in backup.manifest.networks}
        return _StackSteps(
            stopped=plan.stopped,
            resumed=list(filter(self._instances.boot.runs_or_will_run, plan.stopped)),
            started=[instance.id for instance in plan.instances if instance.starts],
            addresses={
                instance.id: {
                    device: addresses
                    for device, addresses in instance.saved.own.overlay_addresses.items()
                    if instance.saved.expanded_devices[device].get("network") in own
                }
                for instance in plan.instances
            },
            exit_statuses={
                instance.id: instance.saved.own.config.get(volatile.EXIT_STATUS, "")
                for instance in plan.instances
                if instance.is_replaced
            },
        )

    # The steps that can be rolled back

    async def _stop_stack(self, plan: Plan, intent: _Intent) -> None:
        """Stop the instances of a stack in their order. They stay due to run, in case they fail over meanwhile."""
        view = self._node.store.view()
        for instance in groups.in_order((expand(view, id) for id in intent.stack.stopped), groups.STOP_PRIORITY):
            with cancellation.step():
                if live := self._instances.runner.live(instance.id):
                    await self._instances.lifecycle.stop_temporarily(instance.id, live, shutdown_timeout(instance))
        if plan.is_stack:
            for volume in plan.with_fate("overwrite"):
                self._instances.runner.check_volume_not_in_use(volume.id)

    async def _stage(self, backup: SavedBackup, plan: Plan, intent: _Intent, operation: Operation) -> None:
        if intent.snapshot:
            await self._take_snapshots(intent)
        for volume in plan.with_fate("create", "create-empty", "overwrite"):
            with cancellation.step():
                await self._stage_volume(backup, volume, intent)
        for instance, root in zip(plan.instances, intent.roots, strict=True):
            with cancellation.step():
                await self._stage_instance(backup, instance, root.root_stage, intent, operation)

    async def _stage_instance(
        self, backup: SavedBackup, planned: PlannedInstance, stage: str, intent: _Intent, operation: Operation
    ) -> None:
        spec = planned.spec
        tree = _Tree(backup, planned.saved.tree, spec.config.get(DISK_IDMAP, "[]"), spec.type)
        if planned.is_replaced:
            trigger = spec.config.get("volatile.apply_template", "")  # Only what the saved files still lack.
            files = await self._instances.refreshes.stage(planned.id, stage, tree, intent.requestor, trigger)
            present = expand(self._node.store.view(), planned.id)
            driver = self._storage.driver(present.record.pool)
            sizes = (root_quota(present), _root_size(planned.saved) if spec.type == CONTAINER else 0)
            await _check_room(intent, driver, files, root_volume(present.record), min(filter(None, sizes), default=0))
            return
        if not spec.is_temporary:
            spec = replace(spec, config={**spec.config, volatile.UNFINISHED_RESTORE: backup.id})
        origin = FilesSource(files=tree, validate=tree.validate, disk_size=_disk_size(planned.saved))
        await self._instances.lifecycle.create(planned.id, spec, origin, operation.id, intent.requestor)

    async def _take_snapshots(self, intent: _Intent) -> None:
        expiry = time.time() + _SNAPSHOT_LIFETIME
        with _keeping_snapshots():
            for root in intent.replaced:
                with cancellation.step():
                    await self._instances.snapshots.create(
                        root.instance, intent.snapshot, False, intent.requestor, expiry
                    )
            for id in intent.stages:
                await self._volume_snapshots.create(id, intent.snapshot, expiry, intent.requestor)

    async def _stage_volume(self, backup: SavedBackup, planned: PlannedVolume, intent: _Intent) -> None:
        copies = self._storage.copies
        target = CopyTarget(planned.pool, planned.record, intent.requestor, id=planned.id)
        is_limited = copies.needs_transfer_quota(target)

        async def fill(driver: Driver, _snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            receiver = Receiver(
                driver, _Tree(backup, planned.saved.tree), sizes={"": size_of(volume)} if is_limited else {}
            )
            async with Rollback() as undo:
                undo.add(f"delete {volume}", deletions.delete_volume, driver, volume, Scratch())
                with interruptible():
                    await receiver.receive({"": volume})

        if planned.fate == "create-empty":
            await self._storage.volumes.create(planned.pool, planned.record, intent.requestor, planned.id)
        elif planned.fate == "create":
            await copies.create(target, VolumeContent((), fill))
        else:
            stage = intent.stages[planned.id]
            async with self._volume_snapshots.locked(planned.id, Action.RESTORE, consistent=False) as (driver, volume):
                pending = VolumeSnapshot(name="", config=planned.record.config)
                await self._volume_snapshots.reserve(planned.id, {stage: pending}, intent.requestor)
                files = to_driver_snapshot(stage, volume.config, volume.content_type)
                await fill(driver, {}, files)
                check_idle = self._instances.runner.check_volume_not_in_use
                await self._volume_snapshots.check_restore(planned.id, RestoreIntent(stage), check_idle)
                present = to_driver_volume(volume)
                if volume.content_type == "block":
                    with interruptible():
                        await keep_disk_attribute(driver, present, files)
                size = 0 if volume.is_block else size_of(present)
                if size and await driver.exceeds(files, size):
                    raise Invalid(
                        f'The saved files do not fit into volume "{volume.name}", whose size is now '
                        f"{format_size(size)}. Increase the volume's size first"
                    )
                await _check_room(intent, driver, files, present, size)

    async def _mark(self, intent: _Intent, marks: Mapping[str, str]) -> None:
        """Keep instances from starting on data from different times. `marks` has a backup's ID or "" for each ID."""
        view = self._node.store.view()
        if changed := {id: backup for id, backup in marks.items() if _mark_of(view, id) != backup}:
            change = partial(_set_marks, marks=changed)
            await self._node.store.transact(change, requestor=intent.requestor, request=f"restore {intent.backup}")

    # The conclusion

    async def _conclude(self, progress: Progress[_Intent]) -> None:
        with cancellation.shielded():
            await self._hand_to_objects(progress)
            await self._node.store.confirm()
            intent = progress.intent
            if intent.phase == "staging":
                await self._roll_back(intent)
                await self._start_in_order(intent.stack.resumed, self._instances.runner.start)  # It records failures.
                return
            if intent.phase == "committing":
                try:
                    await self._complete(intent)
                except Abandoned as error:
                    await self._report_outage(intent, error_message(error))
                    raise
                await progress.save(msgspec.structs.replace(intent, phase="starting"))
            problems = await self._networks.add_addresses(intent.networks, intent.requestor)
            problems += await self._start_in_order(intent.stack.started, self._instances.lifecycle.start)
            if problems:
                raise Abandoned(". ".join(["All data has been restored", *problems]))

    async def _report_outage(self, intent: _Intent, reason: str) -> None:
        """Record a failure for the instances that an unfinished restore keeps from running, for the status to show."""
        for id in sorted({*intent.stack.resumed, *intent.stack.started}):
            if self._is_here(id) and not self._instances.runner.live(id):
                await self._instances.reports.report_failure(id, self._instances.lifecycle.restarts.failure(id, reason))

    async def _start_in_order(self, ids: Collection[str], start: Callable[[str], Awaitable[object]]) -> list[str]:
        """Call `start` for those of some instances that are here and stopped. Return a sentence for each failure."""
        lifecycle = self._instances.lifecycle
        problems = []

        async def start_if_stopped(id: str) -> bool:
            if lifecycle.runner.live(id):
                return False
            name = self._instances.reports.name(id)
            try:
                async with lifecycle.restarts.due_start(id, "it did not start after the restore of its stack"):
                    await start(id)
            except (NodeError, DriverError, OSError) as error:
                problems.append(f'"{name}" did not start: {error_message(error).rstrip(".")}')
            return True

        view = self._node.store.view()
        await groups.start_in_order([expand(view, id) for id in ids if self._is_here(id)], start_if_stopped)
        return problems

    async def _hand_to_objects(self, progress: Progress[_Intent]) -> None:
        """Write the intent records with which each object of a decided restore gets its staged files."""
        intent = progress.intent
        if intent.phase == "decided":
            for id, stage in intent.stages.items():
                await self._volume_snapshots.decide_restore(
                    id, RestoreIntent(stage, must_finish=True, requestor=intent.requestor)
                )
            for root in intent.replaced:
                await self._instances.refreshes.decide(root.instance)
            await progress.save(msgspec.structs.replace(intent, phase="committing"))

    async def _complete(self, intent: _Intent) -> None:
        for root in intent.replaced:
            if self._is_here(root.instance):
                await self._finish_root(intent, root)
        for id in self._local_volumes(intent.stages):
            await self._volume_snapshots.clean_up(id)
        view = self._node.store.view()
        # Any other has failed over or is deleted, or its user has accepted it as it is.
        marked = [
            root
            for root in intent.roots
            if self._is_here(root.instance) and _mark_of(view, root.instance) == intent.backup
        ]
        try:
            await self._networks.renumber(intent.networks, intent.requestor)
            for root in marked:
                if root.settings is not None:
                    change = partial(_change, root.settings)
                    await self._instances.lifecycle.update(root.instance, intent.requestor, lambda _old: None, change)
            await self._reset_stack(intent)
        except Unavailable:
            raise
        except (NodeError, DriverError) as error:
            raise Abandoned(_unfinished_error(intent, error_message(error))) from error
        await self._mark(intent, {root.instance: "" for root in marked})

    async def _reset_stack(self, intent: _Intent) -> None:
        """Give the stopped instances of a stack their saved addresses, exit statuses and power states."""
        steps = intent.stack
        idle = [id for id in {*steps.addresses, *steps.stopped} if self._is_here(id)]
        idle = sorted(id for id in idle if not self._instances.runner.live(id))
        for id in (id for id in idle if id in steps.stopped or id in steps.started):
            self._instances.lifecycle.restarts.cancel(id)
            # All are due to run before the first starts, so that a failover in between starts the whole stack.
            await self._instances.reports.report(id, STOPPED, power="RUNNING" if id in steps.started else "")

        def reset(tx: Tx) -> None:
            addresses = {id: steps.addresses[id] for id in idle if id in steps.addresses}
            ports.give_back(tx, addresses, [id for id in idle if id not in addresses])
            for id in (id for id in idle if id in steps.exit_statuses):
                instance_db.transition(tx, id, STOPPED, last_state__exit_status=steps.exit_statuses[id] or None)

        if idle:
            await self._node.store.transact(reset, requestor=intent.requestor, request=f"restore {intent.backup}")

    async def _finish_root(self, intent: _Intent, root: _Root) -> None:
        """Give an instance its staged files. Crash recovery may have done that already, or have failed at it."""
        cause = "its files could not be replaced. The daemon's log has the cause"
        try:
            await self._instances.refreshes.finish(root.instance, intent.requestor)
        except Unavailable:
            raise
        except (NodeError, DriverError, OSError) as error:
            cause = error_message(error)
            logger.warning("failed to finish replacing the files of an instance", id=root.instance, error=cause)
        if expand(self._node.store.view(), root.instance).status.last_stage != root.root_stage:
            raise Abandoned(_unfinished_error(intent, cause))

    async def _roll_back(self, intent: _Intent) -> None:
        for root in intent.roots:
            if self._is_here(root.instance) and root.settings is None:
                await self._delete_instance(intent, root.instance)
            elif self._is_here(root.instance):
                await self._instances.refreshes.finish(root.instance, intent.requestor)
                await self._mark(intent, {root.instance: root.old_mark})
                if intent.snapshot:
                    with suppress(NotFound):
                        await self._instances.snapshots.delete(
                            root.instance, intent.snapshot, intent.requestor, Scratch()
                        )
        for id in self._local_volumes(intent.stages):
            await self._volume_snapshots.delete_incomplete(id)
            if intent.snapshot:
                with suppress(NotFound):
                    await self._volume_snapshots.delete(id, intent.snapshot, intent.requestor, Scratch())
        for id in self._local_volumes(intent.created):
            view = self._node.store.view()
            if not any(disks.users(view, id)):  # Otherwise somebody has taken it into use.
                await self._storage.volumes.delete(
                    volumes_db.locate(view, id)[0], id, intent.requestor, reason=Scratch(), despite_profiles=True
                )
        await self._networks.remove(intent.networks, intent.requestor)

    async def _delete_instance(self, intent: _Intent, id: str) -> None:
        view = self._node.store.view()
        if not expand(view, id).record.is_temporary and not _mark_of(view, id):
            return  # Its user has accepted it as it is.
        if live := self._instances.runner.live(id):
            await self._instances.lifecycle.stop_temporarily(id, live, 0)
        if is_true(expand(view, id).config.get(_PROTECTION)):
            change = partial(_unprotect, id=id)
            await self._node.store.transact(change, requestor=intent.requestor, request=f"restore {intent.backup}")
        await self._instances.lifecycle.delete(id, intent.requestor, reason=Scratch())

    def _is_here(self, instance: str) -> bool:
        record = self._node.store.view().get(INSTANCES, instance)
        return record is not None and record.member == self._node.member

    def _local_volumes(self, ids: Collection[str]) -> list[str]:
        """Return those of the volumes that are complete and on this member."""
        local = []
        for id in ids:
            with suppress(NotFound):
                if volumes_db.locate_on_member(self._node.store.view(), id, self._node.member)[1].phase == "created":
                    local.append(id)
        return local

    async def _restore_image(self, backup: SavedBackup, options: RestoreOptions, operation: Operation) -> None:
        saved = backup.manifest.image
        assert saved is not None
        view = self._node.store.view()
        project = effective_project(view, options.project, IMAGES_FEATURE)
        if project in image_db.projects_with(view, saved.fingerprint):
            raise AlreadyExists("Image with same fingerprint already exists")
        if not announce([RestoreChange("create", "image", project, saved.fingerprint)], options, operation):
            return
        image = saved.record
        upload = UploadOptions(
            filename=image.filename,
            public=image.public,
            properties=image.properties,
            expected=saved.fingerprint,
            aliases=tuple(alias for alias in saved.aliases if not _has_alias(view, project, alias[0])),
            times=(image.created_at, image.expires_at),
            project=project,
            is_published=True,
        )
        async with self._images.incoming(project=project) as incoming:
            with interruptible():
                parts = ("metadata", "rootfs") if image.split else ("metadata",)
                for part in parts:
                    await backup.repository.stream(
                        manifest.tags(backup.id, FILES_PART), f"/{part}", partial(incoming.write, part)
                    )
            await self._images.import_upload(incoming, upload, operation.author)


def _overwritten(plan: Plan) -> Objects:
    return plan.replaced, [volume.id for volume in plan.with_fate("overwrite")]


def _objects(intent: _Intent) -> Objects:
    instances = dict.fromkeys([*(root.instance for root in intent.roots), *intent.stack.stopped])
    return list(instances), [*intent.stages, *intent.created]


@contextmanager
def _keeping_snapshots() -> Iterator[None]:
    """Name the way out if the block cannot take the snapshots of what a restore overwrites."""
    try:
        yield
    except (OperationCancelled, Unavailable):
        raise
    except (NodeError, DriverError) as error:
        raise Invalid(
            f"Cannot keep a snapshot of what the restore overwrites: {error_message(error).rstrip('.')}. To restore "
            "without that snapshot, use --no-snapshot"
        ) from error


async def _check_room(intent: _Intent, driver: Driver, files: HostVolume, volume: HostVolume, size: int) -> None:
    """Raise Invalid if staged files do not fit into `size` bytes beside the snapshot that a restore has taken."""
    if intent.snapshot:
        with _keeping_snapshots():
            await driver.check_restore(files, volume, size, (), keeps_old=True)


def _rehearse_addresses(tx: Tx, steps: _StackSteps) -> None:
    """For a dry run, give a restored stack its IP addresses. Raise if an instance could not start with its own."""
    ports.update_affected(tx)
    ports.give_back(tx, steps.addresses, [id for id in steps.stopped if id not in steps.addresses])
    for id in steps.started:
        try:
            ports.require_all(tx, id)
        except AlreadyExists as error:
            raise AlreadyExists(
                "A restored service could not start, because another instance has its address. Change that instance "
                f"first, or use --no-start. {error}"
            ) from error


def _unfinished_error(intent: _Intent, cause: str) -> str:
    back = f', or return to the snapshots "{intent.snapshot}"' if intent.snapshot else ""
    return f"The restore has not finished, and the instance cannot start: {cause}. Run the restore again{back}"


def _disk_size(saved: SavedInstance) -> int:
    """Return the bytes of a saved virtual machine's disk, or 0."""
    return _root_size(saved) if saved.type == VIRTUAL_MACHINE else 0


def _root_size(saved: SavedInstance) -> int:
    return parse_size(root_disk(saved.expanded_devices)[1].get("size") or saved.volume.get("size", ""))


def _mark_of(view: View, instance: str) -> str:
    status = view.get(STATUS, instance)
    return status.volatile.get(volatile.UNFINISHED_RESTORE, "") if status else ""


def _set_marks(tx: Tx, marks: Mapping[str, str]) -> None:
    for id, backup in marks.items():
        if status := tx.get(STATUS, id):
            changed = without_empty(status.volatile | {volatile.UNFINISHED_RESTORE: backup})
            tx.put(STATUS, id, msgspec.structs.replace(status, volatile=changed))


def _unprotect(tx: Tx, id: str) -> None:
    record = expand(tx, id).record
    tx.put(INSTANCES, id, msgspec.structs.replace(record, config=record.config | {_PROTECTION: "false"}))


def _check_no_original(view: View, spec: InstanceSpec) -> None:
    """Raise Invalid if an instance that is planned with its identity would be created as a copy."""
    if spec.is_returning and (holder := identity.holder_in(view, spec.project, spec.config.get(volatile.UUID, ""))):
        raise Invalid(
            f'Cannot restore "{spec.name}" with its addresses: the saved instance still exists as '
            f'"{expand(view, holder).name}". Use --replace to overwrite it, or --name for a copy'
        )


def _settings(spec: InstanceSpec) -> dict[str, Any]:
    """Return the arguments of `instance_db.update` that give an existing instance a saved configuration."""
    return {
        "config": volatile.split(spec.config)[0],
        "devices": spec.devices,
        "profiles": spec.profiles,
        "description": spec.description,
        "ephemeral": spec.ephemeral,
        "architecture": spec.architecture,
        "is_restored": True,
    }


def _change(settings: Mapping[str, Any], current: Expanded) -> dict[str, Any]:
    """Complete `_settings` with what the instance keeps: its addresses and ID maps."""
    return {**settings, "config": settings["config"] | current.status.volatile}


def _has_alias(view: View, project: str, name: str) -> bool:
    try:
        image_db.find_alias(view, project, name)
    except NotFound:
        return False
    return True
