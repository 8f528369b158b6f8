"""Volumes for the server's images and backups, and a pool's default volume settings."""

import os
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon
from tests.harness.pools import create, temporary_pool

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"


@pytest.mark.extension("daemon_storage")
def test_images_and_backups_move_to_volumes_and_back(server: Daemon, fingerprint: str) -> None:
    def check_usable(name: str) -> None:
        server.lxc("init", fingerprint, name)
        server.post(f"/1.0/instances/{name}/backups", {"name": "kept"})
        for container in server.get("/1.0/instances"):
            assert server.request("GET", f"{container}/backups/kept/export")[0] == 200

    def files(name: str) -> list[Path]:
        return list(server.directory.glob(f"storage-pools/default/custom/*{name}/*"))

    check_usable("before")
    for name in ("images", "backups"):
        server.post(VOLUMES, {"name": name})
    server.post(VOLUMES, {"name": "timed", "config": {"snapshots.schedule": "@yearly"}})
    for value, message in (
        ("default", "<pool>/<volume>"),
        ("default/missing", "no custom volume"),
        ("default/timed", "has a snapshots.schedule"),
    ):
        with pytest.raises(ApiError, match=message):
            server.patch("/1.0", {"config": {"storage.images_volume": value}})
    settings = {"storage.images_volume": "default/images", "storage.backups_volume": "default/backups"}
    with pytest.raises(ApiError, match="is in use"):
        server.patch("/1.0", {"config": dict.fromkeys(settings, "default/images")})
    server.patch("/1.0", {"config": settings})
    check_usable("during")
    assert ([file.name for file in files("images")], len(files("backups"))) == ([fingerprint], 2)
    for command in (
        *(f"{verb} default backups" for verb in ("delete", "snapshot", "export")),
        "rename default backups other",
        "set default backups snapshots.schedule=@daily",
        "attach default backups during /mnt",
        "copy default/backups default/other",
    ):
        assert b"used by the server" in server.lxc("storage", "volume", *command.split(), check=False).stderr, command

    server.kill()
    (server.directory / "images.other").mkdir()  # A move back was interrupted.
    server.start().wait_ready()
    server.lxc("publish", "during", "--alias", "published")
    server.lxc("init", "published", "unpacked")
    server.lxc("delete", "unpacked")
    server.patch("/1.0", {"config": dict.fromkeys(settings, "")})
    assert files("images") == files("backups") == []
    for name in ("images", "backups", "timed"):
        server.delete(f"{VOLUMES}/{name}")
    check_usable("after")


@pytest.mark.release
def test_pool_defaults_limit_volumes_and_a_failed_move_is_rolled_back(server: Daemon, fingerprint: str) -> None:
    config = {"size": "1GiB", "volume.size": "20MiB", "volume.security.shifted": "true"}
    with temporary_pool(server, "small", "btrfs", config):
        url = "/1.0/storage-pools/small/volumes/custom"
        create(server, "small", "c1", fingerprint)
        with pytest.raises(ApiError, match="quota"):
            for number in range(64):
                server.call("POST", f"/1.0/instances/c1/files?path=/large{number}", os.urandom(2**20 - 1))
        server.post(url, {"name": "plain"})
        assert server.get(f"{url}/plain")["config"] == {"size": "20MiB", "security.shifted": "true"}
        server.patch(f"{url}/plain", {"config": {"size": "64KiB"}})
        with pytest.raises(ApiError, match="Cannot move the images"):
            server.patch("/1.0", {"config": {"storage.images_volume": "small/plain"}})
        assert "storage.images_volume" not in server.get("/1.0")["config"]
        server.delete(f"{url}/plain")
        server.lxc("init", fingerprint, "unharmed")
