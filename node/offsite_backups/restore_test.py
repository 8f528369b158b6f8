"""Test a backup: start a copy of the instance that can reach nothing, run a command in it, and remove it."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec
import trio

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances.config import applicability
from lxdnode.node.instances.config.validation import find_profiles_for_create
from lxdnode.node.instances.db import InstanceSpec
from lxdnode.node.instances.records import INSTANCES, apply_profiles, expand
from lxdnode.node.instances.sessions.execution import CommandRequest, ExecSession
from lxdnode.node.local_state import StateKind, log_recovery_errors
from lxdnode.node.offsite_backups import catalog
from lxdnode.node.offsite_backups.catalog import Found
from lxdnode.node.offsite_backups.coverage import attached_volumes
from lxdnode.node.offsite_backups.jobs import PROGRESS, Jobs
from lxdnode.node.offsite_backups.manifest import SavedBackup
from lxdnode.node.offsite_backups.records import SCHEDULE
from lxdnode.node.offsite_backups.restore import PlannedVolume, RestoreOptions, Restores
from lxdnode.node.operations import cancellation
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View

COMMAND = "backups.test.command"
TEST_SCHEDULE = "backups.test.schedule"
TIMEOUT = "backups.test.timeout"
_DEFAULT_TIMEOUT = 300
_PAUSE = 2.0
"""Seconds between attempts. No event says that the services in a guest are up."""
_DROPPED_KEYS = ("backups.", "boot.", "cluster.", "placement.", "raw.lxc", "security.protection.", "snapshots.")
"""Prefixes of the keys that would give the copy a network, replicas or snapshots, or keep it alive."""


class _Copy(msgspec.Struct):
    """Intent record for the copy that a test makes, keyed by the instance's name. `volumes` are (pool, name)."""

    project: str
    volumes: list[tuple[str, str]]


_COPIES = StateKind("restore-tests", _Copy)


