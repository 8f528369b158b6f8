"""The instance driver for containers, without liblxc. It takes the steps of `LxcDriver`, with the real ID shifters."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import trio

from lxdnode.drivers.devices import disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.container_stats import Stats
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.usage import Usage
from lxdnode.drivers.storage.base import rootfs_of
from lxdnode.node import daemon
from lxdnode.node.errors import NotFound
from lxdnode.node.instances.driver import idmap_shift
from lxdnode.node.instances.driver.attached_devices import AttachedDevice, load_attached_devices
from lxdnode.node.instances.driver.handle import InstanceHandle, InstancePaths
from lxdnode.node.instances.driver.instance import ExecSpec, RunningInstance
from lxdnode.node.instances.driver.interface import Drivers, StartSpec, Supervise
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records.instances import Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from tests.harness.chaos.random_workload.site import APPLICATIONS
from tests.harness.chaos.simulation.fakes.patches import Patches, returning, returning_soon
from tests.harness.chaos.simulation.fakes.programs import Output
from tests.harness.chaos.simulation.fakes.shell import Shell
from tests.harness.chaos.simulation.host import Host, current_host, hosts
from tests.harness.chaos.simulation.world import Signal, pause, world

RUNS_TWICE = "runs twice"
"""The kind of fault for rule 1."""
_KILLED = 137
_HEALTH_CHECK_SECONDS = 1


class Container:
    """A running container, which implements `RunningInstance`. It outlives its daemon.

    Attributes:
        mounts: A descriptor of each mounted directory, by its path in the container. Like a mount, it follows a rename.
    """

    pid = 4242
    has_cgroups = True

    def __init__(self, host: Host, instance: Expanded, cgroup: str, mounts: dict[str, int]) -> None:
        self.id = instance.id
        self.name = instance.qualified_name
        self.idmap = instance.idmap
        self.cgroup = cgroup
        self.mounts = mounts
        self.frozen = False
        self.is_start_incomplete = False
        self._host = host
        self._exit: Exit | None = None
        self._changed = Signal()
        for other in hosts.values():
            if any(container.id == self.id for container in other.containers.values()):
                world.violate(RUNS_TWICE, f"{self.name} runs on {other.name} and on {host.name}")
        host.containers[self.name] = self
        world.note(host.name, f"{self.name} starts")

    @property
    def alive(self) -> bool:
        return self._exit is None

    def end(self, how: Exit) -> None:
        """End all processes, unless they have ended."""
        if not self.alive:
            return
        world.note(self._host.name, f"{self.name} ends: {how.kind}")
        self._exit = how
        self.frozen = False
        del self._host.containers[self.name]
        self._host.exits[self.name] = how
        while self.mounts:
            os.close(self.mounts.popitem()[1])
        self._changed.notify()

    def run_script(self, script: str) -> tuple[int, bytes]:
        """Return the exit status and the output of a shell script."""
        if not self.alive:
            return _KILLED, b""
        return Shell(self.mounts, next((entry.Hostid for entry in self.idmap), 0)).run(script)

    def when_thawed(self, action: Callable[[], object]) -> None:
        """Call a function as soon as the container's processes can run."""
        if self.frozen:
            world.after(0.05, partial(self.when_thawed, action))
        else:
            action()

    async def wait_thawed(self) -> None:
        while self.frozen:
            await self._changed.wait()

    async def wait_exited(self) -> None:
        while self.alive:
            await self._changed.wait()

    async def wait_stopped(self) -> Exit:
        await self.wait_exited()
        await pause(0.005, 0.05)
        assert self._exit is not None
        return self._exit

    async def wait_for_cgroups(self) -> None:
        await trio.lowlevel.checkpoint()

    async def shut_down(self) -> None:
        world.after(world.latency(0.02, 0.3), partial(self.when_thawed, partial(self.end, Exit("shutdown", 0))))
        await self.wait_exited()

    async def kill(self) -> None:
        await trio.lowlevel.checkpoint()
        self.end(Exit("crash"))

    async def freeze(self, frozen: bool) -> None:
        await pause(0.001, 0.01)
        self.frozen = frozen and self.alive
        self._changed.notify()


