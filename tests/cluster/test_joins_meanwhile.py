"""Joins during which something else happens, and what one that fails leaves of the server that it was."""

import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import POOL, PREFIX
from tests.harness.daemons import PASSWORD, ApiError, Cluster, within

pytestmark = pytest.mark.slow

_PROGRAM = """
import os, sys, threading, time, trio
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.registry import find
from lxdnode.node import cli, durable
from lxdnode.node.cluster import removals
from lxdnode.node.cluster.join import Join
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.sessions import Session
from lxdnode.node.server.endpoints import Endpoints
def flagged(word):
    return os.path.exists(os.environ["LXD_DIR"] + "." + word)
def slow(descriptor, sync=os.fdatasync):
    while flagged("slow") and threading.current_thread() is not threading.main_thread():
        time.sleep(0.05)
    sync(descriptor)
def held(word, step):
    async def late(*arguments):
        await step(*arguments)
        print("after", word, flush=True)
        while flagged(word):
            await trio.sleep(0.05)
        if flagged(word + "-fails"):
            raise DriverError("the host refuses")
    return late
async def create(self, create=find("dir").create):
    return {**self.config, "source": str(self.source)} if flagged("takes") else await create(self)
async def end(self, end=Session.end):
    await end(self)
    if flagged("ends"):
        os.unlink(os.environ["LXD_DIR"] + ".ends")
        os.kill(os.getpid(), 15)
        await trio.sleep(3)
def sync_folder(folder, sync=durable.sync_folder):
    if flagged("unsynced") and sys._getframe(1).f_code.co_name == "exchange":
        raise OSError(28, "No space left on device")
    sync(folder)
Session.end, durable.sync_folder = end, sync_folder
os.fdatasync, find("dir").create = slow, create
Join._catch_up, Nouns.settle_own = held("caught-up", Join._catch_up), held("parts", Nouns.settle_own)
Endpoints._await_others, Nouns.remove_own = held("key", Endpoints._await_others), held("emptied", Nouns.remove_own)
removals.LEAVE_LIMIT = 8.0
cli.main()
"""
_VOLUMES = "/1.0/storage-pools/{}/volumes/custom"


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of one, and a server that will join it. Files DIRECTORY.WORD change what a daemon does. `slow`: its
    threads' syncs wait. `caught-up`, `parts`: its join waits after that step. `parts-fails`: it fails there. `takes`: a
    pool on `dir` is taken with what is in it, as those on LVM and ZFS are. `ends`: the daemon is told to end
    while it closes the store of before. `unsynced`: the exchange of the stores cannot be synced. `key-fails`: it
    cannot take another key. `emptied`: it waits when it leaves."""
    made = Cluster(directory / tmp_path.name[-8:], 2, PREFIX + "j")
    for member in made.members:
        member.program = [sys.executable, "-c", _PROGRAM]
    try:
        made.start()[1].found(storage_pools=[POOL])
        yield made
    finally:
        made.stop()


@contextmanager
def _held(two: Cluster, word: str) -> Iterator[Future[Any]]:
    """Begins the join, which waits after one of its steps during the block."""
    joiner, flag, threads = two[2], Path(f"{two[2].directory}.{word}"), ThreadPoolExecutor()
    flag.touch()
    try:
        join = threads.submit(joiner.put, "/1.0/cluster", two.join_request(joiner))
        within(15, "the join waits", lambda: f"after {word}" in joiner.output())
        yield join
    finally:
        flag.unlink()
        threads.shutdown(wait=False)


def _fail_to_join(two: Cluster) -> None:
    Path(f"{two[2].directory}.parts-fails").touch()
    with pytest.raises(ApiError, match="the host refuses"):
        two[2].put("/1.0/cluster", two.join_request(two[2]))
    assert not two[2].get("/1.0/cluster")["enabled"]


def test_a_join_whose_last_step_is_committed_late_is_not_taken_back(two: Cluster) -> None:
    first, joiner = two.members
    slow = Path(f"{first.directory}.slow")
    with _held(two, "parts") as join:
        slow.touch()
    wait([join], 13)  # Longer than two changes are waited for.
    slow.unlink()
    within(10, "it is a member", lambda: len(first.get("/1.0/cluster/members")) == 2)
    join.result()
    assert joiner.get("/1.0/cluster")["enabled"]


def test_a_join_that_fails_leaves_the_data_that_it_found_in_a_pool(two: Cluster) -> None:
    """A server that has lost its documents joins, to adopt what it has."""
    data = two[2].directory / "storage-pools/default/custom/lost/data"
    data.parent.mkdir(parents=True)
    data.write_text("precious")
    Path(f"{two[2].directory}.takes").touch()
    _fail_to_join(two)
    assert data.read_text() == "precious"


def test_a_join_that_fails_leaves_the_pool_that_the_server_had(two: Cluster) -> None:
    two[2].post("/1.0/storage-pools", POOL)
    _fail_to_join(two)
    two[2].post(_VOLUMES.format("default"), {"name": "after"})


def test_a_join_that_fails_removes_the_pool_that_it_made(two: Cluster) -> None:
    _fail_to_join(two)
    assert not (two[2].directory / "storage-pools/default").exists()


def test_a_daemon_that_is_ended_as_the_stores_change_places_keeps_its_own(two: Cluster) -> None:
    joiner = two[2]
    joiner.post("/1.0/profiles", {"name": "mine"})
    Path(f"{joiner.directory}.ends").touch()
    with suppress(Exception):
        joiner.put("/1.0/cluster", two.join_request(joiner))
    assert joiner.process is not None
    joiner.process.wait(20)
    joiner.start().wait_ready_without_quorum()
    assert "/1.0/profiles/mine" in joiner.get("/1.0/profiles")


def test_a_joiner_that_cannot_sync_the_exchange_of_the_stores_keeps_its_own(two: Cluster) -> None:
    joiner = two[2]
    joiner.post("/1.0/profiles", {"name": "mine"})
    Path(f"{joiner.directory}.unsynced").touch()
    with pytest.raises(ApiError, match="No space left"):
        joiner.put("/1.0/cluster", two.join_request(joiner))
    joiner.end()
    joiner.start().wait_ready_without_quorum()
    assert "/1.0/profiles/mine" in joiner.get("/1.0/profiles")


def test_a_container_that_is_made_during_a_join_stays(two: Cluster) -> None:
    joiner, root = two[2], {"type": "disk", "path": "/", "pool": "own"}
    joiner.post("/1.0/storage-pools", {"name": "own", "driver": "dir"})
    with _held(two, "caught-up") as join:
        joiner.post("/1.0/containers", {"name": "late", "source": {"type": "none"}, "devices": {"root": root}})
    with pytest.raises(ApiError, match="still has containers: late"):
        join.result()
    assert joiner.get("/1.0/containers") == ["/1.0/containers/late"]


def test_a_server_with_a_custom_volume_does_not_join(two: Cluster) -> None:
    two[2].post("/1.0/storage-pools", {"name": "own", "driver": "dir"})
    two[2].post(_VOLUMES.format("own"), {"name": "mine"})
    with pytest.raises(ApiError, match="still has custom volumes: mine"):
        two[2].put("/1.0/cluster", two.join_request(two[2]))


def test_a_removal_whose_first_step_is_committed_late_is_taken_back(two: Cluster) -> None:
    """There was nothing to take back when it failed. Then the member was leaving for ever, and never voted again."""
    first, second = two.members
    two.join(second)
    slow = Path(f"{first.directory}.slow")
    slow.touch()
    with pytest.raises(ApiError, match="outcome unknown"):
        first.delete("/1.0/cluster/members/m2")
    slow.unlink()
    first.post("/1.0/profiles", {"name": "after"})

    def phases() -> set[str]:
        return {one["phase"] for one in first.get("/internal/cluster/status")["members"]}

    within(20, "both are members", lambda: phases() == {"member"})


def test_who_is_founding_a_cluster_does_not_join_another(two: Cluster) -> None:
    """The join began when that had ended. It threw the new cluster away, or its key when it failed."""
    joiner, slow = two[2], Path(f"{two[2].directory}.slow")
    joiner.patch("/1.0", {"config": {"core.https_address": joiner.address}})
    slow.touch()
    with ThreadPoolExecutor() as threads:
        founding = threads.submit(joiner.put, "/1.0/cluster", {"enabled": True, "server_name": "own"})
        within(3, "it is founding", (joiner.directory / "cluster.key").exists)
        join = threads.submit(joiner.put, "/1.0/cluster", two.join_request(joiner))
        wait([join], 1)
        slow.unlink()
    founding.result()
    with pytest.raises(ApiError, match="already part of a cluster"):
        join.result()
    assert joiner.get("/1.0/cluster")["server_name"] == "own"


def _found_in_vain(two: Cluster, word: str, error: str) -> None:
    """The second server is told that it has founded no cluster, with a flag that stays set."""
    config = {"core.https_address": two[2].address, "core.trust_password": PASSWORD}
    two[2].patch("/1.0", {"config": config})
    Path(f"{two[2].directory}.{word}").touch()
    with pytest.raises(ApiError, match=error):
        two[2].put("/1.0/cluster", {"enabled": True, "server_name": "own"})


def test_who_may_yet_have_founded_a_cluster_does_not_join_another(two: Cluster) -> None:
    _found_in_vain(two, "slow", "outcome unknown")
    with ThreadPoolExecutor() as threads:
        join = threads.submit(two[2].put, "/1.0/cluster", two.join_request(two[2]))
        wait([join], 1)
        Path(f"{two[2].directory}.slow").unlink()
    with pytest.raises(ApiError, match="already part of a cluster"):
        join.result()
    assert (two[2].directory / "server.key").read_text() != (two[2].directory / "cluster.key").read_text()


@pytest.mark.parametrize(("word", "error"), [("slow", "outcome unknown"), ("key-fails", "the host refuses")])
def test_no_joiner_gets_the_first_members_own_key(two: Cluster, word: str, error: str) -> None:
    """The founding broke off before that had another one. Whoever was removed later could pose as it."""
    joiner, first = two.members
    _found_in_vain(two, word, error)
    Path(f"{first.directory}.{word}").unlink()
    within(10, "it is founded", lambda: first.get("/1.0/cluster")["enabled"])
    joiner.stop()
    shutil.rmtree(joiner.directory)
    joiner.start().wait_ready()
    joiner.put("/1.0/cluster", {**two.join_request(joiner, first), "member_config": []})
    assert (joiner.directory / "cluster.key").read_text() != (first.directory / "server.key").read_text()


def test_a_removed_member_that_hangs_holds_up_no_removal(two: Cluster) -> None:
    """Its answer was waited for without end, and with the lock that each later removal needs."""
    two.join(two[2])
    Path(f"{two[2].directory}.emptied").touch()
    two[1].ask("DELETE", "/1.0/cluster/members/m2", timeout=20)
    assert two[1].get("/1.0/cluster/members") == ["/1.0/cluster/members/m1"]
