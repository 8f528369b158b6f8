"""Projects with their own overlays and ACLs, as a restricted client manages them through any member."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import yaml

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.projects import create, delete_containers, lxc
from tests.harness.restricted import Client
from tests.harness.servers import PROFILE

pytestmark = pytest.mark.slow

NETWORKS = "/1.0/networks"
ACLS = "/1.0/network-acls"
SUBNET = {"ipv4.address": "10.50.0.1/24", "ipv6.address": "none"}
NIC = {"type": "nic", "network": "lxdbr0"}
"""Each project names its overlay like the host's bridge."""
PROJECTS = ("red", "blue")


@pytest.fixture(scope="module")
def tenant(cluster: Cluster, cluster_fingerprint: str, directory: Path) -> Client:
    """A client restricted to `red`. That project and `blue` have equal overlays in their default profiles."""
    config = {"features.networks": "true", "features.images": "false", "restricted": "true", "limits.networks": "2"}
    config |= {"restricted.snapshots": "allow", "restricted.backups": "allow"}
    for name in PROJECTS:
        cluster[1].post("/1.0/projects", {"name": name, "config": config})
        cluster[1].post(f"{NETWORKS}?project={name}", {"name": "lxdbr0", "config": SUBNET})
        cluster[1].put(f"/1.0/profiles/default?project={name}", {"devices": {**PROFILE["devices"], "eth0": NIC}})
    return Client.generate(directory / "tenant").trust(cluster.members, ["red"])


@pytest.fixture(autouse=True)
def without_leftovers(cluster: Cluster, tenant: Client) -> Iterator[None]:
    yield
    for name in PROJECTS:
        delete_containers(cluster[1], name)


def leases(cluster: Cluster, project: str) -> dict[str, Any]:
    listed = cluster[1].get(f"{NETWORKS}/lxdbr0/leases?project={project}")
    return {lease["hostname"]: lease for lease in listed if lease["type"] != "gateway"}


@pytest.mark.extension("projects_networks")
def test_tenant_manages_its_own_networks_and_acls(cluster: Cluster, tenant: Client) -> None:
    def call(method: str, path: str, body: object = None) -> Any:
        return tenant.call(cluster[2], method, f"{path}?project=red", body)

    with pytest.raises(ApiError, match="does not support non-default projects"):
        call("POST", NETWORKS, {"name": "own", "type": "bridge"})
    with pytest.raises(ApiError, match=r"raw\.dnsmasq"):
        call("POST", NETWORKS, {"name": "own", "config": SUBNET | {"raw.dnsmasq": "dhcp-script=/bin/sh"}})
    with tenant.events(cluster[2], "project=red&type=lifecycle") as events:
        call("POST", ACLS, {"name": "web"})
        call("POST", NETWORKS, {"name": "eth0", "config": SUBNET | {"security.acls": "web"}})
        assert f"{NETWORKS}/eth0?project=red" in (event["metadata"]["source"] for event in events)
    with pytest.raises(ApiError, match="maximum number of networks"):
        call("POST", NETWORKS, {"name": "third", "config": SUBNET})
    assert call("GET", "/1.0/projects/red/state")["resources"]["networks"] == {"Limit": 2, "Usage": 2}
    call("POST", f"{NETWORKS}/eth0", {"name": "own"})
    call("PATCH", f"{NETWORKS}/own", {"config": {"dns.search": "red.example"}})
    assert call("GET", f"{NETWORKS}/own")["config"]["dns.search"] == "red.example"
    assert call("GET", NETWORKS) == [f"{NETWORKS}/lxdbr0", f"{NETWORKS}/own"]
    assert cluster[2].get(ACLS) == cluster[2].get(f"{ACLS}?project=blue") == []
    for project in ("blue", "default"):
        assert tenant.request(cluster[2], "DELETE", f"{NETWORKS}/lxdbr0?project={project}")[0] == 403

    call("POST", "/1.0/profiles", {"name": "guarded", "devices": {"eth0": NIC | {"security.acls": "web"}}})
    users = [f"{NETWORKS}/own", "/1.0/profiles/guarded"]
    assert call("GET", f"{ACLS}/web")["used_by"] == [f"{url}?project=red" for url in users]
    dumped = yaml.safe_load(cluster[2].command("init", "--dump").stdout)
    for url in users:
        with pytest.raises(ApiError, match="in use"):
            call("DELETE", f"{ACLS}/web")
        call("DELETE", url)
    call("DELETE", f"{ACLS}/web")
    with pytest.raises(ApiError, match="networks/lxdbr0"):
        cluster[2].delete("/1.0/projects/red")

    sections = ("network_acls", "networks", "profiles")
    preseed = {name: [item for item in dumped[name] if item.get("project") == "red"] for name in sections}
    cluster[2].command("init", "--preseed", stdin=yaml.safe_dump(preseed).encode())
    for url in [*users, f"{ACLS}/web"]:
        call("DELETE", url)


