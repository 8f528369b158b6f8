"""Replace the image of an application container, and return to the old image unless the new one proves healthy.

From the stop of the container until the result is known, an update holds the locks of the container and of the volumes
that a rollback would restore.

After a crash, the next daemon process continues from the phase in the intent record. Rejected: always rolling back
after a crash. The new version may have been serving while the daemon was down, and may have converted its data.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

import structlog
import trio
from msgspec.structs import replace

from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.disk import attaches_volume
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.oci import volume_fill
from lxdnode.drivers.oci.config import application_of, is_application
from lxdnode.drivers.oci.reference import REFERENCE_KEY
from lxdnode.node.application_updates.unsaved_data import first_unsaved
from lxdnode.node.copies.refresh import Refreshes
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, Superseded, error_message, first_exception
from lxdnode.node.healthchecks.monitor import HealthMonitor
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.instances import db, intents
from lxdnode.node.instances.driver.idmap_shift import rootfs_idmap
from lxdnode.node.instances.intents import IMAGE_UPDATES, UpdateIntent
from lxdnode.node.instances.lifecycle import creation
from lxdnode.node.instances.lifecycle.autostart import Autostart, shutdown_timeout
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running import preflight
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.instances.volumes.source import ImageSource
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.operations import cancellation
from lxdnode.node.operations.turns import waiting_for_guest
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import INSTANCES, UNHEALTHY, UPDATES, Expanded, UpdateState, expand
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import IMAGES_FEATURE, VOLUMES_FEATURE, effective_project, get_project
from lxdnode.node.snapshots.manager import Snapshots
from lxdnode.node.state import Node
from lxdnode.node.storage import disks
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)
DIGEST = "image.oci.digest"
_SURVIVAL_TIME = 10.0
"""Seconds for which a new version without a health check must keep running."""
_ROLLBACK_DELAYS = (1, 2, 4, 8, 15)
"""Seconds between the attempts of a rollback. They end, because the container is busy for as long as they last."""
_SNAPSHOT_LIFETIME = 7 * 86400
_MAX_ERROR_LENGTH = 1000
_INTERRUPTED = "The daemon stopped during the update"


class UpdateFailed(NodeError):
    """An image update has failed after the container was stopped for it. The failure is already in the database."""


@dataclass(frozen=True, kw_only=True)
class UpdateRequest:
    """The options of one update.

    Attributes:
        reference: The image to change to, or "" for the container's own tag.
        fingerprint: An image of the project to change to instead. No registry is asked in that case.
        change: Returns the new settings, as for `Lifecycle.update`. The settings take effect together with the new
            image, and are rolled back with it. If there is no new image, they are not applied.
        rollback_volumes: Has the effect of the key `updates.rollback_volumes`, which also applies.
        discard_data: Has the effect of the key `updates.discard_data`, which also applies.
        restricted: A restricted client has asked, so the registry may not be at an internal address.
        is_scheduled: Skip an image that has already failed.
        report: Receives a description of each step.
    """

    requestor: str
    reference: str = ""
    fingerprint: str = ""
    change: Callable[[Expanded], Mapping[str, Any]] | None = None
    rollback_volumes: bool = False
    discard_data: bool = False
    restricted: bool = False
    is_scheduled: bool = False
    report: Callable[[str], None] = lambda _text: None


@dataclass(frozen=True)
class Updater:
    """Updates this member's application containers. Methods take container IDs."""

    node: Node
    storage: Storage
    downloads: Downloads
    lifecycle: Lifecycle
    autostart: Autostart
    reports: StatusWriter
    snapshots: Snapshots
    refreshes: Refreshes
    health: HealthMonitor

    def check(self, id: str, request: UpdateRequest) -> None:
        """Raise Invalid or Forbidden if a container cannot be updated, no matter which image the registry has."""
        instance = self._get(id)
        live = self.lifecycle.runner.live(id)
        has_reference = request.reference or request.fingerprint or instance.config.get(REFERENCE_KEY)
        is_protected = is_true(instance.config.get("security.protection.delete"))
        for applies, reason in (
            (not is_application(instance.config), "it is not an application container"),
            (not has_reference, "its image is not from a registry. Specify the image to update to"),
            (instance.record.ephemeral, "it is ephemeral. Launch a new one instead"),
            (is_protected, "it is protected by security.protection.delete"),
            (live is not None and live.is_frozen, 'it is frozen. Resume it with "lxd-node start" first'),
        ):
            if applies:
                raise Invalid(f'Cannot update "{instance.name}": {reason}')
        restrictions.check_action(self.node.store.view(), instance.project, restrictions.SNAPSHOTS)
        _volumes_to_save(self.node.store.view(), instance, request)

    async def update(self, id: str, request: UpdateRequest) -> str:
        """Fetch the current image of a container's tag, and switch the container to that image if it differs.

        Returns:
            The name of the snapshot that has the old version, or "" if there was nothing to do.

        Raises:
            UpdateFailed: The update failed after it had begun. The message says whether the old version is back.
            NodeError: The update failed before anything was changed.
        """
        await self.node.wait_until_ready()
        self.check(id, request)
        before = self._get(id)
        if request.change:
            wanted = request.change(before)
            await self.node.store.evaluate(lambda tx: db.update(tx, id, self.lifecycle.host, **wanted))
        origin = await self._find_image(before, request)
        state = self.node.store.view().get(UPDATES, id) or UpdateState()
        if request.is_scheduled and state.rejected == origin.config.get(DIGEST):
            return ""
        if _version(before.config) == _version(origin.config):
            if state.error:
                await self.record(id, request.requestor)
            return ""
        await self.storage.image_content(origin.fingerprint)  # Fetch it from another member before the downtime.
        volumes = _volumes_to_save(self.node.store.view(), self._get(id), request)
        async with self.lifecycle.exclusive(id, Action.UPDATE_IMAGE, volumes):
            intents.readable(self.node, id)
            self.check(id, request)
            if _version(self._get(id).config) != _version(before.config):
                raise NodeError(f'Cannot update "{before.name}": its image has changed meanwhile. Try again')
            if volumes != _volumes_to_save(self.node.store.view(), self._get(id), request):
                raise NodeError(f'Cannot update "{before.name}": its volumes have changed meanwhile. Try again')
            await self._check_data(id, origin, request)
            runs = self.autostart.runs_or_will_run(id)
            if runs:
                preflight.check_restart(self.node, self.lifecycle.runner, self._get(id))
            self.node.store.check_quorum()
            intent = UpdateIntent(
                phase="old",
                snapshot=f"update-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"[:-3],
                fingerprint=origin.fingerprint,
                digest=origin.config.get(DIGEST, ""),
                runs=runs,
                volumes=volumes,
            )
            await self._conclude(id, await self._install(id, intent, origin, request), request)
        return intent.snapshot

    async def _find_image(self, instance: Expanded, request: UpdateRequest) -> ImageSource:
        fingerprint = request.fingerprint
        if not fingerprint:
            reference = request.reference or instance.config[REFERENCE_KEY]
            with cancellation.step(), cancellation.interruptible():
                fingerprint = await self.downloads.pull(
                    instance.project, reference, request.requestor, request.report, restricted=request.restricted
                )
        view = self.node.store.view()
        owner = effective_project(view, instance.project, IMAGES_FEATURE)
        origin = creation.local_image_source(view, instance.project, owner, fingerprint)
        if not (is_application(origin.config) and origin.config.get(DIGEST)):
            raise Invalid(f'Cannot update "{instance.name}": the image {fingerprint} is not from an OCI registry')
        return origin

    async def _check_data(self, id: str, origin: ImageSource, request: UpdateRequest) -> None:
        instance = self._get(id)
        images = filter(None, map(application_of, (instance.config, origin.config)))
        volumes = {path for image in images for path in image.volumes or ()}
        if not volumes or request.discard_data or is_true(instance.config.get("updates.discard_data")):
            return

        attached = {}
        for name, device in instance.devices.items():
            with suppress(NotFound):  # An optional disk, which the search does not count on.
                if attaches_volume(device):
                    attached[name] = self.storage.volumes.find_for_disk(instance.project, device)[1]

        def search() -> str:
            # The next start would copy the files to such a volume, but the update discards them before.
            disks = {name: volume_fill.after_first_start(instance.devices[name]) for name in attached}
            unfilled = {name for name, path in attached.items() if volume_fill.is_due(path, disks[name])}
            devices = {name: device for name, device in instance.devices.items() if name not in unfilled}
            with Root(self.storage.root(instance.record.pool, instance.qualified_name), rootfs_idmap(instance)) as root:
                return first_unsaved(root, volumes, devices)

        await self.storage.make_ready(instance.record.pool, instance.qualified_name)
        try:
            path = await run_blocking(id, search)
        except OSError as error:
            raise NodeError(f'Cannot update "{instance.name}": failed to read its VOLUME paths: {error}') from None
        if path:
            raise Invalid(
                f'Cannot update "{instance.name}": that would discard the files in {path}, a VOLUME of its image. '
                "Restart the application with a new custom volume at that path, which copies them. If they are "
                "not needed, use --discard-data or set updates.discard_data=true"
            )

    async def _install(
        self, id: str, intent: UpdateIntent, origin: ImageSource, request: UpdateRequest
    ) -> UpdateIntent:
        """Stop the container, take the snapshots, and replace its settings and files. The result has any error."""

        async def before_change() -> None:
            nonlocal intent
            intent = await self._save(id, replace(intent, phase="new"))

        await self._save(id, intent)
        expiry = time.time() + _SNAPSHOT_LIFETIME
        try:
            with cancellation.shielded():
                request.report("Taking a snapshot")
                await self._stop(id)
                await self._check_data(id, origin, request)  # Some applications save their data when they stop.
                await self.snapshots.create_locked(id, intent.snapshot, False, request.requestor, expiry)
                for volume in intent.volumes:
                    await self.storage.volumes.snapshots.create(volume, intent.snapshot, expiry, request.requestor)
                if request.change:  # Before the files, whose new fingerprint tells a recovery that all is installed.
                    await before_change()
                    await self.lifecycle.update(
                        id, request.requestor, lambda _: None, request.change, needs_volumes=True
                    )
                request.report("Replacing the root file system")
                await self.refreshes.rebuild_locked(id, origin, request.requestor, before_change)
        except Exception as error:
            return replace(intent, error=_describe(error))
        return intent

    async def _conclude(self, id: str, intent: UpdateIntent, request: UpdateRequest) -> None:
        """Keep the new version if it is installed and works. Otherwise return to the old one and raise UpdateFailed."""
        if not intent.error:
            intent = replace(intent, error=await self._try_new_version(id, intent, request))
        failure = ""
        if intent.error:
            request.report("Returning to the old image")
            with cancellation.shielded():
                outcome = await self._roll_back(id, intent, request.requestor)
            failure = f'The update of "{self._get(id).name}" has failed: {intent.error}. {outcome}'
        await self.record(id, request.requestor, failure, intent)
        await self.node.local_state.delete(IMAGE_UPDATES, id)
        if failure:
            raise UpdateFailed(failure)

    async def _try_new_version(self, id: str, intent: UpdateIntent, request: UpdateRequest) -> str:
        """Start the new version if the old one was running, and return why it does not work, or ""."""
        if intent.phase != "new" or self._get(id).config.get("volatile.base_image") != intent.fingerprint:
            return _INTERRUPTED
        try:
            if intent.runs:
                request.report("Waiting for the health check")
                with waiting_for_guest():
                    await self._start(id)
                    with cancellation.interruptible():
                        await self._wait_until_healthy(id)
            cancellation.point_of_no_return()
        except Exception as error:
            await self._hold_during_shutdown()
            return _describe(error)
        return ""

    async def _wait_until_healthy(self, id: str) -> None:
        if live := self.lifecycle.runner.live(id):
            health = await self.health.verdict(live)
            if health is None:
                with trio.move_on_after(_SURVIVAL_TIME):
                    await live.ended.wait()
            elif health.status == UNHEALTHY:
                raise NodeError(f"The new version is unhealthy: {health.message}")
            if live.running.alive:
                return
        raise NodeError('The new version of the application has exited. To see its output, run "lxd-node logs"')

    async def _roll_back(self, id: str, intent: UpdateIntent, requestor: str) -> str:
        """Restore the snapshots if the files may have changed, start the old version, and describe the outcome."""
        restarts = self.lifecycle.restarts
        try:
            await self._restore_with_retries(id, intent, requestor)
        except Exception as error:
            if intent.phase == "new":
                await restarts.give_up(id, "it may be partly restored, because the rollback of its update has failed")
            return f'The rollback has failed too: {_describe(error)}. Restore the snapshot "{intent.snapshot}"'
        try:
            if intent.runs:
                async with restarts.due_start(id, "it did not start after the rollback of its update"):
                    await self._start(id)
        except Exception as error:
            return f"It has its old image, but did not start: {_describe(error)}"
        return "It has its old image" + (" and the old data in its volumes" if intent.volumes else "")

    async def _restore_with_retries(self, id: str, intent: UpdateIntent, requestor: str) -> None:
        """Repeat `_restore` without releasing the locks, so that no retry overwrites what a client has written."""
        for delay in _ROLLBACK_DELAYS:
            try:
                await self._restore(id, intent, requestor)
                return
            except (Superseded, NotFound):
                raise
            except (NodeError, DriverError, OSError) as error:
                name = self.reports.name(id)
                logger.warning("failed to roll back an update, will retry", instance=name, error=_describe(error))
            await trio.sleep(delay)
        await self._restore(id, intent, requestor)

    async def _restore(self, id: str, intent: UpdateIntent, requestor: str) -> None:
        """Stop the container, and restore the snapshots if the files may have changed. This can be repeated."""
        if intent.phase == "old":
            await self._stop(id)  # An earlier daemon process may have told it to stop.
            return
        await self._save(id, intent)
        await self._stop(id)
        await self._confirm_owner(id, intent, requestor)
        await self.snapshots.restore_stopped(id, intent.snapshot, requestor)
        check_idle = self.lifecycle.runner.check_volume_not_in_use
        for volume in intent.volumes:
            await self.storage.volumes.snapshots.restore(volume, intent.snapshot, check_idle, requestor)
        await self._save(id, replace(intent, phase="old"))

    async def _confirm_owner(self, id: str, intent: UpdateIntent, requestor: str) -> None:
        """Wait for quorum, and raise Superseded if the container was fenced and has failed over meanwhile."""

        def reject(tx: Tx) -> None:
            if expand(tx, id).record.member != self.node.member:
                raise Superseded("the container has failed over to another member")
            tx.put(UPDATES, id, replace(tx.get(UPDATES, id) or UpdateState(), rejected=intent.digest))

        request = f"roll back the image of {self.reports.name(id)}"
        await self.node.store.transact_until_committed(reject, requestor=requestor, request=request)

    async def _stop(self, id: str) -> None:
        if live := self.lifecycle.runner.live(id):
            await self.lifecycle.stop_temporarily(id, live, shutdown_timeout(self._get(id)))
        else:
            await self.lifecycle.record_temporary_stop(id)

    async def _start(self, id: str) -> None:
        await self._hold_during_shutdown()
        if self.lifecycle.runner.live(id) is None:
            intents.current(self.node, id)
            self.lifecycle.restarts.cancel(id)
            if self.reports.failure(id):  # It was waiting for a restart, and the start below would keep that record.
                await self.reports.report_failure(id, None)
            # No `@startup` snapshot: ZFS restores only the latest one.
            await self.lifecycle.runner.start(id, is_reboot=True)

    async def _hold_during_shutdown(self) -> None:
        """Leave the rest to the next daemon process if this one is ending, and may be stopping all instances."""
        if self.node.shutdown.is_set():
            await trio.sleep_forever()

    async def record(self, id: str, requestor: str, error: str = "", intent: UpdateIntent | None = None) -> None:
        """Record the result of a container's image update in the database.

        `intent` is the update's crash recovery record, or None if the update did not touch the container.
        """
        write = partial(_record, id=id, error=error[:_MAX_ERROR_LENGTH], intent=intent)
        request = f"update the image of {self.reports.name(id)}"
        await self.node.store.transact_until_committed(write, requestor=requestor, request=request)

    async def recover(self, nursery: trio.Nursery) -> None:
        """Lock the containers whose update a crash has interrupted, and conclude those updates in the background."""
        for id, intent in list(self.node.local_state.all(IMAGE_UPDATES)):
            if self.node.store.view().get(INSTANCES, id):
                await nursery.start(self._resume, id, intent)
            else:
                await self.node.local_state.delete(IMAGE_UPDATES, id)

    async def _resume(self, id: str, intent: UpdateIntent, task_status: trio.TaskStatus[None]) -> None:
        async with self.node.locks.hold_together([id], intent.volumes, Action.UPDATE_IMAGE):
            task_status.started()
            await self.node.ready.wait()
            with log_recovery_errors(instance=self.reports.name(id)), suppress(UpdateFailed):
                await self._conclude(id, intent, UpdateRequest(requestor=f"member:{self.node.member}"))

    async def _save(self, id: str, intent: UpdateIntent) -> UpdateIntent:
        await self.node.local_state.put(IMAGE_UPDATES, id, intent)
        return intent

    def _get(self, id: str) -> Expanded:
        return expand(self.node.store.view(), id)


