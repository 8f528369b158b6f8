"""Untrusted file trees may be accessed only through `Root` or the sandbox (see drivers/DESIGN.md).

Otherwise a symlink or device node in a container, image, backup or stream could act on the host. Every other call that
opens a path or runs a program in the packages that handle such trees is listed here with a justification.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import lxdnode

TOP = Path(next(iter(lxdnode.__path__)))
PACKAGES = (
    "drivers/images",
    "drivers/storage",
    "node/application_updates",
    "node/copies",
    "node/evacuation",
    "node/exports",
    "node/failover",
    "node/healthchecks",
    "node/images",
    "node/instances",
    "node/migration_protocol",
    "node/moves",
    "node/snapshots",
    "node/storage",
    "api",
)
_BY_PATH = re.compile(
    r"(^|\.)(open|open_directory|open_file|read_text|read_bytes|write_text|write_bytes|walk|fwalk|truncate)$"
    r"|^run$|^command\.run|^(subprocess|shutil)\.(?!which)|(run|open)_process$"
)
_CONFINED = re.compile(r"^(jail|root|files|state|templates)\.")
"""Matches calls that go through the sandbox or a `Root`."""
_TARBALL = "the tarball itself"
_OWN = "a file that the daemon has made, where no container comes"
_TOOLS = "the daemon's files that an application container sees read-only"
ALLOWED_CALLS = {
    "api/routes/ui.py: trio.Path(file).read_bytes": "the built web UI, which is part of the installation",
    "api/forward.py: links.open": "a connection",
    "api/routes/instance_files.py: open": "a descriptor of Root's",
    "drivers/images/disks.py: path.open": "the uploaded disk image itself",
    "drivers/images/disks.py: shutil.disk_usage": "how much room there is",
    "drivers/images/vm_images.py: trio.open_file": _OWN,
    "drivers/images/unpack.py: path.open": _TARBALL,
    "drivers/images/pack.py: (scratch / kind).write_text": _OWN,
    "drivers/images/pack.py: (texts / NAME).write_bytes": _OWN,
    "drivers/images/metadata.py: open": "a descriptor of Root's",
    "drivers/images/unpack.py: Path('/proc/self/uid_map').read_text": "the kernel's",
    "drivers/images/compressors.py: open": "a pipe",
    "drivers/images/parallel_gzip.py: gzip_ng.open": "runs in the sandbox",
    "drivers/images/parallel_gzip.py: gzip_ng_threaded.open": "runs in the sandbox",
    "drivers/images/parallel_gzip.py: open": "runs in the sandbox",
    "drivers/images/parallel_gzip.py: shutil.copyfileobj": "runs in the sandbox",
    "drivers/images/unpack.py: open": _TARBALL,
    "drivers/storage/rsync.py: subprocess.run": "prints rsync's help",
    "drivers/storage/read_only_mount.py: run": "block devices, and mount points that the daemon has made",
    "drivers/storage/archive.py: file.write_bytes": _OWN,
    "drivers/storage/archive.py: open": _TARBALL,
    "drivers/storage/archive.py: os.open": _TARBALL,
    "drivers/storage/archive.py: trio.open_file": _TARBALL,
    "drivers/storage/block_volume_files.py: os.open": "a disk, once O_PATH has shown it to be a regular file",
    "drivers/storage/btrfs/backing_filesystem.py: run": "the file system of a pool",
    "drivers/storage/btrfs/driver.py: run": "mount, umount and resize of a pool",
    "drivers/storage/btrfs/extent_counter.py: os.open": "the top of a pool",
    "drivers/storage/btrfs/space.py: run": "what holds the volumes of a pool",
    "drivers/storage/btrfs/space.py: open_directory": "the top of a volume",
    "drivers/storage/btrfs/quotas.py: file.read_text": "the kernel's figures",
    "drivers/storage/btrfs/quotas.py: run": "the top of a volume",
    "drivers/storage/btrfs/replicas.py: (copy / _LAYOUT).read_text": "our file beside a replica",
    "drivers/storage/btrfs/replicas.py: trio.Path(file).write_text": "the same",
    "drivers/storage/btrfs/replicas.py: open_directory": "the top of a volume",
    "drivers/storage/btrfs/streams.py: command.run": "the top of a subvolume, of which the kernel makes a stream",
    "drivers/storage/btrfs/streams.py: command.running": "the same",
    "drivers/storage/btrfs/streams.py: trio.open_file": _OWN,
    "drivers/storage/btrfs/nesting.py: open_directory": "the top of a volume",
    "drivers/storage/btrfs/quotas.py: open_directory": "the top of a volume, and what holds volumes",
    "drivers/storage/btrfs/subvolumes.py: open_directory": "the top of a volume, and what holds volumes",
    "drivers/storage/ceph/cli.py: run": "images of a Ceph cluster",
    "drivers/storage/ceph/devices.py: (entry / name).read_text": "the kernel's list of devices",
    "drivers/storage/ceph/devices.py: os.open": "a block device",
    "drivers/storage/ceph/devices.py: run": "a block device",
    "drivers/storage/ceph/driver.py: self._devices.open": "a block device",
    "drivers/storage/dir/driver.py: run": "mount and umount of a pool",
    "drivers/storage/relocation.py: partial.open": _OWN,
    "drivers/storage/relocation.py: shutil.copy2": _OWN,
    "drivers/storage/relocation.py: shutil.rmtree": _OWN,
    "drivers/storage/backing_device.py: os.truncate": _OWN,
    "drivers/storage/backing_device.py: run": "the loop device of a pool",
    "drivers/storage/backing_device.py: trio.run_process": "a block device",
    "drivers/storage/filesystems.py: os.open": "a block device",
    "drivers/storage/filesystems.py: trio.open_file": "a block device",
    "drivers/storage/filesystems.py: run": "a block device, and the top of a volume",
    "drivers/storage/backing_device.py: device.open": "the size of a device that whoever makes the pool has named",
    "drivers/storage/lvm/backing.py: run": "the loop device of a pool's own file",
    "drivers/storage/lvm/driver.py: run": "a block device",
    "drivers/storage/base_mounted.py: run": "mount and umount of a pool, and the top of a volume",
    "drivers/storage/fsutil.py: os.open": "a directory that goes, by one name below a descriptor, and never a link",
    "drivers/storage/snapshot_keys.py: open": "the time zone of the host",
    "drivers/storage/volume_files.py: os.open": "a new file, or one that O_PATH has shown to be a regular file",
    "drivers/storage/zfs/backups.py: command.run": "datasets, which the kernel reads",
    "drivers/storage/zfs/backups.py: command.running": "a stream whose maker is trusted, which the kernel reads",
    "drivers/storage/zfs/cli.py: run": "datasets",
    "drivers/storage/zfs/datasets.py: run": "datasets",
    "drivers/storage/zfs/driver.py: run": "the top of a volume",
    "drivers/storage/zfs/replicas.py: command.running": "datasets, which the kernel reads and writes",
    "drivers/storage/zfs/zpool.py: run": "zpools",
    "node/instances/lxc/checkpoints.py: (logs / name).write_bytes": _OWN,
    "node/instances/lxc/checkpoints.py: open": "a descriptor of Root's",
    "node/instances/driver/handle.py: self.wait_status.read_text": _OWN,
    "node/instances/lxc/application.py: live.paths.interfaces.read_bytes": _OWN,
    "node/instances/lxc/application.py: self._paths.interfaces.read_bytes": _OWN,
    "node/instances/lxc/published_ports.py: live.paths.interfaces.read_bytes": _OWN,
    "node/instances/lxc/application.py: self._paths.stop_signal.write_text": _OWN,
    "node/instances/lxc/application.py: temporary.write_bytes": _OWN,
    "node/instances/lxc/handle.py: self.paths.main_process.read_bytes": _OWN,
    "node/instances/lxc/application.py: os.open": _TOOLS,
    "node/instances/lxc/application.py: self._command.write_bytes": _TOOLS,
    "node/instances/lxc/application.py: shutil.rmtree": _TOOLS,
    "node/instances/lxc/devices.py: shutil.rmtree": _TOOLS,
    "node/instances/sessions/guest_files.py: client.open": "an SFTP request to the guest",
    "node/instances/qemu/checkpoints.py: open": "a descriptor of Root's",
    "node/instances/qemu/checkpoints.py: trio.open_file": "a file in a directory that the daemon has just created",
    "node/instances/qemu/checkpoints.py: trio.Path(state / _LAYOUT).write_bytes": "the same",
    "node/instances/qemu/guest/guest.py: (self._directory / 'state').read_bytes": _OWN,
    "node/instances/qemu/guest/guest.py: (self._directory / 'state').write_bytes": _OWN,
    "node/instances/qemu/guest/guest.py: shutil.rmtree": _OWN,
    "node/instances/qemu/guest/share.py: (share / name).write_bytes": _OWN,
    "node/instances/qemu/guest/share.py: Path(__file__).with_name('install.sh').read_bytes": "an installed file",
    "node/instances/qemu/guest/share.py: command.run": _OWN,
    "node/instances/qemu/guest/share.py: shutil.copy": "the installed agent",
    "node/instances/qemu/guest/share.py: trio.Path(directory, name).write_bytes": _OWN,
    "node/instances/sessions/execution.py: os.open": _OWN,
    "node/instances/sessions/execution.py: open": "a descriptor of the same",
    "node/instances/driver/handle.py: self.paths.applied.read_bytes": _OWN,
    "node/instances/driver/handle.py: open": _OWN,
    "node/instances/lxc/handle.py: self.halt_signal.write_text": _OWN,
    "node/instances/lxc/handle.py: os.open": _OWN,
    "node/instances/driver/handle.py: os.open": _OWN,
    "node/instances/driver/attached_devices.py: temporary.write_bytes": _OWN,
    "node/instances/driver/attached_devices.py: file.read_bytes": _OWN,
    "node/instances/lxc/handle.py: Process.open": "a pidfd of the daemon's own child",
    "node/instances/sessions/files.py: command.running": "cat gets no path, only a descriptor that Root has opened",
    "node/instances/logs.py: shutil.rmtree": _OWN,
    "node/instances/config/instance_types.py: "
    "(files('lxdnode.node.instances.config') / 'instance-types.yaml').read_text": "our own package",
    "node/instances/lxc/config.py: file.write_text": _OWN,
    "node/instances/driver/handle.py: shutil.rmtree": _OWN,
    "node/exports/importer.py: trio.open_file": _TARBALL,
    "drivers/storage/stream_format.py: (path / BACKUP_YAML).write_bytes": "a new file, where nobody else writes",
    "node/storage/recovery_files.py: open": "a new file, where nobody else writes",
    "node/storage/recovery_files.py: os.open": "the same",
    "drivers/storage/fsutil.py: open_directory": "the top of a volume",
    "node/storage/recovery_files.py: path.open": "a regular file outside the root file system, which no container sees",
    "node/images/http_bodies.py: trio.open_file": _TARBALL,
    "node/images/remotes/simplestreams.py: command.running": "our parser, which gets the lists through a pipe",
    "node/images/remotes/simplestreams_reader.py: Path('/proc/self/oom_score_adj').write_text": "the kernel's",
    "node/images/remotes/simplestreams_reader.py: open_file": "a file of the image server, which the daemon fetches",
    "node/images/files.py: os.open": _TARBALL,
    "node/images/files.py: shutil.disk_usage": "how much room there is",
}
"""The allowed unconfined calls: "module: call" -> what the call accesses."""


def calls(module: Path) -> Iterator[str]:
    """Yield a module's unconfined calls that open a path or run a program."""
    for node in ast.walk(ast.parse(module.read_text())):
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            if _BY_PATH.search(called) and not _CONFINED.match(called):
                yield f"{module.relative_to(TOP)}: {called}"


def test_unconfined_file_access_matches_allowlist() -> None:
    modules = [
        module
        for package in PACKAGES
        for module in sorted((TOP / package).rglob("*.py"))
        if "node_modules" not in module.parts
    ]
    result = {call for module in modules for call in calls(module)}
    assert len(modules) > 100
    assert sorted(result - ALLOWED_CALLS.keys()) == []
    assert sorted(ALLOWED_CALLS.keys() - result) == []  # No stale entries.
