"""Runtime state of the containers running on this member.

This covers each container's host paths, its applied configuration and devices, and its devlxd event listeners.
"""

import os
import shutil
import socket
import stat
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Literal

import msgspec
import structlog
import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import cleanup
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import scm_rights
from lxdnode.drivers.linux.blocking_io import open_files, run_blocking
from lxdnode.drivers.linux.fsync import sync_directory
from lxdnode.drivers.linux.procfs import open_namespace
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, save_attached_devices
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.records import Devices, Expanded
from lxdnode.node.instances.running.device_cgroup import DeviceCgroup
from lxdnode.node.projects.records import split_qualified
from lxdnode.node.store.tables import DEFAULT_PROJECT

logger = structlog.get_logger(__name__)
DEVLXD_EVENT_TYPES = ("config", "device")
"""Event types that a container can subscribe to through devlxd."""
_BACKLOG = 16
_MAX_QUEUED_EVENTS = 64
"""Maximum number of queued events before a listener is closed, so that a container cannot exhaust the daemon's memory.
"""


class InstancePaths:
    """Paths of one container's logs and runtime files under the member's state directory."""

    def __init__(self, directory: Path, name: str) -> None:
        self.logs = directory / "logs" / name
        self.devices = directory / "devices" / name
        self.stage = directory / "starts" / name
        self.lxc_log = self.logs / "lxc.log"
        self.configuration = self.logs / "lxc.conf"
        self.console = self.logs / "console.log"
        self.stopped = self.devices / "stopped"
        self.starting = self.devices / "starting"
        """Marker file that exists while a start is in progress."""
        self.attached_devices = self.devices / "plugged"
        self.applied = self.devices / "applied"
        self.devlxd = self.devices / "devlxd"

    def create_directories(self) -> None:
        """Create the log and device directories for a start. This also clears the `is_autostart_blocked` flag."""
        self.logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.devices.parent.mkdir(mode=0o711, exist_ok=True)
        self.devices.mkdir(exist_ok=True)
        self.devices.chmod(0o700)

    def block_autostart(self) -> None:
        """Flag the container as not to be autostarted, in a way that works on a full disk.

        The flag is the sticky bit of the container's device directory. A link or rename could need a new disk block.

        Raises:
            OSError: The flag could not be set.
        """
        self.devices.chmod(0o700 | stat.S_ISVTX)
        sync_directory(self.devices)

    def unblock_autostart(self) -> None:
        """Clear the flag that blocks autostart, once the container's state is in the database. May raise OSError."""
        if self.is_autostart_blocked:
            self.devices.chmod(0o700)

    @property
    def is_autostart_blocked(self) -> bool:
        """Whether autostart has been blocked since the container's last start and last committed status report."""
        return self.devices.exists() and bool(self.devices.stat().st_mode & stat.S_ISVTX)

    def remove_runtime_state(self) -> None:
        """Remove the runtime state files of a stopped container, including partly written ones."""
        for state_file in (self.attached_devices, self.applied, self.starting, *self.devices.glob("*.new")):
            state_file.unlink(missing_ok=True)

    def remove(self) -> None:
        """Remove the container's device directory and logs, which no client could delete afterwards.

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
        """Remove the logs under this container name, so that a new container does not show its predecessor's output."""
        shutil.rmtree(self.logs, ignore_errors=True)

    def rename(self, new: "InstancePaths") -> None:
        """Move the container's logs to a new name, and remove the old device directory."""
        if self.logs.exists():
            new.remove_logs()
            self.logs.rename(new.logs)
        self.remove()


def listen(directory: Path) -> socket.socket:
    """Create the listening devlxd socket `sock` in a directory.

    The directory is mounted into only one container, which identifies the client. Call this through `run_blocking`: a
    process in the container can list the directory into a buffer whose page fault never completes, which blocks file
    creation in it.
    """
    directory.mkdir(mode=0o755, exist_ok=True)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    path = Path(
        f"/proc/self/fd/{directory_fd}/sock"
    )  # The full path may exceed the 107-byte limit of a socket address.
    try:
        path.unlink(missing_ok=True)
        listening.bind(str(path))
        path.chmod(0o666)
        listening.listen(_BACKLOG)
        listening.setblocking(False)
    except BaseException:
        listening.close()
        raise
    finally:
        os.close(directory_fd)
    return listening


class DevlxdEvents:
    """Publishes devlxd events to the listeners inside one container."""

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
        """Publish an event for each changed `user.*` key. Other keys are not exposed to the container."""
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


class AppliedConfig(msgspec.Struct, frozen=True):
    """The expanded configuration and devices that are currently applied to a running container."""

    config: Mapping[str, str]
    devices: Devices


