"""A project's budgets for records and logs, and what it cannot take or inherit from another project."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.projects import SHARED_IMAGES, create, delete_containers, lxc, temporary_project
from tests.harness.restricted import Client

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"


@pytest.fixture
def member(cluster: Cluster) -> Iterator[Daemon]:
    """The member m2, with the restricted project `p`. Containers run on m1."""
    with temporary_project(cluster[2], "p", SHARED_IMAGES | {"restricted": "true", "restricted.snapshots": "allow"}):
        yield cluster[2]


def record(member: Daemon, size: int) -> Any:
    body = {"command": ["head", "-c", str(size), "/dev/zero"], "record-output": True}
    return member.post("/1.0/instances/c1/exec?project=p", body)["metadata"]["output"]["1"]


@pytest.mark.release
def test_project_over_its_budgets_can_stop_start_move_and_delete(
    cluster: Cluster, member: Daemon, cluster_fingerprint: str
) -> None:
    create(member, "p", "c1", cluster_fingerprint, "m1", start=True)
    member.patch("/1.0/projects/p", {"config": {"limits.logs": "1MiB", "limits.database": "1KiB"}})
    for path in ("/1.0/profiles", "/1.0/instances/c1/snapshots", VOLUMES):
        with pytest.raises(ApiError, match="limits.database"):
            member.post(f"{path}?project=p", {"name": "more"})
    output = record(member, 600_000)
    assert member.request("GET", output)[2] == bytes(600_000)
    assert cluster[1].request("GET", output.replace("stdout", "stderr"))[2] == b""
    with pytest.raises(ApiError, match="limits.logs"):
        record(member, 600_000)
    resources = member.get("/1.0/projects/p/state")["resources"]
    assert resources["logs"]["Usage"] > 600_000
    assert resources["database"]["Usage"] > resources["database"]["Limit"] == 1024
    member.delete(output)
    record(member, 300_000)
    member.patch("/1.0/projects/p", {"config": {"limits.logs": "1KiB"}})
    for action in ("stop", "start", "stop"):
        member.put("/1.0/instances/c1/state?project=p", {"action": action, "force": True})
    report = cluster[1].command("doctor", check=False).stdout.decode()
    assert "limits.logs" in report and "limits.database" in report
    member.post("/1.0/instances/c1?project=p&target=m3", {"name": "c1", "migration": True})


def test_container_inherits_no_logs(cluster: Cluster, member: Daemon) -> None:
    def leave_log(host: Daemon) -> Path:
        (directory := host.directory / "logs" / "p_web").mkdir(parents=True)
        (directory / "lxc.conf").write_text("secret")
        return directory

    create(member, "p", "new", target="m1")
    leave_log(cluster[1])
    member.post("/1.0/instances/new?project=p", {"name": "web"})
    assert member.get("/1.0/instances/web/logs?project=p") == []
    leave_log(cluster[3])
    member.post("/1.0/instances/web?project=p&target=m3", {"name": "web", "migration": True})
    assert member.get("/1.0/instances/web/logs?project=p") == []
    directory = leave_log(cluster[3])
    delete_containers(member, "p")
    assert not directory.exists()


@pytest.mark.release
def test_copy_in_another_project_keeps_its_own_mac_address(member: Daemon) -> None:
    def mac(project: str) -> str:
        return str(member.get(f"/1.0/instances/web?project={project}")["config"]["volatile.eth0.hwaddr"])

    refresh = "copy web web --target-project standby --target m1 --refresh"
    with temporary_project(member, "standby"):
        create(member, "p", "web", target="m1")
        lxc(member, "p", "snapshot web first")
        lxc(member, "p", refresh)
        own = mac("standby")
        for project, command in (("p", refresh), ("standby", "restore web first")):
            lxc(member, project, command)
            assert mac("standby") == own != mac("p")
        create(member, "standby", "unrelated")
        with pytest.raises(AssertionError, match="already defined on another NIC"):
            lxc(member, "standby", f"config set unrelated volatile.eth0.hwaddr={mac('p')}")


def test_dynamic_lease_of_another_project_cannot_be_taken(
    cluster: Cluster, member: Daemon, cluster_fingerprint: str
) -> None:
    with temporary_project(member, "other"):
        create(member, "other", "web", cluster_fingerprint, "m1", start=True)
        leases = within(60, "a lease", lambda: member.get("/1.0/networks/lxdbr0/leases?project=other"))
        nic = {"type": "nic", "network": "lxdbr0", "ipv4.address": leases[0]["address"]}
        create(member, "p", "c1", cluster_fingerprint, "m1", devices={"eth0": nic})
        with pytest.raises(ApiError, match="leased to an instance in another project"):
            member.put("/1.0/instances/c1/state?project=p", {"action": "start"})
        hosts = cluster[1].directory / "networks/lxdbr0/dnsmasq.hosts"
        mac = member.get("/1.0/instances/c1?project=p")["config"]["volatile.eth0.hwaddr"]

        def entries() -> list[str]:
            return [text for file in hosts.glob("p_c1*") if mac in (text := file.read_text())]

        assert nic["ipv4.address"] not in within(60, "the static lease", entries)[0]


@pytest.mark.release
def test_volumes_obey_cluster_restrictions(cluster: Cluster, member: Daemon, tmp_path: Path) -> None:
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["p"])
    member.post("/1.0/cluster/groups", {"name": "tenants", "members": ["m3"]})
    member.patch("/1.0/projects/p", {"config": {"restricted.cluster.groups": "tenants"}})
    for headers in ({}, {"Content-Type": "application/octet-stream"}):
        status, text = tenant.request(member, "POST", f"{VOLUMES}?project=p&target=m3", {"name": "v"}, headers)
        assert status == 403 and "restricted.cluster.target" in text
    with pytest.raises(ApiError, match="restricted.cluster.groups"):
        member.post(f"{VOLUMES}?project=p&target=m1", {"name": "v"})
    tenant.call(member, "POST", f"{VOLUMES}?project=p", {"name": "v"})
    tenant.call(member, "POST", f"{VOLUMES}?project=p", {"name": "w", "source": {"type": "copy", "name": "v"}})
    assert [volume["location"] for volume in member.get(f"{VOLUMES}?project=p&recursion=1")] == ["m3", "m3"]
