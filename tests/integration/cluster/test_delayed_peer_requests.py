"""Requests between members that are delayed until they are obsolete."""

import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.node.cluster_admin.membership import Membership
from lxdnode.node.cluster_admin.remove_member import MemberRemovals
from lxdnode.node.cluster_admin.resync import Resync
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.membership import cluster, voters
from tests.harness.programs import clustering, patched_daemon

__all__ = ["cluster"]

pytestmark = pytest.mark.release


def _hold(member: Daemon, step: Callable[..., object], spared: str = "nothing") -> Path:
    """Make a member pause before `step` while the returned file exists, unless `spared` is an argument."""
    member.terminate()
    member.program = patched_daemon(clustering.hold_method, f"{step.__module__}.{step.__qualname__}", spared)
    member.start().wait_ready()
    (flag := Path(f"{member.directory}.held")).touch()
    return flag


@contextmanager
def _held(member: Daemon, step: Callable[..., object], spared: str = "nothing") -> Iterator[None]:
    """Delay a step that a member starts during the block until the block ends."""
    flag = _hold(member, step, spared)
    try:
        yield
    finally:
        flag.unlink()
    within(10, "the delayed step completes", lambda: "done late" in member.output())


def _lose_store(member: Daemon) -> Daemon:
    member.kill()
    shutil.rmtree(member.directory / "raft")
    return member.start()


def test_delayed_reset_spares_rejoined_server(cluster: Cluster) -> None:
    _first, slow, removed = cluster.members
    with ThreadPoolExecutor() as threads, _held(slow, MemberRemovals._request_reset):
        threads.submit(slow.delete, f"/1.0/cluster/members/{removed.name}")
        within(20, "the member has left by itself", lambda: not removed.get("/1.0/cluster")["enabled"])
        cluster.join(removed)
    assert removed.get("/1.0/cluster")["enabled"]


def test_resync_succeeds_when_peer_knows_old_member_id(cluster: Cluster) -> None:
    first, away, lost = cluster.members
    with _held(away, Membership.begin_resync):
        away.terminate()
        first.delete(f"/1.0/cluster/members/{lost.name}")
        cluster.join(lost)
        within(15, "there are three voters again", lambda: len(voters(first)) == 3)
        lost.kill()
        first.terminate()
        shutil.rmtree(lost.directory / "raft")
        lost.start()
        away.start()
        within(20, "the stale peer receives the resync request", lambda: "begun early" in away.output())
        first.start().wait_ready()
    lost.wait_ready()


def test_delayed_reset_does_not_complete_later_removal(cluster: Cluster) -> None:
    first, slow, removed = cluster.members
    with ThreadPoolExecutor() as threads, _held(first, MemberRemovals._wait_until):
        with _held(slow, MemberRemovals._request_reset):
            threads.submit(slow.delete, f"/1.0/cluster/members/{removed.name}")
            within(20, "the member has left by itself", lambda: not removed.get("/1.0/cluster")["enabled"])
            cluster.join(removed)
            threads.submit(first.delete, f"/1.0/cluster/members/{removed.name}")
            within(20, "the second removal has begun", lambda: "begun early" in first.output())
        assert removed.get("/1.0/cluster")["enabled"]


def test_delayed_resync_request_does_not_demote_voter(cluster: Cluster) -> None:
    """The third voter has just crashed, so a demotion would lose quorum."""
    first, slow, lost = cluster.members
    with _held(slow, Membership.begin_resync, spared="unknown"):
        _lose_store(lost).wait_ready(40)
        within(15, "the resynced member is a voter", lambda: len(voters(slow)) == 3)
        while (leader := cluster.leader()) is not slow:  # A leader keeps its vote anyway.
            leader.kill()
            leader.start().wait_ready()
        first.kill()
    within(10, "two of three members accept writes", lambda: slow.post("/1.0/profiles", {"name": "after"}) or True)
    assert len(voters(slow)) == 3


@pytest.mark.own_cluster
def test_member_removed_during_resync_logs_remedy(cluster: Cluster) -> None:
    first, _second, lost = cluster.members
    with _held(lost, Resync._dial):
        _lose_store(lost)
        within(20, "the database loss is recorded", lambda: "begun early" in lost.output())
        first.delete(f"/1.0/cluster/members/{lost.name}?force=1")
    within(20, "the member aborts the resync", lambda: "No other member has a copy" in lost.output())