@dataclass
class _Command:
    """A command that has ended."""

    input: Output
    outputs: list[Output]
    wait: Callable[[], Awaitable[int]]

    def signal(self, _number: int) -> None:
        pass


class _Handle(InstanceHandle):
    running: Container

    def restrict_devices(self, devices: object) -> None:
        pass

    def usage(self) -> Usage:
        return Usage(memory=1, processes=1)

    async def stats(self, mount_points: Iterable[str]) -> Stats:
        return Stats({}, {}, {}, {}, {}, processes=1)

    def host_ids(self, user: int, group: int) -> tuple[int, int]:
        return user, group

    async def charge_memory(self, pid: int) -> None:
        pass

    async def environment(self, config: Mapping[str, str], requested: Mapping[str, str]) -> dict[str, str]:
        return dict(requested)

    @asynccontextmanager
    async def exec(self, spec: ExecSpec) -> AsyncIterator[Any]:
        script = spec.command[-1] if spec.command[0].endswith("sh") else " ".join(spec.command)
        await pause(0.005, 0.03)
        if script.startswith("sleep"):
            await trio.sleep(_HEALTH_CHECK_SECONDS)
        await self.running.wait_thawed()
        status, output = self.running.run_script(script)
        yield _Command(Output(), [Output(output), Output()], returning_soon(status))

    def attach_console(self) -> NoReturn:
        world.lack_fake("a console")

    async def resize_console(self, width: int, height: int) -> None:
        pass


