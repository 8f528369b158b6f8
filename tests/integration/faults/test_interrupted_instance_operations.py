"""Container operations are completed or rolled back after a daemon crash."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.programs import faults, patched_daemon

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def slow_image(server: Daemon) -> str:
    """Fingerprint of an image that is slow to unpack."""
    padded = unified(assemble(find_busybox(), padding=48))
    done = server.call("POST", "/1.0/images", padded)
    fingerprint: str = done["metadata"]["fingerprint"]
    return fingerprint


@pytest.fixture
def body(server: Daemon, slow_image: str) -> Iterator[dict[str, object]]:
    """The request body that creates `c1` from the slow image. The container is deleted afterwards."""
    yield {"name": "c1", "source": {"type": "image", "fingerprint": slow_image}}
    server.lxc("delete", "--force", "c1", check=False)


def restart(server: Daemon) -> None:
    """Kill the daemon with SIGKILL and start it again."""
    server.kill()
    server.start().wait_ready()


def interrupt_creation(server: Daemon, body: object, seen: Path) -> None:
    """Restart the daemon once a new container has a path. The creation cannot commit, however late the kill is."""
    program = server.program
    server.program = patched_daemon(faults.hold_transactions)
    restart(server)
    server.program = program
    Path(f"{server.directory}.hold").write_text("create instance\ncreate instance")
    assert server.request("POST", "/1.0/containers", body)[0] == 202
    within(10, f"{seen} exists", seen.exists)
    restart(server)


def test_interrupted_create_is_rolled_back(server: Daemon, body: dict[str, object]) -> None:
    volume = server.directory / "storage-pools/default/containers/c1"
    interrupt_creation(server, body, volume / "rootfs")
    within(5, "the container is deleted", lambda: server.request("GET", "/1.0/containers/c1")[0] == 404)
    assert not volume.exists()
    server.post("/1.0/containers", body)
    assert server.get("/1.0/containers/c1")["status"] == "Stopped"


def test_interrupted_delete_is_atomic(server: Daemon, body: dict[str, object]) -> None:
    server.post("/1.0/containers", body)
    volume = server.directory / "storage-pools/default/containers/c1"
    assert server.request("DELETE", "/1.0/containers/c1")[0] == 202
    restart(server)
    result = server.request("GET", "/1.0/containers/c1")[0]
    assert result == 404 or volume.exists()  # The deletion either completed or never started.
    if result == 200:
        server.delete("/1.0/containers/c1")
    assert not volume.exists()


@pytest.mark.release
def test_failed_create_leaves_no_record_and_keeps_foreign_data(server: Daemon, body: dict[str, object]) -> None:
    volume = server.directory / "storage-pools/default/containers/c1"
    volume.parent.mkdir(exist_ok=True)
    volume.mkdir()  # Foreign data at the volume's path must not be deleted.
    (volume / "theirs").touch()
    with pytest.raises(ApiError, match="^Cannot create instance c1: an orphaned volume .* Move .*/c1 away$"):
        server.post("/1.0/containers", body)
    assert server.request("GET", "/1.0/containers/c1")[0] == 404
    assert (volume / "theirs").exists()
    (volume / "theirs").unlink()
    volume.rmdir()


@pytest.mark.release
def test_interrupted_copy_is_rolled_back(server: Daemon, body: dict[str, object]) -> None:
    server.post("/1.0/containers", body)
    server.post("/1.0/containers/c1/snapshots", {"name": "before"})
    pool = server.directory / "storage-pools/default"
    copy = {"name": "c2", "source": {"type": "copy", "source": "c1"}}
    for seen in (pool / "containers/c2/rootfs", pool / "snapshots/c2/before/rootfs"):
        interrupt_creation(server, copy, seen)
        within(5, "the copy is deleted", lambda: server.request("GET", "/1.0/containers/c2")[0] == 404)
        assert not (pool / "containers/c2").exists() and not (pool / "snapshots/c2").exists()
    server.post("/1.0/containers", copy)
    assert server.get("/1.0/containers/c2/snapshots") == ["/1.0/containers/c2/snapshots/before"]
    server.delete("/1.0/containers/c2")


@pytest.mark.release
def test_interrupted_publish_leaves_no_file(server: Daemon, body: dict[str, object]) -> None:
    server.post("/1.0/containers", body)
    images, known = server.directory / "images", server.get("/1.0/images")
    files = set(images.iterdir())
    wanted = {"source": {"type": "container", "name": "c1"}, "properties": {"cut": "short"}}
    slow = wanted | {"compression_algorithm": "bzip2"}
    assert server.request("POST", "/1.0/images", slow)[0] == 202
    within(10, "packing", lambda: set(images.iterdir()) - files)
    restart(server)
    within(5, "the partial image file is deleted", lambda: set(images.iterdir()) == files)
    assert server.get("/1.0/images") == known
    done = server.post("/1.0/images", wanted)  # The first attempt does not block a retry.
    server.delete(f"/1.0/images/{done['metadata']['fingerprint']}")


@pytest.mark.release
def test_interrupted_snapshot_rename_leaves_one_name(server: Daemon, body: dict[str, object]) -> None:
    server.post("/1.0/containers", body)
    server.post("/1.0/containers/c1/snapshots", {"name": "one"})
    assert server.request("POST", "/1.0/containers/c1/snapshots/one", {"name": "two"})[0] == 202
    restart(server)
    [url] = server.get("/1.0/containers/c1/snapshots")
    directory = server.directory / "storage-pools/default/snapshots/c1"
    assert [path.name for path in directory.iterdir()] == [url.rpartition("/")[2]]
    assert not list((server.directory / "notes/snapshots").glob("*"))
