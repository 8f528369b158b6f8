"""A part of a definition that takes longer than the leader's rounds for requests that have gone."""

import os
import sys
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon

_HASTY = """
from lxdnode.node import cli
from lxdnode.node.definitions import keeper
keeper._TEND_EVERY = 0.7
cli.main()
"""


def test_a_pool_that_fails_late_is_not_called_created(directory: Path) -> None:
    tool = directory / "mkfs.btrfs"
    tool.write_text("#!/bin/sh\nsleep 2; echo the disk is broken >&2; exit 1\n")
    tool.chmod(0o755)
    server = Daemon(directory / "slow")
    server.program, server.extra = [sys.executable, "-c", _HASTY], {"PATH": f"{directory}:{os.environ['PATH']}"}
    try:
        server.start().wait_ready()
        with pytest.raises(ApiError, match="the disk is broken"):
            server.post("/1.0/storage-pools", {"name": "p", "driver": "btrfs", "config": {"size": "256MiB"}})
        assert server.get("/1.0/storage-pools") == []
    finally:
        server.stop()
