"""Validate instance volumes whose contents come from a backup, another server or another member."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.storage import fsutil, vm_volumes
from lxdnode.drivers.storage.base import BACKUP_YAML, STATE, rootfs_of

CheckpointValidator = Callable[[Path], Awaitable[None]]
"""Callable that validates the CRIU checkpoint of an imported volume, raising DriverError or NodeError to reject it."""


async def trust_checkpoint(state: Path) -> None:
    """Accept any checkpoint. This is the validator for volumes sent by a cluster member, which is trusted."""


async def validate_trusted(path: Path, snapshot: str) -> None:
    """Validate and sync files that were received from this cluster, keeping their checkpoint."""
    await validate_volume(path, trust_checkpoint, VIRTUAL_MACHINE if vm_volumes.is_vm_volume(path) else CONTAINER)


async def validate_volume(path: Path, validate_checkpoint: CheckpointValidator | None, kind: str = CONTAINER) -> None:
    """Validate and sync a volume that has been populated from an external source.

    Args:
        path: Mount point of the volume.
        validate_checkpoint: Validates the CRIU checkpoint. If None, the checkpoint is deleted, because restoring an
            untrusted one grants root on the host.
        kind: The instance type.

    Raises:
        DriverError: A container's rootfs is not a real directory, or a virtual machine's disk not a regular file.
    """
    if kind == VIRTUAL_MACHINE:
        await vm_volumes.sanitize(path)
    else:
        rootfs_of(path)
    await fsutil.remove(path / BACKUP_YAML)
    if validate_checkpoint is None:
        await fsutil.remove(path / STATE)
    else:
        await validate_checkpoint(path / STATE)
    await fsutil.sync(path)
