"""Runtime state of the instances running on this member.

This covers each instance's host paths, its applied configuration and devices, and its devlxd event listeners.
"""

import os
import shutil
import socket
import stat
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import cleanup
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import exit_status
from lxdnode.drivers.linux.container_stats import Stats
from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.drivers.linux.usage import Usage
from lxdnode.drivers.storage.base import LiveDisk
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, save_attached_devices
from lxdnode.node.instances.driver.instance import Command, Console, ExecSpec, MainProcess, RunningInstance
from lxdnode.node.instances.driver.run_state import Event, RunState
from lxdnode.node.records.instances import Devices, Expanded
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.store.tables import DEFAULT_PROJECT

DEVLXD_EVENT_TYPES = ("config", "device")
"""Event types that an instance can subscribe to through devlxd."""
_MAX_QUEUED_EVENTS = 64
"""Maximum number of queued events before a listener is closed, so that an instance cannot exhaust the daemon's memory.
"""


class InstancePaths:
    """Paths of one instance's logs and runtime files under the member's state directory."""

    def __init__(self, directory: Path, name: str) -> None:
        self.logs = directory / "logs" / name
        self.devices = directory / "devices" / name
        self.starting = self.devices / "starting"
        """Marker file that exists while a start is in progress."""
        self.attached_devices = self.devices / "plugged"
        self.applied = self.devices / "applied"
        self.console = self.logs / "console.log"
        self.wait_status = self.devices / "wait-status"
        """Exists from the end of an application until the next start."""

    def exit_status(self) -> int | None:
        """Return an application's exit status since its last start, with 128 + N for signal N, or None."""
        try:
            return exit_status(int(self.wait_status.read_text()))
        except (OSError, ValueError):
            return None

    def create_directories(self) -> None:
        """Create the log and device directories for a start. This also clears the `is_autostart_blocked` flag."""
        self.logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.devices.parent.mkdir(mode=0o711, exist_ok=True)
        self.devices.mkdir(exist_ok=True)
        self.devices.chmod(0o700)

    def block_autostart(self) -> None:
        """Flag the instance as not to be autostarted, in a way that works on a full disk.

        The flag is the sticky bit of the instance's device directory. A link or rename could need a new disk block.

        Raises:
            OSError: The flag could not be set.
        """
        self.devices.chmod(0o700 | stat.S_ISVTX)
        sync_directory(self.devices)

    def unblock_autostart(self) -> None:
        """Clear the flag that blocks autostart, once the instance's state is in the database. May raise OSError."""
        if self.is_autostart_blocked:
            self.devices.chmod(0o700)

    @property
    def is_autostart_blocked(self) -> bool:
        """Whether the instance is flagged on disk as not to be autostarted.

        The flag is cleared when the instance starts, and when its state has been written to the database.
        """
        return self.devices.exists() and bool(self.devices.stat().st_mode & stat.S_ISVTX)

    def remove_runtime_state(self) -> None:
        """Remove the runtime state files of a stopped instance, including partly written ones."""
        for state_file in (self.attached_devices, self.applied, self.starting, *self.devices.glob("*.new")):
            state_file.unlink(missing_ok=True)

    def remove(self) -> None:
        """Remove the instance's device directory and logs, which no client could delete afterwards.

        As in LXD, the small logs of the default project stay for the administrator until they expire or the name is
        reused. The name of any other project may be given to another client.
        """
        if split_qualified(self.logs.name)[0] != DEFAULT_PROJECT:
            self.remove_logs()
        for output in self.logs.glob("exec_*"):
            output.unlink(missing_ok=True)
        cleanup.unmount(self.devices)
        shutil.rmtree(self.devices, ignore_errors=True)

    def remove_logs(self) -> None:
        """Remove the logs under this instance name, so that a new instance does not show its predecessor's output."""
        shutil.rmtree(self.logs, ignore_errors=True)

    def rename(self, new: "InstancePaths") -> None:
        """Move the instance's logs to a new name, and remove the old device directory."""
        if self.logs.exists():
            new.remove_logs()
            self.logs.rename(new.logs)
        self.remove()


class DevlxdEvents:
    """Publishes devlxd events to the listeners inside one instance."""

    def __init__(self) -> None:
        self._listeners: dict[trio.MemorySendChannel[dict[str, Any]], frozenset[str]] = {}

    @contextmanager
    def listen(self, types: frozenset[str]) -> Iterator[trio.MemoryReceiveChannel[dict[str, Any]]]:
        """Subscribe to events of the given types. The channel is closed if the listener falls too far behind."""
        send, receive = trio.open_memory_channel[dict[str, Any]](_MAX_QUEUED_EVENTS)
        self._listeners[send] = types
        try:
            yield receive
        finally:
            self._listeners.pop(send, None)

    def publish_device_event(self, action: str, name: str, entry: Mapping[str, str]) -> None:
        """Publish an event for a device that was added, removed or updated."""
        self._publish("device", {"action": action, "name": name, "config": dict(entry)})

    def publish_config_events(self, old: Mapping[str, str], new: Mapping[str, str]) -> None:
        """Publish an event for each changed `user.*` key. Other keys are not exposed to the instance."""
        for key in sorted(old.keys() | new.keys()):
            if key.startswith("user.") and old.get(key, "") != new.get(key, ""):
                self._publish("config", {"key": key, "old_value": old.get(key, ""), "value": new.get(key, "")})

    def _publish(self, type: str, metadata: dict[str, Any]) -> None:
        event = {"type": type, "timestamp": datetime.now(UTC), "metadata": metadata}
        for send in [send for send, types in self._listeners.items() if type in types]:
            try:
                send.send_nowait(event)
            except trio.WouldBlock:
                del self._listeners[send]
                send.close()


