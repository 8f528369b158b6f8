"""What this member knows of the containers that run on it: for each where its files are, what is in force of its
documents, and who inside listens to changes (spec/containers.md 13; `api/devlxd.py` serves them).

Owns what must be known to change or end one; refuses to do either (`runner.py`, `plugging.py`, `resources.py` do)."""

import os
import shutil
import socket
import stat
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from lxdnode.drivers.devices import leftovers
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import parcels
from lxdnode.drivers.host.apparmor import AppArmor
from lxdnode.drivers.host.syncing import sync_folder
from lxdnode.drivers.runtime.configure import Nic
from lxdnode.drivers.runtime.containers import Running, Target
from lxdnode.drivers.runtime.inside import hold_namespace
from lxdnode.drivers.runtime.reach import open_files, reach
from lxdnode.node.containers.records import FROZEN, RUNNING, STOPPED, Devices, Expanded
from lxdnode.node.containers.running.permits import Permits
from lxdnode.node.containers.running.plugged import Plugged, save_plugged
from lxdnode.node.node import Node
from lxdnode.node.storage.storage import Storage

logger = structlog.get_logger(__name__)
TYPES = ("config", "device")
"""Of events that a container can listen to."""
_BACKLOG = 16
_QUEUE = 64
"""Events that a listener may be behind before it is closed: nothing inside a container may hold the daemon's memory."""


class Paths:
    """The files of one container on this host, below the member's state directory."""

    def __init__(self, directory: Path, name: str) -> None:
        self.logs = directory / "logs" / name
        self.devices = directory / "devices" / name
        self.stage = directory / "starts" / name
        self.lxc_log = self.logs / "lxc.log"
        self.configuration = self.logs / "lxc.conf"
        self.console = self.logs / "console.log"
        self.stopped = self.devices / "stopped"
        self.starting = self.devices / "starting"
        """Is there from the beginning of a start to its end."""
        self.plugged = self.devices / "plugged"
        self.applied = self.devices / "applied"
        self.devlxd = self.devices / "devlxd"

    def make(self) -> None:
        """Makes the directories, for a container that is to run: it is not `kept_down` any more."""
        self.logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.devices.parent.mkdir(mode=0o711, exist_ok=True)
        self.devices.mkdir(exist_ok=True)
        self.devices.chmod(0o700)

    def keep_down(self) -> None:
        """Notes without any room that the container is not to start with the daemon: by the sticky bit of its
        directory. Rejected: a link or a rename, since a new name can need a block. OSError."""
        self.devices.chmod(0o700 | stat.S_ISVTX)
        sync_folder(self.devices)

    def forget_kept_down(self) -> None:
        """Takes `keep_down` back, once the documents say how the container is. OSError."""
        if self.kept_down:
            self.devices.chmod(0o700)

    @property
    def kept_down(self) -> bool:
        """Whether `keep_down` was called since its last start, and its last report."""
        return self.devices.exists() and bool(self.devices.stat().st_mode & stat.S_ISVTX)

    def forget_run(self) -> None:
        """Removes the notes of a container that has ended, half written ones too."""
        for note in (self.plugged, self.applied, self.starting, *self.devices.glob("*.new")):
            note.unlink(missing_ok=True)

    def remove(self) -> None:
        """Removes what only a container that exists has; logs stay until they expire, or another gets the name."""
        leftovers.unmount(self.devices)
        shutil.rmtree(self.devices, ignore_errors=True)

    def forget_logs(self) -> None:
        """Removes the logs of a container of this name that has gone: the next one must not show what it wrote."""
        shutil.rmtree(self.logs, ignore_errors=True)

    def rename(self, new: "Paths") -> None:
        """Moves the logs to another name."""
        if self.logs.exists():
            new.forget_logs()
            self.logs.rename(new.logs)
        self.remove()


