"""The runtime files and the handle of a running container. `InstanceHandle` documents the inherited methods."""

import os
import re
import socket
from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import container_stats, scm_rights, usage
from lxdnode.drivers.linux.blocking_io import open_files, run_blocking
from lxdnode.drivers.linux.idmap import to_host
from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.drivers.linux.process import Process, signal_number
from lxdnode.drivers.linux.procfs import idmap_of, namespace_of, open_namespace
from lxdnode.drivers.lxc import attach, console
from lxdnode.drivers.lxc.containers import HALT_SIGNAL_FILE, STOP_SIGNAL_FILE, RunningContainer, Runtime
from lxdnode.drivers.lxc.interception import supervisor as interception
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.oci.invocation import DEFAULT_PATH
from lxdnode.drivers.oci.process import image_environment
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.handle import DevlxdHandler, InstanceHandle, InstancePaths, ProbeAddresses
from lxdnode.node.instances.driver.instance import Command, Console, ExecSpec, MainProcess
from lxdnode.node.instances.lxc import commands
from lxdnode.node.instances.lxc.device_cgroup import DeviceCgroup
from lxdnode.node.instances.lxc.start_settings import environment
from lxdnode.node.records.instances import Devices, Expanded

logger = structlog.get_logger(__name__)
_BACKLOG = 16


class ContainerPaths(InstancePaths):
    """The paths of a container's logs and runtime files, including those that virtual machines lack."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory, name)
        self.stage = directory / "starts" / name
        self.lxc_log = self.logs / "lxc.log"
        self.configuration = self.logs / "lxc.conf"
        self.stopped = self.devices / "stopped"
        self.devlxd = self.devices / "devlxd"
        self.halt_signal = self.devices / HALT_SIGNAL_FILE
        self.stop_signal = self.devices / STOP_SIGNAL_FILE
        self.application = self.stop_signal.parent
        """Exists while the container runs an application. Only `tools` is visible inside."""
        self.tools = self.application / "tools"
        self.interfaces = self.application / "interfaces"
        self.main_process = self.application / "main-process"

    def save_halt_signal(self, raw_lxc: str) -> None:
        """Save the `lxc.signal.halt` of a starting container, because the daemon stops it without liblxc."""
        values = re.findall(r"^\s*lxc\.signal\.halt\s*=(.*)", raw_lxc, re.MULTILINE)
        if values and (number := signal_number(values[-1].strip().strip("\"'"))):
            self.halt_signal.write_text(str(number))
        else:
            self.halt_signal.unlink(missing_ok=True)


class ContainerHandle(InstanceHandle):
    """Handle of a running container.

    Attributes:
        network: Descriptor of the network namespace, while the host must keep it alive.
        devlxd_socket: The /dev/lxd/sock socket. After a daemon restart, None until the socket is recreated.
        devlxd_scope: Cancel scope of the devlxd server.
    """

    running: RunningContainer
    paths: ContainerPaths

    def __init__(
        self,
        runtime: Runtime,
        running: RunningContainer,
        instance: Expanded,
        paths: ContainerPaths,
        attached: dict[str, AttachedDevice],
    ) -> None:
        super().__init__(running, instance, paths, attached)
        self._runtime = runtime
        self.devlxd_socket: socket.socket | None = None
        self.devlxd_scope = trio.CancelScope()
        self.device_cgroup = DeviceCgroup(running, attached)
        self.network: int | None = None

    def restrict_devices(self, devices: Devices) -> None:
        self.device_cgroup.set_devices(devices)

    def usage(self) -> usage.Usage:
        return usage.read(self.running.init, self.running.groups, self._runtime.layout)

    async def stats(self, mount_points: Iterable[str]) -> container_stats.Stats:
        running, layout = self.running, self._runtime.layout
        return await run_blocking(self.id, container_stats.read, running.init, running.groups, layout, mount_points)

    def main_process(self) -> MainProcess:
        with suppress(FileNotFoundError):
            return msgspec.json.decode(self.paths.main_process.read_bytes(), type=MainProcess)
        return MainProcess()

    def host_ids(self, user: int, group: int) -> tuple[int, int]:
        return to_host(idmap_of(self.running.init), user, group)

    async def charge_memory(self, pid: int) -> None:
        if self.is_frozen and self.running.groups.freezes_charged:
            raise DriverError(
                "the file transfer must run within the container's limits.memory, but the container is frozen. Resume "
                "the container first"
            )
        if process := Process.open(pid):
            await run_blocking(self.id, self.running.groups.charge_memory, process)

    async def environment(self, config: Mapping[str, str], requested: Mapping[str, str]) -> dict[str, str]:
        variables = image_environment(config) | environment(config) | dict(requested)
        if is_application(config) and (host_name := self.main_process().host_name):
            variables.setdefault("HOSTNAME", host_name)
        if "PATH" in variables:
            return variables
        has_snaps = await run_blocking(self.id, os.path.lexists, f"/proc/{self.running.pid}/root/snap")
        return {"PATH": DEFAULT_PATH + (":/snap/bin" if has_snaps else "")} | variables

    def exec(self, spec: ExecSpec) -> AbstractAsyncContextManager[Command]:
        return commands.run(self.id, self.running.init, spec, partial(self._attach, spec))

    async def _attach(self, spec: ExecSpec, streams: commands.Descriptors) -> attach.Command:
        return await attach.attach(
            self._runtime.spawner,
            self._runtime.directory,
            self.running.name,
            spec.command,
            streams,
            init=self.running.init,
            groups=self.running.groups,
            configuration=self.paths.configuration,
            environment=spec.environment,
            working_directory=spec.directory,
            user=spec.user,
            group=spec.group,
            added_capabilities=spec.added_capabilities,
            has_interception=interception.pid_file(self.paths.devices).exists(),
        )

    async def probe_addresses(self) -> ProbeAddresses:
        def open_socket(family: int) -> socket.socket:
            with namespace_of(self.running.init, "net") as netns, network_namespace(f"/proc/self/fd/{netns}"):
                return socket.socket(family)

        loopback = {"127.0.0.1": socket.AF_INET, "::1": socket.AF_INET6}
        return {address: partial(run_blocking, self.id, open_socket, family) for address, family in loopback.items()}

    def attach_console(self) -> AbstractAsyncContextManager[Console]:
        return console.attach(self._runtime.spawner, self._runtime.directory, self.running, self.id)

    async def resize_console(self, width: int, height: int) -> None:
        await run_blocking(self.id, console.resize, self.running.init, width, height)

    async def serve_devlxd(self, handler: DevlxdHandler) -> None:
        """Serve the devlxd API by running `handler` until the container exits.

        The socket is created if necessary.
        """
        with self.devlxd_scope:
            try:
                if self.devlxd_socket is None:
                    self.devlxd_socket = await run_blocking(self.running.name, listen, self.paths.devlxd)
            except (DriverError, OSError) as error:
                logger.warning("failed to create the devlxd socket", instance=self.running.name, error=str(error))
                return
            with scm_rights.closing(self.devlxd_socket):
                await handler(self, self.devlxd_socket)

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

    def release_network_namespace(self) -> None:
        """Close the descriptor that holds the container's network namespace open."""
        if self.network is not None:
            os.close(self.network)
            self.network = None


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
