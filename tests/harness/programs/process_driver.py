"""An instance driver whose guest is a plain host process, without a root file system, cgroups or checkpoints."""

import signal
import subprocess
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux.container_stats import Stats
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.usage import Usage
from lxdnode.drivers.storage import block_volume_files
from lxdnode.node import daemon
from lxdnode.node.instances.driver.handle import DevlxdHandler, InstanceHandle, InstancePaths
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import Drivers, StartSpec, Supervise
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records.instances import Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

NO_AGENT = "The guest has no agent"


def _refuse(*args: object, **kwargs: object) -> NoReturn:
    raise DriverError(NO_AGENT)


def _skip(*args: object, **kwargs: object) -> None:
    pass


async def _skip_async(*args: object, **kwargs: object) -> None:
    pass


@dataclass
class _Running:
    name: str
    process: Process
    pid_file: Path
    cgroup = ""
    frozen = is_start_incomplete = False
    has_cgroups = True
    wait_for_cgroups = _skip_async
    freeze = _refuse

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def alive(self) -> bool:
        return self.process.alive

    async def wait_exited(self) -> None:
        await self.process.wait()

    async def wait_stopped(self) -> Exit:
        await self.process.wait()
        await trio.Path(self.pid_file).unlink()
        return Exit("crash")

    async def kill(self) -> None:
        self.process.signal(signal.SIGKILL)
        await self.process.wait()

    shut_down = kill


class _Handle(InstanceHandle):
    """Reports the applied value of `user.memory` as its memory usage."""

    restrict_devices = _skip
    host_ids = charge_memory = environment = exec = attach_console = resize_console = _refuse

    def usage(self) -> Usage:
        return Usage(memory=int(self.applied.get("user.memory", 0)), processes=1)

    async def stats(self, mount_points: Iterable[str]) -> Stats:
        return Stats({}, {}, {}, {}, {}, processes=1)


@dataclass
class _Driver:
    directory: Path
    features: dict[str, bool] = field(default_factory=dict)
    version = "1"
    raw_key = "raw.qemu"
    checkpoints = None
    maintain = validate = check_next_start = _skip_async
    update_devices = detach_unconfigured = post_stop = clean_confinement = _skip_async
    check_host = clean_devices = remove_files = _skip
    cgroup_name = last_exit = open_files = open_sftp = _refuse

    async def run(self, devlxd: DevlxdHandler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()

    async def start(self, instance: Expanded, spec: StartSpec, supervise: Supervise) -> InstanceHandle:
        name = instance.qualified_name
        await spec.before_boot()
        process = await trio.lowlevel.open_process(
            ["tail", "-c0", "-f", spec.volume / block_volume_files.FILE],
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._pid_file(name).write_text(str(process.pid))
        running = await self.find(name)
        assert running
        return await self.reattach(instance, running, supervise)

    async def reattach(self, instance: Expanded, running: RunningInstance, supervise: Supervise) -> InstanceHandle:
        live = _Handle(running, instance, InstancePaths(self.directory, running.name), {})
        supervise(live)
        return live

    async def update(self, instance: Expanded, live: _Handle) -> None:
        live.set_applied(instance)

    async def abort_start(self, name: str) -> bool:
        return False

    def clean_all_devices(self, running: Collection[str]) -> set[str]:
        return set()

    async def running_names(self) -> set[str]:
        return {path.parent.name for path in self.directory.glob("devices/*/guest")}

    async def find(self, name: str) -> RunningInstance | None:
        with suppress(FileNotFoundError):
            if process := Process.open(int(self._pid_file(name).read_text())):
                return _Running(name, process, self._pid_file(name))
        return None

    async def find_all(self) -> dict[str, RunningInstance]:
        return {name: running for name in await self.running_names() if (running := await self.find(name))}

    def _pid_file(self, name: str) -> Path:
        return InstancePaths(self.directory, name).devices / "guest"


def register() -> None:
    """Make the daemon run instances of the type `virtual-machine` with this driver."""
    builtin = daemon.instance_drivers

    def instance_drivers(node: Node, storage: Storage, overlays: Overlays, shifter: VolumeShifter) -> Drivers:
        return {**builtin(node, storage, overlays, shifter), VIRTUAL_MACHINE: _Driver(node.directory)}

    daemon.instance_drivers = instance_drivers
