"""Which snapshots a refresh transfers and deletes, and from which one its streams start."""

import pytest

from lxdnode.drivers.storage.zfs.backups import is_chain
from lxdnode.drivers.storage.zfs.datasets import Origin
from lxdnode.node.records.storage import VolumeSnapshot
from lxdnode.node.storage.optimized_transfer import newest_common_snapshot
from lxdnode.node.storage.transfer import compare_snapshots

SECOND = 1_700_000_000


@pytest.mark.parametrize(
    ("offered", "existing", "is_same"),
    [
        pytest.param(0.25, 0.25, True, id="local copy"),
        pytest.param(0.123457, 0.1234567, True, id="rounded by a migration"),
        pytest.param(0, 0.25, True, id="from LXD"),
        pytest.param(0.25, 0, True, id="received in whole seconds"),
        pytest.param(0.002, 0.003, False, id="both on one schedule"),
        pytest.param(1, 0.25, False, id="name reused"),
    ],
)
def test_snapshots_are_matched_by_their_time(offered: float, existing: float, is_same: bool) -> None:
    source = [VolumeSnapshot(name="snap0", created_at=SECOND + offered)]
    target = {"id": VolumeSnapshot(name="snap0", created_at=SECOND + existing)}
    assert compare_snapshots(source, target, exclude_older=False) == (([], []) if is_same else (source, ["id"]))
    assert compare_snapshots(source, target, exclude_older=False, by_name=True) == ([], [])


@pytest.mark.parametrize(("exclude_older", "transferred"), [(False, "ac"), (True, "c")])
def test_older_snapshots_can_be_left_out(exclude_older: bool, transferred: str) -> None:
    source = [VolumeSnapshot(name=name) for name in "abc"]
    target = {name: VolumeSnapshot(name=name) for name in "bx"}
    missing, extra = compare_snapshots(source, target, exclude_older=exclude_older)
    assert ([one.name for one in missing], extra) == (list(transferred), ["x"])


@pytest.mark.parametrize(
    ("existing", "base"),
    [
        pytest.param({"b": "2", "a": "1"}, ("b", "b"), id="newest"),
        pytest.param({"a": "1", "b": "9"}, ("a", "a"), id="replaced under its name"),
        pytest.param({"x": "2"}, ("b", "x"), id="renamed"),
        pytest.param({"a": "8", "b": "9"}, None, id="only the names are equal"),
        pytest.param({}, None, id="no snapshots"),
    ],
)
def test_base_is_the_newest_snapshot_with_a_common_id(existing: dict[str, str], base: tuple[str, str] | None) -> None:
    assert newest_common_snapshot({"a": "1", "b": "2", "c": "3"}, existing) == base


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        pytest.param(Origin("p/c1@b", 2, 11), True, id="newer"),
        pytest.param(Origin("p/c1@b", 2, 9), False, id="older"),
        pytest.param(Origin("p/c1@a", 1, 10), False, id="the same"),
        pytest.param(Origin("p/c2@b", 2, 11), False, id="of another dataset"),
    ],
)
def test_zfs_snapshots_form_a_chain_only_in_order_and_in_one_dataset(second: Origin, expected: bool) -> None:
    assert is_chain([Origin("p/c1@a", 1, 10), second]) == expected
