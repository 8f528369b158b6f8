"""Compute the sizes of a virtual machine's root disk, and of the volume that holds it as a file. All are in bytes.

The `size` in the volume's configuration is that of the disk when it was created. The root disk device overrides it.
"""

from lxdnode.drivers.config import is_true, parse_size
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.storage import block_volume_files
from lxdnode.node.errors import Invalid
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import Expanded


def device_size(instance: Expanded) -> int:
    """Return the `size` of the root disk device, or 0."""
    return parse_size(root_disk(instance.devices)[1].get("size", ""))


def disk_size(instance: Expanded) -> int:
    """Return the configured size of the root disk."""
    size = device_size(instance)
    return block_volume_files.size_of({"size": str(size)} if size else instance.record.volume)


def state_size(instance: Expanded) -> int:
    """Return the space for saved memory, which is the `size.state` of the root disk device, or 0."""
    return parse_size(root_disk(instance.devices)[1].get("size.state", ""))


def sizes(instance: Expanded) -> tuple[int, int]:
    """Return the bytes of a virtual machine's root disk, and the bytes that are reserved for its saved memory."""
    return disk_size(instance), state_size(instance)


def volume_size(instance: Expanded) -> int:
    """Return the size of a volume in which the guest can fill its disk and its memory can be saved."""
    return block_volume_files.capacity_for(sum(sizes(instance)))


def check_source_fits(instance: Expanded, size: int) -> None:
    """Raise Invalid if a disk of `size` is larger than the configured root disk."""
    if size > disk_size(instance):
        raise Invalid(
            f"Source image size ({size}) exceeds specified volume size ({disk_size(instance)}). "
            'Increase the "size" of the root disk device'
        )


def is_written_in_place(instance: Expanded) -> bool:
    """Return whether btrfs should write an instance's new disks in place, instead of using copy-on-write.

    With failover, each replication takes a snapshot, after which a write is copied anyway. Such an instance therefore
    keeps copy-on-write, and with it the checksums of btrfs.
    """
    return not is_true(instance.config.get(FAILOVER))
