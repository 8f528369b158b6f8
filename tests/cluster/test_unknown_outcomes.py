"""Work on a host whose last change is on its way when the majority goes: files and documents agree afterwards."""

import json
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.conftest import three_running
from tests.harness.daemons import Cluster, Daemon, UnixConnection, within

pytestmark = pytest.mark.slow

UNKNOWN = 5.5
"""Seconds after which nobody waits for the outcome of a change any more."""
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
_WAITING = """
import os, trio
from lxdnode.drivers.storage.registry import find
from lxdnode.node import cli
rename = find("dir").rename_volume
async def late(*arguments):
    await rename(*arguments)
    while os.path.exists(os.environ["LXD_DIR"] + ".renamed"):
        await trio.sleep(0.02)
find("dir").rename_volume = late
cli.main()
"""


@pytest.fixture
def slowed(directory: Path) -> Iterator[Cluster]:
    """Who has renamed a volume on its host waits while there is a file DIRECTORY.renamed."""
    yield from three_running(_WAITING, directory, "w")


def leading(cluster: Cluster) -> tuple[Daemon, list[Daemon]]:
    """The leader of three voters, and the others."""
    members = "/1.0/cluster/members?recursion=1"
    within(10, "all three vote", lambda: all(one["database"] for one in cluster[1].get(members)))
    leader = cluster.leader()
    return leader, [member for member in cluster.members if member is not leader]


def test_a_container_has_its_files_when_its_new_name_was_in_doubt(cluster: Cluster, cluster_fingerprint: str) -> None:
    leader, others = leading(cluster)
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    leader.post(f"/1.0/containers?target={leader.name}", {"name": "old", "source": source})
    for member in others:
        member.signal(signal.SIGSTOP)
    try:
        _, _, begun = leader.request("POST", "/1.0/containers/old", {"name": "new"})
        time.sleep(UNKNOWN)
    finally:
        for member in others:
            member.signal(signal.SIGCONT)
    assert leader.get(f"{json.loads(begun)['operation']}/wait")["status"] == "Success"
    leader.put("/1.0/containers/new/state", {"action": "start"})
    leader.lxc("delete", "--force", "new")


def test_a_volume_has_its_files_when_the_daemon_died_before_its_new_name_was_known(slowed: Cluster) -> None:
    leader, others = leading(slowed)
    leader.post(VOLUMES, {"name": "old"})
    number = slowed.members.index(leader) + 1
    files = "storage-pools/default/custom"
    (flag := Path(f"{leader.directory}.renamed")).touch()
    try:
        with closing(UnixConnection(str(leader.socket), 20)) as connection:
            connection.request("POST", f"{VOLUMES}/old", json.dumps({"name": "new"}))
            within(5, "the files are moved", (leader.mounted / files / "default_new").exists)
            slowed.switch.cut(number)
            flag.unlink()
            time.sleep(0.3)  # Its last change is on its way.
            leader.kill()
        within(10, "the others go on", lambda: slowed.leader() in others)
    finally:
        slowed.switch.heal(number)
    leader.start().wait_ready()
    assert leader.get(VOLUMES) == [f"{VOLUMES}/old"]
    assert (leader.mounted / files / "default_old").exists()
    leader.post(VOLUMES, {"name": "new"})
