"""A killed daemon, a cancellation, and a full or damaged target: the error is clear, and nothing needs cleaning up."""

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.gated_daemon import closed_gate, install_gate
from tests.harness.metrics import scrape
from tests.harness.namespaces import run
from tests.harness.offsite import (
    KEY,
    TARGETS,
    add_target,
    backup,
    backups_of,
    locks,
    push_random,
    read_file,
    refused,
    remove_everything,
    restic,
    start_backup,
    status_of,
    wait_for_progress,
)
from tests.harness.programs import patched_daemon
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

pytestmark = pytest.mark.slow
VAULT = f"{TARGETS}/vault"


@pytest.fixture(scope="module")
def server(directory: Path, restic_path: str) -> Iterator[Daemon]:
    """A server that starts no backup by itself."""
    home = Path(tempfile.mkdtemp(dir=directory))
    home.chmod(0o711)
    created = Cluster(home, 1, PREFIX + "f")
    member = created[1]
    member.program = patched_daemon(install_gate)
    member.extra["PATH"] = restic_path
    try:
        created.start()
        member.post("/1.0/storage-pools", POOL)
        member.put("/1.0/profiles/default", ROOT_ALONE)
        member.patch("/1.0", {"config": {"backups.schedule": "@never"}})
        yield member
    finally:
        created.stop()


@pytest.fixture
def vault(server: Daemon, tmp_path: Path) -> Iterator[Path]:
    """The repository of the target `vault`, which keeps one backup of the stopped instance `db`. It has none yet."""
    config = {"backups.schedule": "0 0 29 2 *"}
    server.post("/1.0/instances", {"name": "db", "source": {"type": "none"}, "config": config})
    push_random(server, "db/data")
    keep = {"keep.last": "1", "keep.daily": "0", "keep.weekly": "0", "keep.monthly": "0"}
    yield add_target(server, "vault", tmp_path / "vault", **keep)
    remove_everything(server)


def limit_upload(server: Daemon, rate: str) -> None:
    server.patch(VAULT, {"config": {"limits.upload": rate}})


def wait_for_upload(vault: Path) -> None:
    """Wait until restic uploads a pack. Before that, it can unlock when a new daemon removes its temporary files."""
    within(60, "the upload has begun", lambda: list(vault.glob("data/*/*-tmp-*")))


def restart(server: Daemon) -> None:
    server.kill()
    server.start().wait_ready()


def mebibytes(vault: Path) -> int:
    """Return the size of the packs. restic never removes the temporary file of an upload that was killed."""
    return sum(path.stat().st_size for path in vault.glob("data/*/*") if "-tmp-" not in path.name) >> 20


def assert_nothing_is_left(server: Daemon) -> None:
    patterns = ("storage-pools/*/images/.scratch*", "*/restic-*", "backup-cache/*/restic-check-*")
    within(30, "no temporary file is left", lambda: not [path for one in patterns for path in server.mounted.glob(one)])


def test_daemon_killed_during_the_upload(server: Daemon, vault: Path) -> None:
    limit_upload(server, "100kbit")
    with ThreadPoolExecutor() as pool:
        command = pool.submit(refused, server, "run", "db")
        wait_for_upload(vault)
        server.kill()
        assert "cannot back up instance default/db" in command.result()
    server.start().wait_ready()
    assert_nothing_is_left(server)
    assert locks(vault)
    backup(server, "target", "check", "vault")
    assert backups_of(server, "db") == []

    limit_upload(server, "")
    backup(server, "run", "db")
    backup(server, "target", "prune", "vault")
    assert (locks(vault), mebibytes(vault)) == ([], 1)


