"""A stack is one service: it is placed, moved and failed over as a whole, and is closed to others."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import failover, oci_images
from tests.harness.compose import compose, fetch, write_stack
from tests.harness.daemons import LXD_NODE, ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.external_addresses import Neighbor, wait_status
from tests.harness.registry import Registry
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX, PROFILE, host_of
from tests.harness.workloads import uploads

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "S"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


@pytest.fixture(scope="module")
def shell_image(cluster_registry: Registry) -> str:
    cluster_registry.push("shell:1", oci_images.shell())
    return f"{cluster_registry.address}/shell:1"


def locations(api: Daemon, stack: str, project: str = "default") -> set[str]:
    """Return the members that have an instance of a stack."""
    instances = api.get(f"/1.0/instances?recursion=1&project={project}")
    return {instance["location"] for instance in instances if instance.get("stack") == stack}


def create(api: Daemon, name: str, stack: str = "", query: str = "", **fields: object) -> None:
    body = {"name": name, "source": {"type": "none"}, "config": {"stack.name": stack}, **fields}
    api.post(f"/1.0/instances?{query}", body)


def test_stack_is_moved_and_evacuated_as_a_whole(cluster: Cluster) -> None:
    api = cluster[3]
    for name in ("crm-a", "crm-b"):
        api.lxc("launch", "bb", name, "-c", "stack.name=crm", "-c", "boot.host_shutdown_timeout=1")
    (first,) = locations(api, "crm")
    assert api.lxc("list", "stack.name=crm", "--format=csv", "--columns=n").stdout.split() == [b"crm-a", b"crm-b"]
    assert not api.lxc("list", "stack.name=other", "--format=csv").stdout
    other = next(member.name for member in cluster.members if member.name != first)
    with pytest.raises(ApiError, match=f"run on one member, and this stack is on {first}"):
        create(api, "crm-c", "crm", f"target={other}")
    refused = api.lxc("move", "crm-a", "--target", other, check=False)
    assert f'run "lxd-node move crm-a --target {other}"' in refused.stderr.decode()
    api.command("move", "crm", "--target", other)
    assert locations(api, "crm") == {other}
    api.lxc("cluster", "evacuate", other, "--force", timeout=300)
    assert len(locations(api, "crm") - {other}) == 1
    create(api, "crm-c", "crm")  # It has never been on the evacuated member, but returns there with its stack.
    api.lxc("cluster", "restore", other, "--force", timeout=300)
    assert locations(api, "crm") == {other}
    assert [api.get(f"/1.0/instances/crm-{name}")["status"] for name in "abc"] == ["Running", "Running", "Stopped"]
    api.lxc("delete", "--force", "crm-a", "crm-b", "crm-c")


def test_restricted_client_brings_up_a_stack_beside_its_kept_volumes(
    cluster: Cluster, cluster_registry: Registry, shell_image: str, tmp_path: Path
) -> None:
    api = cluster[1]
    api.post("/1.0/projects", {"name": "tenant", "config": {"restricted": "true", "features.networks": "true"}})
    api.put("/1.0/profiles/default?project=tenant", {"devices": {"root": PROFILE["devices"]["root"]}})
    cluster_registry.login(api, "tenant")
    client = Client.generate(tmp_path / "client").trust(cluster.members, ["tenant"])
    client.lxc(api, "remote", "add", "site", f"https://{api.address}", "--accept-certificate", "--project=tenant")
    base = {"image": shell_image, "init": True}
    services = {"cache": base, "db": base | {"volumes": ["rows:/data"]}, "web": base}
    path = write_stack(tmp_path / "blog", {"services": services, "volumes": {"rows": None}})

    def as_tenant(command: str) -> None:
        argv = [*host_of(api).enter, str(LXD_NODE), "compose", command, "--remote=site", f"--file={path}", "--yes"]
        environment = api.environment | {"LXD_CONF": str(client.pair.parent)}
        done = subprocess.run(argv, env=environment, capture_output=True, timeout=scaled_timeout(120), check=False)
        assert done.returncode == 0, done.stderr

    as_tenant("up")
    assert len(locations(api, "blog", "tenant")) == 1
    api.lxc("exec", "--project=tenant", "blog-db", "--", "sh", "-c", "echo kept > /data/row")
    away = max({"m2", "m3"} - locations(api, "blog", "tenant"))  # An empty cluster prefers its first member.
    api.command("move", "blog", "--target", away, "--project=tenant")
    as_tenant("down")
    as_tenant("up")
    assert locations(api, "blog", "tenant") == {away}
    assert api.lxc("exec", "--project=tenant", "blog-db", "--", "cat", "/data/row").stdout == b"kept\n"
    assert "placement" not in api.get("/1.0/instances/blog-cache?project=tenant")["devices"]
    compose(api, path, "down", "--project=tenant", "--volumes")


def test_joining_or_leaving_needs_the_right_to_edit_the_whole_stack(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    for name, stack in (("hr-db", "hr"), ("hr-web", "hr"), ("spy", "")):
        create(api, name, stack, "target=m1")
    client = Client.generate(tmp_path / "client")

    def allow(*names: str) -> None:
        rights = [
            {"entity_type": "instance", "url": f"/1.0/instances/{name}", "entitlement": "can_edit"} for name in names
        ]
        api.patch("/1.0/auth/groups/editors", {"permissions": rights})

    def set_stack(name: str, stack: str) -> None:
        client.call(api, "PATCH", f"/1.0/instances/{name}", {"config": {"stack.name": stack}})

    api.post("/1.0/auth/groups", {"name": "editors"})
    api.post("/1.0/auth/identities/tls", {"name": "dev", "certificate": client.pem, "groups": ["editors"]})
    allow("spy", "hr-web")
    for name, stack in (("spy", "hr"), ("hr-web", "")):
        with pytest.raises(ApiError, match='joining or leaving the stack "hr" needs can_edit on each'):
            set_stack(name, stack)
    with pytest.raises(ApiError, match="can only be unset"):  # This key would stop the backups of the whole stack.
        client.call(api, "PATCH", "/1.0/instances/hr-web", {"config": {"volatile.unfinished_restore": "x"}})
    allow("hr-db")
    set_stack("spy", "hr")
    assert api.get("/1.0/instances/spy")["stack"] == "hr"
    api.lxc("delete", "hr-db", "hr-web", "spy")


def test_client_that_cannot_choose_a_member_imports_outside_the_stack(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    api.post("/1.0/projects", {"name": "fixed", "config": {"restricted": "true"}})
    api.put("/1.0/profiles/default?project=fixed", {"devices": {"root": PROFILE["devices"]["root"]}})
    api.patch("/1.0/projects/fixed", {"config": {"restricted.backups": "allow"}})
    for name in ("db", "web"):
        create(api, name, "crm", "project=fixed&target=m2")
    archive = str(tmp_path / "db.tar.gz")
    api.lxc("export", "db", archive, "--project=fixed")
    api.lxc("delete", "db", "--project=fixed")
    client = Client.generate(tmp_path / "client").trust(cluster.members, ["fixed"])
    client.lxc(api, "remote", "add", "site", f"https://{api.address}", "--accept-certificate", "--project=fixed")
    client.lxc(api, "import", "site:", archive)
    imported = api.get("/1.0/instances/db?project=fixed")
    assert (imported["location"], imported["config"].get("stack.name")) == ("m1", None)
    api.lxc("delete", "db", "web", "--project=fixed")


def test_network_of_a_stack_is_closed_to_other_projects(cluster: Cluster) -> None:
    api = cluster[1]
    api.post("/1.0/projects", {"name": "other", "config": {"features.profiles": "false"}})
    api.post("/1.0/networks", {"name": "back", "type": "overlay"})
    nic = {"eth1": {"type": "nic", "network": "back"}}
    create(api, "guest", query="project=other", devices=nic)
    with pytest.raises(ApiError, match="belongs to a stack of another project"):
        api.patch("/1.0/networks/back", {"config": {"stack.name": "hr"}})
    api.delete("/1.0/instances/guest?project=other")
    api.patch("/1.0/networks/back", {"config": {"stack.name": "hr"}})
    with pytest.raises(ApiError, match="belongs to a stack of another project"):
        create(api, "guest", query="project=other", devices=nic)
    assert not any("back" in url for url in api.get("/1.0/networks?project=other"))
    create(api, "proxy", devices=nic)  # As a reverse proxy of the same project is.
    api.delete("/1.0/instances/proxy")


def test_compose_keeps_what_protect_has_set_up_even_across_down(
    cluster: Cluster, neighbor: Neighbor, shell_image: str, tmp_path: Path
) -> None:
    api = cluster[1]
    address = f"{neighbor.host.address.rpartition('.')[0]}.201"

    def up(port: int) -> Path:
        web = {"image": shell_image, "init": True, "ports": [f"{port}:80"], "volumes": ["./site:/www"]}
        path = write_stack(tmp_path / "news", {"services": {"web": web}}, {"site/index.html": "today"})
        compose(api, path, "up")
        return path

    def check_serves(path: Path, port: int) -> None:
        within(60, "the address answers", lambda: fetch(neighbor.host, f"{address}:{port}") == "today")
        (row,) = json.loads(compose(api, path, "ps", "--format=json"))
        assert (row["ports"], row["ports_survive_failover"]) == ([f"{address}:{port}->80/tcp"], True)

    up(80)
    api.command("protect", "news", f"--address={address}")
    path = up(82)
    check_serves(path, 82)
    compose(api, path, "down")
    check_serves(up(82), 82)
    api.command("unprotect", "news", "--delete-address")
    up(82)
    assert not api.get("/1.0/cluster/failover") and not api.get("/1.0/cluster/addresses")
    compose(api, path, "down", "--volumes")


@pytest.mark.own_cluster
def test_every_row_has_its_file_after_the_host_is_killed(
    cluster: Cluster, neighbor: Neighbor, shell_image: str, tmp_path: Path
) -> None:
    address = f"{neighbor.host.address.rpartition('.')[0]}.200"
    path = write_stack(tmp_path / "shop", uploads.document(shell_image))
    compose(cluster[1], path, "up", "--protect", f"--address={address}")
    wait_status(cluster[1], address, "Protected")
    (first,) = locations(cluster[1], "shop")
    victim = next(member for member in cluster.members if member.name == first)
    api = next(member for member in cluster.members if member is not victim)
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
        replicated = set(client.acknowledged)
        api.command("failover", "replicate", "shop")
        for name in ("shop-db", "shop-web"):
            failover.wait_protected(api, name)
        failover.shorten_lease(api, victim)
        client.wait_for_uploads()
        failover.power_off(victim)
        within(120, "the stack has failed over", lambda: first not in locations(api, "shop"))
        within(30, "a commit", lambda: failover.set_threshold(api, failover.PATIENT))
        client.wait_for_uploads(timeout=120)
    rows, files = uploads.stored(api, "shop")
    assert replicated <= rows <= files and client.acknowledged[-1] in rows
    assert len(locations(api, "shop")) == 1

    def failovers() -> list[str]:
        findings = json.loads(api.command("status", "--format=json", check=False).stdout)["findings"]
        return [finding["message"] for finding in findings if finding["code"] == "failed_over"]

    [message] = within(30, "the status reports the failover", failovers)
    assert message.startswith(f'Stack "shop" (shop-db, shop-web) failed over from {first}')
