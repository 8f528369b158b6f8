"""Start the application of a container from an OCI image, and keep its network configured.

liblxc starts only an init (`drivers/oci/init.c`), which waits for the lock on its command file. Meanwhile the daemon
finishes the devices, the network and the volumes. So even an application that exits at once has a complete start.
"""

import errno
import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath

import msgspec
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.device_parts import Mount, Nic
from lxdnode.drivers.devices import disk
from lxdnode.drivers.devices.device import Device, Part
from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.errors import DriverError, format_os_error
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import IdMap, of_process, supports_idmapped_mount, to_host
from lxdnode.drivers.linux.procfs import idmap_of, namespace_of, root_of
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.lxc.config_file import Application, Configuration
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.drivers.oci import (
    empty_volumes,
    hardening,
    mount_paths,
    network,
    process,
    resolver,
    runtime_files,
    volume_fill,
)
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.oci.invocation import TOOLS, host_name
from lxdnode.drivers.storage.initial_owner import INITIAL_KEYS
from lxdnode.node.errors import NotFound
from lxdnode.node.instances.driver.attached_devices import AttachedDevice
from lxdnode.node.instances.driver.instance import ExecSpec, MainProcess
from lxdnode.node.instances.lxc.handle import ContainerHandle, ContainerPaths
from lxdnode.node.instances.lxc.start_settings import environment
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.networks import used_by
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import NETWORKS, find_bridge, ports_of
from lxdnode.node.records.storage import Volume
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import View

_SCRIPT_TIMEOUT = 30.0
"""Seconds for the network script, in addition to those for DHCP."""
_MAX_ERROR_SIZE = 1000


