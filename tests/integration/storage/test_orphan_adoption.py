"""Adopting or deleting the volumes that are orphaned by restoring a database backup."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, short_name
from tests.harness.servers import BRIDGE, POOL, PROFILE

pytestmark = pytest.mark.slow


@pytest.fixture
def alone(directory: Path, tmp_path: Path, image: bytes) -> Iterator[Daemon]:
    """A server with an image and a database backup taken before any container existed."""
    created = Cluster(directory / short_name(tmp_path), 1, f"lxda{os.getpid() % 1000}", "10.99.0")
    try:
        member = created.start()[1]
        member.post("/1.0/storage-pools", POOL)
        member.post("/1.0/networks", BRIDGE)
        member.put("/1.0/profiles/default", PROFILE)
        member.call("POST", "/1.0/images", image)
        member.command("cluster", "backup", str(tmp_path / "documents"))
        yield member
    finally:
        created.stop()


def make(member: Daemon, name: str, **config: str) -> None:
    """Create and start a container."""
    [url] = member.get("/1.0/images")
    source = {"type": "image", "fingerprint": url.rsplit("/", 1)[1]}
    member.post("/1.0/containers", {"name": name, "config": config, "source": source})
    member.put(f"/1.0/containers/{name}/state", {"action": "start"})


def out(member: Daemon, *argv: str) -> str:
    return member.command(*argv).stdout.decode()


def test_adopt_recovers_objects_created_after_backup(alone: Daemon, tmp_path: Path) -> None:
    make(alone, "new", **{"limits.memory": "100MB", "user.who": "me"})
    alone.lxc("exec", "new", "--", "sh", "-c", "echo first > /root/data")
    alone.post("/1.0/containers/new/snapshots", {"name": "old"})
    alone.lxc("exec", "new", "--", "sh", "-c", "echo second > /root/data")
    alone.post("/1.0/storage-pools/default/volumes/custom", {"name": "vol", "config": {"user.what": "data"}})
    alone.lxc("storage", "volume", "snapshot", "default", "vol", "older")
    before = alone.get("/1.0/containers/new")
    alone.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    assert alone.get("/1.0/containers") == []

    listed = out(alone, "adopt", "--dry-run")
    for name in ("default/containers/new", "default/snapshots/new/old", "default/custom/default_vol"):
        assert name in listed
    assert listed.count("as in raft.before-epoch-2") == 4 and alone.get("/1.0/containers") == []
    assert "4 done" in out(alone, "adopt", "--yes")
    alone.lxc("storage", "volume", "restore", "default", "vol", "older")
    assert alone.get("/internal/cluster/status")["unknown"] == []

    after = alone.get("/1.0/containers/new")
    same = ("config", "devices", "profiles", "created_at", "status")
    assert {key: after[key] for key in same} == {key: before[key] for key in same}
    assert alone.lxc("exec", "new", "--", "cat", "/root/data").stdout == b"second\n"
    alone.lxc("restore", "new", "old")
    assert alone.lxc("exec", "new", "--", "cat", "/root/data").stdout == b"first\n"
    volume = alone.get("/1.0/storage-pools/default/volumes/custom/vol")
    assert volume["config"] == {"user.what": "data"}
    alone.lxc("delete", "--force", "new")


@pytest.mark.release
def test_adopt_reports_name_conflict_with_existing_container(alone: Daemon, tmp_path: Path) -> None:
    make(alone, "twice")
    alone.lxc("stop", "--force", "twice")
    alone.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    alone.lxc("storage", "create", "other", "dir")
    alone.lxc("init", alone.get("/1.0/images")[0].rpartition("/")[2], "twice", "--storage", "other")
    listed = out(alone, "adopt", "--dry-run")
    assert "an instance twice already exists on member" in listed and "lxd-node rename twice NEW" in listed
    alone.lxc("rename", "twice", "newer")
    assert "1 done" in out(alone, "adopt", "--yes")
    alone.lxc("start", "twice")


@pytest.mark.release
def test_adopt_guesses_config_without_old_database_record(alone: Daemon, tmp_path: Path) -> None:
    """This is the case of a container directory that was copied from another server without its backup.yaml."""
    make(alone, "own")
    alone.lxc("exec", "own", "--", "sh", "-c", "echo precious > /root/data")
    alone.lxc("stop", "--force", "own")
    pool = alone.directory / "storage-pools/default/containers"
    subprocess.run(["cp", "-a", str(pool / "own"), str(pool / "moved")], check=True)
    (pool / "moved/backup.yaml").unlink(missing_ok=True)
    (pool / "nothing").mkdir()

    listed = out(alone, "adopt", "--dry-run")
    assert "inferred" in listed and "The container has no root file system" in listed
    out(alone, "adopt", "--yes", "moved")
    info = alone.get("/1.0/containers/moved")
    assert info["profiles"] == ["default"] and info["config"]["image.os"]
    alone.lxc("start", "moved")
    assert alone.lxc("exec", "moved", "--", "cat", "/root/data").stdout == b"precious\n"


def test_custom_volume_is_adopted_only_under_the_name_that_it_has_in_the_pool(alone: Daemon) -> None:
    """A record for any other name would point to other data, which a deletion of the volume would then destroy."""
    custom = alone.directory / "storage-pools/default/custom"
    for name in ("plain", "lost_data", "default_with_underscore"):
        (custom / name).mkdir(parents=True)
        (custom / name / "file").write_text(name)
    done = alone.command("adopt", "--yes", check=False)
    output = (done.stdout + done.stderr).decode()
    assert "Rename the volume in the pool to default_plain" in output
    assert "lxc project create lost" in output
    volumes = "/1.0/storage-pools/default/volumes/custom"
    assert alone.get(volumes) == [f"{volumes}/with_underscore"]

    alone.post(volumes, {"name": "plain"})
    alone.delete(f"{volumes}/plain")
    assert "default/custom/plain" in out(alone, "adopt", "--dry-run")
    (custom / "plain").rename(custom / "default_renamed")
    out(alone, "adopt", "--yes", "default/custom/default_renamed")
    assert alone.get(f"{volumes}/renamed")
    assert (custom / "default_renamed/file").read_text() == "plain"


def test_forget_deletes_only_named_stopped_orphans(alone: Daemon, tmp_path: Path) -> None:
    make(alone, "new")
    alone.post("/1.0/containers/new/snapshots", {"name": "old"})
    make(alone, "other")
    alone.lxc("stop", "--force", "other")
    alone.command("cluster", "restore", "--yes", str(tmp_path / "documents"))
    pool = alone.directory / "storage-pools/default"

    assert alone.command("forget", "--yes", check=False).returncode == 1
    assert "default/containers/other" in out(alone, "forget", "--dry-run", "other")
    assert (pool / "containers/other").exists()
    out(alone, "forget", "--yes", "other")
    assert not (pool / "containers/other").exists() and not (alone.directory / "containers/other").is_symlink()
    refused = alone.command("forget", "--yes", "new", check=False)
    assert refused.returncode == 1 and "instance is running" in refused.stderr.decode()
    assert (pool / "containers/new/rootfs").exists()
    assert alone.command("forget", "--yes", "none", check=False).returncode == 1


@pytest.mark.release
def test_adopt_prefers_latest_old_database_despite_lower_epoch(alone: Daemon, tmp_path: Path) -> None:
    """Epoch numbers restart when the database is lost, so they do not order the old databases."""

    def restore() -> None:
        alone.command("cluster", "restore", "--yes", str(tmp_path / "documents"))

    image = alone.get("/1.0/images")[0].rpartition("/")[2]
    restore()
    restore()
    alone.lxc("init", image, "twice", "--config", "security.privileged=true")
    restore()
    out(alone, "forget", "--yes", "twice")
    alone.terminate()
    shutil.rmtree(alone.directory / "raft")
    alone.start().wait_ready()
    restore()
    alone.lxc("init", image, "twice")
    restore()
    assert "1 done" in out(alone, "adopt", "--yes")
    assert "security.privileged" not in alone.get("/1.0/containers/twice")["config"]