@pytest.mark.extension("network_allocations")
def test_equal_addresses_run_side_by_side(cluster: Cluster, cluster_fingerprint: str, tenant: Client) -> None:
    nic = NIC | {"ipv4.address": "10.50.0.99", "hwaddr": "02:00:00:00:00:99"}
    for project in PROJECTS:
        create(cluster[1], project, "web", cluster_fingerprint, "m2", devices={"eth0": nic}, start=True)
    for project in PROJECTS:
        url = f"/1.0/instances/web/state?project={project}"
        within(60, "the guest has its address", lambda url=url: "10.50.0.99" in str(cluster[1].get(url)["network"]))
    assert cluster[1].get(f"{NETWORKS}/lxdbr0")["used_by"] == ["/1.0/profiles/default"]
    listed = tenant.call(cluster[1], "GET", "/1.0/network-allocations?all-projects=true")
    assert [(one["type"], one["addresses"], one["used_by"], one["hwaddr"], one["nat"]) for one in listed] == [
        ("network", "10.50.0.1/24", f"{NETWORKS}/lxdbr0?project=red", "", True),
        ("instance", "10.50.0.99/32", "/1.0/instances/web?project=red", nic["hwaddr"], True),
    ]


@pytest.mark.release
def test_ports_follow_copies_imports_restores_and_moves(cluster: Cluster, tmp_path: Path) -> None:
    member = cluster[1]
    create(member, "red", "a", target="m1")
    first = leases(cluster, "red")["a"]
    for command in ("snapshot a", "copy a b", f"export a {tmp_path}/a.tar.gz", f"import {tmp_path}/a.tar.gz c"):
        lxc(member, "red", command)
    before = leases(cluster, "red")
    assert len({lease[field] for lease in before.values() for field in ("address", "hwaddr")}) == 6
    for command in ("copy a b --refresh", "restore c snap0", "config device add a eth0 none"):
        lxc(member, "red", command)
    assert leases(cluster, "red") == {name: before[name] for name in "bc"}
    for command in (
        "restore a snap0",
        "rename a d",
        "move d --target m2",
        "move b b --target-project blue",
        "delete c",
    ):
        lxc(member, "red", command)
    assert leases(cluster, "red") == {"d": first | {"hostname": "d", "location": "m2"}}
    assert list(leases(cluster, "blue")) == ["b"]


@pytest.mark.release
def test_reverted_subnet_change_restores_addresses(cluster: Cluster) -> None:
    url = f"{NETWORKS}/lxdbr0?project=blue"
    create(cluster[1], "blue", "a", target="m1")
    before = leases(cluster, "blue")
    cluster[1].patch(url, {"config": {"ipv4.address": "10.51.0.1/24"}})
    assert leases(cluster, "blue")["a"]["address"] == "10.51.0.2"
    entries = cluster[1].get(f"/1.0/history?object={quote(url)}")["entries"]
    (entry,) = (one for one in entries if one["revertible"])
    cluster[1].post(f"/1.0/history/{entry['id']}/revert", {})
    assert leases(cluster, "blue") == before


@pytest.mark.release
def test_restored_backup_has_its_former_address(cluster: Cluster, tmp_path: Path) -> None:
    create(cluster[1], "red", "a", target="m1")
    before = leases(cluster, "red")
    for command in (f"export a {tmp_path}/a.tar.gz", "delete a", f"import {tmp_path}/a.tar.gz"):
        lxc(cluster[1], "red", command)
    assert leases(cluster, "red") == before


@pytest.mark.release
def test_lxc_attaches_an_overlay_to_a_profile(cluster: Cluster) -> None:
    for command in ("profile create extra", "network attach-profile lxdbr0 extra lan eth1"):
        lxc(cluster[1], "red", command)
    assert cluster[1].get("/1.0/profiles/extra?project=red")["devices"] == {"lan": NIC | {"name": "eth1"}}
    for command in ("network detach-profile lxdbr0 extra", "profile delete extra"):
        lxc(cluster[1], "red", command)


@pytest.mark.release
def test_overlay_as_a_parent_is_explained(cluster: Cluster, cluster_fingerprint: str) -> None:
    cluster[1].post(NETWORKS, {"name": "wide", "type": "overlay", "config": SUBNET})
    nic = {"type": "nic", "nictype": "bridged", "parent": "wide"}
    create(cluster[1], "default", "a", cluster_fingerprint, "m1", devices={"eth0": nic})
    with pytest.raises(ApiError, match="Use network=wide instead"):
        cluster[1].put("/1.0/instances/a/state", {"action": "start"})
    cluster[1].delete("/1.0/instances/a")
    cluster[1].delete(f"{NETWORKS}/wide")


def test_commands_of_the_manual_create_a_usable_restricted_project(cluster: Cluster, image: bytes) -> None:
    manual = (Path(__file__).parents[3] / "doc/projects.md").read_text()
    block = manual.partition("## Give a project its own networks")[2].split("```")[1]
    api = cluster[2]
    for line in block.splitlines()[1:]:
        program, *arguments = shlex.split(line, comments=True)
        (api.lxc if program == "lxc" else api.command)(*arguments)
    fingerprint = api.call("POST", "/1.0/images?project=green", image)["metadata"]["fingerprint"]
    api.lxc("launch", fingerprint, "first", "--project=green")
    assert "/1.0/instances/first?project=green" in api.get(f"{NETWORKS}/overlay0?project=green")["used_by"]
    api.delete("/1.0/projects/green?force=1")

    keys = ("features.networks=true", "restricted=true", "restricted.devices.nic=block")
    refused = api.command("project", "create", "green", *(f"--config={key}" for key in keys), check=False)
    assert refused.returncode and "/1.0/projects/green" not in api.get("/1.0/projects")
