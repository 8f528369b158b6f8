"""In-doubt transactions on a partitioned leader, while the rest of the cluster continues."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.api_paths import VOLUMES
from tests.harness.crash.quorum_loss import UNKNOWN, Scene
from tests.harness.daemons import Cluster, short_name, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.slow

_POOLS = "/1.0/storage-pools"
_OTHER = {"name": "other", "driver": "dir"}


@pytest.fixture
def three(directory: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Three members with two pools, whose transactions can be paused."""
    created = Cluster(directory / short_name(tmp_path), 3, PREFIX + "u")
    for member in created.members:
        member.program = patched_daemon(faults.hold_transactions)
    try:
        created.start().form(storage_pools=[POOL])[1].post(_POOLS, _OTHER)
        yield created
    finally:
        created.stop()


@pytest.mark.release
def test_in_doubt_delete_spares_new_pool_with_same_name(three: Cluster) -> None:
    member = Scene(three, "").member
    number, other = three.members.index(member) + 1, next(one for one in three.members if one is not member)
    flag = Path(f"{member.directory}.hold")
    with Scene(three, "").held(lambda: member.delete(f"{_POOLS}/other"), "DELETE"):
        three.switch.cut(number)
        flag.unlink()
    within(
        20, "a new leader is elected", lambda: other.get("/internal/cluster/status")["leader"] not in ("", member.name)
    )
    within(20, "the majority deletes the pool", lambda: other.delete(f"{_POOLS}/other") or True)
    other.post(_POOLS, _OTHER)
    three.switch.heal(number)
    within(
        30,
        "the in-doubt delete finishes",
        lambda: any(message in member.output() for message in ("stood on", "response was")),
    )
    assert f"{_POOLS}/other" in other.get(_POOLS)


@pytest.mark.release
def test_leaving_member_keeps_volume_with_in_doubt_move(three: Cluster) -> None:
    """The member's own log contains the transaction that drops the original volume."""
    scene = Scene(three, "")
    member = scene.member
    number, other = three.members.index(member) + 1, next(one for one in three.members if one is not member)
    member.post(VOLUMES, {"name": "work"})
    (member.directory / "storage-pools/default/custom/default_work/data").write_text("precious")
    move = {"name": "work", "pool": "other"}
    with scene.held(lambda: member.request("POST", f"{VOLUMES}/work", move), "create volume", "create volume"):
        three.switch.cut(number)
    time.sleep(UNKNOWN)
    within(30, "the member is removed", lambda: other.delete(f"/1.0/cluster/members/{member.name}?force=1") or True)
    three.switch.heal(number)
    within(30, "the member reports its exclusion", lambda: member.get("/internal/cluster/status")["excluded"])
    time.sleep(2)
    member.command("cluster", "leave")
    within(10, "the move has finished", lambda: not member.get(VOLUMES))
    assert (member.directory / "storage-pools/other/custom/default_work/data").read_text() == "precious"
    assert member.get(f"{_POOLS}/other/volumes/custom/work")
