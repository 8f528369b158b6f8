"""State directories on full ext4, XFS and btrfs file systems, which fail differently from tmpfs."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import POOL, PROFILE

pytestmark = pytest.mark.release


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def small(directory: Path, request: pytest.FixtureRequest) -> Iterator[Daemon]:
    """A server whose state directory is a separate small file system."""
    daemon, file = Daemon(directory / request.param), directory / f"{request.param}.img"
    daemon.directory.mkdir(exist_ok=True)
    run("truncate", "--size=300M", str(file))
    run(f"mkfs.{request.param}", "-q", str(file))
    run("mount", "-o", "loop", str(file), str(daemon.directory))
    file.unlink()
    try:
        yield daemon.start().wait_ready()
    finally:
        daemon.stop()
        run("umount", "--lazy", str(daemon.directory))


def fill(member: Daemon) -> None:
    """Fill the file system. Repeats after each fsync, which releases delayed-allocation reserves."""
    with open(member.directory / "ballast", "ab", buffering=0) as file:
        for size in (1 << 20, 4096, 4096):
            with suppress(OSError):
                while True:
                    file.write(bytes(size))
            with suppress(OSError):
                os.fsync(file.fileno())


def launch(member: Daemon, image: bytes) -> None:
    member.post("/1.0/storage-pools", POOL)
    member.put("/1.0/profiles/default", {"devices": {"root": PROFILE["devices"]["root"]}})
    member.lxc("launch", member.call("POST", "/1.0/images", image)["metadata"]["fingerprint"], "c1")


def test_server_starts_and_stops_container_on_full_disk(small: Daemon, image: bytes) -> None:
    launch(small, image)
    small.terminate()
    fill(small)
    small.start().wait_ready_without_quorum()
    small.put("/1.0/containers/c1/state", {"action": "stop", "force": True})
    assert small.get("/1.0/containers/c1/state")["status"] == "Stopped"


@pytest.mark.parametrize("small", ["ext4", "xfs"], indirect=True)
def test_full_disk_is_detected_before_change_is_proposed(small: Daemon) -> None:
    """ext4 reports free blocks that it never allocates."""
    fill(small)
    with pytest.raises(ApiError, match="disk of this member is full"):
        small.post("/1.0/profiles", {"name": "refused", "description": "x" * 20_000})
    assert "too full for the database" in small.doctor()
    (small.directory / "ballast").unlink()
    within(10, "the disk has free space", lambda: "too full" not in small.doctor())


@pytest.mark.parametrize("small", ["ext4", "xfs"], indirect=True)
def test_history_is_pruned_to_free_space_for_rejected_change(small: Daemon) -> None:
    """A rejected change never reaches the Raft log, so no failed log write triggers the pruning."""
    for number in range(60):
        small.put("/1.0/profiles/default", {"description": f"{number:100000}"})
    within(5, "the history spans several files", lambda: len(list(small.directory.glob("raft/history-*"))) > 1)
    fill(small)
    within(10, "the change is accepted", lambda: not small.post("/1.0/profiles", {"name": "new"}))


def test_container_stopped_on_full_disk_stays_stopped(small: Daemon, image: bytes) -> None:
    launch(small, image)
    state = "/1.0/containers/c1/state"
    for note in ("plugged", "applied"):  # Hard links keep the stop from freeing space.
        (small.directory / note).hardlink_to(small.directory / "devices/c1" / note)
    fill(small)
    with pytest.raises(ApiError):  # The last block of the Raft log still fits a few changes.
        for number in range(1000):
            small.post("/1.0/profiles", {"name": f"p{number}"})
    fill(small)
    small.put(state, {"action": "stop", "force": True})
    small.kill()
    (small.directory / "ballast").unlink()
    small.start().wait_ready()
    within(10, "the stop is reported", lambda: power(small) == "STOPPED")
    assert small.get(state)["status"] == "Stopped"

    small.put(state, {"action": "start"})  # This enables the autostart again.
    init = small.get(state)["pid"]
    small.kill()
    os.kill(init, signal.SIGKILL)
    within(10, "init has exited", lambda: not Path(f"/proc/{init}").exists())
    small.start().wait_ready()
    within(20, "the container is running again", lambda: small.get(state)["status"] == "Running")


def power(member: Daemon) -> str:
    return str(member.get("/1.0/containers/c1")["config"]["volatile.last_state.power"])
