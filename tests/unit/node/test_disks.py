"""Which custom volume a disk refers to, and the volume moves that would take it from an instance."""

import pytest

from lxdnode.node.errors import Invalid
from lxdnode.node.records.instances import INSTANCES, Devices, Instance, expand
from lxdnode.node.records.storage import KIND, POOLS, VOLUME_SNAPSHOTS, VOLUMES, Pool, Volume, VolumeSnapshot
from lxdnode.node.storage import disks, snapshots_db, volumes_db
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State


def disk(pool: str, source: str) -> dict[str, dict[str, str]]:
    return {"d": {"type": "disk", "pool": pool, "source": source, "path": "/mnt"}}


@pytest.fixture
def view() -> View:
    """Volumes named `data` on the members 1 and 2 and in a shared pool, and a user of each pool on member 2."""
    tx = Tx(State())
    for name, driver in (("local", "dir"), ("shared", "ceph"), ("second", "ceph")):
        tx.register_name(KIND, name, name)
        tx.put(POOLS, name, Pool(name=name, driver=driver, phase="created"))
    for pool, member in (("local", 1), ("local", 2), ("shared", 1)):
        tx.put(VOLUMES, f"{pool}{member}", Volume(name="data", member=member), pool)
        tx.put(INSTANCES, pool, Instance(name=f"on-{pool}", member=2, pool="local", devices=disk(pool, "data")))
    tx.put(VOLUMES, "doomed", Volume(name="doomed", member=2, phase="deleting"), "local")
    return tx.preview()


@pytest.mark.parametrize(
    ("pool", "source", "member", "volume", "holder"),
    [
        ("local", "data", 1, "local1", 1),
        ("local", "custom/data/sub", 2, "local2", 2),
        ("local", "data", 3, "", 3),
        ("local", "doomed", 2, "", 2),
        ("shared", "data", 3, "shared1", 1),
        ("nosuch", "data", 1, "", 1),
    ],
)
def test_disk_is_resolved_for_a_member(
    view: View, pool: str, source: str, member: int, volume: str, holder: int
) -> None:
    [resolved] = disks.resolve(view, "default", member, disk(pool, source))
    assert (resolved.volume, resolved.member) == (volume, holder)


@pytest.mark.parametrize(("volume", "users"), [("local1", []), ("local2", ["on-local"]), ("shared1", ["on-shared"])])
def test_users_of_a_namesake_do_not_count(view: View, volume: str, users: list[str]) -> None:
    assert [user.name for user in disks.users(view, volume)] == users


def test_shared_volume_does_not_move_out_of_the_reach_of_its_users(view: View) -> None:
    pool, volume = volumes_db.locate(view, "shared1")
    volumes_db.check_movable(view, pool, volume, "second", "default")
    with pytest.raises(Invalid, match="First detach it from on-shared"):
        volumes_db.check_movable(view, pool, volume, "local", "default")


@pytest.mark.parametrize(
    ("saved", "id", "expected"),
    [
        (disk("local", "data"), "", disk("local", "data")),
        (disk("local", "old/sub"), "local2", disk("local", "data/sub")),
        (disk("local", "data"), "gone", disk("shared", "data")),
        (disk("local", "old"), "local1", disk("local", "old")),
    ],
    ids=["unknown", "renamed", "moved to another pool", "out of reach"],
)
def test_earlier_disk_follows_its_volume(view: View, saved: Devices, id: str, expected: Devices) -> None:
    assert disks.reattached(view, expand(view, "shared"), saved, {"d": id} if id else {}) == expected


def test_earlier_disk_does_not_get_the_volume_of_another_instance(view: View) -> None:
    with pytest.raises(Invalid, match="now belongs to a volume of another instance"):
        disks.reattached(view, expand(view, "shared"), {"e": disk("local", "data")["d"]}, {"e": "gone"})


@pytest.mark.parametrize(("member", "is_kept"), [(1, False), (2, True)])
def test_only_the_member_of_a_volume_forgets_its_snapshot(member: int, is_kept: bool) -> None:
    tx = Tx(State())
    tx.put(POOLS, "p", Pool(name="p"))
    tx.put(VOLUMES, "v", Volume(name="data", member=1), "p")
    tx.put(VOLUME_SNAPSHOTS, "s", VolumeSnapshot(name="old", phase="deleting"), "v")
    snapshots_db.delete_record(tx, "v", "s", member)
    assert (tx.get(VOLUME_SNAPSHOTS, "s", "v") is not None) == is_kept
