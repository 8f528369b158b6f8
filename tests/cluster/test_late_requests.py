"""What members ask of each other may be carried out long after it was needed: one of them was held up."""

import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.node.members.members import REACHABLE
from tests.cluster.test_votes import silence, voters
from tests.harness.daemons import Cluster, Daemon, within

pytestmark = pytest.mark.slow

_PROGRAM = """
import os, trio
from lxdnode.node import cli
from lxdnode.node.cluster.membership import Membership
from lxdnode.node.cluster.removals import Removals
def held(step):
    async def late(*arguments):
        print("begun early", flush=True)
        while os.path.exists(os.environ["LXD_DIR"] + ".held"):
            await trio.sleep(0.05)
        try:
            return await step(*arguments)
        finally:
            print("done late", flush=True)
    return late
Membership.refetch = held(Membership.refetch)
Removals._tell_reset = held(Removals._tell_reset)
cli.main()
"""


@contextmanager
def _held(member: Daemon) -> Iterator[None]:
    """A member does a step that it begins in the block only after that."""
    within(15, "all three vote", lambda: len(voters(member)) == 3)
    member.end()
    member.program = [sys.executable, "-c", _PROGRAM]
    member.start().wait_ready()
    (flag := Path(f"{member.directory}.held")).touch()
    try:
        yield
    finally:
        flag.unlink()
    within(10, "the step is done", lambda: "done late" in member.output())


def test_a_member_votes_again_whose_loss_is_recorded_after_its_return(cluster: Cluster) -> None:
    _first, slow, lost = cluster.members
    with _held(slow):
        lost.kill()
        shutil.rmtree(lost.directory / "raft")
        lost.start().wait_ready(40)
        within(15, "it votes", lambda: len(voters(slow)) == 3)
    within(10, "it votes again", lambda: len(voters(slow)) == 3)


def test_a_server_that_has_joined_again_is_not_reset_for_its_removal_of_before(cluster: Cluster) -> None:
    _first, slow, removed = cluster.members
    with ThreadPoolExecutor() as threads, _held(slow):
        threads.submit(slow.delete, f"/1.0/cluster/members/{removed.name}")
        within(20, "it has left by itself", lambda: not removed.get("/1.0/cluster")["enabled"])
        cluster.join(removed)
    assert removed.get("/1.0/cluster")["enabled"]


def test_a_lost_store_is_fetched_though_a_member_knows_the_server_by_its_number_of_before(cluster: Cluster) -> None:
    first, away, lost = cluster.members
    with _held(away):
        away.end()
        first.delete(f"/1.0/cluster/members/{lost.name}")
        cluster.join(lost)
        within(15, "all three vote again", lambda: len(voters(first)) == 3)
        lost.kill()
        first.end()
        shutil.rmtree(lost.directory / "raft")
        lost.start()
        away.start()
        within(20, "it is asked before it has caught up", lambda: "begun early" in away.output())
        first.start().wait_ready()
    lost.wait_ready()


def test_a_loss_that_is_told_late_takes_no_vote_that_the_majority_needs(cluster: Cluster) -> None:
    first, slow, lost = cluster.members
    with _held(slow):
        lost.kill()
        shutil.rmtree(lost.directory / "raft")
        lost.start().wait_ready(40)
        within(15, "it votes", lambda: len(voters(slow)) == 3)
        first.kill()
        within(10, "it is missed", lambda: silence(slow, first) > REACHABLE)
        while cluster.leader() is lost:  # Who leads keeps its vote anyway.
            lost.end()
            lost.start().wait_ready()
    within(10, "two of three take changes", lambda: slow.post("/1.0/profiles", {"name": "after"}) or True)
