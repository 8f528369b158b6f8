"""The `disk` device type: the root file system, bind mounts and custom volumes."""

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from lxdnode.drivers.config import (
    Key,
    boolean,
    is_false,
    is_true,
    only_for,
    only_off,
    parse_integer,
    parse_size,
    size,
    split_list,
)
from lxdnode.drivers.device_parts import Mount
from lxdnode.drivers.devices import source_path
from lxdnode.drivers.devices.device import Device, DeviceContext, DeviceType, Part
from lxdnode.drivers.devices.unix import cgroup_rules
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.instance_type import INSTANCE_TYPES
from lxdnode.drivers.linux import idmap, mount_api
from lxdnode.drivers.lxc import mounts
from lxdnode.drivers.storage import initial_owner
from lxdnode.drivers.storage.btrfs.subvolumes import is_in_btrfs
from lxdnode.drivers.storage.keys import INITIAL_ROOT_KEYS

_PROPAGATION = ("private", "shared", "slave", "unbindable", "rprivate", "rshared", "rslave", "runbindable")
_RECURSIVE = "The recursive option is only supported for additional bind-mounted paths."
_RAW_OPTIONS = "raw.mount.options"
_TMPFS_OPTIONS = ("nodev", "noexec", "nosuid")
"""The mount options of a tmpfs. They only restrict it, so that any project may use them."""
_OTHER_VOLUME_TYPES = ("container", "image", "virtual-machine")
_MAX_SUBPATH_DEPTH = 32
GENERATED_SOURCES = ("cloud-init:config", "agent:config")
"""The sources of CD-ROMs that the daemon creates for a virtual machine."""
MISSING_PATH = 'Disk entry is missing the required "source" or "path" property'


def is_root(device: Device) -> bool:
    """Return whether a device is the root disk: a disk at `/` without a source."""
    return device.get("type") == "disk" and device.get("path") == "/" and not device.get("source")


def is_tmpfs(device: Device) -> bool:
    """Return whether a device is a disk that exists only in memory."""
    return device.get("type") == "disk" and device.get("source") == "tmpfs:" and not device.get("pool")


def initial_volume_config(device: Device) -> dict[str, str]:
    """Return the volume keys that a root disk's `initial.*` keys stand for."""
    names = (name for name in device if any(key.matches(name) for key in INITIAL_ROOT_KEYS))
    return {name.removeprefix("initial."): device[name] for name in names if device[name]}


def mounts_host_path(device: Device) -> bool:
    """Return whether a device is a disk whose source is a path of the host."""
    return device.get("type") == "disk" and not device.get("pool") and device.get("source", "").startswith("/")


def attaches_volume(device: Device) -> bool:
    """Return whether a device is a disk that attaches a custom volume."""
    return device.get("type") == "disk" and bool(device.get("pool") and device.get("source"))


def volume_name(disk: Device) -> str:
    """Return the volume in the `source` of a disk with a pool, which has the form `[custom/]VOLUME[/SUBPATH]`."""
    return disk.get("source", "").removeprefix("custom/").partition("/")[0]


def subpath(disk: Device) -> str:
    """Return the path within its custom volume that a disk mounts, or ""."""
    return disk.get("source", "").removeprefix("custom/").partition("/")[2] if disk.get("pool") else ""


def renamed_source(disk: Device, volume: str) -> str:
    """Return a disk's `source` with another volume name, and the same prefix and subpath."""
    has_prefix = disk["source"].startswith("custom/") or (subpath(disk) and volume in ("custom", *_OTHER_VOLUME_TYPES))
    return "/".join(filter(None, ("custom" if has_prefix else "", volume, subpath(disk))))


def is_share(device: Device) -> bool:
    """Return whether a device is a disk that a virtual machine mounts as a directory, rather than as a drive."""
    has_path = device.get("path", "") not in ("", "/")
    return device.get("type") == "disk" and has_path and device.get("source") not in GENERATED_SOURCES


def propagation(value: str) -> None:
    """Validate a mount propagation mode."""
    if value and value not in _PROPAGATION:
        raise ValueError(f'Invalid propagation mode "{value}"')