class _Driver:
    """Implements `InstanceDriver`. Of the devices, only the disks of custom volumes have an effect."""

    version = "5.0.2"
    raw_key = "raw.lxc"
    checkpoints = None

    def __init__(self, node: Node, storage: Storage, shifter: idmap_shift.VolumeShifter) -> None:
        self.features: dict[str, bool] = {}
        self._node = node
        self._storage = storage
        self._host = current_host()
        self._live: dict[str, _Handle] = {}
        self._rootfs_shifter = idmap_shift.RootfsShifter(node, storage)
        self._volume_shifter = shifter
        shifter.track(self._live)

    async def run(self, devlxd: object, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()

    async def maintain(self, update: object) -> None:
        await trio.sleep_forever()

    async def validate(self, config: Mapping[str, str]) -> None:
        pass

    async def check_next_start(self, instance: Expanded) -> None:
        pass

    def check_host(self, instance: Expanded) -> None:
        pass

    async def start(self, instance: Expanded, spec: StartSpec, supervise: Supervise) -> _Handle:
        name = instance.qualified_name
        rootfs = rootfs_of(spec.volume)
        paths = self._paths(name)
        await self._rootfs_shifter.prepare(instance, rootfs)
        await spec.before_boot()
        async with self._volume_shifter.shifted_for(instance.id, instance.devices, instance.idmap):
            await pause(0.002, 0.02)
            disks = self._disks(instance)
            mounts = {entry["path"]: self._mount(instance, device, instance.idmap) for device, entry in disks.items()}
            paths.starting.touch()
            await pause(0.03, 0.1)
            if (spec.permit and not spec.permit.exists()) or name in self._host.containers or not rootfs.exists():
                paths.remove_runtime_state()
                raise DriverError(f"Failed to start container {name}")
            mounts["/"] = os.open(rootfs, os.O_RDONLY)
            container = Container(self._host, instance, self.cgroup_name(instance.id, name), mounts)
            live = _Handle(
                container, instance, paths, {device: AttachedDevice(disk, []) for device, disk in disks.items()}
            )
            self._live[instance.id] = live
            live.save_attached_devices()
            supervise(live)
            if APPLICATIONS["bad"] in instance.config.get("image.oci.config", ""):
                world.after(world.latency(0.01, 0.1), partial(container.when_thawed, partial(_crash, container)))
            async with live.lock:
                await pause(0.001, 0.01)
                live.save_applied()
        return live

    def _disks(self, instance: Expanded) -> dict[str, dict[str, str]]:
        devices = sorted(instance.devices.items())
        return {name: dict(entry) for name, entry in devices if entry["type"] == "disk" and not disk.is_root(entry)}

    def _mount(self, instance: Expanded, device: str, owners: idmap.IdMap) -> int:
        entry = instance.devices[device]
        try:
            volume = self._storage.volumes.find_for_disk(instance.project, entry)[1]
            with disk.open_subpath(volume, entry, owners) as path:
                return os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except (NotFound, OSError) as error:
            raise DriverError(f"Device '{device}' cannot be added: {error}") from None

    async def reattach(self, instance: Expanded, running: RunningInstance, supervise: Supervise) -> _Handle:
        paths = self._paths(instance.qualified_name)
        live = _Handle(running, instance, paths, load_attached_devices(paths.attached_devices))
        live.load_applied()
        self._live[instance.id] = live
        supervise(live)
        return live

    async def update(self, instance: Expanded, live: _Handle) -> None:
        await pause(0.001, 0.005)
        live.set_applied(instance)

    async def update_devices(self, instance: Expanded, live: _Handle) -> None:
        container = live.running
        await self.detach_unconfigured(instance, live)
        for name, entry in self._disks(instance).items():
            if name in live.attached_devices:
                continue
            async with self._volume_shifter.shifted_for(instance.id, {name: entry}, container.idmap):
                await pause(0.005, 0.03)
                if not container.alive:
                    raise DriverError(f"Container {container.name} stopped while its devices were being updated")
                container.mounts[entry["path"]] = self._mount(instance, name, container.idmap)
                live.attached_devices[name] = AttachedDevice(entry, [])
                live.save_attached_devices()

    async def detach_unconfigured(self, instance: Expanded, live: _Handle) -> None:
        for name, device in list(live.attached_devices.items()):
            if dict(instance.devices.get(name, {})) != device.entry:
                del live.attached_devices[name]
                if device.entry["path"] in live.running.mounts:
                    os.close(live.running.mounts.pop(device.entry["path"]))
        live.save_attached_devices()

    async def post_stop(self, live: _Handle) -> None:
        await trio.to_thread.run_sync(self.clean_devices, live.running.name)
        if self._live.get(live.id) is live:
            del self._live[live.id]

    async def abort_start(self, name: str) -> bool:
        return False

    async def running_names(self) -> set[str]:
        return set(await self.find_all())

    async def find(self, name: str) -> Container | None:
        return (await self.find_all()).get(name)

    async def find_all(self) -> dict[str, Container]:
        await pause(0.001, 0.01)
        for container in self._host.containers.values():
            container.is_start_incomplete = self._paths(container.name).starting.exists()
        return dict(self._host.containers)

    def last_exit(self, name: str) -> Exit:
        return self._host.exits.get(name, Exit("crash"))

    def cgroup_name(self, id: str, name: str) -> str:
        return f"{name}-{id[-8:]}"

    def clean_devices(self, name: str) -> None:
        self._paths(name).remove_runtime_state()

    def clean_all_devices(self, running: Collection[str]) -> set[str]:
        names = [path.name for path in sorted(self._node.directory.glob("devices/*")) if path.name not in running]
        interrupted = {name for name in names if self._paths(name).starting.exists()}
        for name in names:
            self.clean_devices(name)
        return interrupted

    async def clean_confinement(self, id: str, name: str) -> None:
        pass

    def remove_files(self, name: str) -> None:
        pass

    def open_files(self, instance: Expanded, live: _Handle | None) -> Root:
        rootfs: Path = self._storage.root(instance.record.pool, instance.qualified_name)
        return Root(rootfs, idmap_shift.rootfs_idmap(instance))

    def open_sftp(self, instance: Expanded, live: _Handle | None) -> NoReturn:
        world.lack_fake("SFTP")

    def _paths(self, name: str) -> InstancePaths:
        return InstancePaths(self._node.directory, name)


def _crash(container: Container) -> None:
    """Run the main process of the bad application."""
    status, _output = container.run_script(APPLICATIONS["bad"])
    container.end(Exit("crash", status))


def _instance_drivers(node: Node, storage: Storage, overlays: Overlays, shifter: idmap_shift.VolumeShifter) -> Drivers:
    return {CONTAINER: _Driver(node, storage, shifter)}


def install(patches: Patches) -> None:
    patches.replace(daemon.instance_drivers, _instance_drivers)
    patches.replace(idmap.supports_idmapped_mount, returning(True))
    patches.replace(idmap.host_range, returning(idmap.Range(1_000_000, 1_000_000_000)))
