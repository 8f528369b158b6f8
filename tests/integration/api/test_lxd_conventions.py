"""What tools written for LXD rely on: literal error texts, and keys and values that ask for nothing."""

import json
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.projects import create, temporary_project

pytestmark = pytest.mark.release

INSTANCES = "/1.0/instances"


@pytest.fixture(scope="module")
def remote(cluster: Cluster) -> str:
    """The URL of the stopped container `far` on m2."""
    cluster[1].post(f"{INSTANCES}?target=m2", {"name": "far", "source": {"type": "none"}})
    return f"{INSTANCES}/far"


def test_remedy_has_its_own_field_through_any_member(cluster: Cluster, remote: str) -> None:
    body = cluster[1].get(remote) | {"config": {"limits.memory": "lots"}}
    expected = ("Invalid config: Invalid value: lots", 'Check the key "limits.memory"')
    status, _, data = cluster[1].request("PATCH", remote, body)
    assert (status, json.loads(data)["error"], json.loads(data)["remedy"]) == (400, *expected)
    operation = cluster[3].get(cluster[1].request("PUT", remote, body)[1]["location"] + "/wait")
    assert (operation["err"], operation["remedy"]) == expected


def test_compressor_option_can_have_a_separate_value(cluster: Cluster, remote: str, tmp_path: Path) -> None:
    cluster[1].lxc("export", "far", str(tmp_path / "backup"), "--compression", "xz -1 -T 2")
    assert (tmp_path / "backup").read_bytes().startswith(b"\xfd7zXZ")


@pytest.mark.parametrize(
    ("url", "key", "value"),
    [
        ("/1.0", "user.ui_title", "Staging"),
        ("/1.0", "core.syslog_socket", "false"),
        ("/1.0/projects/default", "features.storage.buckets", "true"),
        ("/1.0/networks/lxdbr0", "ipv4.ovn.ranges", "10.95.0.240-10.95.0.249"),
        ("/1.0/storage-pools/default", "volume.security.shared", "false"),
    ],
)
def test_key_that_asks_for_nothing_is_stored_and_unset(cluster: Cluster, url: str, key: str, value: str) -> None:
    cluster[1].patch(url, {"config": {key: value}})
    within(10, "m2 has the key", lambda: cluster[2].get(url)["config"].get(key) == value)
    cluster[2].patch(url, {"config": {key: ""}})
    assert key not in cluster[2].get(url)["config"]


def test_missing_feature_can_only_be_switched_off(cluster: Cluster, cluster_fingerprint: str) -> None:
    config = {"security.syscalls.intercept.mount": "false", "security.delegate_bpf": "false"}
    devices = {"eth0": {"type": "nic", "network": "lxdbr0", "gvrp": "false"}}
    with temporary_project(cluster[1], "tenant"):
        cluster[1].patch("/1.0/projects/tenant", {"config": {"restricted": "true"}})
        create(cluster[1], "tenant", "off", cluster_fingerprint, config=config, devices=devices, start=True)
        for key in config:
            with pytest.raises(ApiError, match="is not supported"):
                cluster[1].patch(f"{INSTANCES}/off?project=tenant", {"config": {key: "true"}})
