"""The instance driver interface, which separates instance management from the runtime that executes instances.

The runner decides when an instance starts, records its state, and prepares its volumes, addresses and lease. The
driver for the instance's type does the rest. Only the daemon's entry point names a driver, which import-linter
enforces. All methods raise DriverError if a host operation fails. Instance names are qualified names.
"""

import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux.files import Root
from lxdnode.node.instances.driver.handle import DevlxdHandler, InstanceHandle
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.records.instances import Expanded

Handle = TypeVar("Handle", bound=InstanceHandle, contravariant=True)
"""The subclass of `InstanceHandle` with which a driver represents its running instances.

A driver receives only the handles that it has created.
"""
Supervise = Callable[[InstanceHandle], None]
"""Callback that hands an instance to the runner once it has processes. The runner calls `post_stop` after its exit."""


@dataclass(frozen=True)
class MachineDescription:
    """What the target of a live migration needs to start an identical machine.

    Attributes:
        layout: The virtual hardware, in the driver's own format.
        disks: Sizes in bytes of the writable disks, by device name. The driver transfers their content.
    """

    layout: str
    disks: dict[str, int]


@dataclass(frozen=True, kw_only=True)
class StartSpec:
    """The host resources that were prepared for one start of an instance.

    Attributes:
        volume: Mount point of the root volume.
        stateful: Restore the instance's checkpoint instead of booting it.
        held: Leave the restored processes frozen.
        incoming: With `stateful` and `held`, create this machine, which waits for its state from a live migration.
        permit: A file that must still exist when the first process has been created, or the start must fail.
        before_boot: To be called when the volume is ready, before a boot writes to it. It takes the `@startup`
            snapshot, and returns the instance with its latest volatile keys.
    """

    volume: Path
    stateful: bool
    held: bool
    incoming: MachineDescription | None
    permit: Path | None
    before_boot: Callable[[], Awaitable[Expanded]]

    def check_permit(self, name: str) -> None:
        """Raise DriverError if the permit of the named instance has been withdrawn."""
        if self.permit and not self.permit.exists():
            raise DriverError(
                f'Cannot start instance "{name}": it is protected, and is failing over or on a member that has lost '
                'contact with the cluster. See "lxd-node cluster status"'
            )


class LiveMigrationDriver(Protocol[Handle]):
    """The part of an instance driver that streams a running instance's disks and memory to another member."""

    async def describe(self, live: Handle) -> MachineDescription:
        """On the source member, describe the virtual machine, so that the target can start an identical one."""

    async def send(self, live: Handle, connect: Callable[[str], socket.socket]) -> None:
        """On the source member, send the disks and the memory, and leave the guest paused.

        `connect` opens a channel to the target, given the channel's name.
        """

    async def accept(self, live: Handle, channel: str) -> trio.SocketStream:
        """On the target member, return the receiving end of a data channel that `send` has opened on the source."""

    async def finish(self, live: Handle) -> None:
        """On the target, after `send` has succeeded, wait until the guest could be resumed."""

    async def resume(self, live: Handle) -> None:
        """On the source, undo a complete or partial `send` whose channels are closed, and resume the guest."""