def test_expiry_and_refused_commands_do_not_abort_a_backup(server: Daemon, vault: Path) -> None:
    volume = "/1.0/storage-pools/default/volumes/custom/data"
    server.lxc("storage", "volume", "create", "default", "data")
    server.lxc("storage", "volume", "attach", "default", "data", "db", "/srv")
    server.post(f"{volume}/snapshots", {"name": "old"})
    with closed_gate(server.directory, ["cp"]) as reached:
        operation = start_backup(server, "db")
        within(60, "the first copy has begun", reached.exists)
        server.patch(f"{volume}/snapshots/old", {"expires_at": "2020-01-01T00:00:00Z"})
        within(30, "the snapshot has expired", lambda: not server.get(f"{volume}/snapshots"))
        assert server.request("DELETE", volume)[0] == 400
        assert server.request("POST", volume, {"name": "a/b"})[0] == 400
        assert b"does not exist" in server.lxc("restore", "db", "absent", check=False).stderr
    assert server.get(f"{operation}/wait")["err"] == ""
    server.lxc("storage", "volume", "detach", "default", "data", "db")
    server.delete(volume)


@pytest.mark.release
def test_sequence_continues_from_the_repository(server: Daemon, vault: Path) -> None:
    backup(server, "run", "db")
    server.delete(VAULT)
    config = {"verify.schedule": "@never", "prune.schedule": "@never"}
    server.post(TARGETS, {"name": "vault", "location": str(vault), "key": KEY, "config": config})
    id = backup(server, "run", "db").split()[-1]
    manifest = restic(vault, "dump", "latest", "--tag", f"backup={id},part=manifest", "manifest.json")
    assert json.loads(manifest)["sequence"] == 2


def test_names_are_in_the_current_project_of_lxc(server: Daemon, vault: Path) -> None:
    server.lxc("project", "create", "staging", "-c", "features.profiles=false", "-c", "features.images=false")
    server.lxc("project", "switch", "staging")
    try:
        server.lxc("init", "--empty", "db")
        assert backup(server, "run", "db").startswith("Backed up instance staging/db")
        assert "instance default/db" in backup(server, "run"), "a backup of everything must not shrink"
        backup(server, "restore", "db", "--name", "copy")
        server.lxc("delete", "db", "copy")
    finally:
        server.lxc("project", "switch", "default")
    server.lxc("project", "delete", "staging")


@pytest.mark.release
def test_backup_without_its_manifest_is_never_listed(server: Daemon, vault: Path) -> None:
    with closed_gate(server.directory, ["--stdin-filename=manifest.json"]) as reached:
        start_backup(server, "db")
        within(60, "the files are saved", reached.exists)
        restart(server)
    assert mebibytes(vault) == 1
    backup(server, "target", "check", "vault")
    assert backups_of(server, "db") == []
    assert status_of(server, "db")["status"] == "Pending"
    backup(server, "target", "prune", "vault")
    assert (list(vault.glob("snapshots/*")), mebibytes(vault)) == ([], 0)


@pytest.mark.release
def test_daemon_killed_while_pruning(server: Daemon, vault: Path) -> None:
    data = push_random(server, "db/kept")
    backup(server, "run", "db")
    server.delete("/1.0/instances/db/files?path=/data")
    backup(server, "run", "db")
    limit_upload(server, "100kbit")  # Pruning has to copy the half of a pack that is still in use.
    pruning = json.loads(server.request("POST", VAULT, {"action": "prune"})[2])["operation"]
    wait_for_progress(server, pruning, "Freeing space")
    wait_for_upload(vault)
    wait_for_progress(server, start_backup(server, "db"), "Waiting for other work")
    restart(server)
    assert locks(vault)

    limit_upload(server, "")
    backup(server, "run", "db")
    backup(server, "target", "prune", "vault")
    backup(server, "target", "verify", "vault")
    backup(server, "restore", "db", "--name", "copy")
    assert (read_file(server, "copy/kept"), mebibytes(vault)) == (data, 1)


@pytest.mark.release
def test_lock_of_another_program_stays(server: Daemon, vault: Path) -> None:
    argv = ["restic", "--no-cache", "--quiet", f"--repo={vault}", "backup", "--stdin"]
    with subprocess.Popen(argv, env=os.environ | {"RESTIC_PASSWORD": KEY}, stdin=subprocess.PIPE) as other:
        held = within(60, "the repository is locked", lambda: locks(vault))
        backup(server, "run", "db")
        assert "already locked" in refused(server, "target", "prune", "vault")
        assert locks(vault) == held
        other.communicate(b"not from lxd-node")
    backup(server, "target", "prune", "vault")
    assert b"/stdin" in restic(vault, "snapshots")


