"""The Raft disk worker threads, which wake the event loop when a job completes."""

import os
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.raft import recovery
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.compaction import Limits
from tests.harness.raft.cluster import CLUSTER, Cluster, change, put
from tests.harness.raft.transactions import member_put


async def test_spurious_wakeup_is_harmless(tmp_path: Path, nursery: trio.Nursery) -> None:
    cluster = Cluster(tmp_path, nursery)
    initial = change(None, member_put(1, voter=True))
    log = await cluster.add(RaftNode.create(tmp_path / "1", cluster=CLUSTER, initial=initial))

    async def hear_first(descriptor: int) -> None:
        while True:
            await trio.lowlevel.wait_readable(descriptor)
            with suppress(BlockingIOError):
                os.eventfd_read(descriptor)

    for worker in log._workers:
        nursery.start_soon(hear_first, os.dup(worker.descriptor))
    for number in range(30):
        assert await log.commit(change(log, put(str(number))))


async def test_shutdown_during_snapshot_write_is_clean(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(
            RaftNode.create(tmp_path, cluster=CLUSTER, initial=change(None, member_put(1, voter=True))).run
        )
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        log = RaftNode.open(tmp_path, limits=Limits(snapshot_bytes=10_000))
        await nursery.start(log.run)
        await log.commit(change(log, *(put(str(number)) for number in range(2000))))
        nursery.cancel_scope.cancel()
    assert recovery.read(tmp_path).commit == log.state.index
