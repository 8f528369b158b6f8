"""Events, the history and the log name the person, also if another member has received the request."""

import re
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, within
from tests.harness.projects import create
from tests.harness.restricted import Client
from tests.harness.servers import host_of
from tests.harness.sftp import Sftp

pytestmark = pytest.mark.slow
WEB = "/1.0/instances/web"


@pytest.fixture(scope="module", autouse=True)
def web(cluster: Cluster, cluster_fingerprint: str) -> None:
    create(cluster[1], "default", "web", cluster_fingerprint, "m1", start=True)


def test_sessions_are_logged(cluster: Cluster, tmp_path: Path) -> None:
    client = Client.generate(tmp_path / "alice").trust(cluster.members, ["default"])
    command = {"command": ["echo", "a\nb"], "environment": {"PASSWORD": "hunter2"}}
    client.call(cluster[2], "POST", f"{WEB}/exec", command)
    with Sftp(cluster[2], f"{WEB}/sftp", client.connect(cluster[2])) as sftp:
        sftp.owner("/")
    client.call(cluster[2], "POST", f"{WEB}/console", {}, wait=False)

    def logged(pattern: str) -> str:
        return str(within(60, pattern, lambda: re.search(pattern, cluster[1].output()))[0])

    for type in ("exec", "sftp", "console"):
        line = logged(f"session started.* type={type}")
        expected = ("name=alice", "instance=web", client.fingerprint, f"address={host_of(cluster[2]).address}:")
        assert all(field in line for field in expected), line
    assert "echo" in logged("session started.* type=exec") and "hunter2" not in cluster[1].output()
    for type in ("exec", "sftp"):
        logged(f"session ended.* name=alice .*seconds=.* type={type}")


def test_history_and_events_keep_the_name_of_a_removed_client(cluster: Cluster, tmp_path: Path) -> None:
    client = Client.generate(tmp_path / "bob").trust(cluster.members, None)
    with client.events(cluster[3], "type=lifecycle") as events:
        client.call(cluster[2], "PATCH", WEB, {"description": "mine"})
        event = next(one["metadata"] for one in events if one["metadata"]["action"] == "instance-updated")
    assert (event["requestor"]["name"], event["requestor"]["username"]) == ("bob", client.fingerprint)
    cluster[3].delete(client.url)
    entries = within(60, "the history", lambda: cluster[3].get("/1.0/history?author=bob")["entries"])
    assert {entry["author_name"] for entry in entries} == {"bob"}
    assert b"bob" in cluster[3].command("history", "--author", f"certificate:{client.fingerprint}").stdout
