"""Work on containers that a former daemon has left, and that the host refuses, does not end the next daemon."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.containers.intents import MOVES, SHIFTS, VOLUMES, Move, VolumeWork
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.containers.running.owners import Shift
from lxdnode.node.durable import Notes
from lxdnode.node.storage import records
from lxdnode.node.storage.volumes import _RENAMES, _Rename
from lxdnode.node.store.documents import View
from lxdnode.raft import recovery
from tests.cluster.conftest import PREFIX
from tests.harness.daemons import ApiError, Cluster, Daemon

pytestmark = pytest.mark.slow

READ_ONLY = 'mount --bind -o ro "$0" "$0" && exec "$@"'


@pytest.fixture
def dead(directory: Path, tmp_path: Path) -> Iterator[Daemon]:
    """A member with the container `c1`, whose daemon was killed."""
    made = Cluster(directory / tmp_path.name[-8:], 1, PREFIX + "l", "10.92.8")
    try:
        made.start().form(
            storage_pools=[{"name": "default", "driver": "dir"}],
            profiles=[{"name": "default", "devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}}],
        )
        made[1].post("/1.0/containers", {"name": "c1", "source": {"type": "none"}})
        made[1].kill()
        yield made[1]
    finally:
        made.stop()


def test_a_rename_in_a_pool_that_has_become_read_only_waits_for_a_later_daemon(dead: Daemon) -> None:
    id = View(recovery.read(dead.directory / "raft").state).named(CONTAINERS, "c1")[0]
    volumes, program = dead.directory / "storage-pools/default/containers", dead.program
    Notes(dead.directory / "notes").put(VOLUMES, id, VolumeWork("rename", "default", "c1", "c2"))
    (volumes / "c1").rename(volumes / "c2")
    dead.program = ["unshare", "--mount", "sh", "-c", READ_ONLY, str(volumes), *program]
    dead.start().wait_ready()
    dead.kill()
    dead.program = program
    dead.start().wait_ready()
    assert [path.name for path in volumes.iterdir()] == ["c1"]


def test_what_a_move_has_left_and_cannot_be_removed_waits_for_a_later_daemon(dead: Daemon) -> None:
    notes = Notes(dead.directory / "notes")
    notes.put(MOVES, "gone", Move("receive", "default", "c2", []))
    (dead.directory / "containers/c2").mkdir()  # In the place of its link.
    dead.start().wait_ready()
    assert notes.names(MOVES) == ["gone"]


def leave_a_rename_and_take_the_name(dead: Daemon) -> None:
    """A daemon cannot end the rename of `c1` to `c2`. Later it makes another container `c2`."""
    id = View(recovery.read(dead.directory / "raft").state).named(CONTAINERS, "c1")[0]
    Notes(dead.directory / "notes").put(VOLUMES, id, VolumeWork("rename", "default", "c1", "c2"))
    (dead.directory / "containers/c2").mkdir()  # In the place of its link.
    dead.start().wait_ready()
    (dead.directory / "containers/c2").rmdir()
    dead.post("/1.0/containers", {"name": "c2", "source": {"type": "none"}})


def test_a_rename_that_was_left_is_dropped_once_its_container_is_in_another_pool(dead: Daemon) -> None:
    """The next daemon gave `c1` the volume of `c2`."""
    leave_a_rename_and_take_the_name(dead)
    for member in ("?target=m1", ""):
        dead.post(f"/1.0/storage-pools{member}", {"name": "other", "driver": "dir"})
    dead.post("/1.0/containers/c1", {"migration": True, "pool": "other"})
    dead.kill()
    dead.start().wait_ready()
    assert (dead.directory / "containers/c2/rootfs").is_dir()
    assert (dead.directory / "containers/c1").resolve().parent.parent.name == "other"


def test_a_rename_that_was_left_does_not_have_another_container_deleted(dead: Daemon) -> None:
    """The next daemon gave the volume of `c2` the name `c1`, and then finished the deletion of that."""
    leave_a_rename_and_take_the_name(dead)
    (link := dead.directory / "containers/c1").unlink()
    link.mkdir()  # The deletion ends after the volume has gone, as by a crash.
    with pytest.raises(ApiError):
        dead.delete("/1.0/containers/c1")
    link.rmdir()
    dead.kill()
    dead.start().wait_ready()
    assert (dead.directory / "storage-pools/default/containers/c2/rootfs").is_dir()


def test_a_volume_whose_rename_fails_keeps_no_other_from_its_name(dead: Daemon) -> None:
    dead.start().wait_ready()
    for name in ("a", "b"):
        dead.post("/1.0/storage-pools/default/volumes/custom", {"name": name})
    dead.kill()
    view, notes = View(recovery.read(dead.directory / "raft").state), Notes(dead.directory / "notes")
    volumes = dead.directory / "storage-pools/default/custom"
    found = sorted(view.all(records.VOLUMES, view.named(records.POOLS, "default")[0]), key=lambda pair: pair[0])
    first, second = ((id, f"default_{volume.name}") for id, volume in found if volume.kind == "custom")
    for id, name in (first, second):
        notes.put(_RENAMES, id, _Rename((name, f"{name}-new")))
        (volumes / name).rename(volumes / f"{name}-new")
    dead.program = ["unshare", "--mount", "sh", "-c", READ_ONLY, str(volumes / f"{first[1]}-new"), *dead.program]
    dead.start().wait_ready()
    assert (volumes / second[1]).is_dir()
    assert notes.names(_RENAMES) == [first[0]]


def test_nothing_is_made_of_a_container_whose_shift_has_failed(dead: Daemon) -> None:
    """What was made had half of its owners wrong for good, and so had a container that was moved."""
    id = View(recovery.read(dead.directory / "raft").state).named(CONTAINERS, "c1")[0]
    shifted = '[{"Isuid":true,"Isgid":true,"Hostid":200000,"Nsid":0,"Maprange":65536}]'
    Notes(dead.directory / "notes").put(SHIFTS, id, Shift("[]", shifted))
    rootfs = dead.directory / "containers/c1/rootfs"
    dead.program = ["unshare", "--mount", "sh", "-c", READ_ONLY, str(rootfs), *dead.program]
    dead.start().wait_ready()
    for member in ("?target=m1", ""):
        dead.post(f"/1.0/storage-pools{member}", {"name": "other", "driver": "dir"})
    for path, body in (
        ("containers", {"name": "c2", "source": {"type": "copy", "source": "c1"}}),
        ("containers/c1/snapshots", {"name": "s"}),
        ("containers/c1/backups", {"name": "b"}),
        ("containers/c1", {"migration": True, "pool": "other"}),
        ("images", {"source": {"type": "container", "name": "c1"}}),
    ):
        with pytest.raises(ApiError, match="are half changed"):
            dead.post(f"/1.0/{path}", body)


def test_a_pool_that_is_still_being_removed_keeps_no_other_from_going(dead: Daemon) -> None:
    """The search for unknown data asked for it by its name, which is free by then. The status failed too."""
    dead.start().wait_ready()
    for name in ("slow", "other"):
        for member in ("?target=m1", ""):
            dead.post(f"/1.0/storage-pools{member}", {"name": name, "driver": "dir"})
    with dead.read_only(dead.mounted / "storage-pools/slow"):
        with pytest.raises(ApiError, match="resource busy"):
            dead.delete("/1.0/storage-pools/slow")
        dead.delete("/1.0/storage-pools/other")
        assert dead.get("/internal/cluster/status")["unknown"] == dead.get("/internal/unknown") == []
