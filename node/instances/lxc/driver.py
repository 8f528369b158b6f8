"""The instance driver that runs containers with liblxc. `InstanceDriver` documents the methods."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

import structlog
import trio

from lxdnode.drivers.devices.nic import start_barrier
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.lxc import attach, console
from lxdnode.drivers.lxc.config_file import cgroup_names
from lxdnode.drivers.lxc.containers import RunningContainer, Runtime
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import Invalid
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.handle import InstanceHandle, InstancePaths
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import Command, Console, ExecSpec, ShiftVolumes, StartSpec
from lxdnode.node.instances.lxc.checkpoints import Checkpoints
from lxdnode.node.instances.lxc.config import build_lxc_config
from lxdnode.node.instances.lxc.devices import DeviceManager, lxc_parts
from lxdnode.node.instances.lxc.lxcfs_watch import LxcfsWatcher
from lxdnode.node.instances.records import Expanded
from lxdnode.node.instances.running.start_settings import cgroup_name
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)

_FEATURES = """cgroup2 core_scheduling devpts_fd idmapped_mounts_v2 mount_injection_file network_gateway_device_route
network_ipvlan network_l2proxy network_phys_macvlan_mtu network_veth_router pidfd seccomp_allow_deny_syntax
seccomp_notify seccomp_proxy_send_notify_fd""".split()
"""The API extensions of liblxc that LXD lists in `GET /1.0`."""


class LxcDriver:
    """Implements `InstanceDriver` with liblxc and CRIU. Constructing it changes nothing on the host."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        self._runtime = Runtime(ForkServer(), cgroup.detect(), node.directory / "containers")
        self._lxcfs = LxcfsWatcher(node.directory)
        self.version = ""
        self.features: dict[str, bool] = {}
        self.checkpoints = Checkpoints(node, storage, self._runtime)
        self.devices: DeviceManager

    async def run(
        self, shift_volumes: ShiftVolumes, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        self._runtime.directory.mkdir(mode=0o711, exist_ok=True)
        async with trio.open_nursery() as nursery:
            await nursery.start(self._runtime.spawner.run)
            try:
                self.version, *present = (await self._runtime.spawner.request("version", extensions=_FEATURES)).split()
                self.features = {name: name in present for name in _FEATURES}
            except DriverError as error:  # The member can still vote, which is all that a witness does.
                logger.warning("the instance driver is not operational", error=str(error))
            self.devices = DeviceManager(self._node, self._storage, self._runtime, nursery, shift_volumes)
            await self._lxcfs.check()
            task_status.started()

    async def maintain(self, live: Mapping[str, InstanceHandle]) -> None:
        await self._lxcfs.run(self._runtime.spawner, live)

    async def validate(self, config: Mapping[str, str]) -> None:
        try:
            if lines := config.get("raw.lxc"):
                await self._runtime.check(lines)
        except DriverError:
            raise Invalid("Failed to load raw.lxc: liblxc rejected a key or a value") from None

    async def builtin_devices(self) -> dict[str, AttachedDevice]:
        return await self._lxcfs.mounts_for_start()

    async def start(self, instance: Expanded, spec: StartSpec, undo: Rollback) -> RunningInstance:
        paths = self._paths(instance.qualified_name)
        configuration = build_lxc_config(
            instance,
            paths,
            spec.rootfs,
            member=self._node.member,
            idmapped=spec.idmapped,
            limits=spec.limits,
            parts=lxc_parts(spec.devices),
            apparmor=spec.apparmor,
        )
        configuration, state = replace(configuration, permit=spec.permit), None
        if spec.stateful and configuration.seccomp_proxy:
            raise DriverError(
                f"Cannot restore the state of container {instance.name}: CRIU cannot restore system call interception. "
                "Start it with --stateless, or unset security.syscalls.intercept.*"
            )
        if spec.stateful:
            state = await self.checkpoints.prepare_restore(instance.id, configuration.parts, undo, spec.held)
        if configuration.seccomp_proxy:
            await interception.start(paths.devices)
        async with start_barrier.serve_start_barrier(configuration):
            try:
                return await self._runtime.start(configuration, paths.configuration, state)
            except trio.Cancelled:
                if not spec.held:  # A held container is stopped when its move is finalized.
                    # liblxc continues. The `starting` marker makes the next daemon process kill the result.
                    undo.discard()
                raise

    async def abort_start(self, name: str) -> bool:
        return await self._runtime.abort_start(name)

    async def running_names(self) -> set[str]:
        return set(await self._scan())

    async def find(self, name: str) -> RunningInstance | None:
        pid = (await self._scan()).get(name)
        running = await self._runtime.open_running(name, pid, self._paths(name).stopped) if pid else None
        return self._with_start_marker(running) if running else None

    async def find_all(self) -> Mapping[str, RunningInstance]:
        reattached = await self._runtime.reattach_all(lambda name: self._paths(name).stopped)
        return {name: self._with_start_marker(running) for name, running in reattached.items()}

    def cgroup_name(self, id: str, name: str) -> str:
        return cgroup_names(cgroup_name(name, id, self._node.member))[0]

    async def remove_cgroups(self, id: str, name: str) -> None:
        names = cgroup_names(cgroup_name(name, id, self._node.member))
        await trio.to_thread.run_sync(cgroup.remove, self._runtime.layout, names)

    async def set_device_rule(self, name: str, rule: str, allowed: bool) -> None:
        await self._runtime.set_device_rule(name, rule, allowed)

    async def exec(self, running: RunningInstance, spec: ExecSpec) -> Command:
        return await attach.attach(
            self._runtime.spawner,
            self._runtime.directory,
            running.name,
            spec.command,
            spec.streams,
            init=running.init,
            groups=running.groups,
            configuration=self._paths(running.name).configuration,
            environment=spec.environment,
            working_directory=spec.directory,
            user=spec.user,
            group=spec.group,
            has_interception=interception.pid_file(self._paths(running.name).devices).exists(),
        )

    def attach_console(self, id: str, running: RunningInstance) -> AbstractAsyncContextManager[Console]:
        assert isinstance(running, RunningContainer)  # This driver returned it.
        return console.attach(self._runtime.spawner, self._runtime.directory, running, id)

    async def resize_console(self, id: str, running: RunningInstance, width: int, height: int) -> None:
        await run_blocking(id, console.resize, running.init, width, height)

    async def read_console_log(self, name: str) -> bytes:
        return await trio.to_thread.run_sync(console.read_log, self._paths(name).console)

    async def clear_console_log(self, name: str) -> None:
        await trio.to_thread.run_sync(console.clear_log, self._paths(name).console)

    async def _scan(self) -> dict[str, int]:
        return await trio.to_thread.run_sync(lambda: dict(self._runtime.scan()))

    def _with_start_marker(self, running: RunningContainer) -> RunningContainer:
        return replace(running, is_start_incomplete=self._paths(running.name).starting.exists())

    def _paths(self, name: str) -> InstancePaths:
        return InstancePaths(self._node.directory, name)