@pytest.mark.release
def test_backups_show_progress_queue_and_can_be_cancelled(server: Daemon, vault: Path) -> None:
    server.post("/1.0/instances", {"name": "web", "source": {"type": "none"}})
    server.patch("/1.0", {"config": {"backups.concurrency": "1"}})
    limit_upload(server, "100kbit")
    slow = start_backup(server, "db")
    wait_for_progress(server, slow, "% of 1")
    assert status_of(server, "db")["operation"] == slow
    queued = start_backup(server, "web")
    wait_for_progress(server, queued, "Waiting for other backups")
    backup(server, "target", "check", "vault")
    assert (server.get(slow)["status"], backups_of(server, "web")) == ("Running", [])

    server.delete(slow)
    assert server.get(f"{slow}/wait")["status"] == "Cancelled"
    assert server.get(f"{queued}/wait")["status"] == "Success"
    assert (backups_of(server, "db"), status_of(server, "db")["status"]) == ([], "Pending")
    assert_nothing_is_left(server)
    backup(server, "target", "prune", "vault")


@pytest.mark.release
def test_short_backup_overtakes_long_ones(server: Daemon, vault: Path) -> None:
    for name in ("web", "dns"):
        server.post("/1.0/instances", {"name": name, "source": {"type": "none"}})
    push_random(server, "db/more", 8)
    data = push_random(server, "web/data", 8)
    server.patch("/1.0", {"config": {"backups.concurrency": "1"}})
    limit_upload(server, "100kbit")
    first = start_backup(server, "db")
    second = start_backup(server, "web")
    wait_for_progress(server, second, "% of ")
    wait_for_progress(server, second, "will then start again")

    backup(server, "run", "dns")

    assert [server.get(operation)["status"] for operation in (first, second)] == ["Running", "Running"]
    limit_upload(server, "")
    server.delete(first)
    assert server.get(f"{second}/wait")["status"] == "Success"
    backup(server, "restore", "web", "--name", "restored")
    assert read_file(server, "restored/data") == data


@pytest.mark.release
@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_deletion_of_the_pool_ends_the_backup(server: Daemon, vault: Path, driver: str) -> None:
    server.lxc("storage", "create", "doomed", driver)
    server.lxc("init", "--empty", "web", "--storage", "doomed")
    push_random(server, "web/data")
    limit_upload(server, "100kbit")
    with ThreadPoolExecutor() as pool:
        command = pool.submit(refused, server, "run", "web")
        within(60, "the upload has begun", lambda: locks(vault))
        server.lxc("delete", "web")
        server.lxc("storage", "delete", "doomed")
        assert 'interrupted by the deletion of storage pool "doomed"' in command.result()
    assert backups_of(server, "web") == []
    within(30, "the pool is gone", lambda: not list(server.mounted.glob("*/doomed*")))


@pytest.mark.release
def test_full_target(server: Daemon, vault: Path) -> None:
    assert server.process is not None
    enter = ("nsenter", "--mount", f"--target={server.process.pid}")
    script = 'cp -a "$0" "$0.empty"; mount -t tmpfs -o size=1500k tmpfs "$0"; cp -a "$0.empty/." "$0"'
    run(*enter, "sh", "-ec", script, str(vault))
    try:
        data = push_random(server, "db/data")
        backup(server, "run", "db")
        push_random(server, "db/data")
        assert "the target is full" in refused(server, "run", "db")
        assert status_of(server, "db")["status"] == "Failed"
        run(*enter, "sh", "-c", 'cat /dev/zero > "$0/filler"', str(vault), check=False)
        assert "the target is full" in refused(server, "run", "db")
        backup(server, "restore", "db", "--name", "copy")
        assert read_file(server, "copy/data") == data

        run(*enter, "mount", "-o", "remount,size=10m", str(vault))
        backup(server, "run", "db")
        backup(server, "target", "prune", "vault")
        assert status_of(server, "db")["status"] == "OK"
    finally:
        run(*enter, "umount", str(vault))


