"""During a failover, fetch the writes that a replica lacks from the old member, if that is still online.

They arrive as incremental btrfs or ZFS streams. The streams start from the copies that both members have, so their cost
does not grow with the size of the volumes.
"""

import math
import uuid
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial
from urllib.parse import urlencode

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, TooLarge, Unavailable, error_message
from lxdnode.node.failover.diverged import IDLE_TIMEOUT
from lxdnode.node.failover.intake import Arrival, Delivery, Intake, max_size
from lxdnode.node.failover.replication import SENT, Replication, replicas_in
from lxdnode.node.failover.standby import RECEIVED
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.records.failover import Copy, Divergence, VolumeRef
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)


class Differences:
    """Transfers the writes that a replica lacks during a failover, from the old member to the new member."""

    def __init__(self, node: Node, storage: Storage, replication: Replication, intake: Intake) -> None:
        self._node = node
        self._storage = storage
        self._replication = replication
        self._intake = intake

    async def receive(self, member: int, left: Divergence) -> dict[str, str]:
        """Fetch each volume's final state from the old `member`, and store it beside this member's replica.

        Returns:
            The names of the new copies, by volume ID. A volume is missing if it could not be streamed, as from a
            read-only pool.

        Raises:
            Unavailable: The old member has gone offline, or its disk hangs.
            TooLarge: A volume exceeds its maximum size. Fetching it file by file would not help.
        """
        peers = self._node.peers
        names = {}
        async with self._node.locks.hold_all_named((RECEIVED + id for id in left.volume_ids), "failover"):
            for volume in (volume for volume in left.volumes if not volume.kind.is_snapshot):
                receive = partial(self._receive, member, left, volume)
                try:
                    name = await run_until(receive, partial(peers.wait_offline, member))
                except TooLarge:
                    raise
                except (NodeError, DriverError, OSError) as error:
                    logger.info("cannot fetch only the differences", volume=volume.name, error=error_message(error))
                    continue
                if name is None:
                    raise Unavailable("The instance's previous member went offline, or stopped sending the newest data")
                names[volume.id] = name
        return names

    async def _receive(self, member: int, left: Divergence, volume: VolumeRef) -> str | None:
        """Return the name of a volume's new copy, or None if no data has arrived for too long."""
        name = uuid.uuid4().hex
        parent = left.copies[volume.id]
        fields = {"id": volume.id, "pool": volume.pool, "kind": volume.kind.value, "name": volume.name}
        query = urlencode(fields | {"copy": name, "parent": parent})
        url = f"/internal/containers/{left.container}/differences?{query}"
        set_name = RECEIVED + volume.id
        replicas = replicas_in(self._storage, volume.pool)
        limit = await max_size(self._node.store.view(), volume.id, replicas, set_name, parent)
        driver = self._storage.driver(volume.pool)
        arrival = Arrival(driver, replicas, set_name, Copy(volume, name), parent, limit, Delivery(math.inf))
        with trio.move_on_after(IDLE_TIMEOUT) as idle:
            async with self._node.peers.exchange(member, "GET", url) as exchange:
                if exchange.status != 200:
                    raise NodeError(
                        "Cannot fetch the newest data: the instance's previous member returned HTTP status "
                        f"{exchange.status}"
                    )
                async with (
                    aclosing(_extending(idle, exchange.chunks())) as chunks,
                    aclosing(self._intake.watch(arrival, chunks)) as watched,
                ):
                    await replicas.receive(set_name, name, parent, watched)
            await self._intake.check_size(arrival)
            return name
        return None

    async def send(self, volume: VolumeRef, name: str, parent: str) -> AsyncGenerator[bytes, None]:
        """On the old member of a failover, take a snapshot of a volume under `name`, and return its send stream.

        Raises:
            NodeError, DriverError: The pool cannot take a snapshot.
        """
        if failure := await self._storage.driver(volume.pool).describe_failure():
            raise NodeError(failure)
        replicas = replicas_in(self._storage, volume.pool)
        async with self._replication.preempted([volume.id]):
            await replicas.capture(SENT + volume.id, name, volume.on_host)
        return replicas.send(SENT + volume.id, name, parent)


async def _extending(idle: trio.CancelScope, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
    async for chunk in chunks:
        idle.deadline = trio.current_time() + IDLE_TIMEOUT
        yield chunk