class ConsoleClients:
    """The sessions with one instance's console and screen, so that a client can take over (`console_force`)."""

    def __init__(self) -> None:
        self._sessions: dict[str, dict[trio.CancelScope, trio.Event]] = {}

    @asynccontextmanager
    async def register(self, kind: str, *, force: bool) -> AsyncIterator[trio.CancelScope]:
        """Register a console session during the block, and yield a cancel scope for the session to enter.

        The scope is cancelled when another client takes the console over.

        Args:
            force: First end the other sessions of this kind, and wait until they have left their blocks.
        """
        sessions = self._sessions.setdefault(kind, {})
        while force and sessions:
            other, ended = next(iter(sessions.items()))
            other.cancel()
            await ended.wait()
        scope = trio.CancelScope()
        sessions[scope] = trio.Event()
        try:
            yield scope
        finally:
            sessions.pop(scope).set()


class AppliedConfig(msgspec.Struct, frozen=True):
    """The expanded configuration and devices that are currently applied to a running instance."""

    config: Mapping[str, str]
    devices: Devices


class HealthState(msgspec.Struct, frozen=True):
    """The result of a running instance's health check.

    Attributes:
        status: `starting`, `healthy` or `unhealthy`.
        failures: Consecutive failed probes, without those of the start period.
        message: Why the last probe has failed, or "".
        output: The end of the output of a failed command.
    """

    status: str
    failures: int = 0
    message: str = ""
    output: str = ""


class FailedWrite(msgspec.Struct, frozen=True):
    """A failed write to the disk `device`, because of which a virtual machine is paused.

    `error` is the text from strerror(3), or "" if it is unknown.
    """

    device: str
    error: str


ProbeAddresses = dict[str, Callable[[], Awaitable[socket.socket]]]
"""IP addresses of a guest, each with a function that opens a TCP socket from which it can be reached."""


