"""Races and failures during joins, bootstraps and removals."""

import shutil
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import PASSWORD, ApiError, Cluster, short_name, within
from tests.harness.programs import clustering, patched_daemon
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.slow

_VOLUMES = "/1.0/storage-pools/{}/volumes/custom"


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A one-member cluster and a server to join it, with faults enabled by flag files DIRECTORY.WORD.

    `slow` blocks the syncs of the Raft log. `caught-up` and `parts` pause the join after that step, and `parts-fails`
    fails it there. `takes` reuses a non-empty dir pool, as LVM and ZFS do. `ends` sends SIGTERM while the old database
    is closed. `unsynced` fails the sync of the database exchange. `key-fails` fails the key replacement. `emptied`
    pauses a leaving member.
    """
    created = Cluster(directory / short_name(tmp_path), 2, PREFIX + "j")
    for member in created.members:
        member.program = patched_daemon(clustering.hold_join_steps)
    try:
        created.start()[1].bootstrap(storage_pools=[POOL])
        yield created
    finally:
        created.stop()


@contextmanager
def _held(two: Cluster, word: str) -> Iterator[Future[Any]]:
    """Start the join and pause it after the step `word` during the block."""
    joiner, flag, threads = two[2], Path(f"{two[2].directory}.{word}"), ThreadPoolExecutor()
    flag.touch()
    try:
        join = threads.submit(joiner.put, "/1.0/cluster", two.join_request(joiner))
        within(15, "the join is paused", lambda: f"after {word}" in joiner.output())
        yield join
    finally:
        flag.unlink()
        threads.shutdown(wait=False)


def _fail_to_join(two: Cluster) -> None:
    Path(f"{two[2].directory}.parts-fails").touch()
    with pytest.raises(ApiError, match="the host refuses"):
        two[2].put("/1.0/cluster", two.join_request(two[2]))
    assert not two[2].get("/1.0/cluster")["enabled"]


@pytest.mark.release
def test_join_with_late_final_commit_is_not_rolled_back(two: Cluster) -> None:
    first, joiner = two.members
    slow = Path(f"{first.directory}.slow")
    with _held(two, "parts") as join:
        slow.touch()
    wait([join], 13)  # Longer than two commit timeouts.
    slow.unlink()
    within(10, "the joiner is a member", lambda: len(first.get("/1.0/cluster/members")) == 2)
    join.result()
    assert joiner.get("/1.0/cluster")["enabled"]


def test_failed_join_keeps_existing_pool_data(two: Cluster) -> None:
    """A server that lost its database joins in order to adopt its volumes."""
    data = two[2].directory / "storage-pools/default/custom/lost/data"
    data.parent.mkdir(parents=True)
    data.write_text("precious")
    Path(f"{two[2].directory}.takes").touch()
    _fail_to_join(two)
    assert data.read_text() == "precious"


@pytest.mark.release
def test_failed_join_keeps_existing_pool(two: Cluster) -> None:
    two[2].post("/1.0/storage-pools", POOL)
    _fail_to_join(two)
    two[2].post(_VOLUMES.format("default"), {"name": "after"})


@pytest.mark.release
def test_failed_join_removes_pool_it_created(two: Cluster) -> None:
    _fail_to_join(two)
    assert not (two[2].directory / "storage-pools/default").exists()


@pytest.mark.release
def test_sigterm_during_database_exchange_keeps_own_database(two: Cluster) -> None:
    joiner = two[2]
    joiner.post("/1.0/profiles", {"name": "mine"})
    Path(f"{joiner.directory}.ends").touch()
    with suppress(Exception):
        joiner.put("/1.0/cluster", two.join_request(joiner))
    assert joiner.process is not None
    joiner.process.wait(20)
    joiner.start().wait_ready_without_quorum()
    assert "/1.0/profiles/mine" in joiner.get("/1.0/profiles")


@pytest.mark.release
def test_failed_sync_of_database_exchange_keeps_own_database(two: Cluster) -> None:
    joiner = two[2]
    joiner.post("/1.0/profiles", {"name": "mine"})
    Path(f"{joiner.directory}.unsynced").touch()
    with pytest.raises(ApiError, match="No space left"):
        joiner.put("/1.0/cluster", two.join_request(joiner))
    joiner.terminate()
    joiner.start().wait_ready_without_quorum()
    assert "/1.0/profiles/mine" in joiner.get("/1.0/profiles")


@pytest.mark.release
def test_container_created_during_join_is_kept(two: Cluster) -> None:
    joiner, root = two[2], {"type": "disk", "path": "/", "pool": "own"}
    joiner.post("/1.0/storage-pools", {"name": "own", "driver": "dir"})
    with _held(two, "caught-up") as join:
        joiner.post("/1.0/containers", {"name": "late", "source": {"type": "none"}, "devices": {"root": root}})
    with pytest.raises(ApiError, match="still has instances: late"):
        join.result()
    assert joiner.get("/1.0/containers") == ["/1.0/containers/late"]


@pytest.mark.release
def test_server_with_custom_volume_cannot_join(two: Cluster) -> None:
    two[2].post("/1.0/storage-pools", {"name": "own", "driver": "dir"})
    two[2].post(_VOLUMES.format("own"), {"name": "mine"})
    with pytest.raises(ApiError, match="still has custom volumes: mine"):
        two[2].put("/1.0/cluster", two.join_request(two[2]))


@pytest.mark.release
def test_removal_with_late_first_commit_is_rolled_back(two: Cluster) -> None:
    """Regression: the member must not stay in the leaving phase, where it never votes."""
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

    within(20, "both servers are members", lambda: phases() == {"member"})


@pytest.mark.release
def test_join_during_bootstrap_is_rejected(two: Cluster) -> None:
    """Regression: a queued join must not discard the new cluster or its key."""
    joiner, slow = two[2], Path(f"{two[2].directory}.slow")
    joiner.patch("/1.0", {"config": {"core.https_address": joiner.address}})
    slow.touch()
    with ThreadPoolExecutor() as threads:
        founding = threads.submit(joiner.put, "/1.0/cluster", {"enabled": True, "server_name": "own"})
        within(3, "the bootstrap has begun", (joiner.directory / "cluster.key").exists)
        join = threads.submit(joiner.put, "/1.0/cluster", two.join_request(joiner))
        wait([join], 1)
        slow.unlink()
    founding.result()
    with pytest.raises(ApiError, match="already part of a cluster"):
        join.result()
    assert joiner.get("/1.0/cluster")["server_name"] == "own"


def _fail_to_bootstrap(two: Cluster, word: str, error: str) -> None:
    """Set a fault flag on the second server and check that its bootstrap fails with `error`."""
    config = {"core.https_address": two[2].address, "core.trust_password": PASSWORD}
    two[2].patch("/1.0", {"config": config})
    Path(f"{two[2].directory}.{word}").touch()
    with pytest.raises(ApiError, match=error):
        two[2].put("/1.0/cluster", {"enabled": True, "server_name": "own"})


@pytest.mark.release
def test_join_during_in_doubt_bootstrap_is_rejected(two: Cluster) -> None:
    _fail_to_bootstrap(two, "slow", "outcome unknown")
    with ThreadPoolExecutor() as threads:
        join = threads.submit(two[2].put, "/1.0/cluster", two.join_request(two[2]))
        wait([join], 1)
        Path(f"{two[2].directory}.slow").unlink()
    with pytest.raises(ApiError, match="already part of a cluster"):
        join.result()
    assert (two[2].directory / "server.key").read_text() != (two[2].directory / "cluster.key").read_text()


@pytest.mark.release
@pytest.mark.parametrize(("word", "error"), [("slow", "outcome unknown"), ("key-fails", "the host refuses")])
def test_joiner_never_receives_first_member_key(two: Cluster, word: str, error: str) -> None:
    """After an interrupted bootstrap, a shared key would let a removed member impersonate the first."""
    joiner, first = two.members
    _fail_to_bootstrap(two, word, error)
    Path(f"{first.directory}.{word}").unlink()
    within(10, "the cluster is bootstrapped", lambda: first.get("/1.0/cluster")["enabled"])
    joiner.stop()
    shutil.rmtree(joiner.directory)
    joiner.start().wait_ready()
    joiner.put("/1.0/cluster", {**two.join_request(joiner, first), "member_config": []})
    assert (joiner.directory / "cluster.key").read_text() != (first.directory / "server.key").read_text()


@pytest.mark.release
def test_hung_member_does_not_block_its_removal(two: Cluster) -> None:
    """Regression: an unbounded wait for the member would hold the lock that all removals need."""
    two.join(two[2])
    Path(f"{two[2].directory}.emptied").touch()
    two[1].call("DELETE", "/1.0/cluster/members/m2", timeout=20)
    assert two[1].get("/1.0/cluster/members") == ["/1.0/cluster/members/m1"]
