"""The debug server, which serves profiles in Go's pprof format."""

import gzip
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within

pytestmark = pytest.mark.slow

ADDRESS = "127.0.0.1:8444"


def fetch(server: Daemon, page: str) -> tuple[int, bytes]:
    """Return the status and body of a debug page. The status is 0 if nothing listens."""
    assert server.host is not None
    url = f"http://{ADDRESS}/debug/pprof/{page}"
    done = subprocess.run(
        [*server.host.enter, "curl", "-s", "-w", "%{http_code}", url], capture_output=True, timeout=60
    )
    return int(done.stdout[-3:]), done.stdout[:-3]


@pytest.fixture
def debugged(server: Daemon) -> Iterator[Daemon]:
    """A server with `core.debug_address` set."""
    server.patch("/1.0", {"config": {"core.debug_address": ":8444"}})
    try:
        within(5, "the debug listener is up", lambda: fetch(server, "")[0] == 200)
        yield server
    finally:
        server.patch("/1.0", {"config": {"core.debug_address": ""}})


@pytest.mark.extension("pprof_http")
def test_cpu_profile_shows_busy_handler(debugged: Daemon, tmp_path: Path) -> None:
    for number in range(100):  # With a short list, all samples may miss the handler.
        debugged.post("/1.0/profiles", {"name": f"p{number}"})
    with ThreadPoolExecutor(1) as pool:
        profile = pool.submit(fetch, debugged, "profile?seconds=2")
        while not profile.done():
            debugged.get("/1.0/profiles?recursion=1")
    status, data = profile.result()
    assert status == 200
    assert b"list_profiles" in gzip.decompress(data)
    if shutil.which("go"):
        (tmp_path / "profile").write_bytes(data)
        info = subprocess.run(
            ["go", "tool", "pprof", "-top", "-cum", tmp_path / "profile"], capture_output=True, check=True
        )
        assert b"Type: cpu" in info.stdout and b"list_profiles" in info.stdout


def test_heap_task_mutex_and_lag_pages(debugged: Daemon) -> None:
    assert b"inuse_space" in gzip.decompress(fetch(debugged, "heap?seconds=0.5")[1])
    status, tasks = fetch(debugged, "goroutine")
    assert status == 200 and b"RaftNode._loop" in tasks
    assert fetch(debugged, "mutex")[0] == 200
    assert b"ms" in fetch(debugged, "lateness")[1]
    assert fetch(debugged, "profile?seconds=x")[0] == 400


def test_debug_address_toggles_listener_and_rejects_port_in_use(server: Daemon) -> None:
    assert fetch(server, "")[0] == 0
    taken = server.address
    with pytest.raises(ApiError, match=f"cannot listen on {taken}: Address already in use"):
        server.patch("/1.0", {"config": {"core.debug_address": taken}})
    assert "core.debug_address" not in server.get("/1.0")["config"]
    server.patch("/1.0", {"config": {"core.debug_address": ADDRESS}})
    within(5, "the debug listener is up", lambda: fetch(server, "")[0] == 200)
    server.patch("/1.0", {"config": {"core.debug_address": ""}})
    within(5, "the debug listener is closed", lambda: fetch(server, "")[0] == 0)
