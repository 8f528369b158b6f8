"""The daemon starts even if it cannot finish work that a previous daemon process left behind."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from lxdnode.node.instances.intents import MOVES, SHIFTS, VOLUMES, MoveIntent, VolumeIntent
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.records import storage as records
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.storage.volume_snapshots import ShiftIntent
from lxdnode.node.storage.volumes import _RENAMES, _RenameIntent
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from tests.harness.daemons import ApiError, Cluster, Daemon, short_name
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.release

READ_ONLY = 'mount --bind -o ro "$0" "$0" && exec "$@"'


@pytest.fixture
def dead(directory: Path, tmp_path: Path) -> Iterator[Daemon]:
    """A member with the container `c1`, whose daemon was killed."""
    created = Cluster(directory / short_name(tmp_path), 1, PREFIX + "l", "10.92.8")
    try:
        created.start().form(
            storage_pools=[{"name": "default", "driver": "dir"}],
            profiles=[{"name": "default", "devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}}],
        )
        created[1].post("/1.0/containers", {"name": "c1", "source": {"type": "none"}})
        created[1].kill()
        yield created[1]
    finally:
        created.stop()


def test_rename_in_read_only_pool_is_retried_at_next_start(dead: Daemon) -> None:
    id = View(recovery.read(dead.directory / "raft").state).get_by_name(INSTANCES, "c1")[0]
    volumes, program = dead.directory / "storage-pools/default/containers", dead.program
    trio.run(LocalState(dead.directory / "notes").put, VOLUMES, id, VolumeIntent("rename", "default", "c1", "c2"))
    (volumes / "c1").rename(volumes / "c2")
    dead.program = ["unshare", "--mount", "sh", "-c", READ_ONLY, str(volumes), *program]
    dead.start().wait_ready()
    dead.kill()
    dead.program = program
    dead.start().wait_ready()
    assert [path.name for path in volumes.iterdir()] == ["c1"]


def test_failed_move_cleanup_is_kept_for_next_start(dead: Daemon) -> None:
    notes = LocalState(dead.directory / "notes")
    trio.run(notes.put, MOVES, "gone", MoveIntent("receive", "default", "c2", []))
    (dead.directory / "containers/c2").mkdir()  # A directory in place of the symlink makes the cleanup fail.
    dead.start().wait_ready()
    assert notes.names(MOVES) == ["gone"]


def leave_a_rename_and_take_the_name(dead: Daemon) -> None:
    """Leave a rename of `c1` to `c2` that recovery cannot finish, then create another `c2`."""
    id = View(recovery.read(dead.directory / "raft").state).get_by_name(INSTANCES, "c1")[0]
    trio.run(LocalState(dead.directory / "notes").put, VOLUMES, id, VolumeIntent("rename", "default", "c1", "c2"))
    (dead.directory / "containers/c2").mkdir()  # A directory in place of the symlink makes the recovery fail.
    dead.start().wait_ready()
    (dead.directory / "containers/c2").rmdir()
    dead.post("/1.0/containers", {"name": "c2", "source": {"type": "none"}})


def test_pending_rename_is_dropped_after_move_to_another_pool(dead: Daemon) -> None:
    """Regression: recovery must not give `c1` the volume of `c2`."""
    leave_a_rename_and_take_the_name(dead)
    for member in ("?target=m1", ""):
        dead.post(f"/1.0/storage-pools{member}", {"name": "other", "driver": "dir"})
    dead.post("/1.0/containers/c1", {"migration": True, "pool": "other"})
    dead.kill()
    dead.start().wait_ready()
    assert (dead.directory / "containers/c2/rootfs").is_dir()
    assert (dead.directory / "containers/c1").resolve().parent.parent.name == "other"


def test_pending_rename_does_not_delete_another_container(dead: Daemon) -> None:
    """Regression: recovery must not rename the volume of `c2` to `c1` and then delete it."""
    leave_a_rename_and_take_the_name(dead)
    (link := dead.directory / "containers/c1").unlink()
    link.mkdir()  # The delete fails after removing the volume, as in a crash.
    with pytest.raises(ApiError):
        dead.delete("/1.0/containers/c1")
    link.rmdir()
    dead.kill()
    dead.start().wait_ready()
    assert (dead.directory / "storage-pools/default/containers/c2/rootfs").is_dir()


def test_failed_volume_rename_does_not_block_other_recoveries(dead: Daemon) -> None:
    dead.start().wait_ready()
    for name in ("a", "b"):
        dead.post("/1.0/storage-pools/default/volumes/custom", {"name": name})
    dead.kill()
    view, notes = View(recovery.read(dead.directory / "raft").state), LocalState(dead.directory / "notes")
    volumes = dead.directory / "storage-pools/default/custom"
    result = sorted(view.all(records.VOLUMES, view.get_by_name(records.POOLS, "default")[0]), key=lambda pair: pair[0])
    first, second = ((id, f"default_{volume.name}") for id, volume in result if volume.kind == "custom")
    for id, name in (first, second):
        trio.run(notes.put, _RENAMES, id, _RenameIntent((name, f"{name}-new")))
        (volumes / name).rename(volumes / f"{name}-new")
    dead.program = ["unshare", "--mount", "sh", "-c", READ_ONLY, str(volumes / f"{first[1]}-new"), *dead.program]
    dead.start().wait_ready()
    assert (volumes / second[1]).is_dir()
    assert notes.names(_RENAMES) == [first[0]]


def test_partially_shifted_container_cannot_be_copied_or_moved(dead: Daemon) -> None:
    """The result would permanently have the wrong ownership on some files."""
    id = View(recovery.read(dead.directory / "raft").state).get_by_name(INSTANCES, "c1")[0]
    shifted = '[{"Isuid":true,"Isgid":true,"Hostid":200000,"Nsid":0,"Maprange":65536}]'
    trio.run(LocalState(dead.directory / "notes").put, SHIFTS, id, ShiftIntent("[]", shifted))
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
        with pytest.raises(ApiError, match="UID/GID shift .* was interrupted"):
            dead.post(f"/1.0/{path}", body)


def test_pool_being_deleted_does_not_block_other_deletes(dead: Daemon) -> None:
    """Regression: the orphan scan must not look up a pool by a name that is already released."""
    dead.start().wait_ready()
    for name in ("slow", "other"):
        for member in ("?target=m1", ""):
            dead.post(f"/1.0/storage-pools{member}", {"name": name, "driver": "dir"})
    with dead.read_only(dead.mounted / "storage-pools/slow"):
        with pytest.raises(ApiError, match="resource busy"):
            dead.delete("/1.0/storage-pools/slow")
        dead.delete("/1.0/storage-pools/other")
        assert dead.get("/internal/cluster/status")["unknown"] == dead.get("/internal/unknown") == []
