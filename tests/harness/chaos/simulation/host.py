"""A simulated host, with its power, its disk, its containers and the real daemon's main function."""

import os
import shutil
import signal
import traceback
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from lxdnode.drivers import cpu_work
from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux import blocking_io
from lxdnode.drivers.storage import native_copy
from lxdnode.drivers.storage.btrfs import staging
from lxdnode.node import daemon
from lxdnode.node.instances.placement import placement
from lxdnode.node.machinery.tasks import Wakeup
from lxdnode.node.operations.events import Events
from lxdnode.node.records import instances
from lxdnode.node.storage import transfer
from lxdnode.node.store.store import Store
from tests.harness.chaos.simulation.disk import Disk, mounted_pools
from tests.harness.chaos.simulation.event_loop import Clock, EventLoop
from tests.harness.chaos.simulation.world import Signal, world

if TYPE_CHECKING:
    from tests.harness.chaos.simulation.fakes.containers import Container

_PROCESS_VARIABLES: list[tuple[ModuleType, str, Callable[[], object]]] = [
    (cpu_work, "_queues", WeakValueDictionary),
    (blocking_io, "_limiters", dict),
    (instances, "_local_instances", instances._LocalInstances),
    (placement, "_usage", placement._Usage),
    (staging, "_OWN_PREFIX", lambda: f"{staging._PREFIX}{os.urandom(4).hex()}-"),
    (native_copy, "_OWN_PREFIX", lambda: f"{native_copy._PREFIX}{os.urandom(4).hex()}-"),
    (transfer, "_OWN_SCRATCH", lambda: f".scratch-{os.urandom(4).hex()}-"),
    (transfer, "_abandoned", set),
    (transfer, "cleanup_due", Wakeup),
]
"""The variables of modules that daemons must not share, each with the function that returns a new process's value."""
_DRIFT = 0.009
"""Clocks differ in speed by at most twice this. The leases assume 2 percent."""

hosts: dict[str, "Host"] = {}
"""All hosts, by the name of their member."""


class Process:
    """One life of a daemon.

    Attributes:
        store: Its database, once it is open.
        received_signal: The signal that it is to handle, or 0. `signalled` is notified of it.
        resources: The functions that close its connections and files, as the kernel does at its end.
    """

    current: "Process"
    """The process whose code is running, or that has run last."""

    def __init__(self, host: "Host") -> None:
        self.host = host
        self.store: Store | None = None
        self.received_signal = 0
        self.signalled = Signal()
        self.resources: dict[Callable[[], None], None] = {}
        self._variables = [(vars(module), name, create()) for module, name, create in _PROCESS_VARIABLES]
        self.loop = EventLoop(
            daemon._Daemon(host.directory, None, Events()).main, host.clock, self._enter, self._exited
        )

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal that the daemon handles."""
        self.received_signal = number
        self.signalled.notify()

    def kill(self) -> None:
        self.loop.kill()
        self._release_resources()

    def _enter(self) -> None:
        Process.current = self
        for variables, name, value in self._variables:
            variables[name] = value

    def _exited(self, error: BaseException | None) -> None:
        if error:
            world.violate("daemon died", f"{self.host.name}: {''.join(traceback.format_exception(error))}")
        self._release_resources()

    def _release_resources(self) -> None:
        for close in list(self.resources):
            close()
        self.host.changed.notify()


class Host:
    """A server. It is switched off at first.

    Attributes:
        unreachable_since: The time from which it has been off, hung, cut off or without a daemon, or None.
        cut_off_from: The names of the hosts that it cannot exchange packets with.
        containers: Those that are running, by qualified name.
        exits: How containers have ended since the host was booted, by qualified name.
        fails_storage_call: The next storage call fails.
        changed: Is notified when its daemon ends, and when a storage call has failed.
    """

    def __init__(self, name: str, address: str, directory: Path) -> None:
        self.name = name
        self.address = address
        self.directory = directory
        self.clock = Clock(world.rng.uniform(1 - _DRIFT, 1 + _DRIFT))
        self.disk = Disk(directory)
        self.is_on = False
        self.unreachable_since: float | None = None
        self.cut_off_from: set[str] = set()
        self.process: Process | None = None
        self.containers: dict[str, Container] = {}
        self.exits: dict[str, Exit] = {}
        self.fails_storage_call = False
        self.changed = Signal()
        self.log = open(f"{directory}.log", "a", buffering=1)  # noqa: SIM115 - it lasts as long as the run
        hosts[name] = self

    @property
    def daemon(self) -> Process | None:
        """The daemon's process, if it has not ended."""
        return self.process if self.process and self.process.loop.is_alive else None

    def start_daemon(self) -> None:
        """Boot the host if it is off, and start its daemon."""
        assert not self.daemon
        world.note(self.name, "the daemon starts")
        self.is_on = True
        self.unreachable_since = None
        daemon._restrict_directories(self.directory)
        self.process = Process(self)

    def kill_daemon(self) -> None:
        self.become_unreachable()
        if self.daemon:
            self.daemon.kill()

    def become_unreachable(self) -> None:
        if self.unreachable_since is None:
            self.unreachable_since = world.now

    def switch_off(self, *, is_synced: bool) -> None:
        """End all processes. Unless the disk `is_synced`, this is a power cut."""
        self.is_on = False
        self.kill_daemon()
        for container in list(self.containers.values()):
            container.end(Exit("crash"))
        self.exits.clear()
        mounted_pools.difference_update(self.disk.pools)
        shutil.rmtree(Fence(self.directory).directory, ignore_errors=True)
        if is_synced:
            self.disk.sync_all()
        else:
            self.disk.lose_unsynced()

    def replace_disk(self) -> None:
        """Give a host that is off an empty disk."""
        self.disk.destroy()
        self.disk = Disk(self.directory)


def current_host() -> Host:
    """Return the host of the daemon whose code is running."""
    return Process.current.host
