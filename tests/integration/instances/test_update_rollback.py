"""Rolling back a failed container update preserves concurrent changes."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def refusing(directory: Path) -> Iterator[Daemon]:
    """A server on which updates fail after three seconds. Stop reports commit only during such an update."""
    created = Cluster(directory / "r", 1, PREFIX + "r")
    created[1].program = patched_daemon(faults.refuse_updates_slowly)
    try:
        created.start()
        created[1].post("/1.0/storage-pools", POOL)
        created[1].put("/1.0/profiles/default", {"devices": {"root": PROFILE["devices"]["root"]}})
        yield created[1]
    finally:
        created.stop()


@contextmanager
def _refused_update(server: Daemon, path: str) -> Iterator[None]:
    """Run the block between the commit of an update and its rollback."""
    with ThreadPoolExecutor() as threads:
        response = threads.submit(server.patch, path, {"config": {"user.refused": "yes"}})
        within(10, "the update is committed", lambda: "user.refused" in server.get(path)["config"])
        yield
        with pytest.raises(ApiError, match="the host refuses"):
            response.result()
    assert "user.refused" not in server.get(path)["config"]


def test_rollback_keeps_concurrent_root_volume_change(refusing: Daemon) -> None:
    volume = "/1.0/storage-pools/default/volumes/container/kept"
    refusing.post("/1.0/containers", {"name": "kept", "source": {"type": "none"}})
    with _refused_update(refusing, "/1.0/containers/kept"):
        refusing.patch(volume, {"description": "meanwhile", "config": {"user.mine": "yes"}})
    result = refusing.get(volume)
    assert (result["description"], result["config"].get("user.mine")) == ("meanwhile", "yes")


def test_rollback_keeps_concurrent_stop_report(refusing: Daemon, image: bytes) -> None:
    path, fingerprint = "/1.0/containers/ended", refusing.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    refusing.post("/1.0/containers", {"name": "ended", "source": {"type": "image", "fingerprint": fingerprint}})
    refusing.put(f"{path}/state", {"action": "start"})
    init = refusing.get(f"{path}/state")["pid"]
    assert init > 1
    os.kill(init, signal.SIGKILL)
    within(10, "the stop report is queued", lambda: "failed to record instance state" in refusing.output())
    with _refused_update(refusing, path):
        pass
    result = refusing.get(path)
    assert (result["status"], result["config"]["volatile.last_state.power"]) == ("Stopped", "STOPPED")


def test_rollback_keeps_concurrent_custom_volume_rename(refusing: Daemon) -> None:
    path, volumes = "/1.0/containers/user", "/1.0/storage-pools/default/volumes"
    disk = {"type": "disk", "pool": "default", "source": "custom/before", "path": "/mnt"}
    refusing.post(volumes, {"name": "before", "type": "custom"})
    refusing.post("/1.0/containers", {"name": "user", "source": {"type": "none"}, "devices": {"data": disk}})
    with _refused_update(refusing, path):
        refusing.post(f"{volumes}/custom/before", {"name": "after"})
    assert refusing.get(path)["devices"]["data"]["source"] == "custom/after"
