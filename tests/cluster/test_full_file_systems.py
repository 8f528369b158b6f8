"""State directories on real file systems that are full: each refuses other things than tmpfs does."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cluster.conftest import POOL, PROFILE
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def small(directory: Path, request: pytest.FixtureRequest) -> Iterator[Daemon]:
    """A server whose state directory is a file system of its own."""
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
    """Leaves no room. A sync gives back what was reserved for writes that are not yet on the disk."""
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
    member.lxc("launch", member.ask("POST", "/1.0/images", image)["metadata"]["fingerprint"], "c1")


def test_a_server_starts_on_a_full_file_system_and_stops_a_container(small: Daemon, image: bytes) -> None:
    launch(small, image)
    small.end()
    fill(small)
    small.start().wait_ready_without_quorum()
    small.put("/1.0/containers/c1/state", {"action": "stop", "force": True})
    assert small.get("/1.0/containers/c1/state")["status"] == "Stopped"


@pytest.mark.parametrize("small", ["ext4", "xfs"], indirect=True)
def test_a_full_file_system_is_known_before_a_change_is_on_its_way(small: Daemon) -> None:
    """ext4 calls blocks free that it gives to nobody."""
    fill(small)
    with pytest.raises(ApiError, match="disk of this member is full"):
        small.post("/1.0/profiles", {"name": "refused", "description": "x" * 20_000})
    assert b"no room for the store" in small.command("cluster", "status").stdout
    (small.directory / "ballast").unlink()
    within(10, "it has room", lambda: b"no room" not in small.command("cluster", "status").stdout)


@pytest.mark.parametrize("small", ["ext4", "xfs"], indirect=True)
def test_the_history_makes_room_for_a_change_that_was_refused(small: Daemon) -> None:
    """The journal is not written then, and so does not find that the disk is full."""
    for number in range(60):
        small.put("/1.0/profiles/default", {"description": f"{number:100000}"})
    within(5, "there is an older half", lambda: len(list(small.directory.glob("raft/history-*"))) > 1)
    fill(small)
    within(10, "it is taken", lambda: not small.post("/1.0/profiles", {"name": "new"}))


def test_a_container_that_was_stopped_on_a_full_file_system_stays_so(small: Daemon, image: bytes) -> None:
    launch(small, image)
    state = "/1.0/containers/c1/state"
    for note in ("plugged", "applied"):  # The stop frees no room, as when somebody takes all that there is.
        (small.directory / note).hardlink_to(small.directory / "devices/c1" / note)
    fill(small)
    with pytest.raises(ApiError):  # The last block of the journal has room for some changes.
        for number in range(1000):
            small.post("/1.0/profiles", {"name": f"p{number}"})
    fill(small)
    small.put(state, {"action": "stop", "force": True})
    small.kill()
    (small.directory / "ballast").unlink()
    small.start().wait_ready()
    within(10, "the stop is reported", lambda: power(small) == "STOPPED")
    assert small.get(state)["status"] == "Stopped"

    small.put(state, {"action": "start"})  # From now on it starts with the daemon again.
    init = small.get(state)["pid"]
    small.kill()
    os.kill(init, signal.SIGKILL)
    within(10, "it has ended", lambda: not Path(f"/proc/{init}").exists())
    small.start().wait_ready()
    within(20, "it runs again", lambda: small.get(state)["status"] == "Running")


def power(member: Daemon) -> str:
    return str(member.get("/1.0/containers/c1")["config"]["volatile.last_state.power"])
