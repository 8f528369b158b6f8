"""The decisions of `lxd-node init` and `lxd-node protect`."""

from typing import Any

import pytest

from lxdnode.node.cli import protection
from lxdnode.node.cli.init import limitations
from lxdnode.node.cli.pool_source import size_for
from lxdnode.node.cli.protect import costs, group_of
from tests.harness.storage_drivers import DRIVERS


@pytest.mark.parametrize(
    ("project", "volumes", "group"),
    [
        ("default", [], ["web"]),
        ("default", [["instances/web"], ["instances/a", "instances/b"]], ["web"]),
        ("default", [["instances/b", "instances/a"], ["instances/b", "instances/web"]], ["web", "a", "b"]),
        ("default", [["instances/web", "profiles/a", "instances/b?project=shop"]], ["web"]),
        ("default", [["instances/web", "profiles/p"], ["profiles/p", "instances/a"]], ["web"]),
        ("shop", [["instances/web?project=shop", "instances/a?project=shop", "instances/b"]], ["web", "a"]),
        ("shop", [["instances/web", "instances/a?project=shop"]], ["web"]),
    ],
)
def test_group_follows_shared_volumes_within_a_project(
    project: str, volumes: list[list[str]], group: list[str]
) -> None:
    assert group_of("web", project, [{"used_by": [f"/1.0/{url}" for url in urls]} for urls in volumes]) == group


@pytest.mark.parametrize(
    ("config", "members", "remedies"),
    [
        ({}, 0, ["core.https_address=ADDRESS && lxc cluster enable", "Add 2 more", "healing_threshold=30"]),
        ({"core.https_address": "a", "cluster.healing_threshold": "5"}, 0, ["Run: lxc cluster enable", "Add 2 more"]),
        ({"cluster.healing_threshold": "30"}, 2, ["Add 1 more"]),
        ({"cluster.healing_threshold": "0"}, 3, ["healing_threshold=30"]),
        ({"cluster.healing_threshold": "30"}, 3, []),
    ],
)
def test_each_missing_prerequisite_has_its_command(config: dict[str, str], members: int, remedies: list[str]) -> None:
    for problem, remedy in zip(protection.missing_in_cluster(config, members), remedies, strict=True):
        assert remedy in problem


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


@pytest.mark.parametrize(("listen", "target"), [("192.0.2.9", "10.0.0.2"), ("2001:db8::9", "fd42::2")])
def test_forward_keeps_the_ip_version(listen: str, target: str) -> None:
    assert protection.forward_target(listen, ["10.0.0.2", "fd42::2"]) == target


def test_only_a_replica_costs_space_and_writes() -> None:
    assert len(costs([{"standby": "", "replica_interval": None}], "30")) == 1
    assert "every 12 seconds" in costs([{"standby": "beta", "replica_interval": 12}], "30")[-1]


@pytest.mark.parametrize(("free", "size"), [(8, 5), (25, 5), (30, 10), (40, 20), (200, 100), (4000, 2000)])
def test_default_pool_grows_with_the_free_space_and_leaves_room_for_the_host(free: int, size: int) -> None:
    assert size_for(free) == size
