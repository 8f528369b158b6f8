"""The decisions of `lxd-node init`."""

from typing import Any

import pytest

from lxdnode.node.cli.init import limitations
from lxdnode.node.cli.pool_source import size_for
from tests.harness.storage_drivers import DRIVERS


@pytest.mark.parametrize(
    ("document", "notes"),
    [
        ({"storage_pools": [{"name": "p", "driver": "btrfs"}], "networks": [{"name": "n", "type": "overlay"}]}, []),
        ({"storage_pools": [{"name": "p", "driver": "lvm"}]}, ["cannot fail over"]),
        ({"networks": [{"name": "n", "type": "bridge"}]}, ["does not follow"]),
        ({"config": {}, "cluster": {"server_name": "alpha"}}, ["failover is off"]),
        ({"config": {"cluster.healing_threshold": "30"}, "cluster": {"server_name": "alpha"}}, []),
        ({"config": {}, "cluster": {"server_address": "192.0.2.2"}}, []),
    ],
)
def test_init_says_what_its_result_lacks_for_failover(document: Any, notes: list[str]) -> None:
    for text, note in zip(limitations(document, DRIVERS), notes, strict=True):
        assert note in text


@pytest.mark.parametrize(("free", "size"), [(8, 5), (25, 5), (30, 10), (40, 20), (200, 100), (4000, 2000)])
def test_default_pool_grows_with_the_free_space_and_leaves_room_for_the_host(free: int, size: int) -> None:
    assert size_for(free) == size
