"""Recovery from a permanent loss of quorum, and database backup and restore."""

import fcntl
import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness.crash.points import ROOT as SOURCES
from tests.harness.crash.points import enable_tracing, is_dead, set_crash_point
from tests.harness.daemons import ApiError, Cluster, Daemon, short_name, within
from tests.harness.servers import BRIDGE, POOL, PROFILE, ROOT_ALONE

pytestmark = pytest.mark.slow


@pytest.fixture
def five(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Five members, three of them voters."""
    created = Cluster(directory / short_name(tmp_path), 5, f"lxdr{os.getpid() % 1000}", "10.98.0")
    try:
        yield created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])
    finally:
        created.stop()


def profiles(member: Daemon) -> set[str]:
    return {url.rsplit("/", 1)[1] for url in member.get("/1.0/profiles")}


def test_most_recent_survivor_recovers_and_old_members_are_excluded(five: Cluster) -> None:
    within(
        15,
        "there are three voters",
        lambda: sum(one["role"] != "spare" for one in five[1].get("/1.0/cluster/members?recursion=1")) == 3,
    )
    info = five[1].get("/1.0/cluster/members?recursion=1")
    voters = [member for member, one in zip(five.members, info, strict=True) if one["role"] != "spare"]
    stale, best = [member for member in five.members if member not in voters]
    five[1].post("/1.0/profiles", {"name": "early"})
    within(5, "the learner has the profile", lambda: "early" in profiles(stale))
    stale.kill()
    five[1].post("/1.0/profiles", {"name": "late"})
    within(5, "the other learner has the profile", lambda: "late" in profiles(best))
    for member in voters:
        member.kill()
    stale.start().wait_ready_without_quorum()
    within(10, "the other spare has lost its leader", lambda: not best.get("/internal/cluster/status")["leader"])

    refused = stale.command("cluster", "recover", "--yes", check=False)
    assert refused.returncode == 2
    assert f"{best.name} ({best.address}) has a newer Raft log than this member" in refused.stderr.decode()

    output = best.command("cluster", "recover", "--yes").stdout.decode()
    assert f"writable in epoch 2; compared with: {stale.name}" in output
    best.post("/1.0/profiles", {"name": "after"})
    assert {"early", "late", "after"} <= profiles(best)
    assert [one["server_name"] for one in best.get("/1.0/cluster/members?recursion=1")] == [best.name]

    term = best.get("/internal/cluster/status")["store"]["term"]
    voters[0].start().wait_ready_without_quorum()
    time.sleep(3)
    within(10, "the old voter reports its exclusion", lambda: voters[0].get("/internal/cluster/status")["excluded"])
    assert best.get("/internal/cluster/status")["store"]["term"] == term
    with pytest.raises(ApiError, match="no longer includes this server"):
        voters[0].post("/1.0/profiles", {"name": "ghost"})
    assert "ghost" not in profiles(best)
    with pytest.raises(ApiError, match="no longer includes this server"):
        voters[0].post("/1.0/containers", {"name": "ghost", "source": {"type": "none"}})
    refused = voters[0].command("cluster", "recover", "--yes", check=False)
    assert f"{best.name} responds, and this server is no longer a member of its cluster" in refused.stderr.decode()


@pytest.mark.release
def test_former_sole_voter_rejects_writes_after_recovery(directory: Path, tmp_path: Path) -> None:
    """It would have quorum on its own."""
    created = Cluster(directory / short_name(tmp_path), 2, f"lxdt{os.getpid() % 1000}", "10.96.0")
    try:
        old, survivor = created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE]).members
        for member in old, survivor:
            name = f"on-{member.name}"
            member.post(f"/1.0/containers?target={member.name}", {"name": name, "source": {"type": "none"}})
            member.post(f"/1.0/storage-pools/default/volumes/custom?target={member.name}", {"name": name})
        old.post("/1.0/profiles", {"name": "early"})
        within(5, "the survivor has the profile", lambda: "early" in profiles(survivor))
        old.kill()
        within(10, "quorum is lost", lambda: survivor.get("/internal/cluster/status")["missing"])
        output = survivor.command("cluster", "recover", stdin=b"n\n", check=False).stdout.decode()
        assert "  instance on-m1 of m1\n  volume default/on-m1 of m1\n" in output and "on-m2" not in output
        assert "/1.0/containers/on-m1" in survivor.get("/1.0/containers")
        survivor.command("cluster", "recover", "--yes")
        assert survivor.get("/1.0/containers") == ["/1.0/containers/on-m2"]
        old.start()
        within(10, "the old voter reports its exclusion", lambda: old.get("/internal/cluster/status")["excluded"])
        with pytest.raises(ApiError, match="the cluster was recovered on another member") as refused:
            old.post("/1.0/profiles", {"name": "ghost"})
        assert refused.value.code == 503 and "early" in profiles(old)
        survivor.post("/1.0/profiles", {"name": "after"})
    finally:
        created.stop()


@pytest.mark.release
def test_data_of_unfinished_move_from_lost_member_is_kept(directory: Path, tmp_path: Path) -> None:
    """A failing server dies while it is being evacuated, so the received copy is the only one."""
    created = Cluster(directory / short_name(tmp_path), 2, f"lxdm{os.getpid() % 1000}", "10.96.1")
    source = "node/moves/target.py"
    lines = (SOURCES / source).read_text().splitlines()
    last = max(number for number, line in enumerate(lines, 1) if "await self._commit_move(id, request)" in line)
    try:
        old, survivor = created.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE]).members
        old.post("/1.0/containers?target=m1", {"name": "precious", "source": {"type": "none"}})
        survivor.terminate()
        enable_tracing(survivor, [source])
        survivor.start().wait_ready()
        set_crash_point(survivor, f"{source}:{last}")
        old.request("POST", "/1.0/containers/precious?target=m2", {"name": "precious", "migration": True})
        within(20, "the survivor dies just before the move completes", lambda: is_dead(survivor))
        old.kill()
        survivor.start().wait_ready_without_quorum()
        within(10, "quorum is lost", lambda: survivor.get("/internal/cluster/status")["missing"])
        survivor.command("cluster", "recover", "--yes")
        time.sleep(5)  # Long enough for two checks of the move's outcome.
        assert b"precious" in survivor.command("adopt", "--yes").stdout
        assert survivor.get("/1.0/containers") == ["/1.0/containers/precious"]
    finally:
        created.stop()


@pytest.mark.release
def test_recovery_is_rejected_with_quorum(five: Cluster) -> None:
    refused = five[2].command("cluster", "recover", "--yes", check=False)
    assert refused.returncode == 1
    leader = five.leader().name
    assert f"The cluster has a majority and {leader} is the leader: nothing to recover" in refused.stderr.decode()


def _halted(five: Cluster) -> tuple[Daemon, Daemon]:
    """Kill the leader and suspend another voter. Returns the suspended and the remaining voter."""
    info = within(15, "there are three voters", lambda: _with_three_voters(five))
    leader, stopped, asked = [member for member, one in zip(five.members, info, strict=True) if one["role"] != "spare"]
    leader.kill()
    stopped.signal(signal.SIGSTOP)
    within(10, "quorum is lost", lambda: asked.get("/internal/cluster/status")["missing"])
    return stopped, asked


@pytest.mark.release
def test_recovery_aborts_when_quorum_returns(five: Cluster) -> None:
    """During an election the cluster looks lost, and a new epoch would cause a split brain."""
    stopped, asked = _halted(five)
    with ThreadPoolExecutor() as pool:
        recovery = pool.submit(asked.command, "cluster", "recover", "--yes", check=False)
        time.sleep(1)
        stopped.signal(signal.SIGCONT)
        refused = recovery.result()
    assert "nothing to recover" in refused.stderr.decode(), refused.stdout
    assert refused.returncode == 1
    within(10, "writes succeed again", lambda: asked.post("/1.0/profiles", {"name": "together"}) or True)
    assert "together" in profiles(stopped)


@pytest.mark.release
def test_at_most_one_concurrent_recovery_succeeds(five: Cluster) -> None:
    """Both survivors have the same log."""
    info = within(15, "there are three voters", lambda: _with_three_voters(five))
    survivors = []
    for member, one in zip(five.members, info, strict=True):
        if one["role"] != "spare":
            member.kill()
        else:
            survivors.append(member)
    for member in survivors:
        within(10, "quorum is lost", lambda member=member: member.get("/internal/cluster/status")["missing"])
    with ThreadPoolExecutor() as pool:
        both = list(pool.map(lambda member: member.command("cluster", "recover", "--yes", check=False), survivors))
    assert [done.returncode for done in both].count(0) <= 1, [done.stdout for done in both]
    if not any(done.returncode == 0 for done in both):
        survivors[0].command("cluster", "recover", "--yes")


@pytest.fixture
def readers(five: Cluster) -> Iterator[Callable[[Daemon], AbstractContextManager[Callable[[], bool]]]]:
    """A context manager that blocks readers of a member's history and yields whether one is waiting."""
    waiting: list[int] = []
    before = signal.signal(signal.SIGIO, lambda number, frame: waiting.append(number))

    @contextmanager
    def hold(member: Daemon) -> Iterator[Callable[[], bool]]:
        file = os.open(member.directory / f"raft/history-{10**15:016d}-0", os.O_RDWR | os.O_CREAT)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        try:
            yield lambda: bool(waiting)
        finally:
            os.close(file)

    yield hold
    signal.signal(signal.SIGIO, before)


@pytest.mark.release
def test_commit_during_recovery_rewrite_is_not_lost(
    five: Cluster, readers: Callable[[Daemon], AbstractContextManager[Callable[[], bool]]]
) -> None:
    """Rewriting a large database takes seconds after the last check of the other members."""
    stopped, asked = _halted(five)
    with ThreadPoolExecutor() as pool:
        with readers(asked) as somebody_waits:
            recovery = pool.submit(asked.command, "cluster", "recover", "--yes", check=False)
            within(15, "the recovery is reading the database", somebody_waits)
            stopped.signal(signal.SIGCONT)
            within(15, "writes succeed again", lambda: stopped.post("/1.0/profiles", {"name": "together"}) or True)
        refused = recovery.result()
    assert "together" in profiles(asked), refused.stdout
    assert refused.returncode == 1, refused.stdout
    stopped.post("/1.0/profiles", {"name": "later"})


@pytest.mark.release
def test_survivor_unaware_of_newer_member_does_not_block_recovery(directory: Path, tmp_path: Path) -> None:
    """It was offline when the newer member joined, so its log is shorter."""
    created = Cluster(directory / short_name(tmp_path), 4, f"lxdn{os.getpid() % 1000}", "10.97.0")
    members, newer = created.members, created.members[3]
    try:
        created.start().members = members[:3]
        created.form()
        within(15, "there are three voters", lambda: _with_three_voters(created))
        members[2].kill()
        created.join(newer)
        created[1].post("/1.0/profiles", {"name": "late"})
        within(5, "the newer member has the profile", lambda: "late" in profiles(newer))
        for member in members[:2]:
            member.kill()
        members[2].start().wait_ready_without_quorum()
        within(10, "the newer member has lost its leader", lambda: not newer.get("/internal/cluster/status")["leader"])
        newer.command("cluster", "recover", "--yes")
        newer.post("/1.0/profiles", {"name": "after"})
        assert {"late", "after"} <= profiles(newer)
    finally:
        created.members = members
        created.stop()


def _with_three_voters(cluster: Cluster) -> list[dict[str, Any]] | None:
    info: list[dict[str, Any]] = cluster[1].get("/1.0/cluster/members?recursion=1")
    return info if sum(one["role"] != "spare" for one in info) == 3 else None


@pytest.fixture
def alone(directory: Path, tmp_path: Path) -> Iterator[Daemon]:
    """A standalone server with a pool, a bridge and the default profile."""
    created = Cluster(directory / short_name(tmp_path), 1, f"lxdb{os.getpid() % 1000}", "10.99.0")
    try:
        member = created.start()[1]
        member.post("/1.0/storage-pools", POOL)
        member.post("/1.0/networks", BRIDGE)
        member.put("/1.0/profiles/default", PROFILE)
        yield member
    finally:
        created.stop()


def test_restore_keeps_data_created_after_backup(alone: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "documents"
    alone.post("/1.0/containers", {"name": "old", "source": {"type": "none"}})
    alone.command("cluster", "backup", str(file))
    assert file.stat().st_mode & 0o777 == 0o600
    alone.post("/1.0/containers", {"name": "new", "source": {"type": "none"}})
    alone.post("/1.0/profiles", {"name": "new"})
    data = alone.directory / "storage-pools/default/containers/new/rootfs/data"
    data.write_text("precious")

    output = alone.command("cluster", "restore", "--yes", str(file)).stdout.decode()
    assert "in epoch 2" in output
    assert alone.get("/1.0/containers") == ["/1.0/containers/old"]
    assert profiles(alone) == {"default"}
    assert data.read_text() == "precious"
    assert any("new" in item for item in alone.get("/internal/cluster/status")["unknown"])
    alone.post("/1.0/profiles", {"name": "later"})
    alone.kill()
    alone.start().wait_ready()
    assert profiles(alone) == {"default", "later"}


@pytest.mark.release
def test_concurrent_restores_are_serialized(alone: Daemon) -> None:
    """All restores stage their new database at the same path."""
    _status, _headers, backup = alone.request("GET", "/internal/cluster/backup")
    responses: list[int] = []
    clients = [
        threading.Thread(target=lambda: responses.append(alone.request("POST", "/internal/cluster/restore", backup)[0]))
        for _ in range(4)
    ]
    for client in clients:
        client.start()
    for client in clients:
        client.join()
    assert responses == [200] * 4
    alone.post("/1.0/profiles", {"name": "later"})
    alone.kill()
    alone.start().wait_ready()
    assert profiles(alone) == {"default", "later"}


@pytest.mark.release
def test_invalid_backup_is_rejected_and_changes_nothing(alone: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "documents"
    alone.command("cluster", "backup", str(file))
    whole = file.read_bytes()
    for broken in (b"", b"no backup", whole[:-5], whole[:100] + bytes([whole[100] ^ 0xFF]) + whole[101:]):
        file.write_bytes(broken)
        refused = alone.command("cluster", "restore", "--yes", str(file), check=False)
        assert refused.returncode == 1
        assert "Traceback" not in refused.stderr.decode()
        assert "is damaged" in refused.stderr.decode() or "not a valid database backup" in refused.stderr.decode()
    assert alone.get("/1.0/cluster")["enabled"] is False
    assert profiles(alone) == {"default"}


@pytest.mark.release
def test_store_verify_and_dump_read_files_directly(alone: Daemon, tmp_path: Path) -> None:
    file = tmp_path / "documents"
    alone.command("cluster", "backup", str(file))
    for argv in ([], [str(file)]):
        output = alone.command("store", "verify", *argv).stdout.decode()
        assert "epoch 1, member 1" in output and "digest " in output
        rows = [json.loads(line) for line in alone.command("store", "dump", *argv).stdout.splitlines()]
        assert any(row["table"] == "profiles" and row["value"]["name"] == "default" for row in rows)
    damaged = alone.directory.parent / "damaged"
    (damaged / "raft").mkdir(parents=True)
    for result in (alone.directory / "raft").iterdir():
        data = bytearray(result.read_bytes())
        if result.name.startswith("journal-"):
            data[30] ^= 0xFF
        (damaged / "raft" / result.name).write_bytes(data)
    refused = alone.command("store", "verify", "--dir", str(damaged), check=False)
    assert refused.returncode == 1 and "damaged" in refused.stderr.decode()
