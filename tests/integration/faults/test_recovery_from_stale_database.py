"""Recovering a cluster from a member with a stale database loses no data."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from lxdnode.node.instances.intents import VOLUMES, VolumeIntent
from lxdnode.node.machinery.local_state import LocalState
from tests.harness.crash.paused_steps import at, follower, make, mark
from tests.harness.crash.stale_database import URL, create, start, unpersisted
from tests.harness.daemons import Cluster, Daemon
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.release
CUSTOM = "/1.0/storage-pools/default/volumes"


@pytest.fixture
def three(directory: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    yield from cluster_with_program(patched_daemon(faults.hold_steps), directory, request.param)


def recover(member: Daemon) -> None:
    member.start().wait_ready_without_quorum()
    member.command("cluster", "recover", "--yes")
    member.wait_ready()


def make_volume(member: Daemon) -> None:
    member.post(f"{CUSTOM}?target={member.name}", {"name": "v", "type": "custom"})
    (volume(member) / "mark").touch()


def volume(member: Daemon) -> Path:
    return member.mounted / "storage-pools/default/custom/default_v"


def recover_in_a_deletion(three: Cluster, member: Daemon, path: str, make_again: Callable[[], object]) -> None:
    """Recover a member whose log has the start of a delete, but neither its end nor the recreation."""
    with ThreadPoolExecutor() as pool, ExitStack() as removal:
        removal.enter_context(at(member, "purge"))
        deleted = pool.submit(member.delete, path)
        with unpersisted(three, member):
            removal.close()
            deleted.result()
            make_again()
    recover(member)


@pytest.mark.parametrize("three", ["v"], indirect=True)
def test_recovery_does_not_finish_delete_on_recreated_volume(three: Cluster) -> None:
    make_volume(member := follower(three))
    recover_in_a_deletion(three, member, f"{CUSTOM}/custom/v", lambda: make_volume(member))
    time.sleep(2)  # For the reconciler, which has no event for doing nothing.
    assert (volume(member) / "mark").exists()


@pytest.mark.parametrize("three", ["s"], indirect=True)
def test_recovery_does_not_finish_delete_on_recreated_snapshot(three: Cluster) -> None:
    make(member := follower(three), "c")
    recover_in_a_deletion(three, member, f"{URL}/snapshots/s", lambda: member.post(f"{URL}/snapshots", {"name": "s"}))
    assert mark(member, "c/s").exists()


@pytest.mark.parametrize("three", ["n"], indirect=True)
def test_intent_record_revived_by_power_loss_deletes_no_container(three: Cluster) -> None:
    make(member := follower(three), "c")
    with unpersisted(three, member):
        make(member, "other")
    trio.run(LocalState(member.directory / "notes").put, VOLUMES, "its-id", VolumeIntent("create", "default", "c"))
    recover(member)
    assert mark(member, "c").exists()


@pytest.mark.parametrize("three", ["u"], indirect=True)
def test_volume_owned_by_non_root_user_keeps_ownership(three: Cluster, image: bytes) -> None:
    (member := follower(three)).post("/1.0/images", image)
    make_volume(member)
    create(member)

    def owners_after_a_start() -> tuple[int, int]:
        member.patch(URL, {"devices": {"d": {"type": "disk", "pool": "default", "source": "v", "path": "/mnt"}}})
        start(member)
        member.put(f"{URL}/state", {"action": "stop", "force": True})
        return volume(member).stat().st_uid, (volume(member) / "mark").stat().st_uid

    root = owners_after_a_start()[0]
    os.chown(volume(member), root + 999, root + 999)
    with unpersisted(three, member):
        make(member, "other")
    recover(member)
    member.command("adopt", "--yes")
    assert owners_after_a_start() == (root + 999, root)


@pytest.mark.parametrize("three", ["p"], indirect=True)
def test_stale_default_profile_grants_no_privileges(three: Cluster, image: bytes) -> None:
    (member := follower(three)).post("/1.0/images", image)
    member.patch("/1.0/profiles/default", {"config": {"security.privileged": "true"}})
    with unpersisted(three, member):
        member.patch("/1.0/profiles/default", {"config": {"security.privileged": "false"}})
        create(member)
    recover(member)
    member.command("adopt", "--yes")
    assert Path(f"/proc/{start(member)}/uid_map").read_text().split()[1] != "0"


@pytest.mark.parametrize("three", ["b"], indirect=True)
def test_restore_from_database_backup_keeps_its_containers(three: Cluster, tmp_path: Path) -> None:
    make(member := follower(three), "c")
    member.command("cluster", "backup", str(tmp_path / "backup"))
    with unpersisted(three, member):
        make(member, "later")
    member.start().wait_ready_without_quorum()
    member.command("cluster", "restore", "--yes", str(tmp_path / "backup"))
    assert member.wait_ready().get("/1.0/containers") == [URL]
