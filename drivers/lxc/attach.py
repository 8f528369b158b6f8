"""Start commands in running containers, send them signals and collect their exit status.

A command is created directly in the container's cgroups, because migrating a process is slow and blocks all other
migrations on the host. Cgroups that container root has created are avoided, since it could freeze the command there.
"""

import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.cgroup import ATTACH_LEAF, ContainerCgroups
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.lxc.forkserver.client import Channel, ForkServer

_ATTEMPTS_WITH_INTERCEPTION = 10
"""Without AppArmor, liblxc races with itself: a command can send its seccomp listener before its PID has been sent on
the same socket. On a busy host, that fails up to a fifth of the attempts, before the command is executed.
"""
_PROCESSES_TO_ATTACH = 2
"""liblxc starts a command from an intermediate process, which counts towards `limits.processes` too."""
UNKNOWN_STATUS = -1
"""Exit status of a command whose exit was not observed."""


class Command:
    """A command running in a container. Closing it releases its descriptors but does not kill it."""

    def __init__(self, channel: Channel, pid: int, pidfd: int) -> None:
        self._channel = channel
        self.pid = pid
        self._pidfd = pidfd

    async def wait(self) -> int:
        """Wait for the command and return its exit status as a shell would.

        That is 128 + N for signal N, 127 if not found and 126 if not executable. Returns -1 if the exit was not
        observed.
        """
        try:
            status = int(await self._channel.receive())
        except DriverError:
            return UNKNOWN_STATUS
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code

    def signal(self, number: int) -> None:
        """Send a signal to the command. Does nothing if it has exited or the signal number is invalid."""
        if number in signal.valid_signals():
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    def close(self) -> None:
        """Release the command's descriptors without killing it."""
        self._channel.close()
        os.close(self._pidfd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


async def attach(
    spawner: ForkServer,
    directory: Path,
    name: str,
    command: Sequence[str],
    streams: tuple[int, int, int],
    *,
    init: Process,
    groups: ContainerCgroups,
    configuration: Path,
    environment: Mapping[str, str],
    working_directory: str = "/",
    user: int = 0,
    group: int = 0,
    added_capabilities: int = 0,
    has_interception: bool = False,
) -> Command:
    """Start a command in a running container.

    If the streams are one terminal, it becomes the controlling terminal. A command that does not exist exits with 127.

    Args:
        directory: LXC path that contains the container `name`.
        streams: Descriptors for stdin, stdout and stderr.
        init: The container's init, whose namespaces are joined.
        groups: The cgroups to join.
        configuration: LXC configuration file that the container was started with. It sets the resource limits.
        environment: The command's complete environment.
        user: UID inside the container.
        group: GID inside the container.
        added_capabilities: Bit mask of those that a command of root gets even if init has dropped them.
        has_interception: Whether the container's system calls are intercepted.

    Raises:
        DriverError: The command could not be started.
    """
    if not init.alive:  # Its PID and liblxc's command socket may have been reused.
        raise DriverError(f"Cannot run a command in {name}: the container has stopped")
    if not groups.name:  # The command would stay in the host's cgroups.
        raise DriverError(f"Cannot run a command in {name}: the container's cgroups are unknown")
    try:
        channel, pid = await spawner.open(
            "attach",
            *streams,
            init.pidfd,
            path=str(directory),
            name=name,
            init=init.pid,
            tasks=[f"{group}/tasks" for group in groups.v1_paths],
            leaf=groups.v2_path and f"{groups.v2_path}/{ATTACH_LEAF}",
            configuration=str(configuration),
            command=list(command),
            environment=dict(environment),
            directory=working_directory,
            user=user,
            group=group,
            added_capabilities=added_capabilities,
            attempts=_ATTEMPTS_WITH_INTERCEPTION if has_interception else 1,
        )
    except DriverError as error:
        raise DriverError(f"Cannot run a command in {name}: {_process_limit_reason(groups) or error}") from None
    return Command(channel, int(pid), channel.take_descriptor())


def _process_limit_reason(groups: ContainerCgroups) -> str:
    """Return an error message if the container has reached `limits.processes`, and "" otherwise.

    liblxc does not report this cause when it fails to start a command.
    """
    now, limit = groups.read("pids", "pids.current") or "", groups.read("pids", "pids.max") or ""
    if not (now.isdigit() and limit.isdigit() and int(now) + _PROCESSES_TO_ATTACH > int(limit)):
        return ""
    return f"the container has reached limits.processes ({limit}). Raise the limit or stop some processes"
