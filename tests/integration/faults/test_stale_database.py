"""A member starts without quorum on a database that is older than the state of its host."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from lxdnode.drivers.storage.base import STATE
from lxdnode.node.tls import keypair
from lxdnode.raft import recovery
from tests.harness.crash.paused_steps import at, follower, make, mark
from tests.harness.crash.stale_database import URL, create, pid_of, start, unpersisted
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def three(directory: Path) -> Iterator[Cluster]:
    yield from cluster_with_program(patched_daemon(faults.hold_steps), directory, "o")


@pytest.fixture
def member(three: Cluster, image: bytes) -> Iterator[Daemon]:
    member = follower(three)
    if not member.get("/1.0/images"):
        member.post("/1.0/images", image)
    yield member
    with suppress(ApiError):
        member.put(f"{URL}/state", {"action": "stop", "force": True})
    member.delete(URL)


def runs(member: Daemon) -> bool:
    """Return whether an LXC monitor is running, regardless of what the daemon reports."""
    return (
        subprocess.run(["pgrep", "-f", rf"^\[lxc monitor\] {member.directory}/"], capture_output=True).returncode == 0
    )


@contextmanager
def alone(three: Cluster, member: Daemon) -> Iterator[None]:
    """Start the member alone, and the others after the block."""
    output = member.output().count("cannot record the daemon start")
    member.start().wait_ready_without_quorum()
    within(
        20, "the daemon starts without quorum", lambda: member.output().count("cannot record the daemon start") > output
    )
    time.sleep(3)  # For its containers.
    yield
    for one in three.members:
        if one is not member:
            one.start()
    for one in three.members:
        one.wait_ready()


@pytest.mark.release
@pytest.mark.parametrize("autostart", ["", "false"])
def test_lost_start_takes_effect_once_quorum_returns(three: Cluster, member: Daemon, autostart: str) -> None:
    create(member, {"boot.autostart": autostart})
    with unpersisted(three, member):
        pid = start(member)
    os.kill(pid, signal.SIGKILL)
    with alone(three, member):
        pass
    other = next(one for one in three.members if one is not member)
    wanted = "Stopped" if autostart else "Running"
    within(10, "the peer sees the status", lambda: other.get("/1.0/containers?recursion=1")[0]["status"] == wanted)
    assert member.get(f"{URL}/state")["status"] == wanted


@pytest.mark.release
def test_last_change_before_crash_is_applied_without_quorum(three: Cluster, member: Daemon) -> None:
    """The member's log has the entries but not their commit index."""
    create(member, {"security.privileged": "true", "boot.autostart": "true"})
    member.patch(URL, {"config": {"security.privileged": "false"}})
    last = member.get("/internal/cluster/standing")["index"]
    within(10, "the change is on disk", lambda: recovery.read(member.directory / "raft").position.index >= last)
    for one in three.members:
        one.kill()
    with alone(three, member):
        pid = within(20, "the container is autostarted", lambda: pid_of(member))
        assert Path(f"/proc/{pid}/uid_map").read_text().split()[1] != "0"


def test_stale_member_leaves_host_unchanged_and_reports_it(three: Cluster, member: Daemon) -> None:
    """The detached disk is not attached again, even after a second restart."""
    create(member)
    member.patch(URL, {"devices": {"d": {"type": "disk", "source": "/usr/share", "path": "/mnt/d"}}})
    pid = start(member)
    with unpersisted(three, member):
        member.put(URL, {**member.get(URL), "devices": {}})
    member.start().wait_ready_without_quorum()
    within(20, "the member logs its stale database", lambda: "the database lacks changes" in member.output())
    member.kill()
    with alone(three, member):
        with pytest.raises(ApiError, match="Start the other members") as refused:
            member.put(f"{URL}/state", {"action": "stop", "force": True})
        mounts = Path(f"/proc/{pid}/mountinfo").read_text()
    assert refused.value.code == 503 and " /mnt/d " not in mounts
    assert pid_of(member) == pid


