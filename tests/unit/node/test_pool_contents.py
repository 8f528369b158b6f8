"""How the space of a pool is divided into categories, and when a pool is measured."""

from types import SimpleNamespace
from typing import Any

import pytest

from lxdnode.drivers.storage.base import Kind, Resources, Volume
from lxdnode.drivers.storage.usage import Category
from lxdnode.drivers.storage.zfs import space
from lxdnode.drivers.storage.zfs.ownership import ZfsObject
from lxdnode.node.members.members import Members, local_report
from lxdnode.node.storage.pool_contents import Attempt, categorize, describe, summarize

SUFFIX = "-diverged-20270101-120000"
OPENED = Volume(Kind.CONTAINER, f"opened{SUFFIX}")
TRASHED = Volume(Kind.CUSTOM_SNAPSHOT, "1234")


@pytest.mark.parametrize(
    ("volume", "category"),
    [
        (Volume(Kind.CONTAINER, "web"), Category.INSTANCES),
        (Volume(Kind.CUSTOM, ".replica-1"), Category.VOLUMES),
        (Volume(Kind.SNAPSHOT, "web/monday"), Category.SNAPSHOTS),
        (Volume(Kind.CUSTOM_SNAPSHOT, "5678"), Category.SNAPSHOTS),
        (TRASHED, Category.TRASH),
        (Volume(Kind.SNAPSHOT, f"web{SUFFIX}/monday"), Category.DIVERGED_DATA),
        (OPENED, Category.INSTANCES),
        (Volume(Kind.IMAGE, ".replica-in-1"), Category.REPLICAS),
        (Volume(Kind.IMAGE, "ab" * 32), Category.IMAGES),
        (Volume(Kind.IMAGE, ".scratch-1"), Category.OTHER),
    ],
)
def test_category_of_a_volume(volume: Volume, category: Category) -> None:
    assert categorize(volume, {OPENED}, {TRASHED}) is category


@pytest.mark.parametrize(
    ("used", "trashed", "duration", "elapsed", "is_outdated"),
    [
        (900, set(), 1, 99999, False),
        (905, set(), 1, 3599, False),
        (905, set(), 1, 3600, True),
        (910, set(), 1, 19, False),
        (910, set(), 1, 20, True),
        (850, set(), 1000, 3600, True),
        (900, {TRASHED}, 1, 20, True),
    ],
)
def test_when_a_pool_is_measured_again(
    used: int, trashed: set[Volume], duration: float, elapsed: float, is_outdated: bool
) -> None:
    assert Attempt(900, set(), 0, duration).is_outdated(Resources(used, 1000), trashed, elapsed) == is_outdated


def test_another_member_describes_a_pool_from_the_heartbeats() -> None:
    def members(number: int, reports: dict[int, bytes]) -> Members:
        store: Any = SimpleNamespace(member=number, log=SimpleNamespace(reports=lambda: reports))
        return Members(store, store)

    sizes = {Category.INSTANCES: 2000, Category.DIVERGED_DATA: 5000, Category.TRASH: 0, Category.OTHER: 1}
    full = members(1, {})
    full.own_pool_contents["fast"] = summarize(sizes, 7500)
    other = members(2, {1: local_report(flags=full._own_flags())})
    assert describe(other, 1, "fast") == "That pool holds: diverged data 5.00kB, instances 2.00kB, other 500B"
    assert describe(other, 1, "slow") is describe(other, 2, "fast") is describe(other, 3, "fast") is None


@pytest.mark.parametrize(
    ("datasets", "expected"),
    [
        pytest.param(
            [("image", Category.IMAGES, 10, 0, 10, ""), ("web", Category.INSTANCES, 3, 2, 13, "image")],
            {Category.IMAGES: 10, Category.INSTANCES: 3, Category.SNAPSHOTS: 2},
            id="a clone of an image",
        ),
        pytest.param(
            [
                ("a", Category.REPLICAS, 10, 0, 10, ""),
                ("b", Category.REPLICAS, 2, 0, 11, "a"),
                ("db", Category.INSTANCES, 1, 0, 12, "b"),
            ],
            {Category.INSTANCES: 12, Category.REPLICAS: 1},
            id="after a failover",
        ),
        pytest.param(
            [
                ("retired", Category.OTHER, 0, 10, 0, ""),
                ("one", Category.INSTANCES, 0, 0, 10, "retired"),
                ("two", Category.TRASH, 1, 1, 11, "retired"),
            ],
            {Category.INSTANCES: 10, Category.TRASH: 2},
            id="two copies of a deleted volume",
        ),
    ],
)
def test_zfs_clone_takes_over_what_it_uses_of_its_origin(
    datasets: list[tuple[str, Category, int, int, int, str]], expected: dict[Category, int]
) -> None:
    entries = []
    for name, _category, own, old, referenced, origin in datasets:
        values = {"usedbydataset": str(own), "usedbysnapshots": str(old), "referenced": str(referenced)}
        entries.append(ZfsObject(name, True, values | ({"origin": f"{origin}@1"} if origin else {})))
    assert +space.by_category(entries, {name: category for name, category, *_ in datasets}) == expected
