"""Concurrent and interrupted joins: member lists agree afterwards, and a retry succeeds."""

import os
import subprocess
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path

import pytest

from tests.harness.daemons import PASSWORD, ApiError, Cluster, Daemon, short_name, within
from tests.harness.membership import join_at_once, names, votes
from tests.harness.servers import POOL, host_of

pytestmark = pytest.mark.slow
ROOT = {"root": {"type": "disk", "path": "/", "pool": "default"}}


def founded(directory: Path, count: int) -> Iterator[Cluster]:
    """Yield `count` servers, the first of which is a one-member cluster with a pool."""
    created = Cluster(directory, count, f"lxdj{os.getpid() % 1000}", "10.100.0")
    try:
        created.start()
        first = created[1]
        first.bootstrap(storage_pools=[POOL])
        yield created
    finally:
        created.stop()


@pytest.fixture
def two(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A one-member cluster and a server to join it."""
    yield from founded(directory / short_name(tmp_path), 2)


@pytest.fixture
def eleven(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """A one-member cluster and ten servers to join it."""
    yield from founded(directory / short_name(tmp_path), 11)


@pytest.mark.release
def test_ten_servers_join_concurrently(eleven: Cluster) -> None:
    join_at_once(eleven, eleven.members[1:])
    everybody = {member.name for member in eleven.members}
    for member in eleven.members:
        within(10, "all members are listed", lambda member=member: names(member) == everybody)
        assert set(member.get("/1.0/storage-pools/default")["locations"]) == everybody
    within(15, "there are three voters", lambda: sum(votes(eleven[1])) == 3)


@pytest.mark.release
@pytest.mark.parametrize("delay", [0.02, 0.1, 0.2, 0.3, 0.45])
def test_joiner_crash_leaves_clean_server_or_member(two: Cluster, delay: float) -> None:
    joiner = two[2]
    wanted = two.join_request(joiner)
    thread = threading.Thread(target=lambda: attempt(joiner, wanted))
    thread.start()
    time.sleep(delay)
    joiner.kill()
    thread.join()
    joiner.start().wait_ready()
    if not joiner.get("/1.0/cluster")["enabled"]:
        assert joiner.get("/1.0/storage-pools") == []
        joiner.put("/1.0/cluster", wanted)
    for member in (two[1], joiner):
        within(10, "both members are listed", lambda member=member: names(member) == {"m1", "m2"})
    joiner.post("/1.0/profiles", {"name": "through-the-joiner"})
    assert "/1.0/profiles/through-the-joiner" in two[1].get("/1.0/profiles")


def test_member_removes_itself(two: Cluster) -> None:
    first, leaving = two.members
    two.join(leaving)
    assert leaving.command("cluster", "remove", "m2").stdout.decode().endswith("\nm2 was removed\n")
    assert names(first) == {"m1"}
    within(10, "the removed member is standalone", lambda: not leaving.get("/1.0/cluster")["enabled"])


@pytest.mark.release
def test_member_votes_again_after_failed_removal(directory: Path, tmp_path: Path) -> None:
    created = Cluster(directory / short_name(tmp_path), 3, f"lxdj{os.getpid() % 1000}", "10.100.0")
    try:
        first, _, third = created.start().form().members

        def voters() -> list[int]:
            result: list[int] = first.get("/internal/cluster/status")["raft"]["voters"]
            return result

        within(15, "all members are voters", lambda: len(voters()) == 3)
        third.kill()
        with pytest.raises(ApiError, match="remove it with --force"):
            first.delete("/1.0/cluster/members/m3")
        assert {one["phase"] for one in first.get("/internal/cluster/status")["members"]} == {"member"}
        third.start().wait_ready()
        within(15, "all members are voters again", lambda: len(voters()) == 3)
    finally:
        created.stop()


@pytest.mark.release
@pytest.mark.parametrize("delay", [0.05, 0.15, 0.3])
def test_join_survives_leader_crash(two: Cluster, delay: float) -> None:
    leader, joiner = two[1], two[2]
    wanted = two.join_request(joiner)
    thread = threading.Thread(target=lambda: attempt(joiner, wanted))
    thread.start()
    time.sleep(delay)
    leader.kill()
    time.sleep(0.5)
    leader.start().wait_ready()
    thread.join()
    if not joiner.get("/1.0/cluster")["enabled"]:
        joiner.put("/1.0/cluster", wanted)
    for member in (leader, joiner):
        within(15, "both members are listed", lambda member=member: names(member) == {"m1", "m2"})


def attempt(joiner: Daemon, wanted: dict[str, object]) -> None:
    """Try to join, ignoring failure."""
    try:
        joiner.put("/1.0/cluster", wanted)
    except (ApiError, HTTPException, OSError, ValueError):
        return


@pytest.mark.release
def test_member_changes_port_live(two: Cluster) -> None:
    joiner = two[2]
    joiner.put("/1.0/cluster", two.join_request(joiner))
    moved = joiner.address.replace(":8443", ":9443")
    joiner.patch("/1.0", {"config": {"core.https_address": moved}})
    info = two[1].get("/1.0/cluster/members/m2")
    assert info["url"] == f"https://{moved}"
    two[1].kill()
    two[1].start().wait_ready()
    within(10, "the members are connected", lambda: not joiner.get("/internal/cluster/status")["missing"])
    joiner.post("/1.0/profiles", {"name": "moved"})
    assert "/1.0/profiles/moved" in two[1].get("/1.0/profiles")


@pytest.mark.release
def test_concurrent_bootstraps_leave_joinable_cluster(directory: Path) -> None:
    """Regression: a losing request must not delete the cluster key."""
    created = Cluster(directory / "twice", 2, f"lxdj{os.getpid() % 1000}", "10.100.0")
    first, wanted = created[1], {"enabled": True, "server_name": "m1"}
    refused: list[str] = []

    def found() -> None:
        try:
            first.put("/1.0/cluster", wanted)
        except ApiError as error:
            refused.append(str(error))

    try:
        created.start()
        first.patch("/1.0", {"config": {"core.https_address": first.address, "core.trust_password": PASSWORD}})
        first.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
        clients = [threading.Thread(target=found) for _ in range(5)]
        for client in clients:
            client.start()
        for client in clients:
            client.join()
        assert len(refused) == 4
        created.join(created[2])
        assert names(first) == {"m1", "m2"}
    finally:
        created.stop()


@pytest.mark.release
def test_event_listener_receives_cluster_events_after_join(two: Cluster) -> None:
    """Otherwise a client that waits for another member's operation would hang."""
    first, joiner = two.members
    received = joiner.directory.with_name("heard")
    with open(received, "wb") as output:
        listener = subprocess.Popen(
            [*host_of(joiner).enter, "lxc", "monitor", "--type", "operation"], env=joiner.environment, stdout=output
        )
    try:
        within(10, "the event listener is connected", lambda: _websockets(joiner))
        two.join(joiner)
        within(10, "the other member's operation events arrive", lambda: _operation(first) in received.read_text())
    finally:
        listener.kill()
        listener.wait(10)


def _websockets(server: Daemon) -> list[str]:
    """List the established connections to a server's Unix socket."""
    info = subprocess.run([*host_of(server).enter, "ss", "-xH"], capture_output=True, text=True, check=True).stdout
    return [line for line in info.splitlines() if str(server.socket) in line and "ESTAB" in line]


def _operation(member: Daemon) -> str:
    """Run an operation on a member and return its ID."""
    container = {"name": "heard", "source": {"type": "none"}, "devices": ROOT}
    id: str = member.post("/1.0/containers", container)["id"]
    member.delete("/1.0/containers/heard")
    return id
