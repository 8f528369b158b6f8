"""Export and import of custom volumes, and recovery from a pool alone."""

import os
import shutil
import tarfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from lxdnode.node.offsite_backups.jobs import CACHE
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.refresh import read, snapshots, write

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"


def files(server: Daemon, name: str, pool: str = "default") -> Path:
    """Return the directory of a custom volume."""
    return server.mounted / f"storage-pools/{pool}/custom/default_{name}"


def volume(server: Daemon, *arguments: str) -> str:
    """Run `lxc storage volume`, and return its output."""
    return server.lxc("storage", "volume", *arguments).stdout.decode().strip()


@pytest.mark.extension("custom_volume_backup")
@pytest.mark.parametrize(("kind", "file"), [("filesystem", "note"), ("block", "root.img")])
def test_volume_is_exported_and_imported(cluster: Cluster, tmp_path: Path, kind: str, file: str) -> None:
    client, owner, other = cluster.members
    before, after, backup = os.urandom(8192), os.urandom(8192), str(tmp_path / "backup")
    size = ["size=8KiB"] if kind == "block" else []
    volume(owner, "create", "default", kind, "user.note=x", "--type", kind, *size)
    (files(owner, kind) / file).write_bytes(before)
    volume(client, "snapshot", "default", kind, "s")
    (files(owner, kind) / file).write_bytes(after)
    volume(client, "export", "default", kind, backup)
    assert client.get(f"{VOLUMES}/{kind}/backups") == []
    assert owner.lxc("storage", "volume", "import", "default", backup, check=False).returncode, "the name is in use"
    client.call(
        "POST",
        f"{VOLUMES}?target={other.name}",
        Path(backup).read_bytes(),
        {"Content-Type": "application/octet-stream", "X-LXD-name": "new"},
    )
    assert (files(other, "new") / file).read_bytes() == after
    assert volume(client, "get", "default", "new", "user.note") == "x"
    volume(client, "restore", "default", "new", "s")
    assert (files(other, "new") / file).read_bytes() == before
    volume(client, "delete", "default", "new")


@pytest.mark.release
def test_export_chooses_among_volumes_of_the_same_name(cluster: Cluster, tmp_path: Path) -> None:
    client, first, second = cluster.members
    for member in (first, second):
        volume(client, "create", "default", "twin", f"user.owner={member.name}", "--target", member.name)
    volume(client, "export", "default", "twin", str(tmp_path / "backup"), "--target", second.name)
    with tarfile.open(tmp_path / "backup") as backup:
        index = backup.extractfile("backup/index.yaml")
        assert index and f"user.owner: {second.name}" in index.read().decode()


@pytest.mark.release
def test_backups_are_renamed_and_deleted_with_their_volume(cluster: Cluster) -> None:
    client, owner, backups = cluster[1], cluster[2], f"{VOLUMES}/kept/backups"
    volume(owner, "create", "default", "kept")
    client.post(backups, {"volume_only": True})
    client.post(f"{backups}/backup0", {"name": "renamed"})
    assert client.get(backups) == [f"{backups}/renamed"] and client.get(f"{backups}/renamed")["volume_only"]
    with pytest.raises(ApiError, match="already exists"):
        client.post(backups, {"name": "renamed"})
    assert len(list((owner.directory / "backups").iterdir())) == 1
    volume(client, "delete", "default", "kept")
    assert list((owner.directory / "backups").iterdir()) == []