@pytest.mark.release
def test_running_container_missing_from_stale_database_is_reattached(three: Cluster, member: Daemon) -> None:
    with unpersisted(three, member):
        create(member)
        pid = start(member)
    with alone(three, member):
        pass
    if (result := pid_of(member)) != pid:
        os.kill(pid, signal.SIGKILL)
    assert result == pid


@pytest.mark.release
def test_checkpoint_missing_from_stale_database_is_kept(three: Cluster, member: Daemon) -> None:
    """The directory simulates a stateful stop, which would need CRIU."""
    create(member)
    start(member)
    with unpersisted(three, member):
        member.put(f"{URL}/state", {"action": "stop", "force": True})
        (member.mounted / "storage-pools/default/containers/c" / STATE).mkdir()
    with alone(three, member):
        pass
    assert (member.mounted / "storage-pools/default/containers/c" / STATE).exists()
    assert not pid_of(member)


@pytest.mark.release
def test_stopped_container_is_not_autostarted_again_with_quorum(three: Cluster, member: Daemon) -> None:
    create(member, {"boot.autostart": "true"})
    with unpersisted(three, member):
        pass
    with alone(three, member):
        within(20, "the container is running", lambda: pid_of(member))
        member.put(f"{URL}/state", {"action": "stop", "force": True})
    assert not pid_of(member)


@pytest.mark.release
def test_new_key_is_not_used_before_all_members_persist_it(three: Cluster) -> None:
    """A member that restarts without the key would reject the leader, its only source of the key."""
    leader, slow, pair = three.leader(), follower(three), keypair.generate()
    with at(slow, "stall"):
        with suppress(ApiError):
            leader.put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})
        slow.kill()
    slow.start().wait_ready(25)
    leader.put("/internal/certificate", {"certificate": pair.certificate, "key": pair.key})


@pytest.mark.release
def test_start_does_not_record_stale_idmap(three: Cluster, member: Daemon) -> None:
    """The next start would shift the files a second time."""
    create(member, {"security.privileged": "true"})
    member.put(f"{URL}/state", {"action": "start"})
    member.put(f"{URL}/state", {"action": "stop", "force": True})
    with at(member, "shifts"), unpersisted(three, member):
        member.patch(URL, {"config": {"security.privileged": "false"}})
        start(member)
        member.put(f"{URL}/state", {"action": "stop", "force": True})
        shifted = member.get(URL)["config"]["volatile.last_state.idmap"]
    with alone(three, member), suppress(ApiError):
        start(member)
    with suppress(ApiError):
        member.put(f"{URL}/state", {"action": "stop", "force": True})  # This also flushes the queued state report.
    assert member.get(URL)["config"]["volatile.last_state.idmap"] == shifted != "[]"


@pytest.mark.release
def test_container_that_is_no_longer_ephemeral_is_kept(three: Cluster, member: Daemon) -> None:
    """A full disk kept the applied index behind. Quorum returns between the database check and the delete."""
    create(member)
    member.patch(URL, {"ephemeral": True})
    pid = start(member)
    with unpersisted(three, member):
        member.patch(URL, {"ephemeral": False})
    (member.directory / "bookmark").unlink()
    with at(member, "condemn") as flag, alone(three, member):
        within(20, "the daemon reattaches to the container", lambda: pid_of(member) == pid)
        os.kill(pid, signal.SIGKILL)
        within(20, "the container is about to be deleted", flag.read_text)
    time.sleep(2)
    assert member.get("/1.0/containers") == [URL]


@pytest.mark.release
def test_files_do_not_start_under_stale_namesake_record(three: Cluster, member: Daemon) -> None:
    """The earlier container of that name was privileged."""
    create(member, {"security.privileged": "true", "boot.autostart": "true"})
    with unpersisted(three, member):
        member.delete(URL)
        create(member)
    with alone(three, member):
        assert not runs(member)
    assert not pid_of(member)