def listen(directory: Path) -> socket.socket:
    """A listening socket `sock` in a directory that is mounted into one container alone: it tells who connects.

    To be called by `reach`: somebody inside can list the directory into memory that is never there, and until then the
    kernel lets nobody make anything in it."""
    directory.mkdir(mode=0o755, exist_ok=True)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    folder = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    path = Path(f"/proc/self/fd/{folder}/sock")  # The whole path may be longer than the 107 bytes of an address.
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
        os.close(folder)
    return listening


class Guest:
    """The listeners inside one container."""

    def __init__(self) -> None:
        self._listeners: dict[trio.MemorySendChannel[dict[str, Any]], frozenset[str]] = {}

    @contextmanager
    def listen(self, types: frozenset[str]) -> Iterator[trio.MemoryReceiveChannel[dict[str, Any]]]:
        """Events of some types, as they come; the channel ends for a listener that is too slow."""
        send, receive = trio.open_memory_channel[dict[str, Any]](_QUEUE)
        self._listeners[send] = types
        try:
            yield receive
        finally:
            self._listeners.pop(send, None)

    def tell_device(self, action: str, name: str, entry: Mapping[str, str]) -> None:
        """Tells that a device was added, removed or updated."""
        self._publish("device", {"action": action, "name": name, "config": dict(entry)})

    def tell_config(self, old: Mapping[str, str], new: Mapping[str, str]) -> None:
        """Tells which `user.*` keys have changed; the others are none of the container's business."""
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


class Applied(msgspec.Struct, frozen=True):
    """An expanded configuration and devices, as far as they are in force."""

    config: Mapping[str, str]
    devices: Devices


class Live:
    """A container that runs. `ended` is set once everything of it has gone, with `target` saying how. `busy`: an
    operation sees to what follows its end. `applied`: its expanded configuration, as far as it is in force; `wanted`:
    its expanded devices; `plugged`: those that are in it. `lock` is held by who changes these.

    `pausing`: it stands still for a moment, for who copies its files. `held`: it has come with its processes, which
    stand still until it is known that they stay; this reports them then.

    `network`: its network namespace, while the host must hold it. `listening`: the socket that is /dev/lxd/sock
    inside, answered within `serving`; None until there is one again, for who runs longer than this daemon."""

    def __init__(
        self, running: Running, found: Expanded, plugged: dict[str, Plugged], listening: socket.socket | None
    ) -> None:
        self.running = running
        self.listening = listening
        self.serving = trio.CancelScope()
        self.applied: Mapping[str, str] = found.config
        self.wanted: Devices = found.devices
        self.plugged = plugged
        self.permits = Permits(running, plugged)
        self.network: int | None = None
        self.lock = trio.Lock()
        self.guest = Guest()
        self.busy = False
        self.pausing = False
        self.held: Callable[[], Awaitable[None]] | None = None
        self.ended = trio.Event()
        self.target: Target = "stop"

    async def serve(self, directory: Path, answer: Callable[[], Awaitable[None]]) -> None:
        """Has `answer` answer what comes by the socket in a directory, until the container ends."""
        with self.serving:
            try:
                if self.listening is None:
                    self.listening = await reach(self.running.name, listen, directory)
            except (DriverError, OSError) as error:
                logger.warning("/dev/lxd is not served", container=self.running.name, error=str(error))
                return
            with parcels.closing(self.listening):
                await answer()

    async def abort(self) -> None:
        """Kills it, and waits until all of it has gone. Its end is not reported. DriverError."""
        self.busy = True
        await self.running.kill()
        await self.ended.wait()

    @property
    def is_frozen(self) -> bool:
        """Whether somebody has frozen it. One that only stands still for a copy counts as running: who wants something
        of it waits for that moment."""
        return self.running.frozen and not self.pausing

    @property
    def bridged(self) -> list[Nic]:
        """Its interfaces whose other end is in a bridge of this host, without those that are being plugged."""
        parts = [part for one in self.plugged.values() if one.entry for part in one.parts]
        return [part for part in parts if isinstance(part, Nic) and part.type == "veth" and part.link]

    async def keep_network(self) -> None:
        """Holds the network namespace of a container that has an interface of the host itself: it would be lost with
        the namespace, or come back under the container's name for it."""
        init, parts = self.running.init, (part for one in self.plugged.values() for part in one.parts)
        has_lent = any(isinstance(part, Nic) and part.type == "phys" for part in parts)
        if has_lent and self.network is None and not self.running.is_hook:
            look = partial(hold_namespace, init, "net")
            with suppress(OSError, DriverError):  # Init is ending, or root inside keeps us from it.
                self.network = await open_files(init, look, lambda one: [one])
            if not init.alive:  # Its end may have been seen to already.
                self.release_network()

    def note_plugged(self, file: Path) -> None:
        """Writes its devices down for the next daemon. Not after its end: the file may be its next run's."""
        if not self.ended.is_set():
            save_plugged(file, self.plugged)

    def release_network(self) -> None:
        """Lets the namespace go."""
        if self.network is not None:
            os.close(self.network)
            self.network = None


