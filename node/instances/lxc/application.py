"""Start the application of a container from an OCI image, and keep its network configured.

liblxc starts only an init (`drivers/oci/init.c`), which waits for the lock on its command file. Meanwhile the daemon
finishes the devices, the network and the volumes. So even an application that exits at once has a complete start.
"""

import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.devices import disk
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.files import Attributes, Root
from lxdnode.drivers.linux.idmap import IdMap, to_host
from lxdnode.drivers.linux.procfs import root_of
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.lxc.config_file import Application, Configuration
from lxdnode.drivers.oci import network, process, runtime_files
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.oci.runtime_files import TOOLS
from lxdnode.drivers.storage.initial_owner import INITIAL_KEYS
from lxdnode.node.instances.driver.instance import ExecSpec, MainProcess
from lxdnode.node.instances.lxc.handle import ContainerHandle, ContainerPaths
from lxdnode.node.instances.lxc.start_settings import environment
from lxdnode.node.instances.records import Expanded
from lxdnode.node.networks import used_by
from lxdnode.node.networks.records import NETWORKS, find_bridge, ports_of
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View

_SCRIPT_TIMEOUT = 30.0
"""Seconds for the network script, in addition to those for DHCP."""
_MAX_ERROR_SIZE = 1000


class ApplicationStart:
    """The steps of one start. They raise DriverError.

    Args:
        disk_map: The ID map by which the files in `rootfs` are shifted.
    """

    def __init__(self, instance: Expanded, paths: ContainerPaths, rootfs: Path, disk_map: IdMap) -> None:
        self._instance = instance
        self._paths = paths
        self._rootfs = rootfs
        self._disk_map = disk_map
        self._command = paths.tools / "command"
        self._disks = {
            os.path.normpath("/" + device["path"].lstrip("/")): device
            for device in instance.devices.values()
            if device["type"] == "disk" and device.get("source") and device.get("path")
        }

    @contextmanager
    def _errors(self) -> Iterator[None]:
        prefix = f"Failed to start the application of {self._instance.name}"
        try:
            yield
        except DriverError as error:
            raise type(error)(f"{prefix}: {error}") from None
        except OSError as error:
            raise DriverError(f"{prefix}: {error.filename}: {format_os_error(error)}") from None

    def lock(self) -> int:
        """Create the empty command file, and return a descriptor that holds its lock. This call blocks."""
        shutil.rmtree(self._paths.application, ignore_errors=True)
        self._paths.tools.mkdir(parents=True)
        self._paths.tools.chmod(0o755)
        self._command.touch(0o400)
        os.chown(self._command, *to_host(self._instance.idmap, 0, 0))
        descriptor = os.open(self._command, os.O_RDONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return descriptor

    def prepare(self, configuration: Configuration) -> Configuration:
        """Create the files for the start, and return a system container's configuration adapted. This call blocks."""
        with self._errors(), Root(self._rootfs, self._disk_map) as image:
            self._paths.stop_signal.write_text(str(process.stop_signal(self._instance.config)))
            # A read-only root could not get them later. Other sources may be files.
            whole = [path for path, one in self._disks.items() if disk.is_tmpfs(one) or _is_whole_volume(one)]
            runtime_files.create_mount_points(image, whole)
            parts = [runtime_files.resolve_var_run(image, part) for part in configuration.parts]
            tools = runtime_files.install_tools(self._paths.tools, is_privileged=not self._instance.idmap)
        return replace(
            configuration,
            application=Application(f"{TOOLS}/init {TOOLS}/command", self._paths.wait_status),
            parts=(*parts, *tools),
            sysctls={"net.ipv4.ip_unprivileged_port_start": "0", **configuration.sysctls},
            # Only NVIDIA's hook needs variables from liblxc. The application gets them from the command file.
            environment=configuration.environment if configuration.mount_hook else {},
        )

    async def finish(self, view: View, storage: Storage, live: ContainerHandle) -> None:
        """Configure the network and the volumes of the started container, and write the command file."""
        instance = self._instance
        volumes = [
            path
            for path, device in self._disks.items()
            if device.get("pool") and not is_true(device.get("readonly")) and not any(map(device.get, INITIAL_KEYS))
            if disk.subpath(device)
            or not any(map(storage.volumes.find_for_disk(instance.project, device)[0].config.get, INITIAL_KEYS))
        ]
        files = [name for name in runtime_files.GENERATED if not {"/etc", f"/etc/{name}"} & self._disks.keys()]
        with self._errors():
            await _configure_network(view, instance, live, {}, network.preparation(instance.config, files))
            await run_blocking(instance.id, self._write_command, live, volumes)

    def _write_command(self, live: ContainerHandle, volumes: list[str]) -> None:
        config = self._instance.config
        directory = process.directory(config)
        variables = {"HOSTNAME": self._instance.name} | process.image_environment(config) | environment(config)
        with root_of(live.running.init, self._instance.idmap) as root, Root(self._rootfs, self._disk_map) as image:
            user = process.user(root, config)
            to_host(self._instance.idmap, user.uid, user.gid)  # Raises if the container does not have these IDs.
            for path in volumes:
                runtime_files.give_empty_volume(root, image, path, user)
            runtime_files.create_directory(root, directory, Attributes(user.uid, user.gid, 0o755))
            self._command.write_bytes(process.encode(root, config, user, variables))
        _save(self._paths.main_process, MainProcess(user.uid, user.gid, directory))


def _is_whole_volume(device: dict[str, str]) -> bool:
    return bool(device.get("pool")) and not disk.subpath(device)


@asynccontextmanager
async def starting(
    instance: Expanded, paths: ContainerPaths, rootfs: Path, disk_map: IdMap
) -> AsyncIterator[ApplicationStart | None]:
    """Hold back a container's application until the block ends. Yields None for a system container."""
    paths.wait_status.unlink(missing_ok=True)
    if not is_application(instance.config):
        yield None
        return
    start = ApplicationStart(instance, paths, rootfs, disk_map)
    lock = await trio.to_thread.run_sync(start.lock)
    try:
        yield start
    except Exception:
        paths.wait_status.unlink(missing_ok=True)  # The application has not run.
        raise
    finally:
        os.close(lock)


async def update_network(view: View, instance: Expanded, live: ContainerHandle) -> None:
    """Configure the added and changed NICs of a running container, if it has an application. Raises DriverError."""
    with suppress(FileNotFoundError):
        present = msgspec.json.decode(live.paths.interfaces.read_bytes(), type=network.Interfaces)
        await _configure_network(view, instance, live, present)


async def _configure_network(
    view: View, instance: Expanded, live: ContainerHandle, present: network.Interfaces, preparation: str = ""
) -> None:
    wanted = dict(_plan(view, instance, live, present))
    if wanted == present and not preparation:
        return
    if live.is_frozen:
        raise DriverError("Cannot change the network of a frozen application. Resume it first")
    # After a failure or a crash, the next update finds that the affected interfaces match no settings.
    unknown = {name: network.Interface("", one.metric) for name, one in (present | wanted).items()}
    _save(live.paths.interfaces, unknown | {name: one for name, one in wanted.items() if one == present.get(name)})
    with trio.move_on_after(scaled_timeout(_SCRIPT_TIMEOUT) + network.DHCP_TIMEOUT * len(wanted)):
        await _run_script(live, [preparation, *network.changes(present, wanted)])
        _save(live.paths.interfaces, wanted)
        return
    raise DriverError("Cannot configure the network: the container does not respond. Restart it")


def _plan(
    view: View, instance: Expanded, live: ContainerHandle, present: network.Interfaces
) -> Iterator[tuple[str, network.Interface]]:
    devices = instance.effective_devices
    parts = {
        name: part
        for name, device in live.attached_devices.items()
        for part in device.parts
        if isinstance(part, Nic) and device.entry.get("type") == "nic"
    }
    metrics = network.metrics((part.name for part in parts.values()), present)
    ports = ports_of(view, instance.id)
    bridges = {nic.device: nic.parent for nic in used_by.nics_of(instance) if nic.type == "bridged"}
    for name, part in parts.items():
        nic = dict(expand_network(devices[name] | instance.devices[name], instance.networks.get(name)))
        record = find_bridge(view, bridges.get(name, ""))
        if port := ports.get(name):
            record = view.get(NETWORKS, port.network)
            nic |= {key: one for key, one in (("ipv4.address", port.ipv4), ("ipv6.address", port.ipv6)) if one}
        config = record.config_for(instance.record.member) if record else None
        yield part.name, network.plan(part, nic, config, metrics[part.name])


async def _run_script(live: ContainerHandle, commands: list[str]) -> None:
    """Call functions of `network.sh` as the container's root user."""
    script = "\n".join(["exec 2>&1", f". {TOOLS}/network.sh", *commands])
    spec = ExecSpec(
        command=[f"{TOOLS}/busybox", "sh", "-c", script],
        streams="pipes",
        width=0,
        height=0,
        environment={},
        directory="/",
        user=0,
        group=0,
    )
    async with live.exec(spec) as command:
        if not (status := await command.wait()):
            return
        output = await command.outputs[0].receive_some(_MAX_ERROR_SIZE)
    cause = bytes(output).decode(errors="replace").strip() or f"exit status {status}"
    raise DriverError(f"Cannot configure the network: {cause}")


def _save(file: Path, value: object) -> None:
    temporary = file.with_suffix(".new")
    temporary.write_bytes(msgspec.json.encode(value))
    temporary.rename(file)
