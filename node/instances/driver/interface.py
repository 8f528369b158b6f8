"""The instance driver interface, which separates instance management from the runtime that executes instances.

The runner decides when an instance starts, records its state, and prepares its storage, addresses and limits. The
driver runs its processes. `lxc/` is the only implementation, and only the daemon's entry point names it; import-linter
enforces both. All methods raise DriverError if a host operation fails. Instance names are qualified names.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers.linux.apparmor import AppArmor
from lxdnode.drivers.linux.cgroup import Setting
from lxdnode.drivers.linux.idmap import IdMap
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.records import Expanded
from lxdnode.node.instances.running.device_cgroup import DeviceRuleWriter

ShiftVolumes = Callable[[str, Iterable[Mapping[str, str]], IdMap], AbstractAsyncContextManager[None]]
"""Shifts the custom volumes of the given devices to an instance's ID map while they are being attached."""


@dataclass(frozen=True, kw_only=True)
class StartSpec:
    """The host resources that were prepared for one start of an instance.

    Attributes:
        idmapped: Use an ID-mapped mount for the rootfs.
        limits: Initial cgroup settings.
        devices: The result of `DeviceDriver.prepare`.
        apparmor: The host's AppArmor support. The instance's profile is already loaded.
        stateful: Restore the instance's checkpoint instead of booting it.
        held: Leave the restored processes frozen.
        permit: A file that must still exist when the first process has been created, or the start must fail.
    """

    rootfs: Path
    idmapped: bool
    limits: Iterable[Setting]
    devices: Mapping[str, AttachedDevice]
    apparmor: AppArmor
    stateful: bool
    held: bool
    permit: Path | None = None


@dataclass(frozen=True, kw_only=True)
class ExecSpec:
    """A command to run in an instance.

    Attributes:
        streams: Descriptors for stdin, stdout and stderr. The caller closes them.
        environment: The complete environment.
        directory: Working directory.
        user: UID inside the instance.
        group: GID inside the instance.
    """

    command: Sequence[str]
    streams: tuple[int, int, int]
    environment: Mapping[str, str]
    directory: str
    user: int
    group: int


class Command(AbstractContextManager["Command", None], Protocol):
    """A command that runs in an instance. Leaving its context releases its descriptors but does not kill it."""

    async def wait(self) -> int:
        """Wait for the command and return its exit status as a shell would, or -1 if the exit was not observed."""

    def signal(self, number: int) -> None:
        """Send a signal to the command. Does nothing if it has exited or the number is invalid."""


class Console(Protocol):
    """An attached console."""

    @property
    def input(self) -> trio.abc.SendStream:
        """The stream to the guest."""

    @property
    def output(self) -> trio.abc.ReceiveStream:
        """The stream from the guest."""


class DeviceDriver(Protocol):
    """The part of an instance driver that attaches and detaches devices."""

    def prepare(self, instance: Expanded) -> dict[str, AttachedDevice]:
        """Create the host-side resources for the devices of an instance that is about to start. This call blocks."""

    async def post_start(self, instance: Expanded, live: InstanceHandle) -> None:
        """Finish the device setup that needs a running instance."""

    async def reattach(self, live: InstanceHandle) -> None:
        """Resume supervising the devices of an instance that a previous daemon process started."""

    async def reconcile(self, instance: Expanded, live: InstanceHandle) -> None:
        """Attach, detach and update devices so that a running instance matches its configuration."""

    async def detach_unconfigured(self, instance: Expanded, live: InstanceHandle) -> None:
        """After a failed update, detach the devices that are no longer configured, as far as possible."""

    async def post_stop(self, live: InstanceHandle) -> None:
        """Clean up the devices of an instance that has exited."""

    def clean(self, name: str) -> None:
        """Remove the host-side device resources of the stopped instance `name`. This call blocks."""

    def clean_all(self, running: Collection[str]) -> set[str]:
        """Remove the host-side device resources of all instances that are not named in `running`.

        Returns:
            The instances whose start was interrupted.
        """


