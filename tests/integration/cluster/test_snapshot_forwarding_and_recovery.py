"""Snapshots, copies and backups through other members, and crash recovery of restores."""

import os
import shutil
from collections.abc import Iterator

import pytest
import trio

from lxdnode.drivers.linux.idmap import IdMapEntry, encode
from lxdnode.node.instances.intents import SHIFTS, SNAPSHOTS, SnapshotIntent
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.records import instances as records
from lxdnode.node.storage.volume_snapshots import ShiftIntent
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from tests.harness.daemons import ApiError, Cluster, Daemon, within

pytestmark = pytest.mark.slow

HEADERS = {"Content-Type": "application/octet-stream"}


@pytest.fixture
def name(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[str]:
    """An empty container on the second member, whose `/mark` contains `first`."""
    created = request.node.name.removeprefix("test_").replace("_", "-")[:50].rstrip("-")
    cluster[1].post("/1.0/containers?target=m2", {"name": created, "source": {"type": "none"}})
    cluster[3].call("POST", f"/1.0/containers/{created}/files?path=/mark", b"first")
    yield created
    for one in (created, f"{created}-copy"):
        cluster[1].lxc("delete", "--force", one, check=False)


def mark(cluster: Cluster, name: str) -> str:
    """Read the container's marker file through the first member."""
    return cluster[1].request("GET", f"/1.0/containers/{name}/files?path=/mark")[2].decode()


def test_snapshots_through_any_member(cluster: Cluster, name: str) -> None:
    first, third = cluster[1], cluster[3]
    first.lxc("snapshot", name, "before")
    third.call("POST", f"/1.0/containers/{name}/files?path=/mark", b"second")
    info = third.get(f"/1.0/containers/{name}/snapshots?recursion=1")
    assert [one["name"] for one in info] == [f"{name}/before"]
    assert (cluster[2].directory / f"storage-pools/default/snapshots/{name}/before/rootfs/mark").exists()
    third.lxc("restore", name, "before")
    assert mark(cluster, name) == "first"
    third.post(f"/1.0/containers/{name}/snapshots/before", {"name": "after"})
    first.post(f"/1.0/containers/{name}", {"name": f"{name}-copy"})
    assert third.get(f"/1.0/containers/{name}-copy/snapshots/after")["name"] == f"{name}-copy/after"
    third.delete(f"/1.0/containers/{name}-copy/snapshots/after")
    assert first.get(f"/1.0/containers/{name}-copy/snapshots") == []
    with pytest.raises(ApiError, match="^Snapshot .*/after does not exist$"):
        third.put(f"/1.0/containers/{name}-copy", {"restore": "after"})


@pytest.mark.release
def test_copy_is_placed_on_source_member(cluster: Cluster, name: str) -> None:
    cluster[1].lxc("snapshot", name, "before")
    done = cluster[3].post("/1.0/containers", {"name": f"{name}-copy", "source": {"type": "copy", "source": name}})
    assert done["description"] == "Creating instance"
    assert cluster[1].get(f"/1.0/containers/{name}-copy")["location"] == "m2"
    assert cluster[1].get(f"/1.0/containers/{name}-copy/snapshots") == [f"/1.0/containers/{name}-copy/snapshots/before"]
    assert mark(cluster, f"{name}-copy") == "first"


@pytest.mark.release
def test_snapshot_is_published_through_any_member(cluster: Cluster, name: str) -> None:
    cluster[1].lxc("snapshot", name, "before")
    done = cluster[3].post("/1.0/images", {"source": {"type": "snapshot", "name": f"{name}/before"}})
    fingerprint = done["metadata"]["fingerprint"]
    assert cluster[1].request("GET", f"/1.0/images/{fingerprint}/export")[0] == 200
    cluster[1].delete(f"/1.0/images/{fingerprint}")


def test_backups_through_any_member(cluster: Cluster, name: str) -> None:
    first, third = cluster[1], cluster[3]
    big = os.urandom(3 << 20)
    first.call("POST", f"/1.0/containers/{name}/files?path=/big", big)
    first.lxc("snapshot", name, "before")
    third.post(f"/1.0/containers/{name}/backups", {"name": "b"})
    assert first.get(f"/1.0/containers/{name}/backups") == [f"/1.0/containers/{name}/backups/b"]
    assert b"Instance has backups" in first.lxc("move", name, "--target", "m1", check=False).stderr
    content = third.request("GET", f"/1.0/containers/{name}/backups/b/export")[2]
    assert content == first.request("GET", f"/1.0/containers/{name}/backups/b/export")[2]
    assert [len(list((member.directory / "backups").glob("*"))) for member in cluster.members] == [0, 1, 0]
    with pytest.raises(ApiError, match='This "instances" entry already exists$'):
        third.call("POST", "/1.0/containers", content, HEADERS)
    first.delete(f"/1.0/containers/{name}")
    assert not list((cluster[2].directory / "backups").glob("*"))
    third.call("POST", "/1.0/containers?target=m1", content, HEADERS)
    assert first.get(f"/1.0/containers/{name}")["location"] == "m1"
    assert third.get(f"/1.0/containers/{name}/snapshots") == [f"/1.0/containers/{name}/snapshots/before"]
    assert third.request("GET", f"/1.0/containers/{name}/files?path=/big")[2] == big


def _kill_once_persisted(member: Daemon) -> None:
    """Kill a member once its log is on disk. It may apply what the other members have committed before that."""
    last = member.get("/internal/cluster/standing")["index"]
    within(10, "the log is on disk", lambda: recovery.read(member.directory / "raft").position.index >= last)
    member.kill()


def _die_in_a_restore(member: Daemon, name: str) -> None:
    """Kill a member and write the intent record of a restore of the container's only snapshot."""
    member.get(f"/1.0/containers/{name}")
    _kill_once_persisted(member)
    view = View(recovery.read(member.directory / "raft").state)
    container = view.get_by_name(records.INSTANCES, name)[0]
    [(id, _snapshot)] = view.all(records.SNAPSHOTS, container)
    trio.run(LocalState(member.directory / "notes").put, SNAPSHOTS, id, SnapshotIntent("restore", container))


@pytest.mark.release
def test_failed_restore_is_not_repeated_over_newer_files(cluster: Cluster, name: str) -> None:
    member = cluster[2]
    member.lxc("snapshot", name, "before")
    member.patch(f"/1.0/containers/{name}", {"description": "after the snapshot"})
    _die_in_a_restore(member, name)
    files = member.directory / f"storage-pools/default/snapshots/{name}/before"
    away = files.rename(member.directory / "away")
    member.start().wait_ready()
    away.rename(files)
    member.call("POST", f"/1.0/containers/{name}/files?path=/mark", b"the work of weeks")
    member.kill()
    member.start().wait_ready()
    assert mark(cluster, name) == "the work of weeks"


@pytest.mark.release
def test_restore_is_not_repeated_after_host_error(cluster: Cluster, name: str) -> None:
    """Here an intent record cannot be removed after the files are restored. A btrfs rename can fail too."""
    member = cluster[2]
    member.lxc("snapshot", name, "before")
    _die_in_a_restore(member, name)
    id = View(recovery.read(member.directory / "raft").state).get_by_name(records.INSTANCES, name)[0]
    (obstacle := member.directory / "notes" / SHIFTS.directory / id).mkdir(parents=True)
    member.start().wait_ready()
    obstacle.rmdir()
    member.call("POST", f"/1.0/containers/{name}/files?path=/mark", b"the work of weeks")
    member.kill()
    member.start().wait_ready()
    assert mark(cluster, name) == "the work of weeks"


@pytest.mark.release
def test_failed_rename_recovery_does_not_defer_restore(cluster: Cluster, name: str) -> None:
    """Regression: a failure in one container's recovery must not skip the later intent records."""
    member, names = cluster[2], (name, f"{name}-copy")
    member.lxc("snapshot", name, "before")
    member.lxc("copy", *names)
    _kill_once_persisted(member)
    view, notes = View(recovery.read(member.directory / "raft").state), LocalState(member.directory / "notes")
    owners = {view.get_by_name(records.INSTANCES, one)[0]: one for one in names}
    first, second = sorted((id, owner) for owner in owners for id, _ in view.all(records.SNAPSHOTS, owner))
    trio.run(notes.put, SNAPSHOTS, first[0], SnapshotIntent("rename", first[1], ("before", "after")))
    trio.run(notes.put, SNAPSHOTS, second[0], SnapshotIntent("restore", second[1]))
    (link := member.directory / "snapshots" / owners[first[1]]).unlink()
    link.touch()
    member.start().wait_ready()
    link.unlink()
    member.call("POST", f"/1.0/containers/{owners[second[1]]}/files?path=/mark", b"the work of weeks")
    member.kill()
    member.start().wait_ready()
    assert mark(cluster, owners[second[1]]) == "the work of weeks"


@pytest.mark.release
def test_shift_record_of_other_members_container_is_dropped(cluster: Cluster, name: str) -> None:
    """Otherwise it would shift the ownership when the container moves back."""
    former = cluster[3]
    former.get(f"/1.0/containers/{name}")
    _kill_once_persisted(former)
    id = View(recovery.read(former.directory / "raft").state).get_by_name(records.INSTANCES, name)[0]
    notes = LocalState(former.directory / "notes")
    trio.run(notes.put, SHIFTS, id, ShiftIntent("[]", encode((IdMapEntry(True, True, 100000, 0, 65536),))))
    former.start().wait_ready()
    assert notes.names(SHIFTS) == []


@pytest.mark.release
def test_restore_of_other_members_container_is_not_completed(cluster: Cluster, name: str) -> None:
    """On Ceph a dead member's container can be taken over. Copied files simulate the shared pool."""
    former, path = cluster[3], f"/1.0/containers/{name}"
    former.lxc("snapshot", name, "before")
    former.patch(path, {"description": "after the snapshot"})
    _die_in_a_restore(former, name)
    places = [f"storage-pools/default/{directory}/{name}" for directory in ("containers", "snapshots")]
    for place in places:
        shutil.copytree(cluster[2].directory / place, former.directory / place)
    (file := former.directory / places[0] / "rootfs/mark").write_text("newer")
    former.start().wait_ready()
    result = file.read_text(), former.get(path)["description"]
    for place in places:
        shutil.rmtree(former.directory / place)
    assert result == ("newer", "after the snapshot")