class InstanceHandle(ABC):
    """The state of a running instance, and access to its guest. Each instance driver has a subclass.

    The guest can stall the methods that block, so call them through `run_blocking`.

    Attributes:
        ended: Set once the instance has exited and been cleaned up.
        run_state: Only the runner changes this.
        applied: The expanded configuration that is currently applied.
        desired_devices: The configured expanded devices.
        attached_devices: The devices that are actually attached.
        lock: Held while the applied configuration or the devices change.
        health: None without a health check.
        failed_write: None unless the storage has paused the instance. The instance driver then tries to resume the
            instance.
        needs: The `Status.needs` that are recorded with its start.
        report_state: Records the instance's state after its runtime has frozen it. The runner sets this.
        report_event: `Runner.transition`, for the drivers, which cannot import it. The runner sets this.
    """

    def __init__(
        self, running: RunningInstance, instance: Expanded, paths: InstancePaths, attached: dict[str, AttachedDevice]
    ) -> None:
        self.id = instance.id
        self.type = instance.type
        self.running = running
        self.paths = paths
        self.applied: Mapping[str, str] = instance.config
        self.desired_devices: Devices = instance.devices
        self.attached_devices = attached
        self.lock = trio.Lock()
        self.devlxd_events = DevlxdEvents()
        self.console_clients = ConsoleClients()
        self.run_state = RunState()
        self.report_event: Callable[[InstanceHandle, Event], None]
        self.report_state: Callable[[], Awaitable[None]]
        self.health: HealthState | None = None
        self.failed_write: FailedWrite | None = None
        self.needs: tuple[str, ...] = ()
        self.ended = trio.Event()

    async def abort(self) -> None:
        """Kill the instance and wait for its cleanup, without recording the stop. May raise DriverError."""
        self.report_event(self, Event.CLAIM)
        await self.running.kill()
        await self.ended.wait()

    def set_paused(self, is_paused: bool) -> None:
        """Record whether the daemon itself is freezing the instance for a copy or a move.

        Clients still see such an instance as running.
        """
        self.report_event(self, Event.PAUSE if is_paused else Event.UNPAUSE)

    @property
    def is_frozen(self) -> bool:
        """Whether a user has frozen the instance.

        An instance that is only briefly frozen for a copy counts as running, and requests wait until it resumes.
        """
        return self.running.frozen and not self.run_state.is_paused

    @property
    def bridged(self) -> list[Nic]:
        """The instance's veth NICs that are connected to a host bridge, excluding those still being attached."""
        parts = [part for device in self.attached_devices.values() if device.entry for part in device.parts]
        return [part for part in parts if isinstance(part, Nic) and part.type == "veth" and part.link]

    @property
    def host_names(self) -> dict[str, str]:
        """The generated names of the host ends of the instance's veth NICs, by device name."""
        return {
            name: part.host_name
            for name, device in self.attached_devices.items()
            for part in device.parts
            if isinstance(part, Nic) and part.type == "veth" and device.entry and "host_name" not in device.entry
            if not part.namespace
        }

    def save_attached_devices(self) -> None:
        """Save the attached devices for the next daemon process.

        Does nothing after the instance has exited, because the file may belong to its next run.
        """
        if not self.ended.is_set():
            save_attached_devices(self.paths.attached_devices, self.attached_devices)

    def save_applied(self) -> None:
        """Save a running instance's applied configuration for the next daemon process.

        The database may change before that process starts. The file is readable only by root, because keys may hold
        secrets.
        """
        if self.ended.is_set():
            return  # The file may belong to the instance's next run.
        file = self.paths.applied
        temporary = file.with_name(file.name + ".new")
        with open(temporary, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as opened:
            opened.write(msgspec.json.encode(AppliedConfig(dict(self.applied), self.desired_devices)))
        temporary.rename(file)

    def load_applied(self) -> None:
        """Load the applied configuration that a previous daemon process saved, if there is any."""
        with suppress(FileNotFoundError):
            saved = msgspec.json.decode(self.paths.applied.read_bytes(), type=AppliedConfig)
            self.applied = saved.config
            self.desired_devices = saved.devices

    def set_applied(self, instance: Expanded) -> None:
        """Record that a new configuration is applied, and notify the guest."""
        before = self.applied
        self.applied = instance.config
        self.desired_devices = instance.devices
        self.save_applied()
        self.devlxd_events.publish_config_events(before, instance.config)

    @abstractmethod
    def restrict_devices(self, devices: Devices) -> None:
        """Revoke the instance's access to all host devices except the given ones.

        This happens in the background, so it works even while the guest blocks a configuration update.
        """

    @abstractmethod
    def usage(self) -> Usage:
        """Return the resource usage for the instance's state. This call blocks."""

    @abstractmethod
    async def stats(self, mount_points: Iterable[str]) -> Stats:
        """Return the instance's resource statistics for the metrics, including the file systems at the given paths."""

    def main_process(self) -> MainProcess:
        """Return the user, directory and other settings of an application's process, or defaults if there is none."""
        return MainProcess()

    async def complete_usage(self, measured: Usage) -> Usage:
        """Complete the result of `usage` with the figures that the host cannot measure, by asking the guest."""
        return measured

    @abstractmethod
    def host_ids(self, user: int, group: int) -> tuple[int, int]:
        """Return the UID and GID with which a guest's user accesses the host's pipes and sockets. This call blocks."""

    @abstractmethod
    async def charge_memory(self, pid: int) -> None:
        """Charge a child process's memory to the instance. Files in a tmpfs are charged to whoever writes them."""

    @abstractmethod
    async def environment(self, config: Mapping[str, str], requested: Mapping[str, str]) -> dict[str, str]:
        """Return a command's variables: a default PATH, overridden by the configured and then the requested ones."""

    @abstractmethod
    def exec(self, spec: ExecSpec) -> AbstractAsyncContextManager[Command]:
        """Start a command in the guest, and stay connected to it during the block."""

    @abstractmethod
    def attach_console(self) -> AbstractAsyncContextManager[Console]:
        """Attach to the console during the block. Only one client can be attached."""

    @abstractmethod
    async def resize_console(self, width: int, height: int) -> None:
        """Set the size of the console."""

    def enforces(self, key: str, config: Mapping[str, str]) -> bool:
        """Return whether the limit `key`, with its value in `config`, is in effect on the running guest."""
        return self.applied.get(key) == config.get(key)

    def live_disks(self) -> Mapping[str, LiveDisk]:
        """Return the disks to which a virtual machine can write, by device name."""
        return {}

    @property
    def root_disk(self) -> LiveDisk | None:
        """The root disk of a virtual machine, unless it is read-only."""
        roots = [name for name, device in self.attached_devices.items() if is_root(device.entry)]
        return self.live_disks().get(roots[0]) if roots else None

    async def announce_disk_size(self, instance: Expanded) -> None:  # noqa: B027
        """Tell the guest that its root disk has grown to the configured size. A container needs no notice."""

    async def probe_addresses(self) -> ProbeAddresses:
        """Return the addresses that health checks try, in order. The guest must not be able to choose them."""
        return {}

    async def connect_display(self, protocol: str) -> trio.abc.Stream:
        """Open a connection to the guest's screen, with the protocol `spice` or `vnc`. The caller closes it."""
        raise DriverError("VGA console is only supported by virtual machines")


DevlxdHandler = Callable[[InstanceHandle, socket.socket | trio.abc.Stream], Awaitable[None]]
"""Serves the devlxd API of a running instance on a listening socket, or on one connection from its agent."""
