"""Encoding and decoding of logical volume names."""

import pytest

from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.lvm.names import name_of, volume_of


@pytest.mark.parametrize(
    ("kind", "name", "expected"),
    [
        (Kind.CONTAINER, "a-b", "containers_a--b"),
        (Kind.SNAPSHOT, "a/b", "containers_a-b"),
        (Kind.SNAPSHOT, "a-b/c-d", "containers_a--b-c--d"),
        (Kind.SNAPSHOT, "a/-b-", "containers_a---b--"),
        (Kind.SNAPSHOT, "a/at 12:00", "containers_a-at+2012+3a00"),
        (Kind.IMAGE, "f00", "images_f00"),
        (Kind.CUSTOM, "größe+1_x", "custom_gr+c3+b6+c3+9fe+2b1_x"),
    ],
)
def test_logical_volume_name_round_trips(kind: Kind, name: str, expected: str) -> None:
    volume = Volume(kind, name)
    assert name_of(volume) == expected
    assert volume_of(expected) == volume


@pytest.mark.parametrize(
    "name", ["LXDThinPool", "fresh_containers_a", "root", "lvol0_pmspare", "custom_a+ff", "images_a-b", "custom_+61"]
)
def test_foreign_logical_volume_name_is_not_decoded(name: str) -> None:
    assert volume_of(name) is None
