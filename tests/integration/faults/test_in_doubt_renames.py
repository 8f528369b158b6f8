"""Files and records agree after quorum is lost during the final transaction of a rename."""

import json
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness.api_paths import VOLUMES
from tests.harness.crash.quorum_loss import UNKNOWN, leading
from tests.harness.daemons import Cluster, UnixConnection, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.slow


@pytest.fixture
def slowed(directory: Path) -> Iterator[Cluster]:
    """Three members that pause after renaming a volume while the file DIRECTORY.renamed exists."""
    yield from cluster_with_program(patched_daemon(faults.hold_after_rename), directory, "w")


@pytest.mark.release
def test_container_keeps_files_after_in_doubt_rename(cluster: Cluster, cluster_fingerprint: str) -> None:
    leader, others = leading(cluster)
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    leader.post(f"/1.0/containers?target={leader.name}", {"name": "old", "source": source})
    for member in others:
        member.signal(signal.SIGSTOP)
    try:
        _, _, started = leader.request("POST", "/1.0/containers/old", {"name": "new"})
        time.sleep(UNKNOWN)
    finally:
        for member in others:
            member.signal(signal.SIGCONT)
    assert leader.get(f"{json.loads(started)['operation']}/wait")["status"] == "Success"
    leader.put("/1.0/containers/new/state", {"action": "start"})
    leader.lxc("delete", "--force", "new")


@pytest.mark.release
def test_volume_rename_is_rolled_back_after_crash_before_commit(slowed: Cluster) -> None:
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
            time.sleep(0.3)  # Let it propose the final transaction.
            leader.kill()
        within(10, "a new leader is elected", lambda: slowed.leader() in others)
    finally:
        slowed.switch.heal(number)
    leader.start().wait_ready()
    assert leader.get(VOLUMES) == [f"{VOLUMES}/old?target={leader.name}"]
    assert (leader.mounted / files / "default_old").exists()
    leader.post(VOLUMES, {"name": "new"})