def _check(device: Device) -> None:
    path, source, pool = (device.get(name, "") for name in ("path", "source", "pool"))
    if path != "/" and not source:
        raise ValueError(MISSING_PATH)
    if pool and source in GENERATED_SOURCES:
        raise ValueError(f'A disk with source={source} cannot have a "pool"')
    if path == "/" and source:
        raise ValueError('Root disk entry may not have a "source" property set')
    if path != "/" and device.get("size") and not is_tmpfs(device):
        raise ValueError("Only the root disk may have a size quota")
    if device.get("recursive") and (path == "/" or pool or is_tmpfs(device)):
        raise ValueError(_RECURSIVE)
    if pool and path != "/":
        _check_volume(device)
    if not pool and source.startswith(("tmpfs:", "tmpfs-overlay:")) and not is_tmpfs(device):
        raise ValueError(f'The source "{source}" is not supported. Use "tmpfs:" for an empty file system')
    if is_tmpfs(device) and not set(split_list(device.get(_RAW_OPTIONS, ""))).issubset(_TMPFS_OPTIONS):
        raise ValueError(
            f'The "{_RAW_OPTIONS}" of a tmpfs can only be {", ".join(_TMPFS_OPTIONS)}. '
            'Use "size", "readonly" and "initial.*" for other options'
        )
    if not pool and source.startswith(("ceph:", "cephfs:")):
        raise ValueError(f'Ceph sources such as "{source}" are not supported. Use a custom volume of a Ceph pool')
    if pool and path != "/" and is_true(device.get("shift")):
        raise ValueError(
            'The "shift" property cannot be used with custom storage volumes (set "security.shifted=true" on the '
            "volume instead)"
        )


def _unused(device: Device) -> list[str]:
    """Return the keys of a disk that are for other kinds of sources."""
    keys = [] if is_root(device) else [f"initial.{key}" for key in initial_volume_config(device)]
    if is_tmpfs(device):
        keys += ("shift", "limits.read", "limits.write", "limits.max")
    else:
        keys += [_RAW_OPTIONS] if device.get("pool") or is_root(device) else []
        keys += () if subpath(device) else initial_owner.INITIAL_KEYS
    keys += () if attaches_volume(device) else ("initial.copy",)
    return [key for key in keys if device.get(key)]


def _fixed_keys(device: Device) -> tuple[str, ...]:
    return ("size",) if is_tmpfs(device) else ()


def _check_on_host(device: Device, pools: Path | None) -> None:
    source = Path(device.get("source", ""))
    if device.get("recursive") and not source_path.split_pool_path(source, pools) and not source.is_dir():
        raise ValueError(_RECURSIVE)


def _check_volume(device: Device) -> None:
    source = device["source"]
    if source.startswith("/"):
        raise ValueError("Storage volumes cannot be specified as absolute paths")
    prefix, slash, _ = source.partition("/")
    if slash and prefix in _OTHER_VOLUME_TYPES:
        raise ValueError(f"Using {prefix} storage volumes is not supported")
    names = source.split("/")
    if slash and ({"", ".", ".."} & set(names) or len(names) > _MAX_SUBPATH_DEPTH or "\0" in source):
        raise ValueError(f'Invalid path in a volume: use at most {_MAX_SUBPATH_DEPTH} names, and no "." or ".."')


def _start(context: DeviceContext) -> list[Part]:
    """Return the bind mount for a host path or volume. The root disk needs no mount."""
    disk = context.entry
    if is_root(disk):
        return []
    if is_tmpfs(disk):
        return [Mount(_mount_tmpfs(context), disk["path"], ("bind", disk.get("propagation") or "private"))]
    source = context.path or Path(disk["source"])
    if not source_path.exists(source, context.pools):
        if is_true(disk.get("optional")) or is_false(disk.get("required")):
            return []
        raise InvalidSetting(f'Missing source path "{disk["source"]}" for disk "{context.name}"')
    if context.beneath and (is_true(disk.get("shift")) or disk.get(_RAW_OPTIONS)):
        # Container root could create setuid programs of host root, or name other host paths in an option.
        key = _RAW_OPTIONS if disk.get(_RAW_OPTIONS) else "shift"
        raise InvalidSetting(f'The "{key}" property cannot be used with a restricted source path')
    if disk.get(_RAW_OPTIONS) and (source_path.split_pool_path(source, context.pools) or not source.is_block_device()):
        raise InvalidSetting(
            f'Cannot apply "{_RAW_OPTIONS}" to disk "{context.name}": its source is not a block device'
        )
    recursive, read_only = is_true(disk.get("recursive")), is_true(disk.get("readonly"))
    nodes, source = cgroup_rules(_walk_dev(source)), _prepare_source(context, source, recursive, read_only)
    if recursive and not source.is_dir():
        raise InvalidSetting(_RECURSIVE)
    shift = bool(context.idmap) and is_true(disk.get("shift"))
    if shift and not idmap.supports_idmapped_mount(source):
        raise DriverError(
            f'Cannot shift disk "{context.name}": the file system of {disk["source"]} does not support ID-mapped '
            'mounts. Unset "shift" and use raw.idmap instead'
        )
    options = (
        "rbind" if recursive else "bind",
        *(["ro"] if read_only else []),
        disk.get("propagation") or ("rprivate" if recursive else "private"),
        *(["idmap=container"] if shift or (context.shifted and context.path) else []),
    )
    return [*nodes, Mount(source, disk["path"], options)]