@pytest.mark.release
def test_recovery_does_not_start_files_under_stale_namesake_record(directory: Path, image: bytes) -> None:
    """The files are kept as orphans. An unprivileged container is adopted with its configuration."""
    with closing(cluster_with_program(patched_daemon(faults.hold_steps), directory, "r")) as created:
        member = follower(three := next(created))
        member.post("/1.0/images", image)
        member.post(f"/1.0/containers?target={member.name}", {"name": "plain", "source": {"type": "none"}})
        member.patch("/1.0/containers/plain", {"config": {"user.note": "kept"}})
        create(member, {"security.privileged": "true", "boot.autostart": "true"})
        with unpersisted(three, member):
            member.delete(URL)
            create(member)
        member.start().wait_ready_without_quorum()
        assert f"instance c of {member.name}" in member.command("cluster", "recover", "--yes").stdout.decode()
        assert member.wait_ready().get("/1.0/containers") == []
        assert not runs(member) and (member.mounted / "storage-pools/default/containers/c/rootfs").is_dir()
        member.command("adopt", "--yes")
        assert "security.privileged" not in member.get(URL)["expanded_config"]
        assert member.get("/1.0/containers/plain")["config"]["user.note"] == "kept"


@pytest.mark.release
def test_recovery_does_not_shift_files_twice(directory: Path, image: bytes) -> None:
    with closing(cluster_with_program(patched_daemon(faults.hold_steps), directory, "t")) as created:
        member = follower(three := next(created))
        member.post("/1.0/images", image)
        member.post(f"/1.0/storage-pools/default/volumes?target={member.name}", {"name": "v", "type": "custom"})
        create(member)
        disk = {"devices": {"d": {"type": "disk", "pool": "default", "source": "v", "path": "/mnt"}}}
        member.patch(URL, disk)

        def owners_after_a_start() -> list[int]:
            start(member)
            member.put(f"{URL}/state", {"action": "stop", "force": True})
            pool = member.mounted / "storage-pools/default"
            return [path.stat().st_uid for path in (pool / "containers/c/rootfs/bin", *pool.glob("custom/*v"))]

        with at(member, "shifts"):
            with unpersisted(three, member):
                owners = owners_after_a_start()
            member.start().wait_ready_without_quorum()
            member.command("cluster", "recover", "--yes")
            member.wait_ready().command("adopt", "--yes")
            member.patch(URL, disk)
            assert owners_after_a_start() == owners and all(owners) and len(owners) == 2


@pytest.mark.release
def test_recovery_does_not_finish_delete_on_recreated_container(directory: Path) -> None:
    with (
        closing(cluster_with_program(patched_daemon(faults.hold_steps), directory, "d")) as created,
        ThreadPoolExecutor() as pool,
        ExitStack() as removal,
    ):
        make(member := follower(three := next(created)), "c")
        flag = removal.enter_context(at(member, "remove"))
        deleted = pool.submit(member.delete, URL)
        within(20, "the delete reaches the pause point", flag.read_text)
        with unpersisted(three, member):
            removal.close()
            deleted.result()
            make(member, "c")
        member.start().wait_ready_without_quorum()
        member.command("cluster", "recover", "--yes")
        member.wait_ready()
        assert mark(member, "c").exists() and mark(member, "c/s").exists()


@pytest.mark.release
def test_recovery_does_not_make_recreated_container_ephemeral(directory: Path, image: bytes) -> None:
    with closing(cluster_with_program(patched_daemon(faults.hold_steps), directory, "e")) as created:
        member = follower(three := next(created))
        member.post("/1.0/images", image)
        create(member)
        member.patch(URL, {"ephemeral": True})
        start(member)
        with unpersisted(three, member):
            member.put(f"{URL}/state", {"action": "stop", "force": True})
            create(member)
            start(member)
        member.start().wait_ready_without_quorum()
        member.command("cluster", "recover", "--yes")
        member.wait_ready().command("adopt", "--yes")
        member.put(f"{URL}/state", {"action": "stop", "force": True})
        assert mark(member, "c").with_name("rootfs").is_dir()


