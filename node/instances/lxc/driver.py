"""The instance driver that runs containers with liblxc. `InstanceDriver` documents the methods."""

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.devices.nic import start_barrier
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux import cgroup, idmap, kernel_modules, scm_rights
from lxdnode.drivers.linux.apparmor import AppArmor
from lxdnode.drivers.linux.blocking_io import close, open_files, run_blocking
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.procfs import idmap_of, root_of
from lxdnode.drivers.lxc import stopped_files
from lxdnode.drivers.lxc.config_file import Configuration, cgroup_names
from lxdnode.drivers.lxc.containers import RunningContainer, Runtime, last_exit
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.drivers.oci import volume_fill
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.sftp import server as sftp
from lxdnode.drivers.storage.base import POOLS, rootfs_of
from lxdnode.drivers.storage.keys import LAST_MAP, UNMAPPED
from lxdnode.node.errors import (
    Invalid,
)
from lxdnode.node.instances.config import image_requirements
from lxdnode.node.instances.driver.attached_devices import load_attached_devices, save_attached_devices
from lxdnode.node.instances.driver.handle import DevlxdHandler
from lxdnode.node.instances.driver.idmap_shift import RootfsShifter, VolumeShifter, rootfs_idmap
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import (
    StartSpec,
    Supervise,
)
from lxdnode.node.instances.lxc import application, published_ports, start_settings
from lxdnode.node.instances.lxc.checkpoints import Checkpoints
from lxdnode.node.instances.lxc.config import build_lxc_config
from lxdnode.node.instances.lxc.devices import DeviceManager, lxc_parts
from lxdnode.node.instances.lxc.handle import ContainerHandle, ContainerPaths, listen
from lxdnode.node.instances.lxc.host_watch import DeviceNodeWatcher
from lxdnode.node.instances.lxc.limits import CgroupLimits, ignored_limits, ignored_rates
from lxdnode.node.instances.lxc.lxcfs_watch import LxcfsWatcher
from lxdnode.node.instances.lxc.start_settings import cgroup_name, confinement
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records.instances import Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)

_FEATURES = """cgroup2 core_scheduling devpts_fd idmapped_mounts_v2 mount_injection_file network_gateway_device_route
network_ipvlan network_l2proxy network_phys_macvlan_mtu network_veth_router pidfd seccomp_allow_deny_syntax
seccomp_notify seccomp_proxy_send_notify_fd""".split()
"""The API extensions of liblxc that LXD lists in `GET /1.0`."""


