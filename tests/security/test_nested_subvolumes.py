"""The author of an optimized backup controls which btrfs subvolumes the container has, and where."""

import json
import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.storage import archive
from lxdnode.drivers.storage.btrfs import nesting, subvolumes
from tests.harness.attacks.btrfs_streams import HEADERS, MKFILE, SYMLINK, backup, command, stream
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout
from tests.harness.daemons import ApiError, Daemon

pytestmark = pytest.mark.slow

NUMBER, SIZE = struct.pack("<Q", 9), 30 << 20


@pytest.fixture
def fast(server: Daemon) -> Iterator[Path]:
    """The path of a btrfs pool. Teardown deletes the container `thief` and checks for leaked subvolumes."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield (top := server.mounted / "storage-pools/fast")
    server.lxc("delete", "--force", "thief", check=False)
    left = len(nesting.subvolume_ids(top)) - len(list(top.glob("images/[0-9a-f]*")))
    server.delete("/1.0/storage-pools/fast")
    assert left == 0


def import_with_subvolumes(server: Daemon, whole: bytes, *paths: str, snapshot: str = "") -> None:
    """Import a container that has, at each path, a read-only subvolume with a file named `evil`."""
    header = {"subvolumes": [{"path": path, "snapshot": snapshot, "readonly": True} for path in paths]}
    names = {archive.stream_path(snapshot, path).removeprefix("backup/") for path in paths}
    files = [(name, stream(command(MKFILE, _15=b"evil", _3=NUMBER))) for name in names]
    files.append(("optimized_header.yaml", json.dumps(header).encode()))
    server.call("POST", "/1.0/containers", backup(whole, files), HEADERS)


@pytest.mark.usefixtures("fast")
def test_subvolume_path_traversal_is_rejected(server: Daemon, outside: Outside) -> None:
    up = "/" + "../" * 20 + str(outside.path)
    for path in (f"{up}/new", "/rootfs/..", "", "rootfs/a", "//a", "/a\0b", "/a" * 100_000):
        with pytest.raises(ApiError, match="Invalid subvolume path"):
            import_with_subvolumes(server, stream(), path)
    with pytest.raises(ApiError, match="Invalid subvolume path"):
        import_with_subvolumes(server, stream(), "/rootfs/a", snapshot="../other")
    with pytest.raises(ApiError, match="lists the same send stream twice"):
        import_with_subvolumes(server, stream(), *["/rootfs/a"] * 5000)
    assert outside.is_untouched()


def test_subvolume_cannot_escape_volume_through_symlink(server: Daemon, fast: Path, outside: Outside) -> None:
    server.lxc("storage", "volume", "create", "fast", "victim")
    victim = fast / "custom/default_victim"
    (victim / "empty").mkdir()
    inside = f"{server.directory}/storage-pools/fast/custom/default_victim"
    for target in (str(outside.path), inside, "../../../../custom/default_victim"):
        whole = stream(command(SYMLINK, _15=b"out", _3=NUMBER, _17=target.encode()))
        for path in ("/out", "/out/new", "/out/empty", "/" + "x" * 300):
            with pytest.raises(ApiError, match="Failed to insert a nested btrfs subvolume"):
                import_with_subvolumes(server, whole, path)
    assert outside.is_untouched()
    assert list(victim.rglob("*")) == [victim / "empty"] and not subvolumes.has_nested(victim)
    server.lxc("storage", "volume", "delete", "fast", "victim")


@pytest.mark.release
@pytest.mark.usefixtures("fast")
def test_non_utf8_subvolume_name_does_not_crash_daemon(server: Daemon, tmp_path: Path) -> None:
    """The name appears in the operation's error, which is sent to the client in an event."""
    header = json.dumps({"subvolumes": [{"path": "/no/where"}]}).encode()
    files = [("container_no-where.bin", stream()), ("optimized_header.yaml", header)]
    (tmp_path / "backup").write_bytes(backup(stream(name=b"no\xfftext"), files))
    assert b"/no?text: No such file" in server.lxc("import", f"{tmp_path}/backup", check=False).stderr
    assert server.get("/1.0/containers") == []


@pytest.mark.release
def test_reserved_paths_are_removed_even_if_they_are_subvolumes(server: Daemon, fast: Path) -> None:
    import_with_subvolumes(server, stream(), "/state/deep", "/state", "/backup.yaml", "/rootfs/a")
    assert list(nesting.find(fast / "containers/thief")) == [("/rootfs/a", True)]


@pytest.mark.release
def test_too_many_subvolumes_become_directories(server: Daemon, fast: Path) -> None:
    import_with_subvolumes(server, stream(), *(f"/rootfs/{number}" for number in range(nesting.MAX_NESTED + 1)))
    assert not subvolumes.has_nested(fast / "containers/thief")
    assert len(list(fast.glob("containers/thief/rootfs/*/evil"))) == nesting.MAX_NESTED + 1


@pytest.mark.release
@pytest.mark.parametrize("name", [b"no\xfftext", b"x" * 250, b"a/x/-y/b"], ids=["bytes", "long", "ambiguous"])
def test_subvolume_with_unexportable_name_keeps_its_files(
    server: Daemon, fingerprint: str, fast: Path, tmp_path: Path, name: bytes
) -> None:
    server.lxc("init", fingerprint, "thief", "--storage", "fast")
    volume = fast / "containers/thief"
    create_nested_subvolumes(volume)
    paths = [volume / "rootfs" / os.fsdecode(name), volume / "rootfs/a/x-/y/b"]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        subvolumes.create(path)
        (path / "file").touch()
    server.lxc("export", "thief", f"{tmp_path}/backup", "--optimized-storage")
    server.lxc("delete", "thief")
    server.lxc("import", f"{tmp_path}/backup")
    assert subvolume_layout(volume) == dict.fromkeys(NESTED, "directory")
    assert all((path / "file").exists() for path in paths)


@pytest.mark.release
@pytest.mark.parametrize("limited", ["in the backup", "later"])
def test_imported_subvolumes_count_toward_quota(
    server: Daemon, fingerprint: str, fast: Path, tmp_path: Path, limited: str
) -> None:
    limit = ("config", "device", "set", "thief", "root", "size", str(SIZE))
    server.lxc("init", fingerprint, "thief", "--storage", "fast")
    if limited == "in the backup":
        server.lxc(*limit)
    create_nested_subvolumes(fast / "containers/thief")
    server.lxc("snapshot", "thief", "s")
    server.lxc("export", "thief", f"{tmp_path}/backup", "--optimized-storage")
    server.lxc("delete", "thief")
    server.lxc("import", f"{tmp_path}/backup")
    guest = Guest(server, "thief")
    guest.power("start")
    if limited == "later":
        server.lxc(*limit)
    for _restored in range(2):
        assert subvolume_layout(fast / "containers/thief") == NESTED
        script = "for at in /a /a/x-y/b/c /root; do dd if=/dev/urandom of=$at/large bs=1M count=20; sync; done"
        assert "Disk quota exceeded" in guest.run(script)[1]
        assert sum(file.stat().st_size for file in fast.glob("containers/thief/**/large")) <= SIZE
        assert 20 << 20 < server.get(f"{guest.url}/state")["disk"]["root"]["usage"] <= SIZE
        server.lxc("restore", "thief", "s")
        server.lxc(*limit)