@pytest.mark.release
def test_changed_key(server: Daemon, vault: Path, tmp_path: Path) -> None:
    (tmp_path / "new.key").write_text("another key")
    assert "does not open" in refused(server, "target", "set", "vault", "--key-file", str(tmp_path / "new.key"))
    backup(server, "run", "db")
    (key,) = vault.glob("keys/*")
    key.rename(tmp_path / "key")
    assert "the key does not open the repository" in refused(server, "run", "db")
    assert "the key does not open the repository" in refused(server, "target", "verify", "vault")
    (tmp_path / "key").rename(key)
    backup(server, "run", "db")


@pytest.mark.parametrize(
    ("files", "harm"),
    [
        ("data/*/*", "changed"),
        pytest.param("data/*/*", "deleted", marks=pytest.mark.release),
        pytest.param("data/*/*", "truncated", marks=pytest.mark.release),
        ("index/*", "changed"),
        pytest.param("index/*", "deleted", marks=pytest.mark.release),
        pytest.param("snapshots/*", "changed", marks=pytest.mark.release),
    ],
)
def test_verification_finds_damage(server: Daemon, vault: Path, files: str, harm: str) -> None:
    backup(server, "run", "db")
    current = push_random(server, "db/data")
    file = max(vault.glob(files), key=lambda path: path.stat().st_size)
    sound = file.read_bytes()
    file.unlink()
    if harm != "deleted":
        file.write_bytes(sound[:100] + (bytes(16) + sound[116:] if harm == "changed" else b""))
    if files.startswith("data"):  # The member has a cache of the other files.
        assert "damaged" in refused(server, "restore", "db", "--replace")
        assert read_file(server, "db/data") == current

    assert "the repository is damaged" in refused(server, "target", "verify", "vault")
    assert status_of(server, "db")["status"] in ("Suspect", "Failed")
    assert "Good" not in [one["status"] for one in backups_of(server, "db")]
    assert "Backup repository is damaged" in str(server.get("/internal/doctor"))
    assert scrape(server).value("lxd_node_backup_target_damaged", target="vault") == 1
    assert "Repair and verify" in refused(server, "target", "prune", "vault")

    file.write_bytes(sound)
    backup(server, "target", "verify", "vault")
    assert [one["status"] for one in backups_of(server, "db")] == ["Good"]
    assert scrape(server).value("lxd_node_backup_target_damaged", target="vault") == 0
    assert_nothing_is_left(server)


@pytest.mark.release
def test_damaged_snapshot_spares_the_other_backups(server: Daemon, vault: Path) -> None:
    server.post("/1.0/instances", {"name": "web", "source": {"type": "none"}})
    backup(server, "run", "web")
    (files,) = json.loads(restic(vault, "snapshots", "--json", "--tag=part=files"))
    backup(server, "run", "db")
    (vault / "snapshots" / files["id"]).write_bytes(bytes(300))
    shutil.rmtree(server.directory / "backup-cache")
    backup(server, "restore", "db", "--name", "copy")
    assert read_file(server, "copy/data") == read_file(server, "db/data")
    assert "damaged" in refused(server, "target", "prune", "vault")
    assert len(list(vault.glob("snapshots/*"))) == 4


@pytest.mark.release
def test_backup_that_vanishes_is_missing(server: Daemon, vault: Path) -> None:
    backup(server, "run", "db")
    (files,) = json.loads(restic(vault, "snapshots", "--json", "--tag=part=files"))
    restic(vault, "forget", files["id"])
    with closed_gate(server.directory, ["--stdin-filename=manifest.json"]):  # The scheduler may replace it at once.
        backup(server, "target", "verify", "vault")
        (lost,) = backups_of(server, "db")
        assert lost["status"] == "Missing"
        assert "has disappeared" in refused(server, "status")
        assert "has disappeared" in refused(server, "restore", "db", "--name", "copy", "--backup", lost["id"])
