"""A cluster of twenty members, and the network traffic of an idle leader."""

import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.membership import join_at_once, names, votes
from tests.harness.servers import POOL, host_of

pytestmark = pytest.mark.release

IDLE = 10.0


def founded(directory: Path, count: int) -> Iterator[Cluster]:
    """Yield a cluster whose members start four at a time and join ten at a time."""
    created = Cluster(directory, count, f"lxdm{os.getpid() % 1000}", "10.102.0")
    try:
        created.switch.down()
        created.switch.up(count)
        for start in range(0, count, 4):
            some = created.members[start : start + 4]
            for member in some:
                member.start()
            for member in some:
                member.wait_ready(60)
        first = created[1]
        first.bootstrap(storage_pools=[POOL])
        for start in range(1, count, 10):
            join_at_once(created, created.members[start : start + 10])
        within(60, "there are three voters", lambda: sum(votes(first)) == 3)
        yield created
    finally:
        created.stop()


@pytest.fixture
def twenty(directory: Path) -> Iterator[Cluster]:
    yield from founded(directory / "t", 20)


@pytest.fixture
def four(directory: Path) -> Iterator[Cluster]:
    yield from founded(directory / "f", 4)


def received(member: Daemon) -> int:
    """Return the number of packets received on a member's interface."""
    info = subprocess.run([*host_of(member).enter, "cat", "/proc/net/dev"], capture_output=True, check=True).stdout
    line = next(line for line in info.decode().splitlines() if "eth0:" in line)
    return int(line.split(":")[1].split()[1])


def idle_rate(member: Daemon) -> float:
    """Measure the packets per second that an idle member receives."""
    before = received(member)
    time.sleep(IDLE)
    return (received(member) - before) / IDLE


def test_idle_leader_receives_few_packets(four: Cluster) -> None:
    leader = four.leader()
    within(30, "the leader is idle", lambda: idle_rate(leader) <= 40)


def test_twenty_members_survive_leader_crash(twenty: Cluster) -> None:
    everybody = {member.name for member in twenty.members}
    for member in twenty.members:
        within(30, "all members are listed", lambda member=member: names(member) == everybody)
    leader = twenty.leader()
    within(60, "the leader is idle", lambda: idle_rate(leader) <= 11 * 19)
    leader.kill()
    last = next(member for member in reversed(twenty.members) if member is not leader)
    within(15, "writes succeed again", lambda: last.post("/1.0/profiles", {"name": "after"}) is None)
    for member in twenty.members:
        if member is not leader:
            within(
                10,
                "the profile is replicated",
                lambda member=member: "/1.0/profiles/after" in member.get("/1.0/profiles"),
            )
    leader.start().wait_ready(60)
    assert "/1.0/profiles/after" in leader.get("/1.0/profiles")
