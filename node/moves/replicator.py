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
        """On the source of a move, update the target's replicas, and return the Unix time at which they were taken."""

    async def promote(self, id: str, name: str, taken_at: float, *, snapshots: bool) -> None:
        """On the target of a move, create either a volume's snapshots or the volume itself from the replica.

        Args:
            name: The instance's new qualified name, which a root volume gets.
        """

    def exchange_roles(self, tx: Tx, id: str, source: int) -> bool:
        """Record that the target's replica has become the original, in the transaction that commits a move.

        Returns whether the member `source` keeps its data as a replica.
        """

    async def arrived(self, id: str) -> None:
        """On the target of a move, keep the received replica as the base for the next incremental replication.

        This can be repeated.
        """

    async def left(self, id: str) -> bool:
        """On the source of a move, turn the old volume into a replica if the database says so.

        Returns whether the volume became a replica. This can be repeated.
        """
