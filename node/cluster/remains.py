"""Delete a removed member's records in batches, when they are too many for the transaction that removed it.

The member's access is revoked first. Nothing here touches any host.
"""

from collections.abc import Callable, Iterator
from functools import partial

import structlog
import trio

from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.containers import rules as container_rules
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.errors import NodeError
from lxdnode.node.images import rules as image_rules
from lxdnode.node.images.records import IMAGES
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.node import Node
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.store.documents import Draft, View, in_pieces
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
Rule = Callable[[Draft], None]
_LOOK = 10.0
"""Seconds between checks for records of removed members. Checking on every change would add work to every write."""


async def tend(node: Node, nouns: Nouns, own: Log) -> None:
    """On the leader, delete leftover records of removed members, until cancelled.

    The member that began the removal may never come back to finish it.
    """
    while True:
        await own.leading()
        for number in _with_parts(node.store.view()):
            await forget(node, nouns, number)
        await trio.sleep(_LOOK)


def _with_parts(view: View) -> list[int]:
    """Return the IDs of the members that have pool or network state. That is deleted last, and is cheap to scan."""
    definitions = (*view.all(POOLS), *view.all(NETWORKS))
    return sorted({int(number) for _id, definition in definitions for number in definition.parts})


async def forget(node: Node, nouns: Nouns, number: int) -> None:
    """Delete the remaining records of a member if it was removed. A failure is only logged, as its access is revoked."""
    before = node.store.view()
    member = before.get(MEMBERS, str(number))
    if member is None or member.phase != "removed":
        return
    rest: list[Rule] = [partial(noun.remove_member, number=number) for noun in nouns]
    try:
        for rule in [*_containers(before, number), *_volumes(before, number), *_images(before, number), *rest]:
            await node.store.insist(
                rule, author=f"member:{node.member}", request=f"delete records of member {member.name}"
            )
    except NodeError as error:
        logger.error("failed to delete the records of a removed member", member=member.name, error=str(error))
    nouns.containers.give_up(before)


def _containers(view: View, number: int) -> Iterator[Rule]:
    def unless_taken_over(id: str, rule: Rule, draft: Draft) -> None:
        if (found := draft.get(CONTAINERS, id)) and found.member == number:
            rule(draft)

    for id in (id for id, container in view.all(CONTAINERS) if container.member == number):
        for rule in snapshot_rules.thin_out(view, id, partial(container_rules.forget, id=id)):
            yield partial(unless_taken_over, id, rule)


def _images(view: View, number: int) -> Iterator[Rule]:
    for fingerprint, _image in view.all(IMAGES):
        if number in image_rules.holders(view, fingerprint):
            yield partial(image_rules.lose, fingerprint=fingerprint, member=number)


def _volumes(view: View, number: int) -> Iterator[Rule]:
    def unless_taken_over(pool: str, id: str, snapshots: list[str], draft: Draft) -> None:
        if (found := draft.get(VOLUMES, id, pool)) and found.member == number:
            for snapshot in snapshots:
                draft.delete(VOLUME_SNAPSHOTS, snapshot, id)
            if not draft.documents(VOLUME_SNAPSHOTS.name, id):
                volume_rules.forget(draft, pool, id)

    for pool, _record in view.all(POOLS):
        for id in (id for id, volume in view.all(VOLUMES, pool) if volume.member == number):
            for snapshots in in_pieces(view.documents(VOLUME_SNAPSHOTS.name, id)) or [[]]:
                yield partial(unless_taken_over, pool, id, snapshots)