def _mount_tmpfs(context: DeviceContext) -> Path:
    """Mount a new tmpfs on the host, where the container cannot enlarge it. Its pages are charged to their writers."""
    target = context.state_path("disk", "mnt")
    target.mkdir(exist_ok=True)
    tree = mount_api.new_mount("tmpfs", size=str(parse_size(context.entry.get("size", "")) or "50%"))
    try:
        initial_owner.apply(Path(f"/proc/self/fd/{tree}"), context.entry, context.idmap, "1777")
        mount_api.set_nodev(tree)
        options = split_list(context.entry.get(_RAW_OPTIONS, ""))
        if "noexec" in options:
            mount_api.set_noexec(tree)
        if "nosuid" in options:
            mount_api.set_nosuid(tree)
        if is_true(context.entry.get("readonly")):
            mount_api.set_read_only(tree)
        mount_api.move_mount(tree, target)
    finally:
        os.close(tree)
    return target


@contextmanager
def open_subpath(volume: Path, disk: Device, disk_map: idmap.IdMap) -> Iterator[Path]:
    """Yield a path in /proc/self/fd for what a disk mounts of a custom volume. Blocks.

    Missing directories are created, with owners that are shifted by `disk_map`.

    Raises:
        OSError: The subpath has a symlink.
    """
    names = list(Path(subpath(disk)).parts)
    with ExitStack() as opened:
        pinned = Path(f"/proc/self/fd/{opened.enter_context(source_path.open_in_pool(volume, []))}")
        for count, name in enumerate(names, 1):
            is_new = False
            with suppress(FileExistsError):
                (pinned / name).mkdir(0o700)
                is_new = True
            pinned = Path(f"/proc/self/fd/{opened.enter_context(source_path.open_in_pool(volume, names[:count]))}")
            if is_new and pinned.is_dir():  # Another container may have replaced it.
                initial_owner.apply(pinned, disk, disk_map)
        yield pinned


def _mount_subpath(context: DeviceContext, volume: Path, target: Path, read_only: bool) -> None:
    """Mount a path in a custom volume on the host."""
    with open_subpath(volume, context.entry, () if context.shifted else context.idmap) as pinned:
        if not pinned.is_dir() and not pinned.is_file():
            raise InvalidSetting(f'The source of disk "{context.name}" is neither a directory nor a regular file')
        if _exposes_other_subvolumes(context):  # btrfs takes the request through any file.
            if pinned.is_file():
                target.touch()
            idmap.mount(pinned, target, idmap.IDENTITY, read_only)
        else:
            mounts.bind_on_host(pinned, target, False, read_only, dev=False)


def _prepare_source(context: DeviceContext, source: Path, recursive: bool, read_only: bool) -> Path:
    """Return the path from which liblxc should mount a disk's source.

    The source is first mounted on the host if the container's root user could not mount it, or not safely.
    """
    kept = context.state_path("disk", "mnt")
    if context.path and subpath(context.entry):
        _mount_subpath(context, context.path, kept, read_only)
    elif not context.path and context.beneath:
        with source_path.open_beneath(context.beneath, source, context.pools) as path_fd:
            pinned = Path(f"/proc/self/fd/{path_fd}")
            if pinned.is_block_device():
                _mount_block(context, pinned.readlink(), kept)
            else:
                is_safe = not context.idmap or not source_path.split_pool_path(source, context.pools)
                mounts.bind_on_host(pinned, kept, recursive, read_only, suid=is_safe, dev=is_safe)
    elif not context.path and (pool_path := source_path.split_pool_path(source, context.pools)):
        with source_path.open_in_pool(*pool_path) as path_fd:
            # Setuid files created by container root are owned by host root in the pool.
            pinned, is_privileged = Path(f"/proc/self/fd/{path_fd}"), not context.idmap
            mounts.bind_on_host(pinned, kept, recursive, read_only, suid=is_privileged, dev=is_privileged)
    elif source.is_block_device():
        _mount_block(context, source, kept)
    elif _exposes_other_subvolumes(context):
        idmap.mount(source, kept, idmap.IDENTITY, read_only)
    elif context.idmap and (read_only or (source.is_dir() and not recursive) or _has_private_parent(source)):
        mounts.bind_on_host(source, kept, recursive, read_only, dev=not context.path)
    else:
        return source
    return kept


def _has_private_parent(source: Path) -> bool:
    """Return whether a parent directory of a disk's source, such as /root, is closed to other users.

    liblxc runs as the container's root user, and so could not reach such a source.
    """
    return any(not parent.stat().st_mode & stat.S_IXOTH for parent in source.resolve().parents)


