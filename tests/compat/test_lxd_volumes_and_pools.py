"""Backups of custom volumes between LXD 5.0.2 and lxd-node, squashfs, and the recovery of pools that LXD wrote."""

import os
from functools import partial
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon
from tests.harness.lxd import InteropPair, importable_path
from tests.harness.refresh import read, snapshots, write
from tests.harness.requirements import require_zfs

pytestmark = pytest.mark.slow


def create_volume(server: Daemon, pool: str, name: str) -> None:
    """Create a volume whose file `note` is "after", and "before" in its snapshot `s`."""
    server.lxc("storage", "volume", "create", pool, name, "user.note=volume")
    note(server, pool, name).write_text("before")
    server.lxc("storage", "volume", "snapshot", pool, name, "s")
    note(server, pool, name).write_text("after")


def note(server: Daemon, pool: str, name: str) -> Path:
    return server.mounted / f"storage-pools/{pool}/custom/default_{name}/note"


def check_volume(server: Daemon, pool: str, name: str) -> None:
    """Check the files and the snapshot of a volume from `create_volume`, and delete it."""
    assert note(server, pool, name).read_text() == "after"
    server.lxc("storage", "volume", "restore", pool, name, "s")
    assert note(server, pool, name).read_text() == "before"
    server.lxc("storage", "volume", "delete", pool, name)


@pytest.mark.parametrize("compression", ["gzip", "squashfs"])
@pytest.mark.parametrize(("source", "target"), [("lxd", "lxd-node"), ("lxd-node", "lxd")])
def test_volume_backup_is_imported(
    peers: dict[str, Daemon], tmp_path: Path, source: str, target: str, compression: str
) -> None:
    file = str(tmp_path / "backup")
    create_volume(peers[source], "default", "data")
    peers[source].lxc("storage", "volume", "export", "default", "data", file, "--compression", compression)
    peers[source].lxc("storage", "volume", "delete", "default", "data")
    if compression == "gzip":
        file = importable_path(peers[target], Path(file))
    peers[target].lxc("storage", "volume", "import", "default", file)
    assert peers[target].lxc("storage", "volume", "get", "default", "data", "user.note").stdout == b"volume\n"
    check_volume(peers[target], "default", "data")


@pytest.mark.release
@pytest.mark.parametrize("driver", ["btrfs", pytest.param("zfs", marks=pytest.mark.lab)])
def test_optimized_volume_backup_is_small_and_round_trips(
    peers: dict[str, Daemon], tmp_path: Path, driver: str
) -> None:
    if driver == "zfs":
        require_zfs()
    lxd = peers["lxd"]
    ours = peers["lxd-node"]
    for name, server in peers.items():
        zpool = [f"zfs.pool_name=lxdn-cow-{name}"] if driver == "zfs" else []
        server.lxc("storage", "create", "cow", driver, "size=512MiB", *zpool)
    create_volume(ours, "cow", "data")
    large = os.urandom(4 << 20)
    note(ours, "cow", "data").with_name("large").write_bytes(large)
    for snapshot in ("t", "u"):
        ours.lxc("storage", "volume", "snapshot", "cow", "data", snapshot)
    options = ("--optimized-storage", "--compression", "none")
    ours.lxc("storage", "volume", "export", "cow", "data", f"{tmp_path}/ours", *options)
    assert len(large) < (tmp_path / "ours").stat().st_size < 1.2 * len(large)
    ours.lxc("storage", "volume", "delete", "cow", "data")
    for server in peers.values():
        server.lxc("storage", "volume", "import", "cow", f"{tmp_path}/ours")
    lxd.lxc("storage", "volume", "export", "cow", "data", f"{tmp_path}/theirs", *options)
    lxd.lxc("storage", "volume", "delete", "cow", "data")
    import_theirs = ("storage", "volume", "import", "cow", f"{tmp_path}/theirs", "back")
    if driver == "zfs":
        assert b"backups.trusted" in ours.lxc(*import_theirs, check=False).stderr
        ours.lxc("config", "set", "backups.trusted", "true")
    ours.lxc(*import_theirs)
    ours.patch("/1.0", {"config": {"backups.trusted": ""}})
    for name in ("data", "back"):
        assert note(ours, "cow", name).with_name("large").read_bytes() == large
        for snapshot in ("t", "u"):
            ours.lxc("storage", "volume", "delete", "cow", f"{name}/{snapshot}")
        check_volume(ours, "cow", name)
    for server in peers.values():
        server.lxc("storage", "delete", "cow")