class CheckpointDriver(Protocol):
    """The part of an instance driver that saves the state of running processes. Methods take instance IDs."""

    def is_available(self) -> bool:
        """Return whether this host can create and restore checkpoints."""

    def require(self, message: str) -> None:
        """Raise NodeError, starting with `message`, if this host cannot create and restore checkpoints."""

    async def can_predump(self, config: Mapping[str, str]) -> bool:
        """Return whether an instance's configuration asks for memory pre-dumps, and the host supports them."""

    async def predump(self, id: str, live: InstanceHandle, config: Mapping[str, str]) -> list[int]:
        """Pre-dump a running instance's memory in rounds before its final checkpoint.

        Returns:
            The number of pages written in each round.
        """

    def checkpointed(
        self, id: str, live: InstanceHandle, *, stop: bool, predumps: Sequence[int] = (), directory: Path | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Checkpoint an instance and keep it frozen for the duration of the `async with` block.

        Afterwards the instance resumes and the checkpoint is deleted.

        Args:
            stop: Stop the instance instead, and keep the checkpoint. The caller must then call `clear_intent`.
            predumps: The result of `predump`.
            directory: Where to write the checkpoint instead of the instance's volume. It is always deleted afterwards.
        """

    def validate(self, id: str, what: str, state: Path) -> None:
        """Validate the checkpoint in `state`, which another server sent. This call blocks.

        Args:
            what: Describes the checkpoint's owner in error messages.

        Raises:
            NodeError: The checkpoint's ID map differs from that of the instance.
        """

    def abort_restore(self, id: str) -> bool:
        """Abort an instance's checkpoint restore, so that its start fails.

        Returns:
            False if no restore is in progress.
        """

    async def delete(self, id: str) -> None:
        """Delete an instance's checkpoint, if it has one."""

    async def clear_intent(self, id: str) -> None:
        """Delete a checkpoint's crash recovery record, once the checkpoint's outcome is in the database."""

    async def recover(self, running: Collection[str]) -> None:
        """Complete stateful stops that a daemon crash interrupted, and delete partial checkpoints."""


class InstanceDriver(DeviceRuleWriter, Protocol):
    """Runs the instances of this member.

    `run` must have started before an instance is started or changed. Instances can be found and stopped without it.
    """

    @property
    def version(self) -> str:
        """The version of the runtime. Empty until `run` has started."""

    @property
    def features(self) -> Mapping[str, bool]:
        """Whether the runtime has each of its optional features. Empty until `run` has started."""

    @property
    def devices(self) -> DeviceDriver:
        """Device operations."""

    @property
    def checkpoints(self) -> CheckpointDriver:
        """Checkpoint operations."""

    async def run(
        self, shift_volumes: ShiftVolumes, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the driver's helper processes and tasks until cancelled. Instances keep running afterwards."""

    async def maintain(self, live: Mapping[str, InstanceHandle]) -> None:
        """Keep the host services that the driver provides to the running instances working, until cancelled."""

    async def validate(self, config: Mapping[str, str]) -> None:
        """Raise NodeError if the runtime rejects its `raw.*` key in an instance's configuration."""

    async def builtin_devices(self) -> dict[str, AttachedDevice]:
        """Return the devices that the driver adds to every instance that starts now."""

    async def start(self, instance: Expanded, spec: StartSpec, undo: Rollback) -> RunningInstance:
        """Start an instance.

        Args:
            undo: Rollback of the whole start. The driver adds its own steps, and discards all steps if the start is
                cancelled but continues on the host.
        """

    async def abort_start(self, name: str) -> bool:
        """Abort a start that hangs, and return whether there was one."""

    async def running_names(self) -> set[str]:
        """Return the names of the instances that are running on this host, whether or not they have a record."""

    async def find(self, name: str) -> RunningInstance | None:
        """Return the running instance with the given name, or None."""

    async def find_all(self) -> Mapping[str, RunningInstance]:
        """Return all running instances by name, including those that a previous daemon process started."""

    def cgroup_name(self, id: str, name: str) -> str:
        """Return the name of the cgroup in which an instance's processes are started."""

    async def remove_cgroups(self, id: str, name: str) -> None:
        """Remove the cgroups of an instance that stopped while the daemon was down."""

    async def exec(self, running: RunningInstance, spec: ExecSpec) -> Command:
        """Start a command in an instance."""

    def attach_console(self, id: str, running: RunningInstance) -> AbstractAsyncContextManager[Console]:
        """Attach to an instance's console during the block. Only one client can be attached."""

    async def resize_console(self, id: str, running: RunningInstance, width: int, height: int) -> None:
        """Set the size of an instance's console."""

    async def read_console_log(self, name: str) -> bytes:
        """Return the end of an instance's console log. Raises FileNotFoundError if the instance has never run."""

    async def clear_console_log(self, name: str) -> None:
        """Truncate an instance's console log. Raises FileNotFoundError if the instance has never run."""
