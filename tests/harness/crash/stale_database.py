"""Crash a member before it has persisted the latest committed changes."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from lxdnode.raft.consensus.raw_node import IDLE_COMMIT
from tests.harness.crash.paused_steps import at
from tests.harness.daemons import Cluster, Daemon

URL = "/1.0/containers/c"


def create(member: Daemon, config: dict[str, str] | None = None) -> None:
    source = {"type": "image", "fingerprint": member.get("/1.0/images")[0].rpartition("/")[2]}
    member.post(f"/1.0/containers?target={member.name}", {"name": "c", "source": source, "config": config or {}})


def start(member: Daemon) -> int:
    member.put(f"{URL}/state", {"action": "start"})
    return pid_of(member)


def pid_of(member: Daemon) -> int:
    return int(member.get(f"{URL}/state")["pid"])


@contextmanager
def unpersisted(three: Cluster, member: Daemon) -> Iterator[None]:
    """Keep what is committed in the block off the member's disk, then kill all members."""
    time.sleep(3 * IDLE_COMMIT)
    with at(member, "stall"):
        yield
        for stopped in three.members:
            stopped.kill()
