"""Form clusters, join members and inspect the voters."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.servers import PREFIX


def voters(member: Daemon) -> list[str]:
    result: list[str] = member.get("/internal/cluster/status")["raft"]["voters"]
    return result


def join_at_once(cluster: Cluster, joiners: list[Daemon]) -> None:
    """Join servers concurrently and assert that all succeed."""
    failures: list[str] = []

    def join(joiner: Daemon) -> None:
        try:
            joiner.put("/1.0/cluster", cluster.join_request(joiner))
        except (ApiError, OSError) as error:
            failures.append(f"{joiner.name}: {error}")

    threads = [threading.Thread(target=join, args=(joiner,)) for joiner in joiners]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []


def names(member: Daemon) -> set[str]:
    return {entry["server_name"] for entry in member.get("/1.0/cluster/members?recursion=1")}


def votes(member: Daemon) -> list[bool]:
    return [entry["role"] != "spare" for entry in member.get("/1.0/cluster/members?recursion=1")]


@pytest.fixture
def cluster(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three voters, created anew for each test."""
    created = Cluster(directory / short_name(tmp_path), 3, PREFIX + "c")
    try:
        created.start().form()
        within(15, "all three members are voters", lambda: len(voters(created[1])) == 3)
        yield created
    finally:
        created.stop()
