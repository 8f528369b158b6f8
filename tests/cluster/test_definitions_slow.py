"""A part of a definition that takes longer than the leader's rounds for requests that have gone."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.conftest import POOL, PREFIX
from tests.harness.daemons import ApiError, Cluster, Daemon, within

_HASTY = """
from lxdnode.node import cli
from lxdnode.node.definitions import keeper
keeper._TEND_EVERY = 0.7
cli.main()
"""


def _fail_late(directory: Path, *servers: Daemon) -> None:
    """No pool on btrfs can be made by these servers, and their rounds are short."""
    tool = directory / "mkfs.btrfs"
    tool.write_text("#!/bin/sh\nsleep 2; echo the disk is broken >&2; exit 1\n")
    tool.chmod(0o755)
    for server in servers:
        server.program = [sys.executable, "-c", _HASTY]
        server.extra |= {"PATH": f"{directory}:{os.environ['PATH']}"}


def test_a_pool_that_fails_late_is_not_called_created(directory: Path) -> None:
    server = Daemon(directory / "slow")
    _fail_late(directory, server)
    try:
        server.start().wait_ready()
        with pytest.raises(ApiError, match="the disk is broken"):
            server.post("/1.0/storage-pools", {"name": "p", "driver": "btrfs", "config": {"size": "256MiB"}})
        assert server.get("/1.0/storage-pools") == []
    finally:
        server.stop()


@pytest.mark.slow
def test_a_pool_that_was_taken_back_while_its_member_was_cut_off_is_not_called_created(directory: Path) -> None:
    cluster = Cluster(directory / "cut", 3, PREFIX + "d")
    _fail_late(directory, *cluster.members)
    try:
        cluster.start().form(storage_pools=[POOL])
        within(15, "all vote", lambda: len(cluster[1].get("/internal/cluster/status")["raft"]["voters"]) == 3)
        leader = cluster.leader()
        number = 2 if leader is cluster[3] else 3
        with ThreadPoolExecutor() as threads:
            answer = threads.submit(cluster[number].post, "/1.0/storage-pools", {"name": "p", "driver": "btrfs"})
            within(10, "it is begun", lambda: "/1.0/storage-pools/p" in cluster[number].get("/1.0/storage-pools"))
            cluster.switch.cut(number)
            within(20, "it is taken back", lambda: "/1.0/storage-pools/p" not in leader.get("/1.0/storage-pools"))
            cluster.switch.heal(number)
            with pytest.raises(ApiError, match="taken back"):
                answer.result()
    finally:
        cluster.stop()
