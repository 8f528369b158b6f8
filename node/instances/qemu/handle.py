"""The runtime state of a virtual machine on this member."""

from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.config import is_false
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.container_stats import Stats
from lxdnode.drivers.linux.limits import parse_cpus
from lxdnode.drivers.linux.usage import Usage
from lxdnode.drivers.qemu import console, hardware
from lxdnode.drivers.qemu.live_disk import QemuDisk
from lxdnode.drivers.qemu.machine import Machine
from lxdnode.drivers.qemu.usage import read_disks, read_stats, read_usage
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.config import vm_disks
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.handle import InstanceHandle, InstancePaths, ProbeAddresses
from lxdnode.node.instances.driver.instance import Command, Console, ExecSpec
from lxdnode.node.instances.qemu import settings
from lxdnode.node.instances.qemu.guest import addresses, commands, reports
from lxdnode.node.instances.qemu.guest.guest import Guest
from lxdnode.node.records.instances import Devices, Expanded


class VmPaths(InstancePaths):
    """The logs and runtime files of a virtual machine."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory, name)
        self.machine = self.devices / "qemu"
        self.qemu_log = self.logs / "qemu.log"


class VmHandle(InstanceHandle):
    """A running virtual machine. `InstanceHandle` documents the methods.

    Attributes:
        tasks: Cancels the tasks that serve the guest.
        own_keys: The keys of the applied configuration that do not come from a profile.
        refused: The limits from profiles that the guest did not accept, by key. They wait for the next start.
        write_error: Why the last write that paused the guest has failed, or "" if this daemon process has seen none.
    """

    def __init__(
        self, machine: Machine, guest: Guest, instance: Expanded, paths: VmPaths, attached: dict[str, AttachedDevice]
    ) -> None:
        super().__init__(machine, instance, paths, attached)
        self.machine = machine
        self.layout = machine.layout
        self.guest = guest
        guest.monitor = machine.monitor
        self.console = console.SerialConsole(machine, paths.console)
        self.tasks = trio.CancelScope()
        self.own_keys = set(instance.local)
        self.refused: dict[str, str] = {}
        self.write_error = ""

    @property
    def disks(self) -> dict[str, str]:
        """The block nodes of the writable disks, by device name."""
        return {name: hardware.device_id(name) for name in self.layout.writable}

    def live_disks(self) -> dict[str, QemuDisk]:
        return {name: QemuDisk(self.machine, node) for name, node in self.disks.items()}

    def enforces(self, key: str, config: Mapping[str, str]) -> bool:
        if not super().enforces(key, config):
            return False
        # A guest can empty its balloon at any time, and QEMU's cgroup has no memory limit.
        return key != "limits.memory" or self.layout.memory <= settings.memory(config)

    def restrict_devices(self, devices: Devices) -> None:
        """Do nothing, because QEMU can open no device by itself."""

    @property
    def _nics(self) -> dict[str, Nic]:
        devices = self.attached_devices.copy()  # Worker threads call this.
        return {name: part for name, device in devices.items() for part in device.parts if isinstance(part, Nic)}

    def usage(self) -> Usage:
        return replace(read_usage(self.machine.process, self._nics), memory_total=settings.memory(self.applied))

    async def complete_usage(self, measured: Usage) -> Usage:
        if not self.machine.frozen:
            with suppress(NodeError, DriverError):
                return await reports.usage(self.guest.agent, measured)
        for interface in measured.interfaces:
            if nic := self._nics.get(interface.name):
                interface.addresses = await addresses.leased(self.guest.node, self.id, interface.name, nic)
        return measured

    async def stats(self, mount_points: Iterable[str]) -> Stats:
        limit = self.applied.get("limits.cpu") or "1"
        cpus = int(limit) if limit.isdigit() else len(parse_cpus(limit))
        memory = settings.memory(self.applied)
        measured = await run_blocking(self.id, read_stats, self.machine.process, self._nics, memory)
        if not self.machine.frozen and not is_false(self.applied.get("security.agent.metrics")):
            with suppress(NodeError, DriverError):
                return replace(await reports.stats(self.guest.agent), effective_cpus=cpus)
        return replace(
            measured, effective_cpus=cpus, disks=await read_disks(self.machine.monitor, self.attached_devices)
        )

    def host_ids(self, user: int, group: int) -> tuple[int, int]:
        raise DriverError(
            "Cannot map a user of a virtual machine to a user on the host. This works only for containers"
        )

    async def charge_memory(self, pid: int) -> None:
        raise DriverError(
            "Cannot count a host process against the memory limit of a virtual machine. This works only for containers"
        )

    async def environment(self, config: Mapping[str, str], requested: Mapping[str, str]) -> dict[str, str]:
        prefix = "environment."
        configured = {key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)}
        return configured | dict(requested)  # The agent adds PATH.

    def exec(self, spec: ExecSpec) -> AbstractAsyncContextManager[Command]:
        return commands.run(self.guest.agent, spec)

    async def probe_addresses(self) -> ProbeAddresses:
        return {
            leased.address: partial(addresses.open_socket, nic, leased)
            for name, nic in self._nics.items()
            for leased in await addresses.leased(self.guest.node, self.id, name, nic)
        }

    def attach_console(self) -> AbstractAsyncContextManager[Console]:
        return self.console.attach()

    async def resize_console(self, width: int, height: int) -> None:
        """Do nothing, because a serial port has no size."""

    async def announce_disk_size(self, instance: Expanded) -> None:
        for name in [name for name, device in self.attached_devices.items() if is_root(device.entry)]:
            await hardware.grow_disk(self.machine, name, vm_disks.disk_size(instance))

    async def connect_display(self, protocol: str) -> trio.abc.Stream:
        return await console.connect_display(self.machine, protocol)
