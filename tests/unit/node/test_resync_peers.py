"""How a member that lost its database finds its peers: the saved peer list, and dialling while catching up."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from lxdnode.node.cluster_admin.accept_join import PeerInfo
from lxdnode.node.cluster_admin.raft_supervisor import RaftSession, RaftSupervisor
from lxdnode.node.cluster_admin.resync import (
    Resync,
    ResyncResponse,
    SavedMembership,
    load_membership,
    save_membership,
)
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.tasks import Task, TaskRunner
from lxdnode.node.records.members import CLUSTER, CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls import keypair
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.watch import Watch
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.log import Identity


def _log() -> RaftNode:
    """Return a fake, static log of a two-member cluster."""
    tx = Tx(State())
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
    for number in (1, 2):
        tx.put(MEMBERS, str(number), Member(number=number, address=f"10.0.0.{number}:8443"))
    state = apply(State(), 1, [tx.transaction("unix:0", "test", 1)]).state
    own = SimpleNamespace(state=state, identity=Identity("c", 1, 1), watch=lambda *_: Watch(set(), frozenset()))
    return cast(RaftNode, own)


async def test_failed_peer_list_write_is_retried(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    in_the_way = tmp_path / "notes"
    in_the_way.write_text("")
    notes = LocalState(in_the_way)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(TaskRunner().run, _log(), [Task("save", lambda: save_membership(notes, _log()))])
        await trio.sleep(1)
        in_the_way.unlink()
        await trio.sleep(20)
        nursery.cancel_scope.cancel()
    place = load_membership(notes)
    assert place is not None and [one.address for one in place.members] == ["10.0.0.2:8443"]


@pytest.mark.parametrize(("index", "port"), [(1, 2), (2, 1)], ids=["behind", "there"])
async def test_saved_address_is_used_until_log_catches_up(tmp_path: Path, index: int, port: int) -> None:
    """Outdated records must determine neither a peer's address nor its key."""
    keypair.load_or_generate(tmp_path, "server")
    tx = Tx(State())
    tx.put(MEMBERS, "2", Member(number=2, address="127.0.0.1:1"))
    state = apply(State(), index, [tx.transaction("unix:0", "test", 1)]).state
    refetch = Resync(tmp_path, SavedMembership(Identity("c", 1, 1), []), cast(RaftSupervisor, None))
    refetch._start = ResyncResponse(Identity("c", 1, 1), 1, 2, [PeerInfo(2, "127.0.0.1:2", "00")])
    refetch._session = cast(RaftSession, SimpleNamespace(log=SimpleNamespace(state=state)))
    with pytest.raises(OSError, match=f"127.0.0.1:{port}: "):
        await refetch._dial(2)
