"""Distinguish orphaned volumes from the volumes that failovers and moves have left on this member."""

from collections.abc import Awaitable, Callable, Iterator

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.failover import copies
from lxdnode.node.instances.intents import MOVES
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

Located = tuple[str, Volume]
"""The name of a pool, and a volume in it."""


async def true_orphans(node: Node, scan: Callable[[View], Awaitable[list[Located]]]) -> list[Located]:
    """Return the orphaned volumes among those that `scan` finds without a database record.

    Diverged data and the volumes of unfinished moves are left out. Code that must not destroy data, such as the reset
    of a server, needs the unfiltered list instead.
    """
    known = set(_leftovers(node))  # Their cleanup may end during the scan.
    found = await scan(node.store.view())
    known.update(_leftovers(node))
    return [located for located in found if located not in known]


def _leftovers(node: Node) -> Iterator[Located]:
    for left in (left for left in copies.all_parts(node.store.view()) if left.member == node.member):
        for volume in left.record.volumes:
            yield volume.pool, copies.stored(volume, left.record)
            if not left.is_kept:
                yield volume.pool, Volume(volume.kind, volume.name)
    for _id, move in node.local_state.all(MOVES):
        for pool in filter(None, (move.pool, move.target)):
            yield pool, Volume(Kind.CONTAINER, move.name)
            yield from ((pool, Volume(Kind.SNAPSHOT, f"{move.name}/{name}")) for name in move.snapshots)
        yield from ((part.pool, Volume(part.kind, part.name)) for part in move.volumes)
