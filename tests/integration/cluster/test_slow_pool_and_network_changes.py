"""Slow and failing pool and network changes, which race with the leader's cleanup of abandoned ones."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import clustering, faults, patched_daemon
from tests.harness.servers import BRIDGE, POOL, PREFIX

pytestmark = pytest.mark.release


def _fail_late(directory: Path, *servers: Daemon) -> None:
    """Make mkfs.btrfs fail slowly on these servers and shorten their reconciliation interval."""
    tool = directory / "mkfs.btrfs"
    tool.write_text("#!/bin/sh\nsleep 2; echo the disk is broken >&2; exit 1\n")
    tool.chmod(0o755)
    for server in servers:
        server.program = patched_daemon(clustering.finalize_often)
        server.extra |= {"PATH": f"{directory}:{os.environ['PATH']}"}


def test_pool_that_fails_late_is_not_reported_as_created(directory: Path) -> None:
    server = Daemon(directory / "slow")
    _fail_late(directory, server)
    try:
        server.start().wait_ready()
        with pytest.raises(ApiError, match="the disk is broken"):
            server.post("/1.0/storage-pools", {"name": "p", "driver": "btrfs", "config": {"size": "256MiB"}})
        assert server.get("/1.0/storage-pools") == []
    finally:
        server.stop()


def test_pool_rolled_back_during_partition_is_not_reported_as_created(directory: Path) -> None:
    cluster = Cluster(directory / "cut", 3, PREFIX + "d")
    _fail_late(directory, *cluster.members)
    try:
        cluster.start().form(storage_pools=[POOL])
        within(
            15, "there are three voters", lambda: len(cluster[1].get("/internal/cluster/status")["raft"]["voters"]) == 3
        )
        leader = cluster.leader()
        number = 2 if leader is cluster[3] else 3
        with ThreadPoolExecutor() as threads:
            response = threads.submit(cluster[number].post, "/1.0/storage-pools", {"name": "p", "driver": "btrfs"})
            within(
                10,
                "pool creation has begun",
                lambda: "/1.0/storage-pools/p" in cluster[number].get("/1.0/storage-pools"),
            )
            cluster.switch.cut(number)
            within(
                20,
                "pool creation is rolled back",
                lambda: "/1.0/storage-pools/p" not in leader.get("/1.0/storage-pools"),
            )
            cluster.switch.heal(number)
            with pytest.raises(ApiError, match="was rolled back"):
                response.result()
    finally:
        cluster.stop()


def test_failed_creation_is_rolled_back(server: Daemon) -> None:
    pool = {"name": "again", "driver": "dir"}
    assert server.request("POST", "/1.0/storage-pools", pool | {"config": {"source": "/proc/none"}})[0] == 500
    assert server.request("POST", "/1.0/storage-pools", pool)[0] == 201
    config = {"ipv4.address": "10.97.0.1/24", "ipv6.address": "none", "raw.dnsmasq": "no-such-option"}
    with pytest.raises(ApiError, match="bad option"):
        server.post("/1.0/networks", {"name": "again0", "config": config})
    within(10, "the network is absent", lambda: "/1.0/networks/again0" not in server.get("/1.0/networks"))


def test_unfinished_update_is_reported_as_begun(directory: Path) -> None:
    """Regression: the error must not claim that nothing changed."""
    cluster, path = Cluster(directory / "end", 3, PREFIX + "e"), "/1.0/networks/lxdbr0"
    cluster[1].program = patched_daemon(clustering.apply_networks_slowly)
    cluster[3].program = patched_daemon(faults.hold_transactions)
    flag = Path(f"{cluster[3].directory}.hold")
    try:
        cluster.start().form(networks=[BRIDGE])
        within(
            15, "there are three voters", lambda: len(cluster[1].get("/internal/cluster/status")["raft"]["voters"]) == 3
        )
        with ThreadPoolExecutor() as threads:
            flag.write_text("change network")
            response = threads.submit(cluster[3].patch, path, {"config": {"dns.domain": "slow"}})
            within(20, "the request reaches its last transaction", lambda: flag.read_text() == "held")
            cluster.switch.cut(3)
            flag.unlink()
            with pytest.raises(ApiError) as reported:
                response.result()
        assert cluster[2].get(path)["config"]["dns.domain"] == "slow"
        assert "has started" in str(reported.value) and "othing was changed" not in str(reported.value)
    finally:
        cluster.stop()
