"""Interfaces to the processes of a running instance, to the commands in it and to its console."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

import trio

from lxdnode.drivers.instance_exit import Exit


class RunningInstance(Protocol):
    """The processes of a running instance. Methods raise DriverError if a host operation fails."""

    @property
    def name(self) -> str:
        """The name under which the instance was started."""

    @property
    def pid(self) -> int:
        """The ID of the main process on the host, for display. Its files and namespaces need not be the guest's."""

    @property
    def cgroup(self) -> str:
        """The name of the cgroup that contains the instance's processes, or "" if it is unknown."""

    @property
    def alive(self) -> bool:
        """Whether the instance has fully started, has not exited, and is safe to operate on."""

    @property
    def frozen(self) -> bool:
        """Whether the instance's processes are frozen. Unreliable until `wait_for_cgroups` has returned."""

    @property
    def has_cgroups(self) -> bool:
        """Whether the instance's cgroups can be read and written already, so that `wait_for_cgroups` would not wait."""

    @property
    def is_start_incomplete(self) -> bool:
        """Whether a daemon crash interrupted the start, so that the instance may not be confined yet."""

    async def wait_exited(self) -> None:
        """Wait until the main process has exited. Unlike `wait_stopped`, this cleans nothing up."""

    async def wait_stopped(self) -> Exit:
        """Wait until the instance has exited, and return how it has ended."""

    async def wait_for_cgroups(self) -> None:
        """Wait until the instance's cgroups can be read and written."""

    async def shut_down(self) -> None:
        """Ask the guest to shut down cleanly, and wait until its main process has exited."""

    async def kill(self) -> None:
        """Kill the instance, even if it is frozen."""

    async def freeze(self, frozen: bool) -> None:
        """Freeze all processes of the instance if `frozen` is true, and thaw them otherwise."""


Streams = Literal["pipes", "terminal", "null"]
"""What the standard streams of a command are connected to."""


@dataclass(frozen=True, kw_only=True)
class ExecSpec:
    """A command to run in an instance.

    Attributes:
        width: Columns of the terminal, or 0. `height` is the number of rows, or 0.
        environment: The complete environment.
        directory: Working directory.
        user: UID inside the instance.
        group: GID inside the instance.
        added_capabilities: Bit mask of the capabilities that root gets even if the container has dropped them. This
            value never comes from a client.
    """

    command: Sequence[str]
    streams: Streams
    width: int
    height: int
    environment: Mapping[str, str]
    directory: str
    user: int
    group: int
    added_capabilities: int = 0


@dataclass(frozen=True)
class MainProcess:
    """The UID, GID, working directory, host name and HOME with which an application was started in its container."""

    uid: int = 0
    gid: int = 0
    directory: str = ""
    host_name: str = ""
    home: str = ""


class CommandStream(Protocol):
    """The host's end of a command's pipe or terminal."""

    async def receive_some(self, max_bytes: int = ...) -> bytes:
        """Read the command's output. Returns b"" at the end, but only if `Command.wait` runs concurrently."""

    async def send_all(self, data: bytes) -> None:
        """Write input, or raise trio.BrokenResourceError if the command has closed it."""

    async def aclose(self) -> None:
        """Close the command's input, so that the command reads an end of file."""


class Command(Protocol):
    """A command that runs in an instance. If its streams are "null", `input` and `outputs` must not be used."""

    @property
    def input(self) -> CommandStream:
        """The stream for writing to the command: its terminal, or its stdin."""

    @property
    def outputs(self) -> Sequence[CommandStream]:
        """The streams for reading from the command: its terminal, or its stdout and stderr."""

    async def resize(self, width: int, height: int) -> None:
        """Set the size of the terminal, if there is one."""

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
