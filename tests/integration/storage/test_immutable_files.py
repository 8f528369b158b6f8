"""Immutable and append-only files (chattr +i, +a) do not block deleting or replacing a volume."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon
from tests.harness.namespaces import run

pytestmark = pytest.mark.release


@pytest.fixture(scope="module", params=["dir", "btrfs"])
def pool(server: Daemon, request: pytest.FixtureRequest) -> Iterator[str]:
    name: str = request.param
    server.lxc("storage", "create", name, name, *(["size=1GiB"] if name == "btrfs" else []))
    yield name
    server.lxc("storage", "delete", name)


def protect(top: Path) -> None:
    """Create protected files and directories in `top`, and make `top` itself immutable."""
    locked = top / "locked"
    locked.mkdir()
    for name in ("immutable", "log"):
        (locked / name).write_text(name)
    (locked / "hard-link").hardlink_to(locked / "immutable")
    if run("stat", "-f", "-c", "%T", str(top)).strip() == "btrfs":
        run("btrfs", "subvolume", "create", str(locked / "nested"))
        run("chattr", "+i", str(locked / "nested"))
    run("chattr", "+a", str(locked / "log"))
    run("chattr", "+i", str(locked / "immutable"), str(locked), str(top))


def test_container_is_copied_restored_and_deleted(server: Daemon, fingerprint: str, pool: str, tmp_path: Path) -> None:
    containers = server.mounted / "storage-pools" / pool / "containers"
    server.lxc("init", fingerprint, "c1", "--storage", pool, "-c", "security.privileged=true")
    server.lxc("snapshot", "c1", "clean")
    protect(containers / "c1/rootfs")
    server.lxc("snapshot", "c1", "protected")
    server.lxc("copy", "c1", "c2")
    server.lxc("export", "c1", str(tmp_path / "backup"), "--optimized-storage", "--compression", "none")
    server.lxc("restore", "c1", "clean")
    assert not (containers / "c1/rootfs/locked").exists()
    protect(containers / "c1/rootfs")
    server.lxc("rename", "c1", "c3")
    server.lxc("move", "c2", "--storage", "default")
    server.lxc("delete", "c2", "c3")
    assert list(containers.iterdir()) == []


def test_custom_volume_is_renamed_restored_and_deleted(server: Daemon, pool: str) -> None:
    volumes = server.mounted / "storage-pools" / pool / "custom"
    server.lxc("storage", "volume", "create", pool, "v1")
    server.lxc("storage", "volume", "snapshot", pool, "v1", "clean")
    protect(volumes / "default_v1")
    server.lxc("storage", "volume", "snapshot", pool, "v1", "protected")
    server.lxc("storage", "volume", "rename", pool, "v1", "v2")
    with pytest.raises(PermissionError):
        (volumes / "default_v2/new").touch()
    server.lxc("storage", "volume", "restore", pool, "v2", "clean")
    assert list((volumes / "default_v2").iterdir()) == []
    protect(volumes / "default_v2")
    server.lxc("storage", "volume", "delete", pool, "v2")
    assert list(volumes.iterdir()) == []
