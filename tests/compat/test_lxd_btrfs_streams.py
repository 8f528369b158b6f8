"""Containers move between btrfs pools of LXD 5.0.2 and lxd-node as streams, and their snapshots share data."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout
from tests.harness.daemons import PASSWORD, Daemon
from tests.harness.lxd import InteropPair, Lxd

pytestmark = pytest.mark.release

LARGE = os.urandom(20 << 20)


@pytest.fixture(scope="module", autouse=True)
def remotes(neighbours: InteropPair, peers: dict[str, Daemon]) -> None:
    """Add both servers by name as remotes of lxd-node's client."""
    for name, address in neighbours.addresses.items():
        arguments = (name, f"https://{address}", "--accept-certificate", f"--password={PASSWORD}")
        peers["lxd-node"].lxc("remote", "add", *arguments)


@pytest.fixture(autouse=True)
def pools(peers: dict[str, Daemon]) -> Iterator[None]:
    """A new pool `fast` on both servers for each test, because btrfs frees deleted data with a delay."""
    for server in peers.values():
        server.lxc("storage", "create", "fast", "btrfs", "size=1GiB")
    yield
    for server in peers.values():
        server.lxc("storage", "delete", "fast")


def used(server: Daemon) -> int:
    """Return the number of bytes used in the pool."""
    result: dict[str, dict[str, int]] = server.get("/1.0/storage-pools/fast/resources")
    return result["space"]["used"]


def read(server: Daemon, name: str) -> bytes:
    return server.request("GET", f"/1.0/containers/{name}/files?path=/root/count")[2]


@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
@pytest.mark.parametrize("runs", [False, True], ids=["stopped", "running"])
def test_snapshots_share_data_on_target(peers: dict[str, Daemon], source: str, target: str, runs: bool) -> None:
    here, present, client = peers[source], peers[target], peers["lxd-node"]
    here.lxc("init", "bb", "c", "--storage", "fast")
    here.call("POST", "/1.0/containers/c/files?path=/root/large", LARGE)
    for number in range(3):
        here.call("POST", "/1.0/containers/c/files?path=/root/count", str(number).encode())
        here.lxc("snapshot", "c", f"s{number}")
    here.call("POST", "/1.0/containers/c/files?path=/root/count", b"now")
    if runs:
        here.lxc("start", "c")
    before = used(present)
    client.lxc("copy", f"{source}:c", f"{target}:c", "--stateless", "--storage", "fast")
    try:
        assert len(LARGE) < used(present) - before < 2 * len(LARGE)
        assert read(present, "c") == b"now"
        assert present.request("GET", "/1.0/containers/c/files?path=/root/large")[2] == LARGE
        for number in range(3):
            present.lxc("restore", "c", f"s{number}")
            assert read(present, "c") == str(number).encode()
        present.lxc("start", "c")
    finally:
        for server in (here, present):
            server.lxc("delete", "--force", "c")


def volumes(server: Daemon, pool: str = "fast") -> tuple[Path, Path]:
    """Return the paths of the volumes of the container `c` and its snapshot `s`."""
    if isinstance(server, Lxd):
        top = Path(f"/proc/{server.init_pids()[0]}/root{server.directory}/storage-pools/{pool}")
        return top / "containers/c", top / "containers-snapshots/c/s"
    top = server.mounted / "storage-pools" / pool
    return top / "containers/c", top / "snapshots/c/s"


@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
@pytest.mark.parametrize("way", ["copy", "backup"])
def test_nested_subvolumes_are_preserved(
    peers: dict[str, Daemon], tmp_path: Path, source: str, target: str, way: str
) -> None:
    """Docker, for example, creates such subvolumes inside a container."""
    here, present = peers[source], peers[target]
    here.lxc("launch", "bb", "c", "--storage", "fast")
    try:
        here.lxc("snapshot", "c", "without")
        create_nested_subvolumes(volumes(here)[0])
        (volumes(here)[0] / "rootfs/a/large").write_bytes(LARGE)
        here.lxc("snapshot", "c", "s")
        here.lxc("stop", "--force", "c")
        before = used(present)
        if way == "copy":
            peers["lxd-node"].lxc("copy", f"{source}:c", f"{target}:c", "--storage", "fast")
        else:
            here.lxc("export", "c", f"{tmp_path}/backup", "--optimized-storage", "--compression", "none")
            present.lxc("import", f"{tmp_path}/backup")
        assert [subvolume_layout(volume) for volume in volumes(present)] == [NESTED, NESTED]
        assert len(LARGE) < used(present) - before < 2 * len(LARGE)
        if (target, way) == ("lxd", "copy"):  # LXD cannot shift a read-only subvolume that it has received.
            present.lxc("config", "set", "c", "security.privileged", "true")
        present.lxc("start", "c")
        assert present.lxc("exec", "-T", "c", "--", "stat", "-c", "%u", "/a/x-y/b/file").stdout == b"0\n"
        assert subvolume_layout(volumes(present)[0]) == NESTED
    finally:
        for server in (here, present):
            server.lxc("delete", "--force", "c", check=False)


def test_nested_subvolumes_become_directories_on_other_driver(peers: dict[str, Daemon], tmp_path: Path) -> None:
    lxd, ours = peers["lxd"], peers["lxd-node"]
    lxd.lxc("init", "bb", "c", "--storage", "fast")
    try:
        create_nested_subvolumes(volumes(lxd)[0])
        lxd.lxc("snapshot", "c", "s")
        lxd.lxc("export", "c", f"{tmp_path}/backup", "--optimized-storage")
        ours.lxc("import", f"{tmp_path}/backup", "--storage", "default")
        assert [subvolume_layout(volume) for volume in volumes(ours, "default")] == [
            dict.fromkeys(NESTED, "directory")
        ] * 2
    finally:
        for server in (lxd, ours):
            server.lxc("delete", "--force", "c", check=False)
