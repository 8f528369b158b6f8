"""What a move needs from the replication of btrfs and ZFS volumes, which `failover/planned_moves.py` provides.

The target of a move becomes the instance's standby, whether or not the instance is protected. Each pass is an ordinary
replication, so a failover during the move finds a complete replica. The commit exchanges the roles of the two members.
"""

from collections.abc import Collection, Sequence
from typing import Protocol

from lxdnode.node.store.tables import Tx


class Replicator(Protocol):
    """Methods take the ID of a locked instance, and raise NodeError or DriverError."""

    async def send(self, ids: Sequence[str], target: int, operation: str, volumes: Collection[str]) -> float:
        """On the source, update the target's replicas of the volumes with these IDs, and return their `taken_at`."""

    async def promote(self, id: str, name: str, taken_at: float, *, snapshots: bool) -> None:
        """On the target, create either the snapshots or the volumes from the replica, under a qualified name."""

    def exchange_roles(self, tx: Tx, id: str, source: int) -> None:
        """In the target's commit, record that the replica is now on the member `source`."""

    async def arrived(self, id: str) -> None:
        """On the target, make the replica the parent of the next replication. This can be repeated."""

    async def left(self, id: str) -> None:
        """On the source, make a replica of the volumes, which may then be deleted. This can be repeated."""
