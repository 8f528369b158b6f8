"""Creating, exporting and importing container backups, including after a daemon crash."""

import io
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.harness.crash.paused_steps import kill_after_tar
from tests.harness.daemons import ApiError, Daemon, within

DESCRIPTION = "container: {name: x, profiles: [default]}"
HEADERS = {"Content-Type": "application/octet-stream"}


@pytest.fixture(scope="module")
def image_named_bb(server: Daemon, image: bytes) -> str:
    """Alias of the busybox image on the server."""
    done = server.call("POST", "/1.0/images", image)
    server.post("/1.0/images/aliases", {"name": "bb", "target": done["metadata"]["fingerprint"]})
    return "bb"


@pytest.fixture
def name(server: Daemon, image_named_bb: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """A stopped container whose `/root/mark` contains `now`, and `first` in its snapshot `before`."""
    created = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    body = {"name": created, "source": {"type": "image", "alias": image_named_bb}, "config": {"user.a": "1"}}
    server.post("/1.0/containers", body | {"description": "mine"})
    write(server, created, "first")
    server.post(f"/1.0/containers/{created}/snapshots", {"name": "before"})
    write(server, created, "now")
    yield created
    server.lxc("delete", "--force", created, check=False)


def write(server: Daemon, name: str, text: str) -> None:
    """Write `text` to the container's marker file."""
    server.call("POST", f"/1.0/containers/{name}/files?path=/root/mark", text.encode(), {"X-LXD-uid": "1000"})


def read_marker(server: Daemon, name: str) -> str:
    """Read the container's marker file."""
    return server.request("GET", f"/1.0/containers/{name}/files?path=/root/mark")[2].decode()


def export(server: Daemon, name: str, **fields: Any) -> bytes:
    """Create a backup, download it and delete it from the server."""
    server.post(f"/1.0/containers/{name}/backups", {"name": "b"} | fields)
    status, headers, content = server.request("GET", f"/1.0/containers/{name}/backups/b/export")
    assert (status, headers["content-length"]) == (200, str(len(content)))
    assert headers["content-type"] == "application/octet-stream"
    server.delete(f"/1.0/containers/{name}/backups/b")
    return content


def import_backup(server: Daemon, content: bytes) -> Any:
    """Import a backup."""
    return server.call("POST", "/1.0/containers", content, HEADERS)


def index_of(content: bytes) -> Any:
    """Return the member names and the parsed index of a backup tarball."""
    with tarfile.open(fileobj=io.BytesIO(content), mode="r:gz") as archive:
        index = archive.extractfile("backup/index.yaml")
        assert index is not None
        return archive.getnames(), yaml.safe_load(index)


@pytest.mark.extension("container_backup")
def test_import_restores_container_and_snapshots(server: Daemon, name: str) -> None:
    was = server.get(f"/1.0/containers/{name}")
    old_snapshot = server.get(f"/1.0/containers/{name}/snapshots/before")
    content = export(server, name)
    names, index = index_of(content)
    assert names[0] == "backup/index.yaml"
    assert {"backup/container/rootfs/root/mark", "backup/snapshots/before/rootfs/root/mark"} <= set(names)
    assert {"backup/container/backup.yaml", "backup/container/metadata.yaml"} <= set(names)
    assert {key: index[key] for key in ("name", "backend", "privileged", "pool", "snapshots")} == {
        "name": name,
        "backend": "dir",
        "privileged": False,
        "pool": "default",
        "snapshots": ["before"],
    }
    assert index["config"]["container"]["name"] == name  # Debian 13's LXD crashes without it.
    server.delete(f"/1.0/containers/{name}")
    done = import_backup(server, content)
    assert done["description"] == "Restoring backup"
    assert done["resources"]["containers"] == [f"/1.0/containers/{name}"]
    assert server.get(f"/1.0/containers/{name}") == was
    assert server.get(f"/1.0/containers/{name}/snapshots/before") == old_snapshot
    assert read_marker(server, name) == "now"
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    assert server.lxc("exec", "-T", name, "--", "stat", "-c", "%u", "/root/mark").stdout == b"1000\n"
    server.put(f"/1.0/containers/{name}/state", {"action": "stop", "force": True})
    server.put(f"/1.0/containers/{name}", {"restore": "before"})
    assert read_marker(server, name) == "first"


@pytest.mark.extension("backup_compression", "backup_compression_algorithm")
@pytest.mark.slow
def test_compression_comes_from_request_or_server_config(server: Daemon, name: str) -> None:
    assert export(server, name).startswith(b"\x1f\x8b")
    assert export(server, name, compression_algorithm="none").startswith(b"backup/")
    server.patch("/1.0", {"config": {"backups.compression_algorithm": "zstd -3"}})
    assert export(server, name, compression_algorithm="xz -1").startswith(b"\xfd7zXZ")
    content = export(server, name)
    server.patch("/1.0", {"config": {"backups.compression_algorithm": ""}})
    assert content.startswith(b"\x28\xb5\x2f\xfd")
    server.delete(f"/1.0/containers/{name}")
    import_backup(server, content)
    assert read_marker(server, name) == "now"
    with pytest.raises(ApiError, match='^Invalid compression algorithm "no-such"$'):
        export(server, name, compression_algorithm="no-such")


def test_import_does_not_replace_existing_container(server: Daemon, name: str) -> None:
    content = export(server, name)
    write(server, name, "since")
    with pytest.raises(ApiError, match='This "instances" entry already exists$'):
        import_backup(server, content)
    assert read_marker(server, name) == "since"
    assert not list((server.directory / "backups").iterdir())


def test_container_only_backup_has_no_snapshots(server: Daemon, name: str) -> None:
    content = export(server, name, container_only=True)
    names, index = index_of(content)
    assert not [one for one in names if one.startswith("backup/snapshots")] and "snapshots" not in index
    server.delete(f"/1.0/containers/{name}")
    import_backup(server, content)
    assert read_marker(server, name) == "now"
    assert server.get(f"/1.0/containers/{name}/snapshots") == []


def test_lxc_export_and_import(server: Daemon, name: str, tmp_path: Path) -> None:
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    server.lxc("export", name, f"{tmp_path}/backup.tar.gz")
    assert server.get(f"/1.0/containers/{name}")["status"] == "Running"
    assert server.get(f"/1.0/containers/{name}/backups") == []
    server.lxc("delete", "--force", name)
    server.lxc("import", f"{tmp_path}/backup.tar.gz")
    assert server.get(f"/1.0/containers/{name}")["status"] == "Stopped"
    assert read_marker(server, name) == "now"
    assert b"before" in server.lxc("info", name).stdout


@pytest.mark.extension("backup_override_name", "container_backup_override_pool")
@pytest.mark.slow
def test_import_overrides_name_and_pool(server: Daemon, name: str, tmp_path: Path) -> None:
    server.lxc("export", name, f"{tmp_path}/backup")
    write(server, name, "since")
    server.post("/1.0/storage-pools", {"name": "beside", "driver": "dir"})
    server.lxc("import", f"{tmp_path}/backup", "again", "--storage", "beside")
    assert (read_marker(server, "again"), read_marker(server, name)) == ("now", "since")
    created, old = server.get("/1.0/containers/again"), server.get(f"/1.0/containers/{name}")
    assert created["expanded_devices"]["root"] == old["expanded_devices"]["root"] | {"pool": "beside"}
    assert created["config"]["volatile.eth0.hwaddr"] != old["config"]["volatile.eth0.hwaddr"]
    server.lxc("restore", "again", "before")
    assert read_marker(server, "again") == "first"
    assert b"not found" in server.lxc("import", f"{tmp_path}/backup", "third", "--storage", "no", check=False).stderr
    server.delete("/1.0/containers/again")
    server.delete("/1.0/storage-pools/beside")


def test_list_rename_and_delete_backups(server: Daemon, name: str) -> None:
    here = f"/1.0/containers/{name}/backups"
    done = server.post(here, {"expiry": "2130-01-02T03:04:05Z"})
    assert done["description"] == "Backing up instance"
    assert done["resources"]["containers"] == [f"/1.0/containers/{name}"]
    assert done["resources"]["backups"] == ["/1.0/backups/backup0"]
    server.post(here, {"name": "backup4", "container_only": True})
    server.post(here, {"name": ""})
    assert server.get(here) == [f"{here}/backup0", f"{here}/backup4", f"{here}/backup5"]
    info = server.get(f"{here}?recursion=1")
    assert info[0] == server.get(f"{here}/backup0")
    assert {key: info[0][key] for key in info[0] if key != "creation_date"} == {
        "name": f"{name}/backup0",
        "expiry_date": "2130-01-02T03:04:05Z",
        "container_only": False,
        "optimized_storage": False,
    }
    assert info[1]["container_only"] and info[1]["expiry_date"] == "0001-01-01T00:00:00Z"
    server.post(f"{here}/backup0", {"name": "other"})
    assert server.request("GET", f"{here}/backup0/export")[0] == 404
    assert server.request("GET", f"{here}/other/export")[0] == 200
    for method, path, body, message in [
        ("POST", here, {"name": "a/b"}, "Backup names may not contain slashes"),
        ("POST", here, {"name": "other"}, f'Create backup: Backup "{name}/other" already exists'),
        ("POST", f"{here}/other", {"name": "a/b"}, "Backup names may not contain slashes"),
        ("POST", f"{here}/other", {"name": "backup4"}, f'Create backup: Backup "{name}/backup4" already exists'),
        ("GET", f"{here}/nobody", None, "Load backup from database: Instance backup not found"),
        ("DELETE", f"{here}/nobody", None, "Load backup from database: Instance backup not found"),
    ]:
        with pytest.raises(ApiError) as refusal:
            server.call(method, path, body)
        assert str(refusal.value) == message
    server.delete(f"{here}/other")
    server.post(f"/1.0/containers/{name}", {"name": f"{name}-new"})
    assert server.request("GET", f"/1.0/containers/{name}-new/backups/backup4/export")[0] == 200
    server.delete(f"/1.0/containers/{name}-new")
    assert not list((server.directory / "backups").iterdir())


def tarball(**texts: str) -> bytes:
    """Build a backup tarball of text files. In their names, `__` stands for a slash and `_` for a dot."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:xz") as archive:
        for name, text in texts.items():
            member = tarfile.TarInfo("backup/" + name.replace("__", "/").replace("_", "."))
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return out.getvalue()


@pytest.mark.parametrize(
    ("content", "code", "message"),
    [
        (b"no tarball", 400, "^Unsupported compression"),
        (tarball(other="x"), 400, r"^Backup is missing index\.yaml$"),
        (tarball(index_yaml="- a list"), 400, r"^Could not parse the backup's index\.yaml: "),
        (tarball(index_yaml="name: x"), 400, r"^Backup is missing backup\.yaml$"),
        (tarball(index_yaml="name: x\noptimized: true\nbackend: lvm"), 400, "Export .* without --optimized-storage$"),
        (
            tarball(index_yaml="name: x\npool: default", container__backup_yaml=DESCRIPTION),
            *(400, "container has no root file system"),
        ),
        (
            tarball(index_yaml="name: ../x\npool: default", container__backup_yaml=DESCRIPTION),
            *(400, '^The character "/" is reserved'),
        ),
        (
            tarball(
                index_yaml="name: x\npool: default\nsnapshots: [..]",
                container__backup_yaml=DESCRIPTION + "\nsnapshots: [{name: ..}]",
            ),
            *(400, r"^Invalid snapshot name: '\.\.'$"),
        ),
    ],
    ids=["no tarball", "no index", "bad index", "no description", "optimized", "no files", "name", "snapshot"],
)
def test_invalid_backup_is_rejected_without_leftovers(server: Daemon, content: bytes, code: int, message: str) -> None:
    with pytest.raises(ApiError, match=message) as refusal:
        import_backup(server, content)
    assert refusal.value.code == code
    assert server.request("GET", "/1.0/containers/x")[0] == 404
    directory = server.directory / "backups"
    assert not directory.exists() or not list(directory.iterdir())


def test_import_does_not_follow_symlink_in_tarball(server: Daemon, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for path, text in (("index.yaml", "name: evil\npool: default"), ("container/backup.yaml", DESCRIPTION)):
            member = tarfile.TarInfo(f"backup/{path}")
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
        link = tarfile.TarInfo("backup/container/rootfs")
        link.type, link.linkname = tarfile.SYMTYPE, str(outside)
        archive.addfile(link)
        archive.addfile(tarfile.TarInfo("backup/container/rootfs/file"))
    with pytest.raises(ApiError):
        import_backup(server, out.getvalue())
    assert not list(outside.iterdir())
    assert server.request("GET", "/1.0/containers/evil")[0] == 404


def test_import_falls_back_to_default_profile_pool(server: Daemon, name: str) -> None:
    server.post("/1.0/storage-pools", {"name": "elsewhere", "driver": "dir"})
    server.lxc("move", name, f"{name}-2", "--storage", "elsewhere")
    content = export(server, f"{name}-2")
    server.delete(f"/1.0/containers/{name}-2")
    server.delete("/1.0/storage-pools/elsewhere")
    import_backup(server, content)
    for one in ("", "/snapshots/before"):
        assert server.get(f"/1.0/containers/{name}-2{one}")["expanded_devices"]["root"]["pool"] == "default"
    assert read_marker(server, f"{name}-2") == "now"
    server.delete(f"/1.0/containers/{name}-2")


# Daemon crashes during a backup or an import.


@pytest.mark.slow
def test_interrupted_backup_is_deleted_at_restart(server: Daemon, name: str) -> None:
    server.put(f"/1.0/containers/{name}/state", {"action": "start"})
    kill_after_tar(server, lambda: server.request("POST", f"/1.0/containers/{name}/backups", {"name": "cut"}))
    directory = server.directory / "backups"
    within(5, "the backup file is deleted", lambda: not list(directory.iterdir()))
    within(5, "the backup record is deleted", lambda: server.get(f"/1.0/containers/{name}/backups") == [])
    assert server.get(f"/1.0/containers/{name}/state")["status"] == "Running"
    server.put(f"/1.0/containers/{name}/state", {"action": "stop", "force": True})


@pytest.mark.slow
def test_interrupted_import_is_rolled_back_at_restart(server: Daemon, name: str) -> None:
    content = export(server, name)
    server.delete(f"/1.0/containers/{name}")
    volumes = [server.directory / f"storage-pools/default/{kind}/{name}" for kind in ("containers", "snapshots")]
    kill_after_tar(server, lambda: server.request("POST", "/1.0/containers", content, HEADERS))
    within(5, "the container is deleted", lambda: server.request("GET", f"/1.0/containers/{name}")[0] == 404)
    assert not any(volume.exists() for volume in volumes)
    import_backup(server, content)
    assert server.get(f"/1.0/containers/{name}/snapshots") == [f"/1.0/containers/{name}/snapshots/before"]


def test_optimized_zfs_import_requires_trust_and_zfs_pool(server: Daemon) -> None:
    index = "name: x\npool: default\noptimized: true\nbackend: zfs"
    content = tarball(index_yaml=index, container__backup_yaml=DESCRIPTION)
    for query, message in (("", "ZFS send streams .* If you trust"), ("?trusted=true", '"default" is not a ZFS pool')):
        with pytest.raises(ApiError, match=message):
            server.call("POST", f"/1.0/containers{query}", content, {"Content-Type": "application/octet-stream"})
    assert "/1.0/containers/x" not in server.get("/1.0/containers")


@pytest.mark.release
def test_snapshots_too_large_for_one_transaction_are_imported_and_copied(server: Daemon, tmp_path: Path) -> None:
    """Each snapshot repeats the container's cloud-init data."""
    data = "#" * 150_000
    server.post("/1.0/instances", {"name": "wide", "source": {"type": "none"}, "config": {"user.user-data": data}})
    for _ in range(5):
        server.post("/1.0/instances/wide/snapshots", {})
    server.lxc("export", "wide", f"{tmp_path}/export")
    server.lxc("copy", "wide", "wide-copy")
    server.lxc("delete", "wide")
    server.lxc("import", f"{tmp_path}/export")
    for created in ("wide", "wide-copy"):
        snapshots = server.get(f"/1.0/instances/{created}/snapshots?recursion=1")
        assert [snapshot["config"]["user.user-data"] for snapshot in snapshots] == [data] * 5
        server.lxc("delete", created)
