"""A member suspended with SIGSTOP, whose connections stay open, does not block the others."""

import signal
import time
from collections.abc import Iterator

import pytest

from tests.harness.daemons import ApiError, Cluster, within

pytestmark = pytest.mark.slow

STATE = "/1.0/containers/held/state"


@pytest.fixture(scope="module")
def container(cluster: Cluster, image: bytes) -> Iterator[str]:
    """A running container on the third member."""
    cluster[1].post("/1.0/images", image)
    fingerprint = cluster[1].get("/1.0/images")[0].rsplit("/", 1)[1]
    body = {"name": "held", "source": {"type": "image", "fingerprint": fingerprint}}
    cluster[1].post("/1.0/containers?target=m3", body)
    cluster[1].put(STATE, {"action": "start"})
    yield "held"
    cluster[1].put(STATE, {"action": "stop", "force": True})
    cluster[1].delete("/1.0/containers/held")


@pytest.fixture
def stopped(cluster: Cluster, container: str) -> Iterator[float]:
    """Suspend the third member while the first has a connection to it, and yield the time."""
    cluster[1].get(STATE)
    cluster[3].signal(signal.SIGSTOP)
    yield time.monotonic()
    cluster[3].signal(signal.SIGCONT)
    within(10, "m3 responds again", lambda: cluster[1].get("/1.0/containers?recursion=2")[0]["status"] == "Running")


def test_request_to_hung_member_fails_with_remedy(cluster: Cluster, stopped: float) -> None:
    # m1 pools its connection only after the client has the response, so now and then it dials again.
    with pytest.raises(ApiError, match="Start lxd-node on member m3, or check its network"):
        cluster[1].get(STATE)
    with pytest.raises(ApiError, match=r"^Unable to connect to: .*Start lxd-node on member m3"):
        cluster[2].get(STATE)


@pytest.mark.extension("container_full")
def test_list_shows_hung_members_containers_as_error(cluster: Cluster, stopped: float) -> None:
    for depth in (1, 2, 2, 1):
        result = cluster[1].get(f"/1.0/containers?recursion={depth}")
        assert [(one["name"], one["location"]) for one in result] == [("held", "m3")]
    assert time.monotonic() - stopped > 2
    assert (result[0]["status"], result[0]["status_code"]) == ("Error", 112)
    full = cluster[1].get("/1.0/containers?recursion=2")[0]
    assert (full["state"], full["snapshots"], full["backups"]) == (None, [], [])
    assert b"ERROR" in cluster[1].lxc("list", "--format", "csv").stdout
