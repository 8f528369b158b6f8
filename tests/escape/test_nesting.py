"""Whoever makes an optimized backup says which subvolumes lie in the container, and where."""

import json
import os
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.storage import archive
from lxdnode.drivers.storage.btrfs import nesting, subvolumes
from tests.escape.conftest import Guest, Outside
from tests.escape.test_streams import HEADERS, MKFILE, SYMLINK, backup, command, stream
from tests.harness.daemons import ApiError, Daemon
from tests.harness.nested import NESTED, nest, shape

pytestmark = pytest.mark.slow

NUMBER, SIZE = struct.pack("<Q", 9), 30 << 20


@pytest.fixture
def fast(server: Daemon) -> Iterator[Path]:
    """Where a pool on btrfs is. No subvolume is left there when the container `thief` has gone."""
    server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield (top := server.mounted / "storage-pools/fast")
    server.lxc("delete", "--force", "thief", check=False)
    left = len(nesting.numbers(top)) - len(list(top.glob("images/[0-9a-f]*")))
    server.delete("/1.0/storage-pools/fast")
    assert left == 0


def bring(server: Daemon, whole: bytes, *paths: str, snapshot: str = "") -> None:
    """Imports a container with a read-only subvolume at each path, in which a file `evil` lies."""
    header = {"subvolumes": [{"path": path, "snapshot": snapshot, "readonly": True} for path in paths]}
    names = {archive.stream_of(snapshot, path).removeprefix("backup/") for path in paths}
    files = [(name, stream(command(MKFILE, _15=b"evil", _3=NUMBER))) for name in names]
    files.append(("optimized_header.yaml", json.dumps(header).encode()))
    server.ask("POST", "/1.0/containers", backup(whole, files), HEADERS)


@pytest.mark.usefixtures("fast")
def test_a_path_in_the_header_leads_down_from_the_top(server: Daemon, outside: Outside) -> None:
    up = "/" + "../" * 20 + str(outside.path)
    for path in (f"{up}/new", "/rootfs/..", "", "rootfs/a", "//a", "/a\0b", "/a" * 100_000):
        with pytest.raises(ApiError, match="No subvolume can lie at"):
            bring(server, stream(), path)
    with pytest.raises(ApiError, match="No subvolume can lie at"):
        bring(server, stream(), "/rootfs/a", snapshot="../other")
    with pytest.raises(ApiError, match="names one of its streams twice"):
        bring(server, stream(), *["/rootfs/a"] * 5000)
    assert outside.is_untouched()


def test_a_link_takes_no_subvolume_out_of_its_volume(server: Daemon, fast: Path, outside: Outside) -> None:
    server.lxc("storage", "volume", "create", "fast", "victim")
    victim = fast / "custom/default_victim"
    (victim / "empty").mkdir()
    inside = f"{server.directory}/storage-pools/fast/custom/default_victim"
    for target in (str(outside.path), inside, "../../../../custom/default_victim"):
        whole = stream(command(SYMLINK, _15=b"out", _3=NUMBER, _17=target.encode()))
        for path in ("/out", "/out/new", "/out/empty", "/" + "x" * 300):
            with pytest.raises(ApiError, match="cannot be put into"):
                bring(server, whole, path)
    assert outside.is_untouched()
    assert list(victim.rglob("*")) == [victim / "empty"] and not subvolumes.has_others(victim)
    server.lxc("storage", "volume", "delete", "fast", "victim")


@pytest.mark.usefixtures("fast")
def test_a_name_that_is_no_text_does_not_end_the_daemon(server: Daemon, tmp_path: Path) -> None:
    """It is in the error of the operation, which the client hears of by an event."""
    header = json.dumps({"subvolumes": [{"path": "/no/where"}]}).encode()
    files = [("container_no-where.bin", stream()), ("optimized_header.yaml", header)]
    (tmp_path / "backup").write_bytes(backup(stream(name=b"no\xfftext"), files))
    assert b"/no?text: No such file" in server.lxc("import", f"{tmp_path}/backup", check=False).stderr
    assert server.get("/1.0/containers") == []


def test_what_the_daemon_removes_from_a_volume_goes_also_as_a_subvolume(server: Daemon, fast: Path) -> None:
    bring(server, stream(), "/state/deep", "/state", "/backup.yaml", "/rootfs/a")
    assert list(nesting.find(fast / "containers/thief")) == [("/rootfs/a", True)]


def test_a_crowd_of_subvolumes_becomes_directories(server: Daemon, fast: Path) -> None:
    bring(server, stream(), *(f"/rootfs/{number}" for number in range(nesting.MOST + 1)))
    assert not subvolumes.has_others(fast / "containers/thief")
    assert len(list(fast.glob("containers/thief/rootfs/*/evil"))) == nesting.MOST + 1


@pytest.mark.parametrize("name", [b"no\xfftext", b"x" * 250, b"a/x/-y/b"], ids=["bytes", "long", "ambiguous"])
def test_a_name_that_no_backup_can_have_loses_no_files(
    server: Daemon, fingerprint: str, fast: Path, tmp_path: Path, name: bytes
) -> None:
    server.lxc("init", fingerprint, "thief", "--storage", "fast")
    volume = fast / "containers/thief"
    nest(volume)
    paths = [volume / "rootfs" / os.fsdecode(name), volume / "rootfs/a/x-/y/b"]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        subvolumes.create(path)
        (path / "file").touch()
    server.lxc("export", "thief", f"{tmp_path}/backup", "--optimized-storage")
    server.lxc("delete", "thief")
    server.lxc("import", f"{tmp_path}/backup")
    assert shape(volume) == dict.fromkeys(NESTED, "directory")
    assert all((path / "file").exists() for path in paths)


@pytest.mark.parametrize("limited", ["in the backup", "later"])
def test_a_subvolume_of_a_backup_is_no_place_without_a_limit(
    server: Daemon, fingerprint: str, fast: Path, tmp_path: Path, limited: str
) -> None:
    limit = ("config", "device", "set", "thief", "root", "size", str(SIZE))
    server.lxc("init", fingerprint, "thief", "--storage", "fast")
    if limited == "in the backup":
        server.lxc(*limit)
    nest(fast / "containers/thief")
    server.lxc("snapshot", "thief", "s")
    server.lxc("export", "thief", f"{tmp_path}/backup", "--optimized-storage")
    server.lxc("delete", "thief")
    server.lxc("import", f"{tmp_path}/backup")
    guest = Guest(server, "thief")
    guest.power("start")
    if limited == "later":
        server.lxc(*limit)
    for _restored in range(2):
        assert shape(fast / "containers/thief") == NESTED
        script = "for at in /a /a/x-y/b/c /root; do dd if=/dev/urandom of=$at/large bs=1M count=20; sync; done"
        assert "Disk quota exceeded" in guest.run(script)[1]
        assert sum(file.stat().st_size for file in fast.glob("containers/thief/**/large")) <= SIZE
        assert 20 << 20 < server.get(f"{guest.url}/state")["disk"]["root"]["usage"] <= SIZE
        server.lxc("restore", "thief", "s")
        server.lxc(*limit)
