"""Confirm that the volume which instances use is safe, before another copy of that volume is deleted.

The original is the copy on the member and in the pool that the volume's record names. (A root volume has its instance's
ID and record.) To retire another copy, such as an old replica, means to delete it because the original has all of its
data. An original is never retired, and a transaction that retires another copy conflicts with any move of the original.
So two members cannot each delete their copy because the other has one.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.members.db import name_of
from lxdnode.node.records.failover import VolumeRef, takeover_of
from lxdnode.node.records.instances import INSTANCES, Instance, instances_with_reservations
from lxdnode.node.records.storage import Volume, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.deletions import Retired
from lxdnode.node.storage.name_reservations import volumes_with_reservations
from lxdnode.node.storage.pools import Pools
from lxdnode.node.store.tables import Tx, View

PATH = "/internal/originals"


class NoOriginal(NodeError):
    """A volume is no longer in the database, so the copy that was to be deleted may be the last copy of its data."""


class Original(NamedTuple):
    """The copy of a volume that instances use, and the ID of the member that has it."""

    member: int
    volume: VolumeRef


def volume_ref(view: View, id: str) -> VolumeRef:
    """Return the present pool and name of the root volume or custom volume with an ID, or raise NotFound."""
    return _locate(view, id)[0]


def _locate(view: View, id: str) -> tuple[VolumeRef, Instance | Volume]:
    if instance := view.get(INSTANCES, id):
        return VolumeRef(id, instance.pool, Kind.CONTAINER, instance.qualified_name), instance
    pool, record = volumes_db.locate(view, id)
    return VolumeRef(id, pool, Kind.CUSTOM, to_driver_volume(record).name), record


def original_of(view: View, id: str) -> Original | None:
    """Return the copy of an instance or custom volume that is in use, as opposed to a replica or an old copy.

    Returns None if the instance or volume is gone or is being deleted.
    """
    with suppress(NotFound):
        volume, record = _locate(view, id)
        if record.phase != "deleting":
            return Original(record.member, volume)
    return None


def _originals(view: View, ids: Collection[str]) -> list[Original]:
    originals = []
    for id in sorted(ids):
        original = original_of(view, id)
        if original is None:
            raise NoOriginal(
                f"Cannot delete the old copy of a volume, because the volume (ID {id}) is not in the database"
            )
        if takeover_of(view, id):
            raise Unavailable(f"{name_of(view, original.member)} is still creating the {original.volume.on_host}")
        originals.append(original)
    return originals


class Retirement:
    """Guards the deletion of a spare copy of a volume: the member with the copy in use must confirm that it has it."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    async def retire(self, ids: Collection[str], record: Callable[[Tx], None], request: str) -> Retired:
        """Confirm that the originals of some volumes exist, and return the reason for deleting the local copies.

        The caller makes sure that its copies are not the originals, and that they have no write which the originals
        lack. It deletes them right afterwards. After an error or a crash it calls this again, because the members with
        the originals may have failed meanwhile.

        Args:
            ids: The IDs of instances and custom volumes.
            record: Records that the copies are retired. This transaction function raises if the copies are needed
                again.
            request: Describes that transaction in the history.

        Raises:
            NoOriginal: A volume has no record. Keep its copy, unless a user has asked for its deletion.
            Unavailable: There is no quorum, or a member with an original has not answered. Try again later.
            NodeError: A member lacks the original that it should have.
        """
        store = self._node.store
        await store.confirm()
        originals = _originals(store.view(), ids)
        holders = sorted({original.member for original in originals})
        try:
            for holder in holders:
                await self._ask(holder, [original.volume for original in originals if original.member == holder])
        except Unavailable:
            raise
        except NodeError:  # A volume that a user has just deleted, moved or renamed must not be reported as lost.
            await store.confirm()
            view = store.view()
            # A rename reserves the new name, and changes the volume on disk before its record.
            being_renamed = {*instances_with_reservations(view), *volumes_with_reservations(view)}
            if _originals(view, ids) != originals or not being_renamed.isdisjoint(ids):
                raise Unavailable(
                    "The old copy of a volume is kept for now, because the volume has just moved again. Try again"
                ) from None
            raise

        def retire(tx: Tx) -> None:
            if _originals(tx, ids) != originals:
                raise Unavailable(
                    "The old copy of a volume is kept for now, because the volume has just moved again. Try again"
                )
            record(tx)

        await store.transact(retire, requestor=f"member:{self._node.member}", request=request)
        return Retired(tuple(name_of(store.view(), holder) for holder in holders))

    async def _ask(self, holder: int, volumes: list[VolumeRef]) -> None:
        if holder == self._node.member:
            await self.confirm(volumes)
            return
        if holder not in self._node.members.reachable():
            raise Unavailable(
                f"The old copy of the data is kept for now, because {name_of(self._node.store.view(), holder)} has "
                "the other copy, and is offline"
            )
        try:
            response = await self._node.peers.query(holder, PATH, volumes)
        except ConnectionBroken as error:
            raise Unavailable(str(error)) from None
        response.metadata()

    async def confirm(self, volumes: Collection[VolumeRef]) -> None:
        """Confirm to a member that wants to delete its spare copies that this member has the volumes, in working pools.

        A volume is always on disk before a record names it, so a missing volume is an error.

        Raises:
            NodeError, DriverError: A volume is missing, or its pool has failed.
        """
        member = name_of(self._node.store.view(), self._node.member)
        for volume in volumes:
            driver = self._pools.driver(volume.pool)
            if failure := await driver.describe_failure():
                raise NodeError(
                    f"The old copy of the {volume.on_host} is kept, because {member} has the other copy, but its pool "
                    f"fails: {failure}"
                )
            if not await driver.has_volume(volume.on_host):
                raise NodeError(
                    f"The old copy of the data is kept: {member} should have the other copy of the {volume.on_host}, "
                    "but it is missing"
                )
