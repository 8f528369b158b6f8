"""The instance driver that runs virtual machines with QEMU. `InstanceDriver` documents the methods."""

import os
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from functools import partial

import structlog
import trio

from lxdnode.drivers.config import is_true, without_empty
from lxdnode.drivers.devices.device import escape_name
from lxdnode.drivers.devices.nic import hotplug
from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.linux.apparmor import AppArmor, Confinement
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import command_line, features, firmware, hardware, helpers, host, machine
from lxdnode.drivers.qemu.confinement import MachineCgroup, user_of
from lxdnode.drivers.qemu.machine import Launcher, Machine
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import Invalid
from lxdnode.node.instances.config import applicability, image_requirements, volatile
from lxdnode.node.instances.driver.attached_devices import load_attached_devices
from lxdnode.node.instances.driver.device_setup import remove_from_host
from lxdnode.node.instances.driver.handle import DevlxdHandler
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.driver.instance import RunningInstance
from lxdnode.node.instances.driver.interface import StartSpec, Supervise
from lxdnode.node.instances.placement import placement, vm_features
from lxdnode.node.instances.qemu import failed_writes, settings
from lxdnode.node.instances.qemu.checkpoints import Checkpoints
from lxdnode.node.instances.qemu.devices import VmDevices
from lxdnode.node.instances.qemu.guest.guest import Guest
from lxdnode.node.instances.qemu.handle import VmHandle, VmPaths
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)
_SERVE = JobKind("serve the agent of", INSTANCES.name)
_WATCH_DISKS = JobKind("watch the disks of", INSTANCES.name)
_REATTACH_TIMEOUT = 10.0
"""Seconds for which a QEMU that hangs delays the daemon's start."""
_LIMITS = ("limits.cpu", "limits.cpu.allowance", "limits.cpu.priority", "limits.disk.priority", "limits.memory")