class RestoreTests:
    """Runs restore tests on this member."""

    def __init__(
        self, node: Node, storage: Storage, instances: InstanceManager, jobs: Jobs, restores: Restores
    ) -> None:
        self._node = node
        self._storage = storage
        self._instances = instances
        self._jobs = jobs
        self._restores = restores
        self._active: set[str] = set()

    async def run(self, found: Found, config: Mapping[str, str], operation: Operation) -> None:
        """Test a backup of an instance, and record the result if the command is the instance's own.

        The caller holds a turn of `restore_tests`. A slot for backups is taken only while the data is restored.

        Args:
            config: The `backups.test.*` keys.

        Raises:
            NodeError: The test has failed. The message has the end of the command's output.
        """
        instance = self._node.store.view().get(INSTANCES, found.series.subject)
        is_own = (
            instance and expand(self._node.store.view(), found.series.subject).config.get(COMMAND) == config[COMMAND]
        )
        outcome = partial(catalog.record_outcome, series=found.series, work="test") if is_own else None
        async with catalog.recording(self._node, outcome, "record restore test"):
            await self._test(found, config, operation)

    async def _test(self, found: Found, config: Mapping[str, str], operation: Operation) -> None:
        name = f"restore-test-{operation.id[:8]}"
        names = {volume.id: f"{name}-{number}" for number, volume in enumerate(found.backup.volumes)}
        options = RestoreOptions(catalog.project_of(self._node.store.view(), found.series), name, volume_names=names)
        self._active.add(name)
        try:
            async with (
                self._jobs.turn(options.project),
                self._jobs.session(found.series.target, "read", operation) as session,
            ):
                session.progress("Restoring a copy")
                with interruptible():
                    backup = await SavedBackup.open(session.repository, found.backup.id)
                if (saved := backup.manifest.instance) is None:
                    raise Invalid("Only the backup of an instance can be tested")
                volumes = list(map(_unscheduled, self._restores.plan_volumes(backup, options)))
                spec = _isolated(
                    self._node.store.view(), self._restores.plan_instance(saved, volumes, options), volumes
                )
                copy = _Copy(spec.project, [(one.pool, one.record.name) for one in volumes])
                await self._node.local_state.put(_COPIES, name, copy)
                with cancellation.step():
                    await self._restores.restore_instance(backup, spec, volumes, options, operation)
            operation.progress(PROGRESS)("Running the command")
            id = self._node.store.view().find(INSTANCES.kind, name, spec.project) or ""
            await self._instances.lifecycle.start(id)
            with interruptible():
                output = await self._run_command(id, config[COMMAND], int(config.get(TIMEOUT) or _DEFAULT_TIMEOUT))
            operation.update(metadata={PROGRESS: "Passed", "output": output})
        finally:
            self._active.discard(name)
            with cancellation.shielded():
                await self._remove(name)

    async def _run_command(self, id: str, command: str, timeout: int) -> str:
        """Repeat a shell command until it succeeds, and return the end of its output."""
        failure = "did not finish"
        with trio.move_on_after(timeout):
            while True:
                request = CommandRequest(["/bin/sh", "-c", command])
                instance = expand(self._node.store.view(), id)
                session = ExecSession(self._instances.runner, instance, request)
                try:
                    status, output = await session.run_and_capture()
                except (DriverError, NodeError) as error:
                    if instance.type == CONTAINER:
                        raise
                    failure = f"could not be run: {error}"  # The agent starts late in the boot.
                else:
                    if status == 0:
                        return output
                    failure = f"ended with status {status}: {output[-500:]}".rstrip(": \n")
                await trio.sleep(_PAUSE)
        raise NodeError(f"The command has not succeeded within {timeout} seconds ({TIMEOUT}). It {failure}")

    async def remove_leftovers(self) -> None:
        """Remove the copies that a crash or an error has left."""
        for name in self._node.local_state.names(_COPIES):
            if name not in self._active:
                with log_recovery_errors(instance=name):
                    await self._remove(name)

    async def _remove(self, name: str) -> None:
        node = self._node
        async with node.locks.hold_briefly(name):
            if (copy := node.local_state.get(_COPIES, name)) is None:
                return
            await node.store.confirm()
            requestor = f"member:{node.member}"
            lifecycle = self._instances.lifecycle
            id = node.store.view().find(INSTANCES.kind, name, copy.project)
            if id and expand(node.store.view(), id).record.member == node.member:
                if self._instances.runner.live(id):
                    await lifecycle.stop(id, force=True)
                await lifecycle.delete(id, requestor)
            for pool, source in copy.volumes:
                if id := volumes_db.find(
                    node.store.view(), copy.project, {"pool": pool, "source": source}, node.member
                ):
                    await self._storage.volumes.delete(pool, id, requestor)
            await node.local_state.delete(_COPIES, name)


def _unscheduled(volume: PlannedVolume) -> PlannedVolume:
    config = {key: value for key, value in volume.record.config.items() if not key.startswith("snapshots.")}
    return replace(volume, record=msgspec.structs.replace(volume.record, config=config | {SCHEDULE: "@never"}))


def _isolated(view: View, spec: InstanceSpec, volumes: Sequence[PlannedVolume]) -> InstanceSpec:
    """Return the specification of a copy that has no devices but its own disks, and that nothing else acts on."""
    profiles = [profile for _id, profile in find_profiles_for_create(view, spec.project, spec.profiles or [])]
    config, devices = apply_profiles(profiles, spec.config, spec.devices)
    config = {key: value for key, value in config.items() if not key.startswith(_DROPPED_KEYS)}
    config |= {SCHEDULE: "@never", "boot.autostart": "false", "healthcheck": "false"}
    config = {key: value for key, value in config.items() if not key.startswith("updates.")}
    own = {(volume.pool, volume.record.name) for volume in volumes}
    disks = {name for name, place in attached_volumes(devices).items() if place in own}
    devices = {name: device for name, device in devices.items() if name in disks or is_root(device)}
    config, devices = applicability.select(spec.type, config, devices)
    return replace(
        spec,
        config=config,
        devices=devices,
        profiles=[],
        ephemeral=False,
        description="Temporary copy for a restore test",
        source_config=(config, devices),
    )
