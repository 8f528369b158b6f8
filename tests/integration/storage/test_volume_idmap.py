"""Custom volumes are shifted to their container's ID map unless an ID-mapped mount is used."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.records.storage import KIND, VOLUMES
from lxdnode.node.records.trash import TRASH
from lxdnode.node.storage.volume_snapshots import SHIFTS, ShiftIntent
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.overlays import unmappable

pytestmark = pytest.mark.slow

URL = "/1.0/storage-pools/over/volumes/custom"
USUAL = "/1.0/storage-pools/default/volumes/custom"
DISK = {"type": "disk", "pool": "over", "source": "vol", "path": "/srv"}
OTHER = {"security.idmap.isolated": "true"}
Launch = Callable[..., str]


@pytest.fixture(scope="module")
def mounted(directory: Path) -> Iterator[Path]:
    """A file system without ID-mapped mounts, mounted before the server starts."""
    with unmappable(directory) as path:
        yield path


@pytest.fixture(scope="module")
def over(mounted: Path, server: Daemon) -> Path:
    """The pool `over` on that file system."""
    server.post("/1.0/storage-pools", {"name": "over", "driver": "dir", "config": {"source": f"{mounted}/pool"}})
    return mounted / "pool"


@pytest.fixture
def files(over: Path, server: Daemon) -> Iterator[Path]:
    """Host path of the volume `vol`, whose `security.shifted` the file system cannot honour."""
    server.post(URL, {"name": "vol", "config": {"security.shifted": "true"}})
    yield over / "custom/default_vol"
    server.delete(f"{URL}/vol")


@pytest.fixture
def launch(server: Daemon, fingerprint: str, files: Path) -> Iterator[Launch]:
    """A factory of running containers, with the volume or with the given devices."""
    created = []

    def start(name: str, config: dict[str, str] | None = None, **devices: dict[str, str]) -> str:
        created.append(name)
        source = {"type": "image", "fingerprint": fingerprint}
        body = {"name": name, "source": source, "config": config or {}, "devices": devices or {"data": DISK}}
        server.post("/1.0/containers", body)
        server.put(f"/1.0/containers/{name}/state", {"action": "start"})
        return name

    yield start
    for name in created:
        server.lxc("delete", "--force", name, check=False)


def run(server: Daemon, name: str, command: str) -> str:
    return server.lxc("exec", "-T", name, "--", "sh", "-c", command).stdout.decode()


def test_volume_is_shifted_to_container_idmap(server: Daemon, launch: Launch, files: Path) -> None:
    launch("one")
    assert run(server, "one", "echo x > /srv/f; chown 1000:5 /srv/f; stat -c %u:%g /srv /srv/f") == "0:0\n1000:5\n"
    base = json.loads(server.get("/1.0/containers/one")["config"]["volatile.idmap.next"])[0]["Hostid"]
    assert (files / "f").stat().st_uid == base + 1000
    launch("two", data=DISK | {"path": "/mnt"})  # It has the same ID map.
    assert run(server, "two", "stat -c %u:%g /mnt/f") == "1000:5\n"
    server.put(f"{URL}/vol", {"config": {"security.shifted": "true"}})  # A PUT must keep the recorded ID map.
    server.put("/1.0/containers/one/state", {"action": "restart", "force": True})
    assert run(server, "one", "stat -c %u:%g /srv/f") == "1000:5\n"


@pytest.mark.release
def test_containers_with_different_idmaps_take_turns(server: Daemon, launch: Launch) -> None:
    launch("one")
    run(server, "one", "echo x > /srv/f; chown 1000:5 /srv/f")
    message = 'Idmaps of container "one" and storage volume "vol" are not identical.* Stop one first'
    for number, config in enumerate((OTHER, {"security.privileged": "true"})):
        name = launch(f"other-{number}", config, none={"type": "none"})
        with pytest.raises(ApiError, match=message):
            server.patch(f"/1.0/containers/{name}", {"devices": {"data": DISK}})
        assert "data" not in server.get(f"/1.0/containers/{name}")["devices"]
    with pytest.raises(ApiError, match=message):
        launch("late", OTHER)
    server.put("/1.0/containers/one/state", {"action": "stop", "force": True})
    server.put("/1.0/containers/late/state", {"action": "start"})
    assert run(server, "late", "stat -c %u:%g /srv/f") == "1000:5\n"
    server.put("/1.0/containers/late/state", {"action": "stop", "force": True})
    server.patch("/1.0/containers/other-1", {"devices": {"data": DISK}})
    assert run(server, "other-1", "stat -c %u:%g /srv/f") == "1000:5\n"


def _use(server: Daemon, launch: Launch, volume: str) -> tuple[Path, dict[str, str]]:
    """Write a file to a default-pool volume from the container `one`. Returns the file and the device."""
    disk = DISK | {"pool": "default", "source": volume}
    run(server, launch("one", data=disk), "touch /srv/f; chown 1000:5 /srv/f")
    [file] = server.directory.glob(f"storage-pools/default/custom/*{volume}/f")
    return file, disk


@pytest.mark.extension("storage_shifted")
def test_sharing_across_idmaps_requires_security_shifted(server: Daemon, launch: Launch) -> None:
    server.lxc("storage", "volume", "create", "default", "both")
    file, disk = _use(server, launch, "both")
    assert file.parent.name == "default_both" and file.stat().st_uid > 1000
    with pytest.raises(ApiError, match=r"are not identical.* set security\.shifted=true"):
        launch("other", OTHER, data=disk)
    with pytest.raises(ApiError, match="Cannot modify shifting with running instances using the volume: stop one"):
        server.patch(f"{USUAL}/both", {"config": {"security.shifted": "true"}})
    server.lxc("stop", "--force", "one")
    server.lxc("storage", "volume", "set", "default", "both", "security.shifted=true")
    server.lxc("start", "one", "other")
    server.lxc("storage", "volume", "attach", "default", "both", launch("third", OTHER, no={"type": "none"}), "/srv")
    assert {run(server, name, "stat -c %u:%g /srv /srv/f") for name in ("one", "other", "third")} == {"0:0\n1000:5\n"}
    assert file.stat().st_uid == 1000


@pytest.mark.release
def test_only_one_of_two_concurrent_idmaps_gets_volume(server: Daemon, launch: Launch) -> None:
    for name, config in (("one", {}), ("other", OTHER)):
        server.lxc("stop", "--force", launch(name, config))
    server.lxc("start", "one", "other", check=False)
    [name] = (name for name in ("one", "other") if server.get(f"/1.0/containers/{name}")["status"] == "Running")
    assert run(server, name, "stat -c %u:%g /srv") == "0:0\n"


@pytest.mark.release
def test_volume_is_not_shifted_during_copy(server: Daemon, launch: Launch, files: Path) -> None:
    server.lxc("stop", "--force", launch("other", OTHER))
    launch("one")
    run(server, "one", "head -c 1000000 /dev/urandom > /srv/f")
    server.put("/1.0/containers/one/state", {"action": "stop", "force": True})
    server.patch("/1.0/storage-pools/over", {"config": {"rsync.bwlimit": "200"}})
    copy = {"name": "copied", "source": {"type": "copy", "name": "vol", "pool": "over"}}
    _status, headers, _body = server.request("POST", URL, copy)
    with pytest.raises(ApiError, match=r'Storage volume "vol" is busy \(copy\)'):
        server.put("/1.0/containers/other/state", {"action": "start"})
    server.get(f"{headers['location']}/wait")
    server.patch("/1.0/storage-pools/over", {"config": {"rsync.bwlimit": "0"}})
    server.put("/1.0/containers/other/state", {"action": "start"})
    server.delete(f"{URL}/copied")


def test_start_waits_for_a_snapshot_before_it_shifts(server: Daemon, launch: Launch, files: Path) -> None:
    server.lxc("stop", "--force", launch("other", OTHER))
    run(server, launch("one"), "head -c 600000 /dev/urandom > /srv/f")
    server.lxc("stop", "--force", "one")
    server.patch("/1.0/storage-pools/over", {"config": {"rsync.bwlimit": "200"}})
    _status, headers, _body = server.request("POST", f"{URL}/vol/snapshots", {"name": "slow"})
    server.put("/1.0/containers/other/state", {"action": "start"})
    assert server.get(f"{headers['location']}/wait")["status"] == "Success"
    server.patch("/1.0/storage-pools/over", {"config": {"rsync.bwlimit": "0"}})
    assert run(server, "other", "stat -c %u /srv/f") == "0\n"


@pytest.mark.release
def test_copied_volume_is_shifted_to_its_user(server: Daemon, launch: Launch) -> None:
    launch("one")
    run(server, "one", "echo x > /srv/f; chown 1000:5 /srv/f")
    copy = {"name": "copied", "source": {"type": "copy", "name": "vol", "pool": "over"}}
    server.post("/1.0/storage-pools/default/volumes/custom", copy)
    server.post(URL, copy)
    for number, pool in enumerate(("over", "default")):
        launch(f"two-{number}", OTHER, data=DISK | {"pool": pool, "source": "copied"})
        assert run(server, f"two-{number}", "stat -c %u:%g /srv/f") == "1000:5\n"
        server.lxc("delete", "--force", f"two-{number}")
        server.delete(f"/1.0/storage-pools/{pool}/volumes/custom/copied")


def test_interrupted_volume_shift_is_completed(server: Daemon, launch: Launch, files: Path) -> None:
    launch("one")
    run(server, "one", "touch /srv/a /srv/b")
    server.put("/1.0/containers/one/state", {"action": "stop", "force": True})
    shifted = server.get(f"{URL}/vol")["config"]["volatile.idmap.last"]
    server.kill()
    view = View(recovery.read(server.directory / "raft").state)
    [(id, _)] = view.all(VOLUMES, str(view.find(KIND, "over")))
    trio.run(LocalState(server.directory / "notes").put, SHIFTS, id, ShiftIntent(shifted, "[]"))
    os.chown(files / "a", 0, 0)
    server.start().wait_ready()
    assert {path.stat().st_uid for path in (files, files / "a", files / "b")} == {0}
    assert server.get(f"{URL}/vol")["config"]["volatile.idmap.last"] == "[]"
    server.put("/1.0/containers/one/state", {"action": "start"})
    assert run(server, "one", "stat -c %u /srv/a /srv/b") == "0\n0\n"


@pytest.fixture
def on_btrfs(server: Daemon, launch: Launch) -> Iterator[tuple[Path, dict[str, str]]]:
    """The volume `fast/vol`, last used by `one`, with a file `a/b/f` of UID 7, and its disk device."""
    server.lxc("storage", "create", "fast", "btrfs", "size=512MiB")
    server.lxc("storage", "volume", "create", "fast", "vol")
    disk = DISK | {"pool": "fast"}
    run(server, launch("one", data=disk), "mkdir -p /srv/a/b; touch /srv/a/odd /srv/a/b/f; chown 7 /srv/a/b/f")
    server.lxc("stop", "--force", "one")
    yield server.mounted / "storage-pools/fast/custom/default_vol", disk
    server.lxc("delete", "--force", "one", "other", check=False)
    for volume in ("vol", "copied"):
        server.lxc("storage", "volume", "delete", "fast", volume, check=False)
    server.lxc("storage", "delete", "fast")


@pytest.mark.release
def test_file_with_too_many_xattrs_does_not_block_shift(
    server: Daemon, launch: Launch, on_btrfs: tuple[Path, dict[str, str]]
) -> None:
    """Regression: any container user can set more attributes than listxattr(2) can return."""
    files, disk = on_btrfs
    for number in range(300):
        os.setxattr(files / "a/odd", f"user.{number:0240}", b"")
    assert run(server, launch("other", OTHER, data=disk), "stat -c %u /srv/a/odd /srv/a/b/f") == "0\n7\n"


def test_partially_shifted_volume_is_not_copied_until_the_daemon_has_completed_the_shift(
    server: Daemon, launch: Launch, on_btrfs: tuple[Path, dict[str, str]]
) -> None:
    """The result would permanently have the wrong ownership on some files."""
    (files, disk), url = on_btrfs, "/1.0/storage-pools/fast/volumes/custom"
    copy = {"name": "copied", "source": {"type": "copy", "name": "vol", "pool": "fast"}}
    requests = (("", copy), ("/vol/snapshots", {"name": "s"}), ("/vol", {"name": "moved", "pool": "default"}))
    with server.read_only(files):
        with pytest.raises(ApiError, match="Failed to shift the UID/GID ownership"):
            launch("other", OTHER, data=disk)
        for path, body in requests:
            with pytest.raises(ApiError, match="UID/GID shift .* was interrupted"):
                server.post(url + path, body)
    within(90, "the shift is complete", lambda: server.get(f"{url}/vol")["config"]["volatile.idmap.last"] == "[]")
    server.post(url, copy)
    assert (files.with_name("default_copied") / "a/b/f").stat().st_uid == 7
    server.lxc("start", "other")
    assert run(server, "other", "stat -c %u /srv/a/odd /srv/a/b/f") == "0\n7\n"


def test_partially_shifted_volume_gets_its_owners_after_a_restart_in_the_trash(
    server: Daemon, launch: Launch, on_btrfs: tuple[Path, dict[str, str]]
) -> None:
    """Regression: crash recovery took the volume for deleted, and forgot that its shift had begun."""
    (files, disk), url = on_btrfs, "/1.0/storage-pools/fast/volumes/custom"
    server.lxc("config", "device", "remove", "one", "data")
    server.lxc("config", "set", "trash.retention", "1d")
    shifted = server.get(f"{url}/vol")["config"]["volatile.idmap.last"]
    os.chown(files / "a/b/f", 7, 0)
    server.delete(f"{url}/vol")
    server.lxc("config", "unset", "trash.retention")
    server.kill()
    [(id, _entry)] = View(recovery.read(server.directory / "raft").state).all(TRASH)
    trio.run(LocalState(server.directory / "notes").put, SHIFTS, id, ShiftIntent(shifted, "[]"))
    server.start().wait_ready()
    server.post(f"/1.0/trash/{id}", {})
    assert run(server, launch("other", data=disk), "stat -c %u /srv/a/odd /srv/a/b/f") == "0\n7\n"