class LxcDriver:
    """Implements `InstanceDriver` with liblxc and CRIU. Constructing it changes nothing on the host."""

    raw_key = "raw.lxc"

    def __init__(self, node: Node, storage: Storage, overlays: Overlays, shifter: VolumeShifter) -> None:
        self._overlays = overlays
        self._node = node
        self._storage = storage
        self._runtime = Runtime(ForkServer(), cgroup.detect(), node.directory / "containers")
        self._lxcfs = LxcfsWatcher()
        self._apparmor = AppArmor(node.directory)
        self._live: dict[str, ContainerHandle] = {}
        self._limits = CgroupLimits(storage, self._runtime.layout, self._live, node.directory / POOLS)
        self._device_watcher = DeviceNodeWatcher(self._live, node.directory / POOLS)
        self._rootfs_shifter = RootfsShifter(node, storage)
        self._volume_shifter = shifter
        shifter.track(self._live)
        self.version = ""
        self.features: dict[str, bool] = {}
        self.checkpoints = Checkpoints(node, storage, self._runtime)
        self._devices: DeviceManager
        self._devlxd: DevlxdHandler
        self._nursery: trio.Nursery

    async def run(self, devlxd: DevlxdHandler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._runtime.directory.mkdir(mode=0o711, exist_ok=True)
        async with trio.open_nursery() as nursery:
            await nursery.start(self._runtime.spawner.run)
            try:
                self.version, *present = (await self._runtime.spawner.request("version", extensions=_FEATURES)).split()
                self.features = {name: name in present for name in _FEATURES}
            except DriverError as error:  # The member can still vote, which is all that a witness does.
                logger.warning("the instance driver is not operational", error=str(error))
            self._devlxd = devlxd
            self._nursery = nursery
            self._devices = DeviceManager(self._node, self._storage, self._runtime, nursery, self._volume_shifter)
            await self._lxcfs.check()
            task_status.started()

    async def maintain(self, update: Callable[[str], object]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._lxcfs.run, self._runtime.spawner, self._live)
            await self._device_watcher.run(update)

    async def validate(self, config: Mapping[str, str]) -> None:
        try:
            if lines := config.get("raw.lxc"):
                await self._runtime.check(lines)
        except DriverError:
            raise Invalid("Failed to load raw.lxc: liblxc rejected a key or a value") from None

    async def check_next_start(self, instance: Expanded) -> None:
        if instance.config.get("raw.apparmor") and instance.id not in self._live:
            await self._apparmor.check(confinement(instance.qualified_name, instance.config))
        await self.validate(instance.config)

    def check_host(self, instance: Expanded) -> None:
        image_requirements.check_container(instance.config, self._runtime.layout)

    async def start(self, instance: Expanded, spec: StartSpec, supervise: Supervise) -> ContainerHandle:
        id = instance.id
        self._warn_about_host(instance)
        if modules := instance.config.get("linux.kernel_modules"):
            await kernel_modules.load(modules)
        rootfs = rootfs_of(spec.volume)
        idmapped, disk_map = await self._rootfs_shifter.prepare(instance, rootfs)
        if not spec.stateful:
            queue = f"templates of {instance.project} in {instance.record.pool}"  # A pool may hang.
            await compute(start_settings.apply_templates, await spec.before_boot(), rootfs, disk_map, queue=queue)
        cpus = self._limits.balance({id: instance.config.get("limits.cpu", "")})
        async with (
            self._volume_shifter.shifted_for(id, instance.devices, instance.idmap),
            application.starting(instance, self._paths(instance.qualified_name), rootfs, idmap.decode(disk_map)) as app,
            Rollback() as undo,
        ):
            live = await self._launch(instance, spec, undo, idmapped, cpus.pop(id, ""), app)
            self._watch(live)
            supervise(live)
            undo.add(f"kill {instance.qualified_name}", live.abort)
            async with live.lock:  # A concurrent update would not yet find the proxy processes that it must stop.
                await self._devices.post_start(instance, live)
                if app:
                    await app.finish(self._node.store.view(), self._storage, live)
                    await published_ports.update(self._node, self._overlays, instance, live)
                if spec.stateful:
                    await run_blocking(id, self._limits.reapply, live, rootfs)
                    self._limits.write_cpus(self._limits.balance({}))
                live.save_applied()
        self._limits.write_cpus(cpus)
        return live

    def _warn_about_host(self, instance: Expanded) -> None:
        """Log the supported keys that this host cannot apply. LXD ignores them on such a host too."""
        ignored = ignored_limits(instance.config, instance.devices, self._runtime.layout)
        ignored |= ignored_rates(instance.devices, self._storage.driver)
        if instance.config.get("raw.apparmor") and not self._apparmor.label(instance.qualified_name):
            ignored["raw.apparmor"] = "the kernel has no AppArmor support"
        if (
            root_disk(instance.devices)[1].get("size")
            and not self._storage.driver(instance.record.pool).capabilities.quotas
        ):
            ignored["size"] = f'storage pool "{instance.record.pool}" does not support quotas'
        for key, cause in ignored.items():
            logger.warning(
                "configuration key has no effect on this host", instance=instance.qualified_name, key=key, cause=cause
            )

    async def _launch(
        self,
        instance: Expanded,
        spec: StartSpec,
        undo: Rollback,
        idmapped: bool,
        cpus: str,
        app: application.ApplicationStart | None,
    ) -> ContainerHandle:
        """Set up a container's devices, AppArmor profile and devlxd socket, and start its processes.

        Args:
            idmapped: Use an ID-mapped mount for the rootfs.
            cpus: The container's cpuset, or "" for all CPUs.
        """
        name = instance.qualified_name
        paths = self._paths(name)
        rootfs = rootfs_of(spec.volume)
        undo.add(f"remove the devices of {name}", self._devices.clean, name)
        if app:
            await app.fill_volumes(self._storage, self._node.locks)
        attached = await trio.to_thread.run_sync(self._devices.prepare, instance)
        if app:
            attached = await run_blocking(instance.id, app.place_mounts, attached)
        attached |= await self._lxcfs.mounts_for_start()
        limits = await run_blocking(
            instance.id, self._limits.start_settings, instance.project, instance.config, instance.devices, rootfs, cpus
        )
        undo.add(f"unload the AppArmor profile of {name}", self._apparmor.unload, name)
        await self._apparmor.load(confinement(name, instance.config))
        listening = await run_blocking(instance.id, listen, paths.devlxd)
        undo.add("close the devlxd socket", partial(scm_rights.close, listening))
        save_attached_devices(paths.attached_devices, attached)
        paths.starting.touch()
        configuration = build_lxc_config(
            instance,
            paths,
            rootfs,
            member=self._node.member,
            idmapped=idmapped,
            limits=limits,
            parts=lxc_parts(attached),
            apparmor=self._apparmor,
        )
        if app:
            configuration = await run_blocking(instance.id, app.prepare, configuration)
        running = await self._start_processes(instance, replace(configuration, permit=spec.permit), spec, undo)
        live = ContainerHandle(self._runtime, running, instance, paths, attached)
        live.devlxd_socket = listening
        return live

    async def _start_processes(
        self, instance: Expanded, configuration: Configuration, spec: StartSpec, undo: Rollback
    ) -> RunningContainer:
        paths = self._paths(instance.qualified_name)
        state = None
        if spec.stateful and configuration.application:
            raise DriverError(f"Cannot restore the state of application {instance.name}. Start it with --stateless")
        if spec.stateful and configuration.seccomp_proxy:
            raise DriverError(
                f"Cannot restore the state of container {instance.name}: CRIU cannot restore system call interception. "
                "Start it with --stateless, or unset security.syscalls.intercept.*"
            )
        if spec.stateful:
            state = await self.checkpoints.prepare_restore(instance.id, configuration.parts, undo, spec.held)
        if configuration.seccomp_proxy:
            await interception.start(paths.devices, self.cgroup_name(instance.id, instance.qualified_name))
        paths.save_halt_signal(configuration.raw)
        async with start_barrier.serve_start_barrier(configuration):
            try:
                return await self._runtime.start(configuration, paths.configuration, state)
            except DriverError:
                spec.check_permit(instance.name)  # liblxc reports only that a hook has failed.
                raise
            except trio.Cancelled:
                if not spec.held:  # A held container is stopped when its move is finalized.
                    # liblxc continues. The `starting` marker makes the next daemon process kill the result.
                    undo.discard()
                raise

    async def reattach(self, instance: Expanded, running: RunningInstance, supervise: Supervise) -> ContainerHandle:
        assert isinstance(running, RunningContainer)  # This driver returned it.
        paths = self._paths(instance.qualified_name)
        live = ContainerHandle(self._runtime, running, instance, paths, load_attached_devices(paths.attached_devices))
        live.load_applied()
        self._watch(live)
        supervise(live)
        await self._devices.reattach(live)
        return live

    def _watch(self, live: ContainerHandle) -> None:
        self._live[live.id] = live
        self._device_watcher.add(live)
        self._nursery.start_soon(live.device_cgroup.run, self._runtime)
        self._nursery.start_soon(live.serve_devlxd, self._devlxd)

    async def update(self, instance: Expanded, live: ContainerHandle) -> None:
        old = live.applied
        new = instance.config
        await live.device_cgroup.sync(self._runtime)
        if new.get("linux.kernel_modules") != old.get("linux.kernel_modules"):
            await kernel_modules.load(new.get("linux.kernel_modules", ""))
        async with Rollback() as undo:
            if any(new.get(key) != old.get(key) for key in start_settings.APPARMOR_KEYS):
                before = confinement(instance.qualified_name, old)
                undo.add("restore the previous AppArmor profile", self._apparmor.load, before)
                await self._apparmor.load(confinement(instance.qualified_name, new))
            await run_blocking(instance.id, self._limits.apply, live, new, instance.devices, self._rootfs(instance))
        if instance.devices != live.desired_devices:
            self._device_watcher.refresh()
        live.set_applied(instance)
        if new.get("limits.cpu") != old.get("limits.cpu"):
            self._limits.write_cpus(self._limits.balance({}))

    async def update_devices(self, instance: Expanded, live: ContainerHandle) -> None:
        await self._devices.reconcile(instance, live)
        await application.update_network(self._node.store.view(), instance, live)
        await published_ports.update(self._node, self._overlays, instance, live)

    async def detach_unconfigured(self, instance: Expanded, live: ContainerHandle) -> None:
        await self._devices.detach_unconfigured(instance, live)

    async def post_stop(self, live: ContainerHandle) -> None:
        live.devlxd_scope.cancel()
        live.device_cgroup.wake()
        try:
            await self._devices.post_stop(live)
        except Exception as error:  # The container has exited regardless. Never crash the daemon.
            logger.error("failed to clean up container devices", instance=live.running.name, exc_info=error)
        await self._unload_apparmor_profile(live.running.name)
        if self._live.get(live.id) is live:
            del self._live[live.id]
        self._nursery.start_soon(self._limits.rebalance_soon)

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

    def last_exit(self, name: str) -> Exit:
        return last_exit(self._paths(name).stopped)

    def cgroup_name(self, id: str, name: str) -> str:
        return cgroup_names(cgroup_name(name, id, self._node.member))[0]

    def clean_devices(self, name: str) -> None:
        self._devices.clean(name)

    def clean_all_devices(self, running: Collection[str]) -> set[str]:
        return self._devices.clean_all(running)

    async def clean_confinement(self, id: str, name: str) -> None:
        names = cgroup_names(cgroup_name(name, id, self._node.member))
        try:
            await trio.to_thread.run_sync(cgroup.remove, self._runtime.layout, names)
        except DriverError as error:
            logger.error("failed to remove container cgroups", instance=name, error=str(error))
        await self._unload_apparmor_profile(name)

    async def _unload_apparmor_profile(self, name: str) -> None:
        """Unload the AppArmor profile of a stopped container. A failure is logged."""
        try:
            await trio.to_thread.run_sync(self._apparmor.unload, name)
        except OSError as error:
            logger.error("failed to unload AppArmor profile", instance=name, error=error.strerror)

    def remove_files(self, name: str) -> None:
        self._apparmor.remove(name)

    def open_files(self, instance: Expanded, live: ContainerHandle | None) -> Root:
        if live is not None and live.running.alive:  # Through init, so that the container's mounts are visible.
            return root_of(live.running.init, idmap_of(live.running.init))
        return Root(self._open_stopped(instance), rootfs_idmap(instance))

    def _open_stopped(self, instance: Expanded) -> int:
        """Open the root directory of a stopped container, with the volumes that this member has. This call blocks."""
        view = self._node.store.view()
        volumes = []
        for disk in disks.of_instance(view, instance):
            if not (disk.volume and disk.path and disk.member == self._node.member):
                continue
            device = instance.devices[disk.device]
            volume, directory = self._storage.volumes.find_for_disk(instance.project, device)
            volumes_db.check_not_in_takeover(view, disk.volume, volume.name)
            if volume.is_block or volume.reserved_by or _is_filled_by_start(instance, directory, device):
                continue
            is_unmapped = is_true(volume.config.get(UNMAPPED))
            disk_map = instance.idmap if is_unmapped else idmap.decode(volume.config.get(LAST_MAP, ""))
            volumes.append(stopped_files.AttachedVolume(directory, disk.subpath, disk.path, disk_map, is_unmapped))
        return stopped_files.open_tree(self._rootfs(instance), rootfs_idmap(instance), volumes)

    @asynccontextmanager
    async def open_sftp(self, instance: Expanded, live: ContainerHandle | None) -> AsyncIterator[trio.abc.Stream]:
        charge = live.charge_memory if live and live.applied.get("limits.memory") else None
        if live:
            open_container = partial(sftp.open_running, live.running.init)
        else:
            open_container = partial(sftp.open_stopped, partial(self._open_stopped, instance), rootfs_idmap(instance))
        descriptors = await open_files(instance.id, open_container, lambda opened: opened)
        async with AsyncExitStack() as stack:
            if not live:  # Closing the root directory takes the volumes out of it.
                stack.push_async_callback(close, instance.id, *descriptors)
            try:
                stream = await stack.enter_async_context(sftp.serve(descriptors, charge))
            finally:
                if live:
                    await close(instance.id, *descriptors)
            yield stream

    async def _scan(self) -> dict[str, int]:
        return await trio.to_thread.run_sync(lambda: dict(self._runtime.scan()))

    def _with_start_marker(self, running: RunningContainer) -> RunningContainer:
        return replace(running, is_start_incomplete=self._paths(running.name).starting.exists())

    def _paths(self, name: str) -> ContainerPaths:
        return ContainerPaths(self._node.directory, name)

    def _rootfs(self, instance: Expanded) -> Path:
        return self._storage.root(instance.record.pool, instance.qualified_name)


def _is_filled_by_start(instance: Expanded, volume: Path, disk: Mapping[str, str]) -> bool:
    """Return whether an application's next start copies the files at a disk's path into its empty volume."""
    with suppress(OSError):
        return is_application(instance.config) and volume_fill.is_due(volume, disk)
    return False
