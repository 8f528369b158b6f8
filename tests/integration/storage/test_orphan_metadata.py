"""Inferring the ID map of an orphaned volume from its files, for `lxd-node adopt`."""

import os
from pathlib import Path

import pytest

from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.idmap import MIN_RANGE_SIZE, Range
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.cluster_admin import orphan_metadata
from lxdnode.node.records.storage import Volume as Custom

pytestmark = pytest.mark.release

HOST = Range(1000000, 10 * MIN_RANGE_SIZE)


@pytest.mark.parametrize(
    ("owner", "shifted"),
    [
        (0, ()),
        (HOST.base, HOST.full_map()),
        (HOST.base + 999, HOST.full_map()),
        (HOST.base + MIN_RANGE_SIZE, HOST.isolated_map(HOST.base + MIN_RANGE_SIZE, MIN_RANGE_SIZE)),
    ],
    ids=["as they are", "shifted", "a user's", "shifted for an isolated container"],
)
def test_custom_volume_idmap_is_inferred_from_owner(tmp_path: Path, owner: int, shifted: idmap.IdMap) -> None:
    """Otherwise the files would be shifted a second time when the volume is attached."""
    os.chown(tmp_path, owner, owner)
    was = orphan_metadata.recover_metadata("p", Volume(Kind.CUSTOM, "default_data"), tmp_path, [], HOST).record
    assert isinstance(was, Custom)
    assert was.config == (dict.fromkeys(IDMAP_KEYS, idmap.encode(shifted)) if shifted else {})


@pytest.mark.parametrize(("user", "stays"), [(0, True), (999, True), (100000, True), (MIN_RANGE_SIZE, False)])
def test_recorded_idmap_is_kept_unless_owner_is_isolated_root(tmp_path: Path, user: int, stays: bool) -> None:
    os.chown(tmp_path, HOST.base + user, HOST.base + user)
    recorded = idmap.encode(HOST.full_map())
    assert (orphan_metadata._detect_disk_idmap(tmp_path, HOST, recorded) == recorded) is stays