@pytest.mark.release
@pytest.mark.parametrize("driver", ["dir", "btrfs"])
def test_pool_of_lxd_is_recovered(
    request: pytest.FixtureRequest, neighbours: InteropPair, peers: dict[str, Daemon], tmp_path: Path, driver: str
) -> None:
    lxd, ours, pool, name = peers["lxd"], peers["lxd-node"], f"old-{driver}", f"web-{driver}"
    lxd.lxc("storage", "create", pool, driver, *(["size=512MiB"] if driver == "btrfs" else []))
    create_volume(lxd, pool, "data")
    lxd.lxc("init", "bb", name, "--storage", pool, "--config", "user.note=first")
    lxd.lxc("storage", "volume", "attach", pool, "data", name, "/srv")
    lxd.lxc("start", name)
    write(lxd, name, "note", b"first")
    lxd.lxc("snapshot", name, "first")
    write(lxd, name, "note", b"later")
    lxd.lxc("config", "set", name, "user.note=later")
    lxd.lxc("stop", "--force", name)
    source = []
    if driver == "btrfs":
        lxd.lxc("storage", "volume", "export", pool, "data", str(tmp_path / "optimized"), "--optimized-storage")
        ours.lxc("storage", "volume", "import", "default", str(tmp_path / "optimized"))
        check_volume(ours, "default", "data")
        (ours.directory / "disks").mkdir(exist_ok=True)
        (lxd.directory / f"disks/{pool}.img").rename(ours.directory / f"disks/{pool}.img")
    else:
        source = [f"source={lxd.directory}/storage-pools/{pool}"]
    lxd.kill()
    request.addfinalizer(partial(neighbours.revive, lxd))
    ours.lxc("storage", "create", pool, driver, "source.recover=true", *source)
    assert f"{pool}/containers/{name}: as in backup.yaml" in ours.command("adopt", "--yes").stdout.decode()
    assert ours.lxc("config", "get", name, "user.note").stdout == b"later\n"
    ours.lxc("start", name)
    assert ours.lxc("exec", "-T", name, "--", "stat", "-c", "%u", "/root/note", "/srv").stdout == b"0\n0\n"
    assert (read(ours, name, "note"), snapshots(ours, name)) == (b"later", ["first"])
    ours.lxc("restore", name, "first")
    assert (read(ours, name, "note"), ours.lxc("config", "get", name, "user.note").stdout) == (b"first", b"first\n")
    ours.lxc("delete", "--force", name)
    check_volume(ours, pool, "data")
    ours.lxc("storage", "delete", pool)


def test_disks_follow_their_volumes_when_a_pool_of_lxd_gets_a_new_name(
    request: pytest.FixtureRequest, neighbours: InteropPair, peers: dict[str, Daemon]
) -> None:
    """lxd-node has its own pool `former`, with other volumes named `taken` and `namesake`."""
    lxd = peers["lxd"]
    ours = peers["lxd-node"]
    in_profile = ("profiled", "taken")
    volumes = ("own", "namesake", "detached", *in_profile)

    def disk(volume: str) -> tuple[str, ...]:
        return volume, "disk", "pool=former", f"source={volume}", f"path=/{volume}"

    def notes(*names: str) -> list[str]:
        output = ours.lxc("exec", "-T", "renamed", "--", "cat", *(f"/{name}/note" for name in names)).stdout
        return output.decode().split()

    for server, names in ((lxd, volumes), (ours, ("taken", "namesake"))):
        server.lxc("storage", "create", "former", "dir")
        for name in names:
            server.lxc("storage", "volume", "create", "former", name)
            note(server, "former", name).write_text(f"{name}\n" if server is lxd else "foreign\n")
        server.lxc("profile", "create", "disks")
        for name in in_profile:
            server.lxc("profile", "device", "add", "disks", *disk(name))
    lxd.lxc("init", "bb", "renamed", "--storage", "former", "--profile", "default", "--profile", "disks")
    for name in ("own", "namesake", "detached"):
        lxd.lxc("config", "device", "add", "renamed", *disk(name))
    lxd.lxc("snapshot", "renamed", "first")
    lxd.lxc("config", "device", "remove", "renamed", "detached")
    lxd.kill()
    request.addfinalizer(partial(neighbours.revive, lxd))

    ours.lxc("storage", "create", "new", "dir", "source.recover=true", f"source={lxd.directory}/storage-pools/former")
    ours.command("adopt", "--yes")
    pools = {name: device["pool"] for name, device in ours.get("/1.0/profiles/disks")["devices"].items()}
    assert pools == {"profiled": "new", "taken": "former"}
    ours.lxc("start", "renamed")
    assert notes("own", "namesake", *in_profile) == ["own", "namesake", *in_profile]
    ours.lxc("restore", "renamed", "first")
    assert notes(*volumes) == list(volumes)
    ours.lxc("delete", "--force", "renamed")
    ours.lxc("profile", "delete", "disks")
    for pool, names in (("new", volumes), ("former", ("taken", "namesake"))):
        for name in names:
            ours.lxc("storage", "volume", "delete", pool, name)
        ours.lxc("storage", "delete", pool)
