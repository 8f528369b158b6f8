"""The daemon closes an instance's descriptors when it stops, and does not leave that to the garbage collector."""

from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release


def _descriptors_of_dead_processes(pid: int) -> int:
    return sum("\nPid:\t-1\n" in path.read_text() for path in Path(f"/proc/{pid}/fdinfo").iterdir())


def test_stopped_containers_keep_no_descriptors_open(directory: Path, image: bytes) -> None:
    cluster = Cluster(directory, 1, PREFIX + "d")
    server = cluster[1]
    server.program = patched_daemon(faults.disable_garbage_collection)
    try:
        cluster.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
        assert server.process
        pid = server.process.pid
        server.lxc("init", server.post("/1.0/images", image)["metadata"]["fingerprint"], "web")
        proxy = ("proxy", "listen=tcp:127.0.0.1:80", "connect=tcp:127.0.0.1:80")
        server.lxc("config", "device", "add", "web", "http", *proxy)
        for _ in range(6):
            server.lxc("start", "web")
            server.lxc("exec", "web", "true")
            server.post("/1.0/instances/web/files?path=/note", b"note")
            server.get("/1.0/instances/web/state")
            server.lxc("stop", "--force", "web")
        # Each run has two. A waiting task may still refer to the last one that it has seen.
        within(30, "the descriptors are closed", lambda: _descriptors_of_dead_processes(pid) <= 6)
    finally:
        cluster.stop()
