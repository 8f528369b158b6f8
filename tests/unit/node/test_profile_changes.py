"""Every member reconciles every profile change, so that must be cheap for a profile that no container uses."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import trio

from lxdnode.node.instances.lifecycle.profile_changes import _SIZES, ProfileChanges
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.store.store import Store
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import change
from tests.harness.raft.transactions import member_put


async def test_unused_profile_reads_local_state_only_if_it_has_or_had_a_size(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    log = RaftNode.create(tmp_path / "raft", cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store, reads = Store(log, 1, SCHEMA), []

    class CountingState(LocalState):
        def get(self, kind: Any, name: str) -> Any:
            reads.append(name)
            return super().get(kind, name)

    node: Any = SimpleNamespace(
        store=store, log=log, member=1, locks=Locks(), local_state=CountingState(tmp_path / "notes")
    )
    runner: Any = SimpleNamespace(discovered=trio.Event())
    runner.discovered.set()

    async def set_size_and_restart(size: str) -> tuple[int, list[str]]:
        profile = Profile(name="p", devices={"root": {"type": "disk", "path": "/", "size": size}})
        await store.transact(lambda tx: tx.put(PROFILES, "p", profile), requestor="test", request="resize")
        await ProfileChanges(node, runner, cast(Any, None), cast(Any, AsyncMock()), AsyncMock()).apply("p")
        return len(reads), node.local_state.names(_SIZES)

    assert await set_size_and_restart("") == (0, [])
    assert await set_size_and_restart("1GB") == (1, ["p"])
    assert await set_size_and_restart("") == (2, [])
    assert await set_size_and_restart("") == (2, [])