class QemuDriver:
    """Implements `InstanceDriver` with QEMU. Constructing it changes nothing on the host, and needs no QEMU."""

    raw_key = "raw.qemu"

    def __init__(self, node: Node, storage: Storage, shifter: VolumeShifter) -> None:
        self._node = node
        self._cgroups = cgroup.detect()
        self._apparmor = AppArmor(node.directory)
        self._live: dict[str, VmHandle] = {}
        self._machines: dict[str, Machine] = {}
        """By name. QEMU accepts one connection to its monitor, so there must be one object for each process."""
        shifter.track(self._live)
        self._devices = VmDevices(node, storage, shifter)
        self._hypervisor = host.hypervisor()
        self._version = ""
        self.features: dict[str, bool] = {}
        self.checkpoints = Checkpoints(node, storage)
        self._devlxd: DevlxdHandler
        self._nursery: trio.Nursery

    @property
    def version(self) -> str:
        return "" if self._obstacle(self._hypervisor) else self._version

    def _obstacle(self, hypervisor: str) -> str:
        return placement.lacks_hypervisor(self._node.store.view(), self._node.member, hypervisor)

    async def run(self, devlxd: DevlxdHandler, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._devlxd = devlxd
        async with trio.open_nursery() as self._nursery:
            if self._hypervisor:
                with suppress(DriverError):  # A start reports why QEMU does not run.
                    self._version = await host.version()
            task_status.started()
            await trio.sleep_forever()

    async def maintain(self, update: Callable[[str], object]) -> None:
        """Do nothing, because the devices of a virtual machine do not react to changes on the host."""

    async def validate(self, config: Mapping[str, str]) -> None:
        settings.raw_arguments(config)

    async def check_next_start(self, instance: Expanded) -> None:
        if instance.config.get("raw.apparmor"):
            await self._apparmor.check(_confinement(instance))
        await self.validate(instance.config)

    def check_host(self, instance: Expanded) -> None:
        if reason := self._obstacle(host.hypervisor()):
            raise Invalid(f'Instance type "virtual-machine" is not supported on this server: it {reason}')
        applicability.check_expanded(instance.type, instance.config, instance.devices)
        image_requirements.check_drives(instance.name, instance.config, instance.devices)

    async def start(self, instance: Expanded, spec: StartSpec, supervise: Supervise) -> VmHandle:
        name = instance.qualified_name
        paths = self._paths(name)
        own = await features.probe(host.hypervisor())
        has_kvm = "kvm" in own
        layout = settings.new_layout(instance, self._cgroups, "host" if has_kvm else features.best_cpu(own))
        if is_true(instance.config.get("migration.stateful")):
            layout.is_migratable = True
            configured = self._node.settings.get("instances.vm.cpu_model")
            layout.cpu = configured or vm_features.common_cpu(self._node.store.view(), own)
        layout.has_usb = self._devices.has_iso(instance)
        if spec.stateful:
            layout = await self.checkpoints.saved_layout(instance, spec, layout)
        else:
            await self.checkpoints.discard(instance.id)
        group = MachineCgroup(self._cgroups, self.cgroup_name(instance.id, name))
        launcher = Launcher(name, paths.machine, group, layout, paths.qemu_log)
        async with Rollback() as undo:
            undo.add(f"remove the processes and devices of {name}", trio.to_thread.run_sync, self.clean_devices, name)
            try:
                live = await self._launch(instance, spec, launcher, has_kvm)
            except OSError as error:
                raise DriverError(f"Failed to start {instance.name}: {format_os_error(error)}") from error
            live.needs = features.needed(layout, own)
            self._live[live.id] = live
            undo.add(f"clean up after {name}", self.post_stop, live)
            undo.add(f"kill {name}", live.machine.kill)
            await self._boot(instance, live, spec, launcher)
        self._nursery.start_soon(self._serve_guest, live)
        supervise(live)
        return live

    async def _launch(self, instance: Expanded, spec: StartSpec, launcher: Launcher, has_kvm: bool) -> VmHandle:
        """Start a paused QEMU with the hardware that cannot be added later."""
        config = instance.config
        paths = self._paths(launcher.name)
        user = user_of(instance.id)
        guest = Guest(self._node, instance, paths)
        latest = instance if spec.stateful else await spec.before_boot()
        paths.starting.touch()
        await trio.to_thread.run_sync(launcher.prepare)
        await trio.to_thread.run_sync(launcher.group.write, settings.cgroup_settings(config, self._cgroups))
        await self._apparmor.load(_confinement(instance))
        arguments = command_line.board(
            launcher.layout,
            has_kvm=has_kvm,
            has_huge_pages=is_true(config.get("limits.memory.hugepages")),
            uuid=settings.uuid_of(config, volatile.UUID),
            generation=settings.uuid_of(config, volatile.GENERATION),
        )
        for_agent, descriptors = await guest.prepare(latest, spec.volume, user, launcher.spawn, spec.stateful)
        try:
            if (kind := launcher.layout.firmware) != "bios":
                descriptors.append(await trio.to_thread.run_sync(firmware.open_variables, spec.volume, kind))
                arguments += command_line.uefi(launcher.layout, descriptors[-1])
            for name in (name for name, device in instance.devices.items() if device["type"] == "tpm"):
                for_tpm, descriptor = await helpers.start_tpm(launcher, spec.volume / f"tpm.{escape_name(name)}")
                descriptors.append(descriptor)
                arguments += for_tpm
            # For guests without 9p. QEMU cannot save the state of this device.
            if helpers.has_virtiofsd() and not launcher.layout.is_migratable:
                for_share, descriptor = await helpers.share_config(launcher, guest.share)
                descriptors.append(descriptor)
                arguments += for_share
            arguments += ["-incoming", "defer"] if spec.stateful else []
            files = await trio.to_thread.run_sync(settings.raw_files, config)
            self._machines[launcher.name] = await launcher.launch(
                [*arguments, *for_agent, *settings.raw_arguments(config)],
                descriptors,
                user=user,
                files=files | {command_line.CONFIG_SHARE: guest.share},
                profile=self._apparmor.label(launcher.name, is_stacked=False),
                has_kvm=has_kvm,
            )
        finally:
            for descriptor in descriptors:
                os.close(descriptor)
        return VmHandle(self._machines[launcher.name], guest, instance, paths, {})

    async def _boot(self, instance: Expanded, live: VmHandle, spec: StartSpec, launcher: Launcher) -> None:
        """Complete the hardware of a paused machine, and let the guest run unless it is held."""
        spec.check_permit(instance.name)
        await self._nursery.start(live.console.run)
        await hardware.set_cpus(live.machine, live.layout.cpus)
        await self._devices.attach_all(instance, live, launcher)
        if spec.stateful:
            await self.checkpoints.restore(live, spec)
        else:
            with live.machine.monitor.events("RESET") as resets:  # Only a reset tells the firmware of the new devices.
                await live.machine.monitor.execute("system_reset")
                await resets.next()
        live.save_applied()
        if not spec.held:
            await live.machine.freeze(False)

    async def _serve_guest(self, live: VmHandle) -> None:
        with live.tasks:
            async with trio.open_nursery() as nursery:
                run = partial(self._node.tasks.run_once, "instances")
                nursery.start_soon(run, _SERVE.on(live.id), live.guest.run, live, self._devlxd)
                nursery.start_soon(run, _WATCH_DISKS.on(live.id), failed_writes.watch, self._node, live)

    async def reattach(self, instance: Expanded, running: RunningInstance, supervise: Supervise) -> VmHandle:
        assert isinstance(running, Machine)  # This driver returned it.
        paths = self._paths(instance.qualified_name)
        guest = Guest(self._node, instance, paths)
        live = VmHandle(running, guest, instance, paths, load_attached_devices(paths.attached_devices))
        live.load_applied()
        self._live[live.id] = live
        if not running.is_start_incomplete:
            self._nursery.start_soon(live.console.run)
            self._nursery.start_soon(self._serve_guest, live)
            try:
                with trio.fail_after(scaled_timeout(_REATTACH_TIMEOUT)):
                    await running.monitor.execute("query-status")
                    await self.checkpoints.reattach(live)
            except (DriverError, trio.TooSlowError) as error:
                logger.warning("QEMU does not respond", instance=running.name, error=str(error))
        supervise(live)
        return live

    async def update(self, instance: Expanded, live: VmHandle) -> None:
        if "limits.memory" not in instance.local and settings.memory(instance.config) > live.layout.memory:
            # A profile's change is already saved. It waits for the next start, or every later update would fail.
            instance = replace(instance, config=instance.config | {"limits.memory": str(live.layout.memory)})
        applicability.check_expanded(instance.type, instance.config, instance.devices)
        async with Rollback() as undo:
            if any(instance.config.get(key) != live.applied.get(key) for key in _LIMITS):
                undo.add("restore the previous limits", self._apply_limits, live, live.applied)
                for key in ("limits.memory", "limits.cpu"):
                    instance = await self._defer_if_refused(instance, live, key)
                await self._apply_limits(live, instance.config)
            if instance.config.get("raw.apparmor") != live.applied.get("raw.apparmor"):
                await self._apparmor.load(_confinement(instance))
        live.own_keys = set(instance.local)
        live.set_applied(instance)

    async def _defer_if_refused(self, instance: Expanded, live: VmHandle, key: str) -> Expanded:
        """Try a profile's new `limits.memory` or `limits.cpu`, and return the instance with the value that it can have.

        A refused value is not tried again, because every later update would wait for the guest.
        """
        wanted = instance.config.get(key, "")
        if key in instance.local or key in live.own_keys or wanted == live.applied.get(key, ""):
            return instance
        if live.refused.get(key) != wanted:
            try:
                if key == "limits.memory":
                    await hardware.set_memory(live.machine, settings.memory(instance.config))
                else:
                    await hardware.set_cpus(live.machine, settings.cpu_count(instance.config, self._cgroups))
                return instance
            except DriverError as error:
                logger.warning(
                    "new limit takes effect only at the next start",
                    instance=live.machine.name,
                    key=key,
                    error=str(error),
                )
                live.refused[key] = wanted
        return replace(instance, config=without_empty(instance.config | {key: live.applied.get(key, "")}))

    async def _apply_limits(self, live: VmHandle, config: Mapping[str, str]) -> None:
        await hardware.set_memory(live.machine, settings.memory(config))
        await hardware.set_cpus(live.machine, settings.cpu_count(config, self._cgroups))
        await trio.to_thread.run_sync(live.machine.group.write, settings.cgroup_settings(config, self._cgroups))

    async def update_devices(self, instance: Expanded, live: VmHandle) -> None:
        await self._devices.reconcile(instance, live)

    async def detach_unconfigured(self, instance: Expanded, live: VmHandle) -> None:
        await self._devices.detach_unconfigured(instance, live)

    async def post_stop(self, live: VmHandle) -> None:
        live.tasks.cancel()
        if live.run_state.is_rebooting:  # An agent that has written a cloud-init seed reboots before it reports.
            await live.guest.confirm_templates()
        try:
            await trio.to_thread.run_sync(self._clean_after, live)
        except Exception as error:  # The machine has exited regardless. Never crash the daemon.
            logger.error("failed to clean up after a virtual machine", instance=live.machine.name, exc_info=error)
        if self._live.get(live.id) is live:
            del self._live[live.id]

    def _clean_after(self, live: VmHandle) -> None:
        # The kernel deletes a namespace's interfaces late, and the next start needs a configured name.
        for device in live.attached_devices.values():
            if device.entry.get("host_name"):
                with suppress(DriverError):  # It has just disappeared.
                    hotplug.remove(device.entry["host_name"])
        self.clean_devices(live.machine.name)

    async def abort_start(self, name: str) -> bool:
        """Return False, because every step of a start has a timeout."""
        return False

    async def running_names(self) -> set[str]:
        def scan() -> set[str]:
            return {name for name in self._started() if machine.find(self._paths(name).machine, self._cgroups)}

        return await trio.to_thread.run_sync(scan)

    async def find(self, name: str) -> Machine | None:
        if (known := self._machines.get(name)) and known.alive:
            return known
        paths = self._paths(name)
        if (found := machine.find(paths.machine, self._cgroups)) is None:
            return None
        self._machines[name] = Machine(name, paths.machine, *found)
        self._machines[name].is_start_incomplete = paths.starting.exists()
        return self._machines[name]

    async def find_all(self) -> Mapping[str, RunningInstance]:
        return {name: found for name in await self.running_names() if (found := await self.find(name))}

    def last_exit(self, name: str) -> Exit:
        return Exit("crash")  # QEMU tells only a connected daemon of a shutdown.

    def cgroup_name(self, id: str, name: str) -> str:
        return f"qemu.{name}.{id[:8]}.{self._node.member}"

    def clean_devices(self, name: str) -> None:
        machine.clean(self._paths(name).machine, self._cgroups)
        self._machines.pop(name, None)
        self._apparmor.unload(name)
        remove_from_host(self._paths(name))

    def clean_all_devices(self, running: Collection[str]) -> set[str]:
        stopped = self._started().difference(running)
        interrupted = {name for name in stopped if self._paths(name).starting.exists()}
        for name in stopped:
            try:
                self.clean_devices(name)
            except Exception as error:  # One machine must not prevent the daemon from starting.
                logger.error("failed to clean up after a virtual machine", instance=name, exc_info=error)
        return interrupted

    async def clean_confinement(self, id: str, name: str) -> None:
        """Do nothing, because `clean_devices` also removes a virtual machine's confinement."""

    def remove_files(self, name: str) -> None:
        self._apparmor.remove(name)

    def open_files(self, instance: Expanded, live: VmHandle | None) -> Root:
        raise DriverError("The files of a virtual machine are accessible only through its agent")

    def open_sftp(self, instance: Expanded, live: VmHandle | None) -> AbstractAsyncContextManager[trio.abc.Stream]:
        if live is None or not live.machine.alive:
            raise Invalid("Instance is not running: start the virtual machine to access its files")
        if live.is_frozen:
            raise Invalid("Instance is frozen: resume the virtual machine to access its files")
        return live.guest.agent.open_sftp()

    def _started(self) -> set[str]:
        """Return the names of the machines that have a runtime directory. Blocks."""
        names = (path.name for path in self._node.directory.glob("devices/*"))
        return {name for name in names if self._paths(name).machine.exists()}

    def _paths(self, name: str) -> VmPaths:
        return VmPaths(self._node.directory, name)


def _confinement(instance: Expanded) -> Confinement:
    return Confinement(instance.qualified_name, raw=instance.config.get("raw.apparmor", ""), is_qemu=True)
