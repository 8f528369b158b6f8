"""`lxc console`, through a member that does not host the container."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.console_client import Client
from tests.harness.daemons import ApiError, Cluster, scaled_timeout, within
from tests.harness.restricted import Client as TlsClient


@pytest.fixture(scope="module")
def container(cluster: Cluster, image: bytes) -> Iterator[str]:
    """A running container on the first member."""
    fingerprint = cluster[1].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    source = {"type": "image", "fingerprint": fingerprint}
    cluster[1].post("/1.0/containers?target=m1", {"name": "c1", "source": source})
    cluster[1].put("/1.0/containers/c1/state", {"action": "start"})
    yield "c1"
    cluster[1].lxc("delete", "--force", "c1")


@pytest.fixture
def attach(cluster: Cluster, container: str) -> Iterator[Callable[[], Client]]:
    """A factory of attached clients, which are killed afterwards."""
    created: list[Client] = []

    def make() -> Client:
        created.append(Client(cluster[2], container))
        created[-1].read_until(b"To detach from the console")
        return created[-1]

    yield make
    for client in created:
        client.close()
    within(5, "all sessions are closed", lambda: not sessions(cluster, "Running"))


def sessions(cluster: Cluster, status: str) -> list[dict[str, object]]:
    """List the console operations with a given status on the first member."""
    operations = cluster[1].get("/1.0/operations?recursion=1").get(status.lower(), [])
    return [one for one in operations if one["description"] == "Showing console"]


def run(cluster: Cluster, container: str, script: str) -> str:
    """Run a script in the container and return its output."""
    return cluster[3].lxc("exec", "-T", container, "--", "sh", "-c", script).stdout.decode()


@pytest.mark.extension("console")
def test_console_relays_input_output_and_window_size(
    cluster: Cluster, container: str, attach: Callable[[], Client]
) -> None:
    client = attach()
    within(5, "the window size is set", lambda: run(cluster, container, "stty size </dev/console") == "33 99\n")
    run(cluster, container, "echo from inside >/dev/console")
    client.read_until(b"from inside")
    client.type(b"typed words\r")
    assert run(cluster, container, "head -n 1 </dev/console") == "typed words\n"
    client.resize(44, 111)
    within(5, "the window is resized", lambda: run(cluster, container, "stty size </dev/console") == "44 111\n")
    for key in (b"\x01", b"q"):  # The detach sequence: Ctrl-A, then q.
        time.sleep(0.2)
        client.type(key)
    assert client.process.wait(scaled_timeout(10)) == 0
    within(5, "the session has succeeded", lambda: sessions(cluster, "Success"))
    assert not sessions(cluster, "Failure")


def test_console_is_exclusive_until_its_client_dies(
    cluster: Cluster, container: str, attach: Callable[[], Client]
) -> None:
    def receives_output(client: Client) -> bool:
        run(cluster, container, "echo once more >/dev/console")
        return client.has_shown(b"once more")

    first = attach()
    within(10, "the first session is open", lambda: receives_output(first))
    attach().read_until(b"in use by another client")
    first.process.kill()
    within(10, "all sessions are closed", lambda: not sessions(cluster, "Running"))
    third = attach()
    within(10, "a new session opens", lambda: receives_output(third))


@pytest.mark.extension("console_force")
def test_forced_session_replaces_the_attached_client(cluster: Cluster, container: str, tmp_path: Path) -> None:
    client = TlsClient.generate(tmp_path / "client").trust(cluster.members, None)
    with ExitStack() as stack:
        for height in (41, 42, 43):
            body = json.dumps({"force": True, "width": 80, "height": height}).encode()
            response = json.loads(cluster[2].request("POST", f"/1.0/instances/{container}/console", body)[2])
            for secret in response["metadata"]["metadata"]["fds"].values():
                stack.enter_context(client.websocket(cluster[2], f"{response['operation']}/websocket?secret={secret}"))
            size = f"{height} 80\n"  # Only a session that has the console sets its size.
            within(30, "it is attached", lambda size=size: run(cluster, container, "stty size </dev/console") == size)
            within(30, "the other session has ended", lambda: len(sessions(cluster, "Running")) == 1)
    within(30, "all sessions are closed", lambda: not sessions(cluster, "Running"))


@pytest.mark.extension("console")
def test_console_log_can_be_read_and_cleared_and_survives_stop(cluster: Cluster, container: str) -> None:
    url = f"/1.0/containers/{container}/console"
    run(cluster, container, "echo first words >/dev/console")
    within(
        5,
        "the output is in the console log",
        lambda: b"first words" in cluster[2].lxc("console", "--show-log", container).stdout,
    )
    cluster[2].delete(url)
    assert b"first words" not in cluster[2].request("GET", url)[2]
    flood = "i=0; while [ $i -lt 40 ]; do head -c 8000 /dev/zero | tr '\\0' x; i=$((i+1)); done"
    run(cluster, container, f"({flood}) >/dev/console")
    run(cluster, container, "echo last words >/dev/console")
    within(5, "the output is in the console log", lambda: b"last words" in cluster[2].request("GET", url)[2])
    assert 64 << 10 < len(cluster[2].request("GET", url)[2]) <= 128 << 10
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "stop", "force": True})
    assert b"last words" in cluster[2].request("GET", url)[2]
    with pytest.raises(ApiError, match=r"^Instance is not running$"):
        cluster[2].post(url, {})
    cluster[2].delete(url)
    assert cluster[2].request("GET", url)[2] == b""
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "start"})


def test_console_session_ends_when_container_stops(
    cluster: Cluster, container: str, attach: Callable[[], Client]
) -> None:
    client = attach()
    # The banner and the operation both precede the open console. The window size shows that it is open.
    within(5, "the session is open", lambda: run(cluster, container, "stty size </dev/console") == "33 99\n")
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "stop", "force": True})
    assert client.process.wait(scaled_timeout(10)) == 0, client.rest()
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "start"})
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "freeze"})
    with pytest.raises(ApiError, match=r"^Instance is frozen"):
        cluster[2].post(f"/1.0/containers/{container}/console", {})
    cluster[2].put(f"/1.0/containers/{container}/state", {"action": "unfreeze"})
