"""Delete a removed member's records in batches, when they are too many for the transaction that removed it.

The member's access is revoked first. Nothing here touches any host.
"""

from collections.abc import Callable, Iterator
from functools import partial

import structlog
import trio

from lxdnode.node.cluster.resource_hooks import ResourceManagers
from lxdnode.node.errors import NodeError
from lxdnode.node.images import db as image_db
from lxdnode.node.images.records import IMAGES
from lxdnode.node.instances import db as container_db
from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.instances.snapshots import db as snapshot_db
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.records import POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.store.tables import Tx, View, in_batches
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
TxFunction = Callable[[Tx], None]
_POLL_INTERVAL = 10.0
"""Seconds between checks for records of removed members. Checking on every change would add work to every write."""


async def run(node: Node, resources: ResourceManagers, raft: RaftNode) -> None:
    """On the leader, delete leftover records of removed members, until cancelled.

    The member that began the removal may never come back to finish it.
    """
    while True:
        await raft.wait_until_leader()
        for number in _members_with_resource_state(node.store.view()):
            await delete_member_records(node, resources, number)
        await trio.sleep(_POLL_INTERVAL)


def _members_with_resource_state(view: View) -> list[int]:
    """Return the IDs of the members that have pool or network state. That is deleted last, and is cheap to scan."""
    definitions = (*view.all(POOLS), *view.all(NETWORKS))
    return sorted({int(number) for _id, definition in definitions for number in definition.parts})


async def delete_member_records(node: Node, resources: ResourceManagers, number: int) -> None:
    """Delete the remaining records of a member if it was removed.

    A failure is only logged, as its access is revoked.
    """
    before = node.store.view()
    member = before.get(MEMBERS, str(number))
    if member is None or member.phase != "removed":
        return
    rest: list[TxFunction] = [partial(manager.remove_member, number=number) for manager in resources]
    try:
        for rule in [
            *_container_deletions(before, number),
            *_volume_deletions(before, number),
            *_image_deletions(before, number),
            *rest,
        ]:
            await node.store.transact_until_committed(
                rule, requestor=f"member:{node.member}", request=f"delete records of member {member.name}"
            )
    except NodeError as error:
        logger.error("failed to delete the records of a removed member", member=member.name, error=str(error))
    resources.containers.give_up(before)


def _container_deletions(view: View, number: int) -> Iterator[TxFunction]:
    def unless_taken_over(id: str, rule: TxFunction, tx: Tx) -> None:
        if (found := tx.get(CONTAINERS, id)) and found.member == number:
            rule(tx)

    for id in (id for id, container in view.all(CONTAINERS) if container.member == number):
        for rule in snapshot_db.batched_deletions(view, id, partial(container_db.delete_records, id=id)):
            yield partial(unless_taken_over, id, rule)


def _image_deletions(view: View, number: int) -> Iterator[TxFunction]:
    for fingerprint, _image in view.all(IMAGES):
        if number in image_db.member_ids(view, fingerprint):
            yield partial(image_db.drop_removed_member, fingerprint=fingerprint, member=number)


def _volume_deletions(view: View, number: int) -> Iterator[TxFunction]:
    def unless_taken_over(pool: str, id: str, snapshots: list[str], tx: Tx) -> None:
        if (found := tx.get(VOLUMES, id, pool)) and found.member == number:
            for snapshot in snapshots:
                tx.delete(VOLUME_SNAPSHOTS, snapshot, id)
            if not tx.raw_records(VOLUME_SNAPSHOTS.name, id):
                volumes_db.delete_records(tx, pool, id)

    for pool, _record in view.all(POOLS):
        for id in (id for id, volume in view.all(VOLUMES, pool) if volume.member == number):
            for snapshots in in_batches(view.raw_records(VOLUME_SNAPSHOTS.name, id)) or [[]]:
                yield partial(unless_taken_over, pool, id, snapshots)