class CheckpointDriver(Protocol[Handle]):
    """The part of an instance driver that saves the state of running processes. Methods take instance IDs.

    Checkpoints are deleted through `CheckpointStore`, which is the same for all types.
    """

    @property
    def live_migration(self) -> LiveMigrationDriver[Handle] | None:
        """The driver's own live migration, or None if a live move transfers a checkpoint with the files."""

    def obstacle(self) -> str:
        """Return why this host cannot create and restore checkpoints, with the remedy, or ""."""

    async def predump(self, id: str, live: Handle, config: Mapping[str, str]) -> list[int]:
        """Dump a running instance's memory in advance, so that its final checkpoint has less to write.

        Returns:
            The number of pages written in each round. Empty unless `config` asks for it and the host supports it.
        """

    def checkpointed(
        self, id: str, live: Handle, *, stop: bool, predumps: Sequence[int] = (), directory: Path | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Checkpoint an instance and keep it frozen for the duration of the `async with` block.

        Afterwards the instance resumes and the checkpoint is deleted.

        Args:
            stop: Stop the instance instead, and keep the checkpoint. The caller must then clear its intent record.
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


class InstanceDriver(Protocol[Handle]):
    """Runs this member's instances of one type.

    `run` must have started before an instance is started or changed. Instances can be found and stopped without it.
    """

    @property
    def version(self) -> str:
        """The version of the runtime. Empty until `run` has started, and if this host cannot use it."""

    @property
    def features(self) -> Mapping[str, bool]:
        """Whether the runtime has each of its optional features. Empty until `run` has started."""

    @property
    def raw_key(self) -> str:
        """The configuration key whose value is passed to the runtime, such as `raw.lxc`."""

    @property
    def checkpoints(self) -> CheckpointDriver[Handle] | None:
        """Checkpoint operations, or None if the driver has none."""

    async def run(self, devlxd: DevlxdHandler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the driver's helper processes and tasks until cancelled. Instances keep running afterwards."""

    async def maintain(self, update: Callable[[str], object]) -> None:
        """Adapt the running instances to changes of the host until cancelled. `update` schedules an update by ID."""

    async def validate(self, config: Mapping[str, str]) -> None:
        """Raise NodeError if the runtime rejects the value of `raw_key` in an instance's configuration."""

    async def check_next_start(self, instance: Expanded) -> None:
        """Raise NodeError or DriverError if an update has set an invalid value that only the next start would use."""

    def check_host(self, instance: Expanded) -> None:
        """Raise NodeError if this host cannot run an instance."""

    async def start(self, instance: Expanded, spec: StartSpec, supervise: Supervise) -> InstanceHandle:
        """Start an instance, or leave no processes and devices behind.

        Create the `starting` marker before the first process. The runner removes it once the start is recorded.
        """

    async def reattach(self, instance: Expanded, running: RunningInstance, supervise: Supervise) -> InstanceHandle:
        """Resume managing an instance that `find` or `find_all` returned."""

    async def update(self, instance: Expanded, live: Handle) -> None:
        """Apply the configured limits and confinement to a running instance, and call `live.set_applied`."""

    async def update_devices(self, instance: Expanded, live: Handle) -> None:
        """Attach, detach and update devices so that a running instance matches its configuration."""

    async def detach_unconfigured(self, instance: Expanded, live: Handle) -> None:
        """After a failed update, detach the devices that are no longer configured, as far as possible."""

    async def post_stop(self, live: Handle) -> None:
        """Release the host resources of an instance that has exited. Failures are only logged."""

    async def abort_start(self, name: str) -> bool:
        """Abort a start that hangs, and return whether there was one."""

    async def running_names(self) -> set[str]:
        """Return the names of the instances that are running on this host, whether or not they have a record."""

    async def find(self, name: str) -> RunningInstance | None:
        """Return the running instance with the given name, or None."""

    async def find_all(self) -> Mapping[str, RunningInstance]:
        """Return all running instances by name, including those that a previous daemon process started."""

    def last_exit(self, name: str) -> Exit:
        """Return how an instance has ended while the daemon was down. If that is unknown, it is a crash."""

    def cgroup_name(self, id: str, name: str) -> str:
        """Return the name of the cgroup in which an instance's processes are started."""

    def clean_devices(self, name: str) -> None:
        """Remove the host-side device resources of a stopped instance that has no handle. This call blocks."""

    def clean_all_devices(self, running: Collection[str]) -> set[str]:
        """Remove leftover device resources from the host, for all instances that are not named in `running`.

        Returns the names of the instances whose start was interrupted.
        """

    async def clean_confinement(self, id: str, name: str) -> None:
        """Remove the cgroups and security profiles of an instance that stopped while the daemon was down.

        Failures are only logged.
        """

    def remove_files(self, name: str) -> None:
        """Remove the driver's own files for an instance name that is no longer used.

        These are the files that `InstancePaths` does not cover. This call blocks.
        """

    def open_files(self, instance: Expanded, live: Handle | None) -> Root:
        """Open the root directory of a running or stopped guest. This call blocks, and the caller closes the result."""

    def open_sftp(self, instance: Expanded, live: Handle | None) -> AbstractAsyncContextManager[trio.abc.Stream]:
        """Connect to an SFTP server for the files of a running or stopped guest during the block."""


Drivers = Mapping[str, InstanceDriver[Any]]
"""The instance drivers of a member, by instance type."""