@pytest.mark.release
def test_backup_is_deleted_when_it_expires(cluster: Cluster) -> None:
    client, backups = cluster[1], f"{VOLUMES}/brief/backups"
    volume(cluster[2], "create", "default", "brief")
    for name, seconds in (("later", 86400), ("soon", 1)):
        client.post(backups, {"name": name, "expires_at": (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()})
    within(30, "one backup has expired", lambda: client.get(backups) == [f"{backups}/later"])
    volume(client, "delete", "default", "brief")


@pytest.mark.release
def test_project_restricts_export_and_import(cluster: Cluster, tmp_path: Path) -> None:
    client, backup = cluster[1], str(tmp_path / "backup")
    client.lxc("project", "create", "small")
    volume(client, "create", "default", "data", "size=2MiB", "--type=block", "--project=small")
    volume(client, "export", "default", "data", backup, "--project=small")
    client.lxc("project", "set", "small", "restricted=true", "limits.disk=3MiB")
    with pytest.raises(AssertionError, match="backup"):
        volume(client, "export", "default", "data", backup + "2", "--project=small")
    with pytest.raises(AssertionError, match=r"limits\.disk"):
        volume(client, "import", "default", backup, "second", "--project=small")


@pytest.mark.extension("compression_squashfs")
def test_images_and_backups_are_compressed_as_squashfs(cluster: Cluster, tmp_path: Path) -> None:
    server = cluster[1]
    server.post(f"/1.0/instances?target={server.name}", {"name": "packed", "source": {"type": "none"}})
    server.call("POST", "/1.0/instances/packed/files?path=/root", b"", {"X-LXD-type": "directory"})
    write(server, "packed", "note", b"kept")
    server.lxc("publish", "packed", "--alias", "packed", "--compression", "squashfs")
    server.lxc("image", "export", "packed", str(tmp_path / "image"))
    server.lxc("export", "packed", str(tmp_path / "backup.squashfs"), "--compression", "squashfs")
    assert [path.read_bytes()[:4] for path in tmp_path.iterdir()] == [b"hsqs", b"hsqs"]
    server.lxc("image", "delete", "packed")
    server.lxc("image", "import", str(tmp_path / "image.squashfs"), "--alias", "packed")
    server.lxc("init", "packed", "from-image")
    server.lxc("import", str(tmp_path / "backup.squashfs"), "from-backup")
    assert read(server, "from-image", "note") == read(server, "from-backup", "note") == b"kept"


def test_pool_alone_is_enough_for_recovery(
    cluster: Cluster, cluster_fingerprint: str, server: Daemon, tmp_path: Path
) -> None:
    lost, pool = cluster[2], cluster[2].mounted / "storage-pools/default"
    lost.lxc("init", cluster_fingerprint, "web", "--target", lost.name, "--config", "user.note=first")
    lost.lxc("snapshot", "web", "first")
    lost.lxc("config", "set", "web", "user.note=later")
    volume(lost, "create", "default", "described", "user.note=volume")
    volume(lost, "snapshot", "default", "described", "daily")
    within(
        30,
        "backup.yaml",
        lambda: any("user.note: later" in path.read_text() for path in pool.glob("*/web/backup.yaml")),
    )
    within(
        30, "the descriptions", lambda: any("daily" in path.read_text() for path in pool.glob("custom-metadata/[!.]*"))
    )
    shutil.copytree(pool, tmp_path / "pool", symlinks=True)
    with pytest.raises(AssertionError, match=r"set source\.recover=true"):
        server.lxc("storage", "create", "old", "dir", f"source={tmp_path}/pool")
    server.lxc("storage", "create", "old", "dir", f"source={tmp_path}/pool", "source.recover=true")
    server.command("adopt", "--yes")
    assert snapshots(server, "web") == ["first"]
    notes = [server.get(f"/1.0/instances/{name}")["config"]["user.note"] for name in ("web/snapshots/first", "web")]
    assert notes == ["first", "later"]
    assert volume(server, "get", "old", "described/daily", "user.note") == "volume"


@pytest.mark.release
def test_failing_background_task_is_reported_until_it_works(server: Daemon) -> None:
    def failures() -> list[str]:
        warnings = server.get("/1.0/warnings?recursion=1")
        return [
            one["last_message"] for one in warnings if (one["type"], one["status"]) == ("Background task failed", "new")
        ]

    unreadable = server.directory / CACHE
    server.kill()
    unreadable.touch()
    server.start().wait_ready()
    assert 'Task "offsite-cleanup" failed' in within(20, "the failure is reported", failures)[0]
    assert b'lxd_node_task_up{task="offsite-cleanup"} 0' in server.request("GET", "/1.0/metrics")[2]
    unreadable.unlink()
    within(40, "the task has recovered", lambda: not failures())
