"""Work on a host whose last change is on its way when the majority goes: files and documents agree afterwards."""

import json
import signal
import time
from contextlib import closing

import pytest

from tests.harness.daemons import Cluster, Daemon, UnixConnection, within

pytestmark = pytest.mark.slow

UNKNOWN = 5.5
"""Seconds after which nobody waits for the outcome of a change any more."""
VOLUMES = "/1.0/storage-pools/default/volumes/custom"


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


def test_a_volume_has_its_files_when_the_daemon_died_before_its_new_name_was_known(cluster: Cluster) -> None:
    leader, others = leading(cluster)
    leader.post(VOLUMES, {"name": "old"})
    number = cluster.members.index(leader) + 1
    files = "storage-pools/default/custom"
    cluster.switch.cut(number)
    try:
        with closing(UnixConnection(str(leader.socket), 20)) as connection:
            connection.request("POST", f"{VOLUMES}/old", json.dumps({"name": "new"}))
            within(5, "the files are moved", (leader.mounted / files / "default_new").exists)
            leader.kill()
        within(10, "the others go on", lambda: cluster.leader() in others)
    finally:
        cluster.switch.heal(number)
    leader.start().wait_ready()
    assert leader.get(VOLUMES) == [f"{VOLUMES}/old"]
    assert (leader.mounted / files / "default_old").exists()
    leader.delete(f"{VOLUMES}/old")