def _exposes_other_subvolumes(context: DeviceContext) -> bool:
    """Return whether a plain mount of a btrfs volume would let the container delete other volumes' subvolumes.

    A pool with `user_subvol_rm_allowed` permits deletion by subvolume ID, except through an ID-mapped mount.
    """
    if not context.idmap or context.path is None or context.shifted:
        return False
    return is_in_btrfs(context.path) and idmap.supports_idmapped_mount(context.path)


def _walk_dev(source: Path) -> Iterator[Path]:
    """Yield a source path under /dev and everything below it, so that its device nodes can be allowed.

    Other file systems such as /dev/shm are skipped, because any user can create symlinks there.
    """
    if not source.is_relative_to("/dev") or source.lstat().st_dev != Path("/dev").stat().st_dev:
        return
    yield source
    if source.is_dir():
        for name in source.iterdir():
            if not name.is_symlink():
                yield from _walk_dev(name)


def _mount_block(context: DeviceContext, source: Path, directory: Path) -> None:
    """Mount a block device, detecting its file system type automatically."""
    directory.mkdir(exist_ok=True)
    options = ["-o", context.entry[_RAW_OPTIONS]] if context.entry.get(_RAW_OPTIONS) else []
    options += ["-o", "ro"] if is_true(context.entry.get("readonly")) else []
    done = subprocess.run(["mount", *options, source, directory], capture_output=True, text=True)
    if done.returncode:
        raise DriverError(f"Failed to mount source '{source}' of disk '{context.name}': {done.stderr.strip()}")


def rate(value: str) -> None:
    """Validate an I/O limit: bytes per second, or operations per second with the suffix `iops`."""
    if value.endswith("iops"):
        parse_integer(value.removesuffix("iops"))
    else:
        parse_size(value)


DISK = DeviceType(
    "disk",
    (
        Key("path", doc="Mount point in the instance. Without it, a virtual machine gets a drive"),
        Key("source", doc="Path on the host, `tmpfs:`, or `VOLUME[/SUBPATH]` if `pool` is set"),
        Key("pool", extension="storage", doc="Storage pool that holds the volume"),
        Key("size", size, live=True, doc="Quota of the root disk (`dir` needs project quotas), or size of a tmpfs"),
        *initial_owner.keys("a tmpfs, or of the directories that are created for a subpath", "container_disk_tmpfs"),
        Key(
            "initial.copy",
            boolean,
            "true",
            live=True,
            doc="Whether an application's start fills the empty volume from its image",
        ),
        *INITIAL_ROOT_KEYS,
        Key("readonly", boolean, "false", doc="Whether to mount read-only"),
        Key("optional", boolean, "false", doc="Whether the source may be missing"),
        Key("required", boolean, "true", doc="Whether the source must exist; the inverse of `optional`"),
        Key("recursive", boolean, "false", doc="Whether to also mount the mounts below the source"),
        Key(
            "propagation",
            propagation,
            "private",
            extension="container_mount_propagation",
            doc="Mount propagation, such as `private`, `shared` or `rslave`",
        ),
        Key(
            "shift",
            boolean,
            "false",
            extension="container_disk_shift",
            doc="Whether files of a host path have the same owners in the container as on the host",
        ),
        Key(
            _RAW_OPTIONS,
            extension="container_raw_mount",
            doc="Mount options for a source that is a block device, or `noexec` and `nosuid` for a tmpfs",
        ),
        # Containers ignore these, whatever their values.
        Key("boot.priority", live=True, doc="A VM boots from the device with the highest; 1 for the root disk"),
        Key("io.bus", default="virtio-scsi", live=True, doc="For a VM: `virtio-scsi`, `virtio-blk` or `nvme`"),
        Key("io.cache", default="none", live=True, doc="For a VM: `none`, `writeback` or `unsafe`"),
        Key("size.state", live=True, doc="Space in a VM's root volume for its saved memory"),
        Key("limits.read", rate, live=True, doc="Read limit in bytes per second, or with the suffix `iops`"),
        Key("limits.write", rate, live=True, doc="Write limit in bytes per second, or with the suffix `iops`"),
        Key("limits.max", rate, live=True, doc="Limit for both reads and writes"),
    ),
    _check,
    _start,
    validate_on_host=_check_on_host,
    unused=_unused,
    fixed_keys=_fixed_keys,
    unsupported={"ceph.*": "Using Ceph as the source of a disk"},
    ignored=(
        only_off("Attaching the volume of a virtual machine", "source.type", off="custom"),
        *only_for("`ceph:` and `cephfs:` sources", "ceph.cluster_name", "ceph.user_name"),
        *only_for("the thread pool of virtiofsd", "io.threads"),
    ),
    instance_types=INSTANCE_TYPES,
)