class ApplicationStart:
    """The steps of starting an application container once. Methods raise DriverError.

    Args:
        disk_map: The ID map by which the files in `rootfs` are shifted.
    """

    def __init__(self, instance: Expanded, paths: ContainerPaths, rootfs: Path, disk_map: IdMap) -> None:
        self._instance = instance
        self._paths = paths
        self._rootfs = rootfs
        self._disk_map = disk_map
        self._command = paths.tools / "command"
        self._disks: dict[str, Device] = {}
        """By mount point, once `place_mounts` has run."""
        self._empty_volumes: set[str] = set()
        """The mount points of the volumes that had no data at that moment."""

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
        """Create the empty file from which the container's init reads its command, and lock that file.

        The init waits for the lock, so the application starts only when the returned descriptor is closed. This call
        blocks.
        """
        shutil.rmtree(self._paths.application, ignore_errors=True)
        self._paths.tools.mkdir(parents=True)
        self._paths.tools.chmod(0o755)
        self._command.touch(0o400)
        os.chown(self._command, *to_host(self._instance.idmap, 0, 0))
        descriptor = os.open(self._command, os.O_RDONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return descriptor

    async def fill_volumes(self, storage: Storage, locks: Locks) -> None:
        """Fill the empty custom volumes from the image. Their owners must have been shifted for the container."""
        idmap = self._instance.idmap
        devices = {name: device for name, device in self._instance.devices.items() if disk.attaches_volume(device)}
        has_run = "volatile.last_state.power" in self._instance.status.volatile
        # A volume comes before its subpaths, whose creation would make it look used.
        for name, device in sorted(devices.items(), key=lambda item: (disk.subpath(item[1]), item[0])):
            try:
                volume, path = storage.volumes.find_for_disk(self._instance.project, device)
            except NotFound:  # Setting up the device reports that.
                continue
            if volume.is_block or not device.get("path") or not await trio.Path(path).exists():
                continue
            is_mapped = idmap and volume.is_mapped and await trio.to_thread.run_sync(supports_idmapped_mount, path)
            allowed = volume_fill.after_first_start(device) if has_run else device
            target = volume_fill.Target(allowed, path, () if is_mapped else idmap, _has_initial_owner(device, volume))
            try:
                async with locks.hold_named(f"fill:{path}", "fill a volume"):
                    await volume_fill.fill(target, self._rootfs, self._disk_map)
            except (DriverError, OSError) as error:
                cause = format_os_error(error) if isinstance(error, OSError) else str(error)
                is_full = any(os.strerror(number) in cause for number in (errno.ENOSPC, errno.EDQUOT))
                remedy = ". Enlarge the volume, or set initial.copy=false on the disk" if is_full else ""
                raise DriverError(
                    f'Failed to prepare volume "{volume.name}" for disk "{name}" of {self._instance.name}: '
                    f"{cause}{remedy}"
                ) from None

    def place_mounts(self, attached: Mapping[str, AttachedDevice]) -> dict[str, AttachedDevice]:
        """Create the devices' mount points, and return the devices with symlink-free paths. This call blocks."""
        mounts = [part for device in attached.values() for part in device.parts if isinstance(part, Mount)]
        with self._errors(), Root(self._rootfs, self._disk_map) as image:
            runtime_files.create_standard_mount_points(image)
            targets = runtime_files.place_mounts(image, mounts, self._instance.idmap)
            self._find_empty_volumes(attached, targets)
        disks = (device.entry for device in attached.values() if device.entry["type"] == "disk")
        self._disks = {targets[device["path"]]: device for device in disks if device.get("path") in targets}
        return {name: AttachedDevice(device.entry, _moved(device.parts, targets)) for name, device in attached.items()}

    def _find_empty_volumes(self, attached: Mapping[str, AttachedDevice], targets: Mapping[str, str]) -> None:
        """Note which volumes are empty, before liblxc creates the mount points of other disks in them."""
        parts = (part for device in attached.values() if disk.attaches_volume(device.entry) for part in device.parts)
        paths = [PurePosixPath(path) for path in targets.values()]
        for mount in parts:
            if isinstance(mount, Mount) and empty_volumes.is_empty(mount.source):
                top = PurePosixPath(targets[mount.path])
                self._empty_volumes.add(str(top))
                empty_volumes.note_mount_points(
                    mount.source, [path.relative_to(top) for path in paths if top in path.parents]
                )

    def prepare(self, configuration: Configuration) -> Configuration:
        """Create the files for the start, and return the LXC configuration adapted to run an application.

        `configuration` is the one that a system container would get. This call blocks.
        """
        config = self._instance.config
        idmap = self._instance.idmap
        with self._errors():
            self._paths.stop_signal.write_text(str(process.stop_signal(config)))
            tools = runtime_files.install_tools(self._paths.tools, is_privileged=not idmap)
            init = f"{TOOLS}/init {TOOLS}/command"
            if config.get("oci.capabilities"):
                init += f" {hardening.kept_capabilities(config):x}"
            own_name = host_name(config, self._instance.name)
        sysctls = network.sysctls(idmap or of_process(os.getpid()))
        if idmap:  # In a privileged container, they would change the host.
            sysctls |= hardening.sysctls(config)
        return replace(
            configuration,
            application=Application(init, self._paths.wait_status, is_true(config.get("oci.no_new_privileges"))),
            hostname=own_name,
            readonly=configuration.readonly or hardening.is_read_only(config),
            parts=(*configuration.parts, *tools),
            sysctls={**sysctls, **configuration.sysctls},
            # Only NVIDIA's hook needs variables from liblxc. The application gets them from the command file.
            environment=configuration.environment if configuration.mount_hook else {},
        )

    async def finish(self, view: View, storage: Storage, live: ContainerHandle) -> None:
        """Configure the started container's network and volumes, and write the command for its init to run."""
        instance = self._instance
        volumes = [
            path
            for path, device in self._disks.items()
            if path in self._empty_volumes and not is_true(device.get("readonly"))
            if not _has_initial_owner(device, storage.volumes.find_for_disk(instance.project, device)[0])
        ]
        files = [name for name in runtime_files.GENERATED if not {"/etc", f"/etc/{name}"} & self._disks.keys()]
        with self._errors():
            await _configure_network(
                view, instance, live, {}, network.preparation(instance.config, instance.name, files)
            )
            if is_true(instance.config.get("oci.dns.embedded")):
                await self._start_resolver(live, has_own_hosts="/etc/hosts" in self._disks)
            await run_blocking(instance.id, self._write_command, live, volumes)

    async def _start_resolver(self, live: ContainerHandle, *, has_own_hosts: bool) -> None:
        def read() -> tuple[list[resolver.Address], list[str]]:
            with root_of(live.running.init, self._instance.idmap) as root:
                hosts = resolver.read(root, "/etc/hosts") if has_own_hosts else ""
                return resolver.nameservers(resolver.read(root, "/etc/resolv.conf")), list(resolver.host_records(hosts))

        servers, records = await run_blocking(self._instance.id, read)
        first = network.first(msgspec.json.decode(self._paths.interfaces.read_bytes(), type=network.Interfaces))
        with namespace_of(live.running.init, "net") as descriptor:  # Nothing of the image runs yet that could block it.
            namespace = Namespace(Path(f"/proc/{os.getpid()}/fd/{descriptor}"))
            await resolver.start(namespace, first, servers, records, self._paths.application)

    def _write_command(self, live: ContainerHandle, volumes: list[str]) -> None:
        config = self._instance.config
        directory = process.directory(config)
        own_name = host_name(config, self._instance.name)
        variables = {"HOSTNAME": own_name} | process.image_environment(config) | environment(config)
        with root_of(live.running.init, self._instance.idmap) as root, Root(self._rootfs, self._disk_map) as image:
            user = process.user(root, config)
            to_host(self._instance.idmap, user.uid, user.gid)  # Raises if the container does not have these IDs.
            for path in volumes:
                runtime_files.give_empty_volume(root, image, path, user)
            runtime_files.create_volume_paths(root, process.volume_paths(config), user)
            runtime_files.create_working_directory(root, image, directory, user)
            self._command.write_bytes(process.encode(root, config, user, variables))
        home = variables.get("HOME", user.home)
        _save(self._paths.main_process, MainProcess(user.uid, user.gid, directory, own_name, home))


def _has_initial_owner(device: Device, volume: Volume) -> bool:
    return any(map((device if disk.subpath(device) else volume.config).get, INITIAL_KEYS))


def _moved(parts: Sequence[Part], targets: Mapping[str, str]) -> list[Part]:
    """Return parts with the resolved mount points. Other parts stay equal, because hotplugging compares them."""
    return [
        msgspec.structs.replace(part, path=targets[part.path])
        if isinstance(part, Mount) and targets[part.path] != mount_paths.normalize(part.path)
        else part
        for part in parts
    ]


def place_hotplugged(live: ContainerHandle, parts: Sequence[Part]) -> list[Part]:
    """Resolve the symlinks in the mount points of a device that is added to a running application container.

    Returns the device's parts with those mount points. This call blocks, and may raise OSError.
    """
    paths = [part.path for part in parts if isinstance(part, Mount)]
    if not paths:
        return list(parts)
    with root_of(live.running.init, idmap_of(live.running.init)) as root:
        return _moved(parts, {path: mount_paths.resolve_in(root, path) for path in paths})


@asynccontextmanager
async def starting(
    instance: Expanded, paths: ContainerPaths, rootfs: Path, disk_map: IdMap
) -> AsyncIterator[ApplicationStart | None]:
    """Keep a container's application from starting until the block ends. Yields None for a system container."""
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
    unknown = {name: network.Interface("", interface.metric) for name, interface in (present | wanted).items()}
    _save(
        live.paths.interfaces,
        unknown | {name: interface for name, interface in wanted.items() if interface == present.get(name)},
    )
    with trio.move_on_after(scaled_timeout(_SCRIPT_TIMEOUT) + network.DHCP_TIMEOUT * len(wanted)):
        if preparation:  # On its own, so that the DHCP client does not inherit its capabilities.
            await _run_script(live, [preparation], network.PREPARATION_CAPABILITIES)
        await _run_script(live, list(network.changes(present, wanted)), network.CHANGE_CAPABILITIES)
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
            nic |= {
                key: address for key, address in (("ipv4.address", port.ipv4), ("ipv6.address", port.ipv6)) if address
            }
        config = record.config_for(instance.record.member) if record else None
        yield part.name, network.plan(part, nic, config, metrics[part.name])


async def _run_script(live: ContainerHandle, commands: list[str], capabilities: int) -> None:
    """Call functions of `network.sh` as the container's root user, with at least the mask of `capabilities`."""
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
        added_capabilities=capabilities,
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