def save_applied(file: Path, live: Live) -> None:
    """Notes what is in force, for the daemon that finds the container running: the documents may change before that.
    Readable for root alone, since keys may hold secrets."""
    if live.ended.is_set():
        return  # The file may be its next run's.
    temporary = file.with_name(file.name + ".new")
    with open(temporary, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as opened:
        opened.write(msgspec.json.encode(Applied(dict(live.applied), live.wanted)))
    temporary.rename(file)


def load_applied(file: Path) -> Applied | None:
    """What `save_applied` noted; None when there is no note."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=Applied)
    except FileNotFoundError:
        return None


class LiveContainers:
    """What is known of the containers that run. They are asked for by id, files by the name of their container."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        self._live: dict[str, Live] = {}
        self.apparmor = AppArmor(node.directory)

    def live(self, id: str) -> Live | None:
        """A container that runs, or None."""
        return self._live.get(id)

    def all(self) -> dict[str, Live]:
        """All that run, by id."""
        return dict(self._live)

    def bridged(self) -> Iterator[tuple[str, Nic]]:
        """The name of each container that runs, with each of its interfaces that is in a bridge."""
        return ((live.running.name, nic) for live in self._live.values() for nic in live.bridged)

    def _disks(self) -> Iterator[tuple[str, str, list[Mapping[str, str]]]]:
        """(id, name, entries of the devices in it) of each container that runs."""
        for id, live in self._live.items():
            yield id, live.running.name, [plugged.entry for plugged in live.plugged.values()]

    def state(self, id: str) -> str:
        """How a container is, by its processes."""
        live = self._live.get(id)
        if live is None or not live.running.alive:
            return STOPPED
        return FROZEN if live.is_frozen else RUNNING

    def paths(self, name: str) -> Paths:
        """The files of a container."""
        return Paths(self._node.directory, name)

    async def unconfine(self, name: str) -> None:
        """Unloads the AppArmor profile of a container that has ended. A failure is logged."""
        try:
            await trio.to_thread.run_sync(self.apparmor.unload, name)
        except OSError as error:
            logger.error("AppArmor profile not unloaded", container=name, error=error.strerror)

    def forget(self, name: str) -> None:
        """Removes what only a container that exists has; logs stay until they expire, or another gets the name."""
        self.paths(name).remove()
        self.apparmor.remove(name)

    def rename(self, old: str, new: str) -> None:
        """Moves the logs of a container to another name."""
        self.paths(old).rename(self.paths(new))
        self.apparmor.remove(old)

    def rootfs(self, found: Expanded) -> Path:
        """The root file system in it. DriverError unless it is a directory itself."""
        return self._storage.root(found.container.pool, found.name)

    async def disk_usage(self, found: Expanded) -> int | None:
        """Bytes that a container's volume takes, where the driver of its pool can tell."""
        return await self._storage.usage(found.container)
