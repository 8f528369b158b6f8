"""Interface of one running instance, which an instance driver returns from a start or a reattach."""

from contextlib import AbstractAsyncContextManager
from typing import Literal, Protocol

from lxdnode.drivers.linux.cgroup import ContainerCgroups
from lxdnode.drivers.linux.process import Process


class RunningInstance(Protocol):
    """The processes of a running instance. Methods raise DriverError if a host operation fails."""

    @property
    def name(self) -> str:
        """The name under which the instance was started."""

    @property
    def init(self) -> Process:
        """The instance's main process on the host."""

    @property
    def groups(self) -> ContainerCgroups:
        """The cgroups that contain the instance's processes."""

    @property
    def alive(self) -> bool:
        """Whether the instance has fully started, has not exited, and is safe to operate on."""

    @property
    def frozen(self) -> bool:
        """Whether the instance's processes are frozen. Unreliable until `wait_for_cgroups` has returned."""

    @property
    def is_hook(self) -> bool:
        """Whether `init` is a hook process on the host, because the instance was found starting or stopping."""

    @property
    def is_start_incomplete(self) -> bool:
        """Whether a daemon crash interrupted the start, so that the instance may not be confined yet."""

    async def wait_stopped(self) -> Literal["stop", "reboot"]:
        """Wait until the instance has exited, and return whether it stopped or requested a reboot."""

    async def wait_for_cgroups(self) -> None:
        """Wait until `groups` can be read and written."""

    async def shut_down(self) -> None:
        """Ask the guest to shut down cleanly, and wait until `init` has exited."""

    async def kill(self) -> None:
        """Kill the instance, even if it is frozen."""

    async def freeze(self, frozen: bool) -> None:
        """Freeze all processes of the instance if `frozen` is true, and thaw them otherwise."""

    def while_frozen(self) -> AbstractAsyncContextManager[None]:
        """Freeze the instance during the block. It stays frozen if the block is cancelled."""
