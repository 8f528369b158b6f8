"""Temporary staging mount from which liblxc mounts an unprivileged container's root and disks during a start.

liblxc looks up the sources as container root, which cannot enter pools or the daemon's directories. The stage is a
read-only tmpfs owned by otherwise unused IDs of the container, so container root can traverse it. Anyone else with
those IDs cannot modify it and finds no container files owned by host root.

Giving those IDs a daemon directory would let them plant symlinks. Letting liblxc do the ID mapping would expose setuid
programs with their on-disk owners until then.
"""

import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.device_parts import Mount, Part
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import idmap, mount_api
from lxdnode.drivers.lxc.config_file import Configuration

_MAPPED = "idmap=container"
_ROOT = "rootfs"


@asynccontextmanager
async def staged(configuration: Configuration) -> AsyncIterator[Configuration]:
    """Mount a starting container's rootfs and disks in a temporary tmpfs that container root can reach.

    Yields the configuration with its paths pointing into the tmpfs, which is unmounted when the `async with` block
    ends. Privileged containers do not need it. If the daemon dies, it stays mounted.

    Raises:
        DriverError: A mount failed.
    """
    if not configuration.idmap:
        yield configuration
        return
    try:
        yield await trio.to_thread.run_sync(_build, configuration)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(clear, configuration.stage)


def clear(stage: Path) -> None:
    """Unmount and remove a staging directory. Blocks.

    The directory remains if a recursive disk copied the mount while it was empty.
    """
    with suppress(OSError):
        idmap.unmount(stage)


def _build(configuration: Configuration) -> Configuration:
    stage, parts = configuration.stage, dict(enumerate(configuration.parts))
    staged_mounts = {
        number: part
        for number, part in parts.items()
        if isinstance(part, Mount) and _needs_staging(configuration, part)
    }
    try:
        _mount_tmpfs(
            configuration,
            {_ROOT: True} | {str(number): mount.source.is_dir() for number, mount in staged_mounts.items()},
        )
        root_map = _map_of_root(configuration)
        idmap.mount(
            configuration.rootfs, stage / _ROOT, root_map, configuration.readonly, dev=configuration.rootfs_devices
        )
        parts |= {
            number: _stage_mount(mount, stage / str(number), configuration.idmap)
            for number, mount in staged_mounts.items()
        }
    except OSError as error:
        raise DriverError(f"Failed to mount the container's files in {stage}: {error.strerror}") from None
    return replace(configuration, rootfs=stage / _ROOT, parts=tuple(parts.values()))


def _needs_staging(configuration: Configuration, mount: Mount) -> bool:
    """Return whether a mount's source must be mounted in the staging tmpfs before liblxc can use it.

    liblxc cannot reach the daemon's directories, does not lock read-only flags, and would include staging directories
    in recursive mounts.
    """
    is_kept = mount.source.is_relative_to(configuration.stopped.parent)
    return is_kept or mount.locked or _MAPPED in mount.options or "rbind" in mount.options


def _mount_tmpfs(configuration: Configuration, points: dict[str, bool]) -> None:
    """Mount the staging tmpfs with empty mount points. `points` maps each name to whether it is a directory."""
    configuration.stage.parent.mkdir(mode=0o711, exist_ok=True)
    configuration.stage.mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as opened:
        opened.callback(os.close, tree := mount_api.new_mount("tmpfs"))
        top = Path(f"/proc/self/fd/{tree}")
        for name, is_directory in points.items():
            # `touch` opens the file. A process that another thread forks just then would keep the mount writable.
            (top / name).mkdir() if is_directory else os.mknod(top / name)
        top.chmod(0o100)
        os.chown(top, *idmap.unused_ids(configuration.idmap))
        mount_api.set_read_only(tree)
        mount_api.move_mount(tree, configuration.stage)
        mount_api.set_propagation(tree, "unbindable")  # Keep it out of other containers' recursive disks.


def _map_of_root(configuration: Configuration) -> idmap.IdMap:
    """Return the ID map with which to mount a container's root.

    An already shifted root gets an identity map of the container's IDs only. That hides host-root setuid programs from
    a backup, and keeps container root from deleting other volumes' btrfs subvolumes by ID.
    """
    if configuration.idmapped:
        return configuration.idmap
    own = tuple(msgspec.structs.replace(entry, Nsid=entry.Hostid) for entry in configuration.idmap)
    return own if idmap.supports_idmapped_mount(configuration.rootfs) else ()


def _stage_mount(mount: Mount, target: Path, entries: idmap.IdMap) -> Part:
    if mount.locked:
        idmap.mount(mount.source, target, (), readonly=True)
    else:
        is_mapped = _MAPPED in mount.options
        with ExitStack() as opened:
            recursive = "rbind" in mount.options or not is_mapped
            opened.callback(os.close, tree := mount_api.open_tree(mount.source, recursive=recursive))
            if is_mapped:
                mount_api.set_nodev(tree, recursive=True)
                idmap.map_mount(tree, entries, recursive=True)
            # The container still receives mount events from the source.
            mount_api.set_propagation(tree, "slave", recursive=True)
            mount_api.move_mount(tree, target)
    return msgspec.structs.replace(
        mount, source=target, options=tuple(option for option in mount.options if option != _MAPPED)
    )
