"""Backups between LXD 5.0.2 and lxd-node in both directions, using the real `lxc` client."""

import os
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon, within
from tests.harness.lxd import Lxd, importable_path
from tests.harness.requirements import require_zfs

pytestmark = pytest.mark.slow

CONFIGS = {"shared": {"user.note": "a: b"}, "privileged": {"security.privileged": "true"}}
_LARGE = 16 << 20
EXPORT_ARGS = {"shared": ["--compression", "zstd"], "privileged": []}
"""Extra arguments for `lxc export`."""


@pytest.mark.parametrize("kind", CONFIGS)
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")], ids=["from LXD", "to LXD"])
@pytest.mark.ci_cases("from LXD-shared", "to LXD-privileged")
def test_backup_is_imported_by_the_other_server(
    peers: dict[str, Daemon], tmp_path: Path, kind: str, source: str, target: str
) -> None:
    name, one, other = f"{kind}-of-{source}", peers[source], peers[target]
    config = [word for key, value in CONFIGS[kind].items() for word in ("-c", f"{key}={value}")]
    one.lxc("init", "bb", name, *config)
    for moment in ("first", "second"):
        (tmp_path / "mark").write_text(moment)
        one.lxc("file", "push", "--uid", "1000", "--gid", "5", f"{tmp_path}/mark", f"{name}/root/mark")
        if moment == "first":
            one.lxc("snapshot", name, "before")
    one.lxc("export", name, f"{tmp_path}/backup", *EXPORT_ARGS[kind])
    if "security.privileged" in CONFIGS[kind] and target == "lxd-node":
        assert b"backups.trusted" in other.lxc("import", f"{tmp_path}/backup", check=False).stderr
        other.lxc("config", "set", "backups.trusted", "true")
    other.lxc("import", importable_path(other, tmp_path / "backup"))
    assert CONFIGS[kind].items() <= other.get(_url(other, name))["config"].items()
    assert _mark(other, name) == (b"second", "1000", "5")
    other.lxc("restore", name, "before")
    assert _mark(other, name) == (b"first", "1000", "5")
    one.lxc("delete", name)
    other.lxc("export", name, f"{tmp_path}/back")
    other.lxc("delete", name)
    if source == "lxd":  # LXD uses a timestamp in the year 1 for containers that were never used.
        one.lxc("import", importable_path(one, tmp_path / "back"))
        one.lxc("delete", name)


def _create_marked_snapshots(server: Daemon, name: str, mark: Path) -> None:
    """Write 0 and 1 to the marker file for the snapshots `s0` and `s1`, and then write 2."""
    for moment in range(3):
        mark.write_text(str(moment))
        server.lxc("file", "push", "--uid", "1000", "--gid", "5", str(mark), f"{name}/root/mark")
        if moment < 2:
            server.lxc("snapshot", name, f"s{moment}")


