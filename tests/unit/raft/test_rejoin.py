"""A log that replaces a lost one finds the current leader, whatever its replayed configurations say."""

from pathlib import Path

import msgspec
import trio

from lxdnode.raft.node import RaftNode
from lxdnode.raft.transport import Dial
from tests.harness.raft.cluster import Cluster, change, put
from tests.harness.raft.transactions import member_put


class Short(trio.abc.ReceiveStream):
    """A receive stream that breaks after `size` bytes."""

    def __init__(self, stream: trio.abc.Stream, size: int) -> None:
        self._stream, self._left = stream, size

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self._left <= 0:
            await self.aclose()
            raise trio.BrokenResourceError("the network fails")
        data = await self._stream.receive_some(min(max_bytes or self._left, self._left))
        self._left -= len(data)
        return data

    async def aclose(self) -> None:
        await self._stream.aclose()


def _breaking_once(dial: Dial, size: int) -> Dial:
    """Wrap `dial` so that the first stream to each member breaks after `size` bytes."""
    dialled: set[int] = set()

    async def breaking(member: int) -> trio.abc.Stream:
        stream = await dial(member)
        if member in dialled:
            return stream
        dialled.add(member)
        return trio.StapledStream(stream, Short(stream, size))

    return breaking


async def test_rejoin_reconnects_to_leader_that_was_once_a_learner(tmp_path: Path, nursery: trio.Nursery) -> None:
    """The connection breaks while the replayed configuration has member 1 as the only voter."""
    cluster = Cluster(tmp_path, nursery)
    cluster.not_listening.add(3)  # It accepts no connections until it has its store.
    await cluster.bootstrap(1, spares=1)
    first, leader = cluster.logs[1], cluster.logs[2]
    await first.commit(change(first, member_put(3, voter=False, phase="learner")))
    for number in range(20):
        await first.commit(change(first, put(str(number), bytes(40_000))))
    await first.commit(change(first, member_put(2, voter=True)))
    assert await first.transfer_leadership()

    identity = msgspec.structs.replace(first.identity, member=3)
    at = {"term": leader.status().term, "index": leader.state.index}
    dial = _breaking_once(cluster.dial(3), 400_000)
    log = await cluster.add(RaftNode.rejoin(tmp_path / "anew", identity, (1, 2), **at, dial=dial))
    with trio.fail_after(10):
        await log.wait_until_caught_up()
    assert log.state.digest() == leader.state.digest()
