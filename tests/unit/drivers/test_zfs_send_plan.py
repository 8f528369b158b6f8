"""Planning ZFS send streams so that data shared between volumes is sent once."""

from lxdnode.drivers.storage.zfs.streams import plan

MOMENTS = {
    "p/images/i@0": 1,
    "p/c1@1": 2,
    "p/c1@2": 3,
    "p/c1@now": 9,
    "p/s1@now": 9,
    "p/s2@now": 9,
    "p/s1@copied": 4,
    "p/s2@copied": 5,
    "p/c1@copied": 6,
    "p/t1@now": 9,
    "p/t2@now": 9,
    "p/c2@now": 9,
}
ORIGINS = {
    "p/images/i": "-",
    "p/c1": "p/images/i@0",
    "p/s1": "p/c1@1",
    "p/s2": "p/c1@2",
    "p/t1": "p/s1@copied",
    "p/t2": "p/s2@copied",
    "p/c2": "p/c1@copied",
}


def test_single_volume_is_sent_as_full_stream() -> None:
    assert plan(["p/c1@now"], ORIGINS, MOMENTS) == [("p/c1@now", None)]


def test_shared_snapshots_are_sent_once_without_image() -> None:
    assert set(plan(["p/s1@now", "p/s2@now", "p/c1@now"], ORIGINS, MOMENTS)) == {
        ("p/c1@1", None),
        ("p/c1@2", "p/c1@1"),
        ("p/s1@now", "p/c1@1"),
        ("p/s2@now", "p/c1@2"),
        ("p/c1@now", "p/c1@2"),
    }


def test_copy_shares_snapshots_of_its_origin() -> None:
    assert set(plan(["p/t1@now", "p/t2@now", "p/c2@now"], ORIGINS, MOMENTS)) == {
        ("p/c1@1", None),
        ("p/c1@2", "p/c1@1"),
        ("p/t1@now", "p/c1@1"),
        ("p/t2@now", "p/c1@2"),
        ("p/c2@now", "p/c1@2"),
    }


def test_volumes_without_common_origin_are_sent_in_full() -> None:
    assert set(plan(["p/a@now", "p/b@now"], {"p/a": "-", "p/b": "-"}, {"p/a@now": 1, "p/b@now": 1})) == {
        ("p/a@now", None),
        ("p/b@now", None),
    }
