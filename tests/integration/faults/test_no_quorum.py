"""Without quorum a member serves stale reads, runs its containers and reports their state later."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.programs import patched_daemon
from tests.harness.programs.faults import queue_reports_late

pytestmark = pytest.mark.slow


@pytest.fixture
def lonely(cluster: Cluster, image: bytes) -> Iterator[Daemon]:
    """The first of three members, with the stopped container `alone`. The others are down until teardown."""
    first, *others = cluster.members
    within(
        10,
        "there are three voters",
        lambda: all(one["role"] != "spare" for one in first.get("/1.0/cluster/members?recursion=1")),
    )
    first.call("POST", "/1.0/images", image)
    fingerprint = first.get("/1.0/images")[0].rsplit("/", 1)[1]
    source = {"type": "image", "fingerprint": fingerprint}
    first.post("/1.0/containers?target=m1", {"name": "alone", "source": source})
    change(first, "start")
    change(first, "stop")
    for member in others:
        member.kill()
    try:
        within(10, "the member has lost quorum", lambda: first.get("/internal/cluster/status")["missing"])
        yield first
    finally:
        bring_back(others)
        first.wait_ready()
        first.lxc("delete", "--force", "alone")
        first.delete(f"/1.0/images/{fingerprint}")


def bring_back(members: list[Daemon]) -> None:
    for member in members:
        if member.process is None or member.process.poll() is not None:
            member.start()
    for member in members:
        member.wait_ready()


def change(member: Daemon, action: str) -> None:
    member.put("/1.0/containers/alone/state", {"action": action, "timeout": 20, "force": True})


def refused(member: Daemon, method: str, path: str, body: object) -> str:
    """Check that a request fails with 503 and return the error message."""
    with pytest.raises(ApiError) as error:
        member.call(method, path, body)
    assert error.value.code == 503, str(error.value)
    return str(error.value)


def test_state_changes_without_quorum_are_reported_later(cluster: Cluster, lonely: Daemon) -> None:
    _, headers, body = lonely.request("GET", "/1.0/containers")
    assert "/1.0/containers/alone" in json.loads(body)["metadata"] and "x-lxd-node-stale" in headers

    change(lonely, "start")
    command = {"command": ["true"], "environment": {}, "wait-for-websocket": False, "interactive": False}
    assert lonely.post("/1.0/containers/alone/exec", command)["metadata"]["return"] == 0

    assert "m2" in (words := refused(lonely, "POST", "/1.0/profiles", {"name": "lost"})) and "m3" in words
    refused(lonely, "POST", "/1.0/profiles", {"name": "default"})  # A name conflict cannot be confirmed either.
    with pytest.raises(ApiError, match="m2"):
        lonely.patch("/1.0/containers/alone", {"config": {"user.x": "1"}})
    change(lonely, "stop")
    with pytest.raises(ApiError, match="m2"):
        lonely.delete("/1.0/containers/alone")
    change(lonely, "start")

    bring_back(cluster.members[1:])

    def shown() -> str:
        return str(cluster[2].get("/1.0/containers/alone")["status"])

    within(15, "the start is reported", lambda: shown() == "Running")
    change(lonely, "stop")
    within(5, "the stop is reported", lambda: shown() == "Stopped")
    within(5, "no report is queued", lambda: not list((lonely.directory / "notes" / "unreported").iterdir()))


@pytest.mark.release
def test_member_started_without_quorum_manages_containers(cluster: Cluster, lonely: Daemon) -> None:
    change(lonely, "start")
    lonely.kill()
    lonely.start().wait_ready_without_quorum()
    command = {"command": ["true"], "environment": {}, "wait-for-websocket": False, "interactive": False}
    done = within(
        10, "exec in the running container succeeds", lambda: lonely.post("/1.0/containers/alone/exec", command)
    )
    assert done["metadata"]["return"] == 0
    for action, status in (("stop", "Stopped"), ("start", "Running"), ("stop", "Stopped")):
        change(lonely, action)
        assert lonely.get("/1.0/containers/alone")["status"] == status
    assert "m2" in refused(lonely, "POST", "/1.0/profiles", {"name": "lost"})
    with pytest.raises(ApiError, match="m2"):
        lonely.post("/1.0/containers/alone/snapshots", {"name": "none"})

    bring_back(cluster.members[1:])
    lonely.wait_ready()
    assert lonely.get("/1.0/containers/alone")["status"] == "Stopped"  # It was stopped on purpose.
    change(lonely, "start")
    within(5, "m2 sees the container running", lambda: cluster[2].get("/1.0/containers/alone")["status"] == "Running")
    change(lonely, "stop")


@pytest.mark.release
def test_container_stopped_without_quorum_is_not_autostarted(cluster: Cluster, lonely: Daemon) -> None:
    bring_back(others := cluster.members[1:])
    change(lonely, "start")
    for member in others:
        member.kill()
    within(10, "the member has lost quorum", lambda: lonely.get("/internal/cluster/status")["missing"])
    change(lonely, "stop")
    lonely.kill()
    lonely.start().wait_ready_without_quorum()
    bring_back(cluster.members)
    within(10, "the stop is reported", lambda: not list((lonely.directory / "notes/unreported").iterdir()))
    assert lonely.get("/1.0/containers/alone")["status"] == "Stopped"


@pytest.mark.release
def test_host_shutdown_stops_containers_without_quorum(lonely: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    change(lonely, "start")
    lonely.kill()
    lonely.start().wait_ready_without_quorum()
    pid = within(10, "the daemon reattaches to the container", lambda: lonely.get("/1.0/containers/alone/state")["pid"])
    lonely.command("shutdown", "--timeout", "30")
    assert lonely.process is not None and lonely.process.wait(scaled_timeout(20)) == 0
    assert not Path(f"/proc/{pid}").exists()
    monkeypatch.setattr(lonely, "program", patched_daemon(queue_reports_late))
    lonely.start().wait_ready_without_quorum()
    within(15, "the container is autostarted", lambda: lonely.get("/1.0/containers/alone/state")["pid"])
    change(lonely, "stop")
