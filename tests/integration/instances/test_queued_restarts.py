"""Restarts that wait for the end of a start act on the container as it is when their turn comes."""

import json
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release
STATE = "/1.0/instances/c1/state"


def test_two_waiting_restarts_leave_the_container_running(directory: Path, image: bytes) -> None:
    cluster = Cluster(directory / "q", 1, PREFIX + "q")
    server = cluster[1]
    server.program = patched_daemon(faults.hold_reports)
    hold = Path(f"{server.directory}.report")

    def begin(action: str) -> str:
        response = server.request("PUT", STATE, {"action": action, "force": True})[2]
        return str(json.loads(response)["operation"])

    try:
        cluster.start()
        server.post("/1.0/storage-pools", POOL)
        server.put("/1.0/profiles/default", {"devices": {"root": PROFILE["devices"]["root"]}})
        fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
        server.post("/1.0/instances", {"name": "c1", "source": {"type": "image", "fingerprint": fingerprint}})
        hold.touch()
        begin("start")
        within(30, "only the report of the start remains", hold.read_text)
        restarts = [begin("restart"), begin("restart")]
        hold.unlink()
        errors = [server.get(f"{operation}/wait")["err"] for operation in restarts]
        assert all(not error or "is busy" in error for error in errors), errors
        assert server.get("/1.0/instances/c1")["status"] == "Running"
        server.lxc("exec", "c1", "true")
    finally:
        cluster.stop()