@pytest.fixture(scope="module")
def optimized(peers: dict[str, Daemon], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """An optimized btrfs backup from LXD of the container `streams`.

    The marker file reads 0 and 1 in its two snapshots and 2 in the container. All three share 16 MiB of data.
    """
    lxd, directory = peers["lxd"], tmp_path_factory.mktemp("streams")
    lxd.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    lxd.lxc("init", "bb", "streams", "--storage", "fast")
    (directory / "large").write_bytes(os.urandom(_LARGE))
    lxd.lxc("file", "push", f"{directory}/large", "streams/root/large")
    _create_marked_snapshots(lxd, "streams", directory / "mark")
    lxd.lxc("export", "streams", f"{directory}/backup", "--optimized-storage")
    yield directory / "backup"
    lxd.lxc("delete", "streams")
    lxd.lxc("storage", "delete", "fast")


@pytest.mark.release
@pytest.mark.parametrize("driver", ["btrfs", "dir"])
def test_optimized_backup_from_lxd_is_imported(peers: dict[str, Daemon], optimized: Path, driver: str) -> None:
    server = peers["lxd-node"]
    server.post("/1.0/storage-pools", {"name": "fast", "driver": driver})
    try:
        before = server.get("/1.0/storage-pools/fast/resources")["space"]["used"]
        server.lxc("import", str(optimized))
        assert server.get("/1.0/containers/streams")["expanded_devices"]["root"]["pool"] == "fast"
        if driver == "btrfs":  # The snapshots share their common data.
            assert server.get("/1.0/storage-pools/fast/resources")["space"]["used"] - before < 2 * _LARGE
        assert _mark(server, "streams") == (b"2", "1000", "5")
        server.lxc("start", "streams")
        assert server.lxc("exec", "streams", "--", "cat", "/root/mark").stdout == b"2"
        for moment in (0, 1):
            server.lxc("restore", "streams", f"s{moment}")
            assert _mark(server, "streams") == (str(moment).encode(), "1000", "5")
        assert _leftovers(server) == []
    finally:
        server.lxc("delete", "--force", "streams", check=False)
        server.delete("/1.0/storage-pools/fast")


@pytest.fixture
def quick(peers: dict[str, Daemon]) -> Iterator[str]:
    """A btrfs pool on both servers. Teardown also deletes the container, so that a retry starts clean."""
    for server in peers.values():
        server.lxc("storage", "create", "quick", "btrfs", "size=1GiB")
    yield "quick"
    for server in peers.values():
        server.lxc("delete", "--force", "sent", check=False)
        server.lxc("storage", "delete", "quick")


@pytest.mark.release
@pytest.mark.parametrize("reader", ["lxd", "lxd-node"])
def test_optimized_backup_is_imported_by_both_servers(
    peers: dict[str, Daemon], quick: str, tmp_path: Path, reader: str
) -> None:
    writer, other = peers["lxd-node"], peers[reader]
    writer.lxc("launch", "bb", "sent", "--storage", quick)
    _create_marked_snapshots(writer, "sent", tmp_path / "mark")
    writer.lxc("export", "sent", f"{tmp_path}/backup", "--optimized-storage")
    writer.lxc("delete", "--force", "sent")
    with tarfile.open(tmp_path / "backup") as tarball:
        streams = [name for name in tarball.getnames() if name.endswith(".bin")]
        assert streams == ["backup/snapshots/s0.bin", "backup/snapshots/s1.bin", "backup/container.bin"]

    other.lxc("import", importable_path(other, tmp_path / "backup"))
    assert _mark(other, "sent") == (b"2", "1000", "5")
    for moment in (0, 1):
        other.lxc("restore", "sent", f"s{moment}")
        assert _mark(other, "sent") == (str(moment).encode(), "1000", "5")


@pytest.fixture
def tank(peers: dict[str, Daemon]) -> Iterator[str]:
    """Like `quick`, but on ZFS."""
    require_zfs()
    for name, server in peers.items():
        server.lxc("storage", "create", "tank", "zfs", "size=1GiB", f"zfs.pool_name=lxdn-{name}")
    yield "tank"
    for server in peers.values():
        server.lxc("delete", "--force", "sent", check=False)
        server.lxc("storage", "delete", "tank")


@pytest.mark.release
@pytest.mark.lab
def test_optimized_zfs_backup_round_trips_with_lxd(peers: dict[str, Daemon], tank: str, tmp_path: Path) -> None:
    lxd, server = peers["lxd"], peers["lxd-node"]
    lxd.lxc("init", "bb", "sent", "--storage", tank)
    _create_marked_snapshots(lxd, "sent", tmp_path / "mark")
    lxd.lxc("export", "sent", f"{tmp_path}/theirs", "--optimized-storage")
    lxd.lxc("delete", "sent")
    server.lxc("config", "set", "backups.trusted", "true")
    server.lxc("import", f"{tmp_path}/theirs")
    server.lxc("start", "sent")
    server.lxc("export", "sent", f"{tmp_path}/ours", "--optimized-storage")
    server.lxc("stop", "--force", "sent")
    with tarfile.open(tmp_path / "ours") as tarball:
        assert tarball.getmember("backup/container.bin").size < tarball.getmember("backup/snapshots/s0.bin").size / 2
    lxd.lxc("import", importable_path(lxd, tmp_path / "ours"))
    for one in (server, lxd):
        assert _mark(one, "sent") == (b"2", "1000", "5")
        for moment in (1, 0):
            one.lxc("restore", "sent", f"s{moment}")
            assert _mark(one, "sent") == (str(moment).encode(), "1000", "5")
            one.lxc("delete", f"sent/s{moment}")


@pytest.mark.release
@pytest.mark.lab
def test_zfs_streams_are_sent_to_lxd_and_accepted_only_if_trusted(
    peers: dict[str, Daemon], tank: str, tmp_path: Path
) -> None:
    def receptions(name: str) -> int:
        return subprocess.check_output(["zpool", "history", "-i", f"lxdn-{name}"]).count(b"finish receiving")

    lxd = peers["lxd"]
    server = peers["lxd-node"]
    for name, peer in peers.items():
        lxd.lxc("remote", "add", name, f"unix://{peer.socket}", check=False)
    server.lxc("init", "bb", "sent", "--storage", tank)
    _create_marked_snapshots(server, "sent", tmp_path / "mark")
    lxd.lxc("copy", "lxd-node:sent", "lxd:sent", "--storage", tank, "--mode", "relay")
    assert receptions("lxd") == 3
    for trusted, streams in (("false", 0), ("true", 3)):
        server.lxc("delete", "sent")
        server.lxc("config", "set", "backups.trusted", trusted)
        lxd.lxc("copy", "lxd:sent", "lxd-node:sent", "--storage", tank, "--mode", "relay")
        assert receptions("lxd-node") == streams
    server.lxc("config", "unset", "backups.trusted")
    assert _mark(server, "sent") == (b"2", "1000", "5")
    for moment in (1, 0):
        server.lxc("restore", "sent", f"s{moment}")
        assert _mark(server, "sent") == (str(moment).encode(), "1000", "5")
        server.lxc("delete", f"sent/s{moment}")


@pytest.mark.release
@pytest.mark.parametrize("driver", ["btrfs", "dir"])
def test_crash_during_optimized_import_leaves_nothing_behind(
    peers: dict[str, Daemon], optimized: Path, driver: str
) -> None:
    server = peers["lxd-node"]
    server.post("/1.0/storage-pools", {"name": "fast", "driver": driver})
    headers = {"Content-Type": "application/octet-stream"}
    assert server.request("POST", "/1.0/containers", optimized.read_bytes(), headers)[0] == 202
    within(10, "the import is receiving streams", lambda: _leftovers(server))
    server.kill()
    server.start().wait_ready()
    assert _leftovers(server) == [] and server.get("/1.0/containers") == []
    server.lxc("import", str(optimized))
    server.lxc("delete", "streams")
    server.delete("/1.0/storage-pools/fast")


def _leftovers(server: Daemon) -> list[Path]:
    """Return the temporary files of an import that is in progress or was interrupted."""
    assert server.process is not None
    state = Path(f"/proc/{server.process.pid}/root{server.directory}")
    return [*state.glob("streams/*"), *state.glob("storage-pools/fast/images/.*")]


def _mark(daemon: Daemon, name: str) -> tuple[bytes, str, str]:
    """Return the content, UID and GID of the marker file as the container sees them."""
    status, headers, body = daemon.request("GET", f"{_url(daemon, name)}/files?path=/root/mark")
    assert status == 200, body
    return body, headers["x-lxd-uid"], headers["x-lxd-gid"]


def _url(daemon: Daemon, name: str) -> str:
    return f"/1.0/{'instances' if isinstance(daemon, Lxd) else 'containers'}/{name}"
