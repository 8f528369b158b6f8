"""Test a backup: start a copy of the instance that can reach nothing, run a command in it, and remove it."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import msgspec
import trio

from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.errors import CommandFailed, Invalid, NodeError
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances.config import applicability
from lxdnode.node.instances.config.validation import find_profiles_for_create
from lxdnode.node.instances.sessions.execution import CommandRequest, ExecSession
from lxdnode.node.offsite_backups import catalog
from lxdnode.node.offsite_backups.catalog import Found
from lxdnode.node.offsite_backups.jobs import POSTPONED, PROGRESS, Jobs
from lxdnode.node.offsite_backups.manifest import SavedBackup
from lxdnode.node.offsite_backups.restore import Restores
from lxdnode.node.offsite_backups.restore_plan import Plan, PlannedVolume, RestoreOptions
from lxdnode.node.operations import turns
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.instances import INSTANCES, apply_profiles, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.records.offsite_backups import SCHEDULE
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

COMMAND = "backups.test.command"
TEST_SCHEDULE = "backups.test.schedule"
TIMEOUT = "backups.test.timeout"
_DEFAULT_TIMEOUT = 300
_KEPT_OUTPUT = 500
"""Characters from the end of a failed command's output that are recorded."""
_PAUSE = 2.0
"""Seconds between attempts. No event says that the services in a guest are up."""
_DROPPED_KEYS = (
    "backups.",
    "boot.",
    "cluster.",
    "placement.",
    "raw.lxc",
    "security.protection.",
    "snapshots.",
    "stack.",
    "updates.",
)
"""Prefixes of the keys that would give the copy a network, a stack, replicas or snapshots, or keep it alive."""


class RestoreTests:
    """Runs restore tests on this member."""

    def __init__(self, node: Node, instances: InstanceManager, jobs: Jobs, restores: Restores) -> None:
        self._node = node
        self._instances = instances
        self._jobs = jobs
        self._restores = restores

    async def run(self, found: Found, config: Mapping[str, str], operation: Operation) -> None:
        """Test a backup of an instance, and record the result if the test ran the instance's configured test command.

        The caller must hold a slot of the queue `restore_tests`. A slot for backups is taken only while the data is
        restored.

        Args:
            config: The `backups.test.*` keys.

        Raises:
            CommandFailed: The command has not succeeded. The operation's metadata has the end of its `output`.
            NodeError: The backup could not be restored or started.
        """
        instance = self._node.store.view().get(INSTANCES, found.series.subject)
        is_own = (
            instance and expand(self._node.store.view(), found.series.subject).config.get(COMMAND) == config[COMMAND]
        )
        outcome = partial(catalog.record_outcome, series=found.series, work="test") if is_own else None
        async with catalog.recording(self._node, outcome, "record restore test"):
            try:
                await self._test(found, config, operation)
            except (NodeError, DriverError):
                if settings_of(self._node.store.view(), self._node.member).evacuated:
                    raise OperationCancelled(
                        "The test was cancelled, because its member is evacuated. Run the restore test again"
                    ) from None
                raise

    async def _test(self, found: Found, config: Mapping[str, str], operation: Operation) -> None:
        name = f"restore-test-{operation.id[:8]}"
        names = {volume.id: f"{name}-{number}" for number, volume in enumerate(found.backup.volumes)}
        project = catalog.project_of(self._node.store.view(), found.series)
        options = RestoreOptions(project, name, is_copy=True, volume_names=names, volume_prefix=f"{name}-")

        async def restore() -> Plan:
            async with self._jobs.session(found.series.target, "read", operation) as session:
                session.progress("Restoring a copy")
                with interruptible():
                    backup = await SavedBackup.open(session.repository, found.backup.id)
                plan = _isolated(self._node.store.view(), self._restores.plan(backup, options))
                await copy.enter_async_context(self._restores.temporary(backup, plan, operation))
                return plan

        async with AsyncExitStack() as copy:
            async with self._jobs.turn(project):
                plan = await turns.restartable(restore, partial(operation.progress(PROGRESS), POSTPONED))
            operation.progress(PROGRESS)("Running the command")
            await self._instances.lifecycle.start(plan.instances[0].id)
            timeout = int(config.get(TIMEOUT) or _DEFAULT_TIMEOUT)
            try:
                with interruptible():
                    output = await self._run_command(plan.instances[0].id, config[COMMAND], timeout)
            except CommandFailed as error:
                operation.update(metadata={PROGRESS: "Failed", "output": error.output})
                raise
            operation.update(metadata={PROGRESS: "Passed", "output": output})

    async def _run_command(self, id: str, command: str, timeout: int) -> str:
        """Repeat a shell command until it succeeds, and return the end of its output."""
        failure = "did not finish"
        output = ""
        with trio.move_on_after(timeout):
            while True:
                request = CommandRequest(["/bin/sh", "-c", command])
                instance = expand(self._node.store.view(), id)
                session = ExecSession(self._instances.runner, instance, request)
                try:
                    status, output = await session.run_and_capture()
                except (DriverError, NodeError) as error:
                    if instance.type == CONTAINER or not self._instances.runner.live(id):
                        raise
                    failure = f"could not be run: {error}"  # The agent starts late in the boot.
                    output = ""
                else:
                    if status == 0:
                        return output
                    failure = f"ended with status {status}"
                await trio.sleep(_PAUSE)
        message = f"The command has not succeeded within {timeout} seconds ({TIMEOUT}). It {failure}"
        raise CommandFailed(message, output[-_KEPT_OUTPUT:].rstrip())


def _unscheduled(volume: PlannedVolume) -> PlannedVolume:
    config = {key: value for key, value in volume.record.config.items() if not key.startswith("snapshots.")}
    return replace(volume, record=msgspec.structs.replace(volume.record, config=config | {SCHEDULE: "@never"}))


def _isolated(view: View, plan: Plan) -> Plan:
    """Return the plan for a copy that has no devices but its own disks, and that nothing else acts on."""
    if not plan.instances:
        raise Invalid("Only the backup of an instance can be tested")
    instance = plan.instances[0]
    spec = instance.spec
    volumes = list(map(_unscheduled, plan.with_fate("create")))
    profiles = [profile for _id, profile in find_profiles_for_create(view, spec.project, spec.profiles or [])]
    config, devices = apply_profiles(profiles, spec.config, spec.devices)
    config = {key: value for key, value in config.items() if not key.startswith(_DROPPED_KEYS)}
    config |= {SCHEDULE: "@never", "boot.autostart": "false", "healthcheck": "false"}
    disks = {name for volume in volumes for name in instance.saved.disks_of(volume.saved)}
    devices = {name: device for name, device in devices.items() if name in disks or is_root(device)}
    config, devices = applicability.select(spec.type, config, devices)
    spec = replace(
        spec,
        config=config,
        devices=devices,
        profiles=[],
        ephemeral=False,
        description="Temporary copy for a restore test",
        source_config=(config, devices),
        is_temporary=True,
    )
    return replace(plan, volumes=volumes, instances=[replace(instance, spec=spec)])
