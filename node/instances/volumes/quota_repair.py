"""Correct ZFS quotas that differ from their volume's size, when the daemon starts.

A crash can leave a quota lifted, and the datasets of a pool that LXD wrote have no record of their size.
"""

from collections.abc import Iterator

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.node.instances.volumes.volume_layout import root_quota, root_volume
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.records.failover import takeover_of
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.storage import POOLS, VOLUMES, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage.pools import Pools


async def repair_quotas(node: Node, pools: Pools) -> None:
    """Apply the size of each of this member's ZFS volumes that is not known to have it. Failures are logged."""
    for driver in pools.mounted_drivers():
        with log_recovery_errors(pool=driver.pool):
            await _repair_pool(node, driver)


async def _repair_pool(node: Node, driver: Driver) -> None:
    if (applied := await driver.applied_sizes()) is None:
        return
    for id in [id for id, volume, size in _sizes(node, driver.pool) if size != applied.get(volume, 0)]:
        with log_recovery_errors(volume=id):
            async with node.locks.hold_briefly(id):
                for _id, volume, size in _sizes(node, driver.pool, only=id):  # It may have changed meanwhile.
                    await driver.repair_quota(volume, size)


def _sizes(node: Node, pool: str, only: str = "") -> Iterator[tuple[str, Volume, int]]:
    """Yield (ID, volume, size in bytes) of this member's instances and custom file system volumes in a pool."""
    view = node.store.view()
    for id, instance in view.all(INSTANCES):
        if instance.type != CONTAINER:  # Its disk bounds a virtual machine.
            continue
        if only in ("", id) and (instance.member, instance.pool, instance.phase) == (node.member, pool, "created"):
            yield id, root_volume(instance), root_quota(expand(view, id))
    for id, volume in view.all(VOLUMES, view.get_by_name(POOLS, pool)[0]):
        is_local = (volume.member, volume.kind, volume.phase) == (node.member, "custom", "created")
        if only in ("", id) and is_local and not volume.is_block and not takeover_of(view, id):
            yield id, to_driver_volume(volume), parse_size(volume.config.get("size", ""))
