"""What a move needs from the replication of btrfs and ZFS volumes, which `failover/planned_moves.py` provides.

The target of a move becomes the standby of those volumes, whether or not their instances are protected. Each pass is an
ordinary replication, so a failover during the move finds complete replicas. The commit exchanges the roles of the two
members.
"""

from collections.abc import Collection, Sequence
from typing import Protocol

from lxdnode.node.store.tables import Tx


class Replicator(Protocol):
    """Replicates volumes for a move. Methods take the IDs of the volumes, whose instances must be locked.

    All methods raise NodeError or DriverError.
    """

    async def send(self, instances: Sequence[str], volumes: Collection[str], target: int, operation: str) -> float:
        """On the source, update the target's replicas, and return their `taken_at`."""

    async def promote(self, id: str, name: str, taken_at: float, *, snapshots: bool) -> None:
        """On the target, create either the snapshots or the volume from the replica.

        Args:
            name: The instance's new qualified name, which a root volume gets.
        """

    def exchange_roles(self, tx: Tx, id: str, source: int) -> bool:
        """In the target's commit, record that the roles have changed. Return whether `source` keeps a replica."""

    async def arrived(self, id: str) -> None:
        """On the target, make the replica the parent of the next replication. This can be repeated."""

    async def left(self, id: str) -> bool:
        """On the source, turn the volume into a replica if one was recorded, and return whether it was.

        This can be repeated.
        """
