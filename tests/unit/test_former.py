"""Inferring the ID map of an orphaned volume from its files, for `lxd-node adopt`."""

import os
from pathlib import Path

import pytest

from lxdnode.drivers.host import idmap
from lxdnode.drivers.host.idmap import SMALLEST_RANGE, Range
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.keys import MAPS
from lxdnode.node.cluster import former
from lxdnode.node.storage.records import Volume as Custom

HOST = Range(1000000, 10 * SMALLEST_RANGE)


@pytest.mark.parametrize(
    ("owner", "shifted"),
    [
        (0, ()),
        (HOST.base, HOST.whole()),
        (HOST.base + 999, HOST.whole()),
        (HOST.base + SMALLEST_RANGE, HOST.part(HOST.base + SMALLEST_RANGE, SMALLEST_RANGE)),
    ],
    ids=["as they are", "shifted", "a user's", "shifted for an isolated container"],
)
def test_custom_volume_idmap_is_inferred_from_owner(tmp_path: Path, owner: int, shifted: idmap.IdMap) -> None:
    """Otherwise the files would be shifted a second time when the volume is attached."""
    os.chown(tmp_path, owner, owner)
    was = former.recall("p", Volume(Kind.CUSTOM, "data"), tmp_path, [], HOST).was
    assert isinstance(was, Custom)
    assert was.config == (dict.fromkeys(MAPS, idmap.encode(shifted)) if shifted else {})


@pytest.mark.parametrize(("user", "stays"), [(0, True), (999, True), (100000, True), (SMALLEST_RANGE, False)])
def test_recorded_idmap_is_kept_unless_owner_is_isolated_root(tmp_path: Path, user: int, stays: bool) -> None:
    os.chown(tmp_path, HOST.base + user, HOST.base + user)
    recorded = idmap.encode(HOST.whole())
    assert (former._map_on_disk(tmp_path, HOST, recorded) == recorded) is stays
