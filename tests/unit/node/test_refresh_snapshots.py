"""Which snapshots a refresh transfers and deletes."""

import pytest

from lxdnode.node.records.storage import VolumeSnapshot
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
