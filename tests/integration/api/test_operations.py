"""Operations and events across members, including when a member crashes."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lxdnode.node.operations.operations import parse_id
from tests.harness.daemons import Cluster, Daemon, UnixConnection, scaled_timeout, within

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def container(cluster: Cluster, image: bytes) -> str:
    """A running container on the third member."""
    fingerprint = cluster[3].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    source = {"type": "image", "fingerprint": fingerprint}
    cluster[1].call("POST", "/1.0/containers?target=m3", {"name": "worker", "source": source})
    cluster[1].put("/1.0/containers/worker/state", {"action": "start"})
    return "worker"


@pytest.fixture
def monitor(cluster: Cluster, tmp_path: Path) -> Iterator[Path]:
    """The file to which `lxc monitor` on the first member writes."""
    out = tmp_path / "events"
    assert cluster[1].host is not None
    with out.open("wb") as file:
        running = subprocess.Popen(
            [*cluster[1].host.enter, "lxc", "monitor", "--format", "json"], env=cluster[1].environment, stdout=file
        )
        # The monitor is connected once it has received an event.
        within(
            10, "the monitor is ready", lambda: cluster[1].get("/1.0/operations") is not None and _poke(cluster[1], out)
        )
        yield out
        running.kill()
        running.wait()


def _poke(member: Daemon, out: Path) -> bool:
    """Trigger an event and return whether the monitor has received any."""
    member.patch("/1.0/containers/worker", {"config": {"user.poke": str(time.monotonic())}})
    return out.stat().st_size > 0


def received_events(out: Path) -> list[dict]:  # type: ignore[type-arg]
    """Return the events that the monitor has written completely."""
    return [json.loads(line) for line in out.read_text().splitlines() if line.endswith("}")]


def begin(through: Daemon, *command: str) -> str:
    """Start a command in the container and return the URL of its operation."""
    body = {"command": list(command), "wait-for-websocket": False, "interactive": False, "environment": {}}
    status, headers, data = through.request("POST", "/1.0/containers/worker/exec", body)
    assert status == 202, data
    return headers["location"]


def test_operation_id_names_its_member_and_resolves_everywhere(cluster: Cluster) -> None:
    url = begin(cluster[1], "sh", "-c", "until [ -e /done ]; do sleep 1; done")
    number, _incarnation = parse_id(url.rpartition("/")[2]) or (0, 0)
    assert number == 3
    for member in cluster.members:
        assert member.get(url)["description"] == "Executing command"
        assert url in member.get("/1.0/operations")["running"]
    cluster[3].post("/1.0/containers/worker/files?path=/done", b"")
    assert cluster[2].get(f"{url}/wait")["metadata"]["return"] == 0


def test_monitor_receives_events_from_all_members(cluster: Cluster, monitor: Path) -> None:
    url = begin(cluster[2], "true")
    id = url.rpartition("/")[2]

    def ends() -> list[dict]:  # type: ignore[type-arg]
        return [
            event
            for event in received_events(monitor)
            if event["metadata"].get("id") == id and event["metadata"]["status_code"] == 200
        ]

    within(5, "the completion event arrives", ends)
    cluster[2].put("/1.0/containers/worker/state", {"action": "freeze"})
    cluster[2].put("/1.0/containers/worker/state", {"action": "unfreeze"})

    def actions() -> list[str]:
        return [event["metadata"]["action"] for event in received_events(monitor) if event["type"] == "lifecycle"]

    within(5, "the lifecycle events arrive", lambda: "instance-resumed" in actions())
    assert actions().count("instance-paused") == actions().count("instance-resumed") == 1


def test_operations_of_crashed_member_fail(cluster: Cluster, monitor: Path) -> None:
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5"}})
    url = begin(cluster[2], "sleep", "100")
    id = url.rpartition("/")[2]
    within(
        5,
        "the operation event arrives",
        lambda: any(event["metadata"].get("id") == id for event in received_events(monitor)),
    )
    cluster[3].kill()

    def failure() -> str:
        return next(
            (
                event["metadata"]["err"]
                for event in received_events(monitor)
                if event["metadata"].get("id") == id and event["metadata"]["status_code"] == 400
            ),
            "",
        )

    assert within(15, "the failure event arrives", failure) == "member m3 restarted or went offline"
    # One for the disconnect, one for the failed reconnect.
    assert cluster[1].output().count("cannot receive events") <= 2
    leader = cluster.leader()
    within(5, "the leader logs that m3 is offline", lambda: leader.output().count("a member is offline") == 1)
    cluster[3].start().wait_ready()
    within(5, "the leader logs that m3 is online", lambda: "a member is online again" in leader.output())
    within(10, "the operation fails after the restart", lambda: cluster[1].get(url)["status"] == "Failure")
    for member in cluster.members:
        assert member.get(f"{url}/wait")["err"] in ("member m3 restarted or went offline", "the daemon was restarted")


@pytest.mark.release
def test_wait_through_another_member_outlasts_a_crash(cluster: Cluster) -> None:
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "300"}})
    url = begin(cluster[1], "sleep", "1000")
    with closing(UnixConnection(str(cluster[1].socket), scaled_timeout(120))) as waiting:
        waiting.request("GET", f"{url}/wait")
        cluster[3].kill()
        assert cluster[1].request("GET", f"{url}/wait?timeout=1")[0] == 503
        cluster[3].start().wait_ready()
        assert json.load(waiting.getresponse())["metadata"]["err"] == "the daemon was restarted"


@pytest.mark.release
def test_event_stream_gets_the_outcome_before_a_restart(cluster: Cluster, monitor: Path) -> None:
    """`lxc` waits on this stream, and does not reconnect."""
    member = cluster[1]
    image = member.get("/1.0/instances/worker")["config"]["volatile.base_image"]
    member.lxc("launch", image, "local", "--target", "m1")
    assert member.request("POST", "/1.0/instances/local/exec", {"command": ["sleep", "1000"]})[0] == 202
    member.terminate()
    member.start().wait_ready()
    within(30, "the failure has arrived", lambda: "the daemon was shut down" in monitor.read_text())