def _version(config: dict[str, str]) -> tuple[str | None, str | None]:
    return config.get(REFERENCE_KEY), config.get(DIGEST)


def _describe(error: Exception) -> str:
    return error_message(first_exception(error))


def _volumes_to_save(view: View, instance: Expanded, request: UpdateRequest) -> list[str]:
    """Return the IDs of the volumes that a rollback is to restore, or raise NodeError if one is shared."""
    if not request.rollback_volumes and not is_true(instance.config.get("updates.rollback_volumes")):
        return []
    project = get_project(view, instance.project)
    if restrictions.is_restricted(project) and effective_project(view, project.name, VOLUMES_FEATURE) != project.name:
        raise Forbidden(
            f'Cannot roll back volumes in the restricted project "{project.name}", because it shares the volumes of '
            "the default project. Update without a rollback of the volumes"
        )
    volumes = set()
    for disk in disks.of_instance(view, instance):
        if disk.volume and not disk.is_readonly:
            if any(user.id != instance.id for user in disks.users(view, disk.volume)):
                raise Invalid(
                    f'Cannot update "{instance.name}" with a rollback of its volumes: the volume of disk '
                    f'"{disk.device}" is also attached to another instance. Detach the volume from that instance, or '
                    "update without a rollback of the volumes"
                )
            volumes.add(disk.volume)
    return sorted(volumes)


def _record(tx: Tx, id: str, error: str, intent: UpdateIntent | None) -> None:
    instance = expand(tx, id)
    state = tx.get(UPDATES, id) or UpdateState()
    rejected = state.rejected
    if intent:
        rejected = "" if intent.error in ("", _INTERRUPTED) else intent.digest
    tx.put(UPDATES, id, replace(state, error=error, kept=instance.config.get(DIGEST, ""), rejected=rejected))
    source = url("instances", instance.name, project=instance.project)
    if error:
        tx.event("instance-image-update-failed", source, reason=error)
    elif intent:
        tx.event("instance-image-updated", source, digest=intent.digest, snapshot=intent.snapshot)
