"""Make disks follow their custom volumes when a pool is recovered under a new name (doc/recovery.md).

A disk device names the pool of its volume. Only the `backup.yaml` of an instance tells which name a pool had before.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from lxdnode.drivers.devices.disk import attaches_volume, volume_name
from lxdnode.drivers.storage.base import Driver, Kind
from lxdnode.node.records.instances import Devices
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import VOLUMES_FEATURE, effective_project
from lxdnode.node.records.storage import volume_prefix
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View


class RenamedPool(NamedTuple):
    """A pool that had the name `former`, and the names of its custom volumes in the form PROJECT_VOLUME."""

    former: str
    name: str
    volumes: frozenset[str]


async def describe(driver: Driver, former: str) -> RenamedPool:
    """List the custom volumes of a pool that had the name `former`, whether they have been adopted or not."""
    volumes = [*await driver.list_local_volumes(), *await driver.volumes()]
    return RenamedPool(former, driver.pool, frozenset(volume.name for volume in volumes if volume.kind is Kind.CUSTOM))


def changed_disks(view: View, project: str, devices: Devices, pools: Sequence[RenamedPool]) -> Devices:
    """Return the disk devices that refer to a volume by the former name of its pool, corrected to the present name.

    A disk whose volume is in none of the pools is left alone, because the instance may have been copied here from a
    pool that still has its volumes.
    """
    changed = {}
    for name, device in devices.items():
        if attaches_volume(device):
            volume = volume_prefix(effective_project(view, project, VOLUMES_FEATURE)) + volume_name(device)
            if found := [pool for pool in pools if pool.former == device["pool"] and volume in pool.volumes]:
                changed[name] = device | {"pool": found[0].name}
    return changed


def update_profiles(tx: Tx, pools: Sequence[RenamedPool]) -> None:
    """Correct the pool names in the disk devices of all profiles, using `changed_disks`.

    A disk that already refers to an existing volume is left alone, because other instances may depend on that volume.
    """
    for id, profile in list(tx.all(PROFILES)):
        disks = changed_disks(tx, profile.project, profile.devices, pools)
        disks = {
            name: disk
            for name, disk in disks.items()
            if not volumes_db.ids_for_disk(tx, profile.project, profile.devices[name])
        }
        if disks:
            tx.put(PROFILES, id, msgspec.structs.replace(profile, devices=profile.devices | disks))