@pytest.mark.release
def test_host_shutdown_stops_containers_despite_stale_database(three: Cluster, member: Daemon) -> None:
    with unpersisted(three, member):
        create(member)
        start(member)
    with alone(three, member):
        assert runs(member)
        member.command("shutdown", "--timeout", "60")
        assert member.process is not None and member.process.wait(scaled_timeout(20)) == 0
        within(10, "the monitor has exited", lambda: not runs(member))
        member.start()


@pytest.mark.release
def test_member_with_full_disk_stops_containers_without_quorum(three: Cluster, member: Daemon) -> None:
    """Its log cannot catch up, so its persisted applied index must not advance."""
    create(member)
    pid = start(member)
    with at(member, "full"):
        three.leader().post("/1.0/profiles", {"name": "fills"})
        within(
            10,
            "the full disk is detected",
            lambda: b"is full" in member.request("POST", "/1.0/profiles", {"name": "x"})[2],
        )
        member.put(f"{URL}/state", {"action": "freeze"})
        for one in three.members:
            one.kill()
        member.start().wait_ready_without_quorum()
        within(20, "the daemon reattaches to the container", lambda: pid_of(member) == pid)
        member.put(f"{URL}/state", {"action": "stop", "force": True})
    for one in [one if one is member else one.start() for one in three.members]:
        one.wait_ready()
    within(10, "the stop is reported", lambda: not any((member.directory / "notes/unreported").iterdir()))


@pytest.mark.release
def test_member_with_full_disk_stops_containers_after_catching_up(three: Cluster, member: Daemon) -> None:
    """Its applied index may have advanced before it noticed the full disk, and its start cannot be recorded."""
    create(member)
    pid = start(member)
    with at(member, "full"):
        three.leader().patch("/1.0/profiles/default", {"config": {"user.note": "the log lacks this"}})
        member.kill()
        member.start().wait_ready_without_quorum()
        within(20, "the daemon reattaches to the container", lambda: pid_of(member) == pid)
        member.put(f"{URL}/state", {"action": "stop", "force": True})
    member.wait_ready()
    within(10, "the stop is reported", lambda: not any((member.directory / "notes/unreported").iterdir()))


@pytest.mark.release
def test_deleted_network_is_not_recreated(three: Cluster, member: Daemon) -> None:
    """No record would remain to remove it again."""
    create(member)
    for one in three.members:
        member.post(f"/1.0/networks?target={one.name}", {"name": "gone0"})
    member.post("/1.0/networks", {"name": "gone0", "config": {"ipv4.address": "10.93.7.1/24", "ipv6.address": "none"}})
    with unpersisted(three, member):
        member.delete("/1.0/networks/gone0")
    with alone(three, member):
        pass
    assert "/1.0/networks/gone0" not in member.get("/1.0/networks")


@pytest.mark.release
def test_file_push_with_stale_idmap_is_rejected(three: Cluster, member: Daemon) -> None:
    """The file would belong to host root, which is unmapped in the container."""
    create(member)
    with at(member, "shifts"), unpersisted(three, member):
        start(member)
    with alone(three, member):
        status = member.request("POST", f"{URL}/files?path=/pushed", b"x")[0]
    assert status == 503


@pytest.mark.release
def test_unreported_running_container_is_not_deleted_before_reattach(three: Cluster, member: Daemon) -> None:
    create(member)
    for one in (others := [one for one in three.members if one is not member]):
        one.kill()
    within(10, "the member has lost quorum", lambda: member.get("/internal/cluster/status")["missing"])
    pid = start(member)
    member.kill()
    for one in [one.start() for one in others]:
        one.wait_ready()
    with ThreadPoolExecutor() as pool, at(member, "mount"):
        member.start().wait_ready_without_quorum()
        wait([pool.submit(member.delete, URL)], timeout=4)
    if not (kept := member.wait_ready().get("/1.0/containers")):
        os.kill(pid, signal.SIGKILL)
    assert kept and pid_of(member) == pid