class InstanceHandle:
    """Handle and runtime state of a running container.

    Attributes:
        ended: Set once the container has exited and been cleaned up.
        target: Whether the container stopped or is rebooting.
        busy: An operation is responsible for handling the container's exit.
        applied: The expanded configuration that is currently applied.
        desired_devices: The configured expanded devices.
        attached_devices: The devices that are actually attached.
        lock: Held while the applied configuration or the devices change.
        pausing: The container is briefly frozen while its files are copied.
        held: Set for a live-migrated container that stays frozen until the migration commits. Calling it records the
            start.
        network: Descriptor of the network namespace, while the host must keep it alive.
        devlxd_socket: The /dev/lxd/sock socket. After a daemon restart, None until the socket is recreated.
        devlxd_scope: Cancel scope of the devlxd server.
    """

    def __init__(
        self,
        running: RunningInstance,
        instance: Expanded,
        attached: dict[str, AttachedDevice],
        listening: socket.socket | None,
    ) -> None:
        self.running = running
        self.devlxd_socket = listening
        self.devlxd_scope = trio.CancelScope()
        self.applied: Mapping[str, str] = instance.config
        self.desired_devices: Devices = instance.devices
        self.attached_devices = attached
        self.device_cgroup = DeviceCgroup(running, attached)
        self.network: int | None = None
        self.lock = trio.Lock()
        self.devlxd_events = DevlxdEvents()
        self.busy = False
        self.pausing = False
        self.held: Callable[[], Awaitable[None]] | None = None
        self.ended = trio.Event()
        self.target: Literal["stop", "reboot"] = "stop"

    async def serve_devlxd(self, directory: Path, handler: Callable[[], Awaitable[None]]) -> None:
        """Serve the devlxd API by running `handler` until the container exits.

        The socket is created in `directory` if necessary.
        """
        with self.devlxd_scope:
            try:
                if self.devlxd_socket is None:
                    self.devlxd_socket = await run_blocking(self.running.name, listen, directory)
            except (DriverError, OSError) as error:
                logger.warning("failed to create the devlxd socket", container=self.running.name, error=str(error))
                return
            with scm_rights.closing(self.devlxd_socket):
                await handler()

    async def abort(self) -> None:
        """Kill the container and wait for its cleanup, without recording the stop. May raise DriverError."""
        self.busy = True
        await self.running.kill()
        await self.ended.wait()

    @property
    def is_frozen(self) -> bool:
        """Whether a user has frozen the container.

        A container that is only briefly frozen for a copy counts as running, and requests wait until it resumes.
        """
        return self.running.frozen and not self.pausing

    @property
    def bridged(self) -> list[Nic]:
        """The container's veth NICs that are connected to a host bridge, excluding those still being attached."""
        parts = [part for device in self.attached_devices.values() if device.entry for part in device.parts]
        return [part for part in parts if isinstance(part, Nic) and part.type == "veth" and part.link]

    @property
    def host_names(self) -> dict[str, str]:
        """The generated names of the host ends of the container's veth NICs, by device name."""
        return {
            name: part.host_name
            for name, device in self.attached_devices.items()
            for part in device.parts
            if isinstance(part, Nic) and part.type == "veth" and device.entry and "host_name" not in device.entry
        }

    async def hold_network_namespace(self) -> None:
        """Hold the container's network namespace open if it has a physical or ipvlan NIC.

        When the namespace is destroyed, the NIC would be lost or return to the host under its name inside the
        container. An ipvlan NIC must be deleted at once, because it occupies its addresses while the namespace lingers.
        """
        init, parts = self.running.init, (part for device in self.attached_devices.values() for part in device.parts)
        is_needed = any(isinstance(part, Nic) and part.type in ("phys", "ipvlan") for part in parts)
        if is_needed and self.network is None and not self.running.is_hook:
            open_netns = partial(open_namespace, init, "net")
            with suppress(OSError, DriverError):  # Init is exiting, or container root is blocking access.
                self.network = await open_files(init, open_netns, lambda device: [device])
            if not init.alive:  # Its exit may already have been handled.
                self.release_network_namespace()

    def save_attached_devices(self, file: Path) -> None:
        """Save the attached devices for the next daemon process.

        Does nothing after the container has exited, because the file may belong to its next run.
        """
        if not self.ended.is_set():
            save_attached_devices(file, self.attached_devices)

    def release_network_namespace(self) -> None:
        """Close the descriptor that holds the container's network namespace open."""
        if self.network is not None:
            os.close(self.network)
            self.network = None


def save_applied(file: Path, live: InstanceHandle) -> None:
    """Save a running container's applied configuration for the next daemon process.

    The database may change before that process starts. The file is readable only by root, because keys may hold
    secrets.
    """
    if live.ended.is_set():
        return  # The file may belong to the container's next run.
    temporary = file.with_name(file.name + ".new")
    with open(temporary, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as opened:
        opened.write(msgspec.json.encode(AppliedConfig(dict(live.applied), live.desired_devices)))
    temporary.rename(file)


def load_applied(file: Path) -> AppliedConfig | None:
    """Load a container's saved applied configuration, or return None if the file does not exist."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=AppliedConfig)
    except FileNotFoundError:
        return None
