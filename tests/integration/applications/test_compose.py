"""`lxd-node compose` with real daemons, Debian's docker-compose and stand-in images."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.application_runs import run_in
from tests.harness.compose import compose, fetch, write_stack
from tests.harness.daemons import Cluster, within
from tests.harness.external_addresses import Neighbor, wait_status
from tests.harness.oci_images import entry, shell
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX, PROFILE

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "c"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture(scope="module")
def shell_image(cluster_registry: Registry) -> str:
    cluster_registry.push("shell:1", shell())
    return f"{cluster_registry.address}/shell:1"


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


def names(cluster: Cluster, path: str) -> list[str]:
    return sorted(one["name"] for one in cluster[1].get(f"/1.0/{path}?recursion=1"))


@pytest.mark.parametrize("project", ["default", "guarded"])
def test_protected_stack_serves_its_address_after_a_failover(
    cluster: Cluster, cluster_registry: Registry, neighbor: Neighbor, shell_image: str, tmp_path: Path, project: str
) -> None:
    api = cluster[1]
    address = f"{neighbor.host.address.rpartition('.')[0]}.{200 if project == 'default' else 201}"
    if project != "default":
        config = {"restricted": "true", "features.networks": "true", "restricted.networks.subnets": f"{address}/32"}
        api.post("/1.0/projects", {"name": project, "config": config})
        api.put(f"/1.0/profiles/default?project={project}", {"devices": {"root": PROFILE["devices"]["root"]}})
        cluster_registry.login(api, project)
    scope = f"--project={project}"
    web = {"image": shell_image, "init": True, "ports": ["80:80"], "volumes": ["./site:/www"]}
    path = write_stack(tmp_path / "safe", {"services": {"web": web}}, {"site/index.html": "copied"})
    compose(cluster[2], path, "up", scope, "--protect", f"--address={address}")
    within(30, "the address answers", lambda: fetch(neighbor.host, address) == "copied")
    wait_status(api, address, "Protected")
    assert "Nothing to change" in compose(cluster[3], path, "up", scope)

    compose(api, path, "run", scope, "web", "sh", "-c", "printf written >/www/index.html")
    before = api.get(f"/1.0/instances/safe-web?project={project}")["location"]
    within(60, "it has a replica", lambda: api.command("failover", "replicate", scope, "safe-web"))
    api.command("failover", "force", scope, "safe-web", "--yes")
    within(30, "the address answers again", lambda: fetch(neighbor.host, address) == "written")
    (row,) = json.loads(compose(api, path, "ps", scope, "--format=json"))
    assert row["location"] != before and row["ports"] == [f"{address}:80->80/tcp"]
    assert "Nothing to change" in compose(api, path, "up", scope)
    compose(api, path, "down", scope, "--volumes")
    assert "Nothing to change" in compose(api, path, "down", scope, "--volumes")


@pytest.mark.release
def test_service_joins_a_group_that_loses_its_protection(cluster: Cluster, shell_image: str, tmp_path: Path) -> None:
    service = {"image": shell_image, "init": True, "volumes": ["data:/data"]}
    path = write_stack(tmp_path / "pair", {"services": {"old": service}, "volumes": {"data": None}})
    compose(cluster[1], path, "up", "--protect")
    write_stack(path.parent, {"services": {"new": service, "old": service}, "volumes": {"data": None}})
    compose(cluster[1], path, "up", "--no-protect")
    assert not cluster[1].get("/1.0/cluster/failover")
    assert "Nothing to change" in compose(cluster[1], path, "up")
    compose(cluster[1], path, "down", "--volumes")


def test_stack_mounts_the_volume_of_a_protected_instance(cluster: Cluster, shell_image: str, tmp_path: Path) -> None:
    api = cluster[1]
    api.lxc("storage", "volume", "create", "default", "media", "--target=m2")
    api.lxc("init", "bb", "library", "--target=m2", "-c", "cluster.failover=true")
    api.lxc("storage", "volume", "attach", "default", "media", "library", "/media")
    services = {
        "a": {"image": shell_image, "init": True},
        "b": {"image": shell_image, "init": True, "volumes": ["media:/m"]},
    }
    path = write_stack(tmp_path / "player", {"services": services, "volumes": {"media": {"external": True}}})
    compose(api, path, "up", "--protect")
    assert failover.wait_protected(api, "library")["group"] == ["player-a", "player-b"]
    compose(api, path, "down", "--volumes")
    api.lxc("delete", "library")
    api.lxc("storage", "volume", "delete", "default", "media")


def test_shared_volume_and_several_networks(cluster: Cluster, shell_image: str, tmp_path: Path) -> None:
    base = {"image": shell_image, "init": True}
    services = {
        "front": base | {"networks": ["outer"], "volumes": ["./app:/www:ro"]},
        "app": base | {"networks": ["outer", "inner"], "volumes": ["./app:/www"], "extra_hosts": ["far:192.0.2.7"]},
        "db": base | {"networks": ["inner"], "user": "postgres:www-data", "environment": {"EMPTY": ""}},
    }
    document = {"services": services, "networks": {"outer": None, "inner": {"internal": True}}}
    path = write_stack(tmp_path / "tiers", document, {"app/index.html": "app"})
    compose(cluster[1], path, "up")
    compose(cluster[1], path, "up", "--protect")
    assert failover.wait_protected(cluster[1], "tiers-app")["group"] == ["tiers-db", "tiers-front"]
    assert run_in(cluster[1], "tiers-db", "env | grep EMPTY") == "EMPTY="
    assert run_in(cluster[1], "tiers-app", "wget -qO- db; wget -qO- front; grep -c far /etc/hosts") == "shellapp1"
    run_in(cluster[1], "tiers-app", "echo new >/www/index.html")
    assert run_in(cluster[1], "tiers-front", "cat /www/index.html; ! wget -T 1 -qO- db") == "new"
    owners = run_in(cluster[1], "tiers-db", "stat -c %u:%g /proc/$(pidof httpd)")
    assert owners == "999:33"
    assert "Nothing to change" in compose(cluster[2], path, "up")

    # The data is found again, on whichever member has it.
    compose(cluster[1], path, "down")
    compose(cluster[3], path, "up")
    assert run_in(cluster[1], "tiers-front", "wget -qO- app") == "new"
    compose(cluster[1], path, "down", "--volumes")


def test_failed_update_is_rolled_back_and_a_pulled_image_is_installed(
    cluster: Cluster, cluster_registry: Registry, tmp_path: Path
) -> None:
    good = shell().with_files({}, entry("data")).with_config(Volumes={"/data": {}})
    cluster_registry.push("moving:1", good)
    check = {"test": "wget -qO- localhost", "interval": "1s"}
    web = {"image": f"{cluster_registry.address}/moving:1", "init": True, "healthcheck": check}
    path = write_stack(tmp_path / "roll", {"services": {"web": web}})
    compose(cluster[1], path, "up")
    run_in(cluster[1], "roll-web", "echo kept >/data/file")
    assert "updates web" not in compose(cluster[1], path, "pull")

    cluster_registry.push("moving:1", good.with_config(Cmd=["false"]))
    assert "Nothing to change" in compose(cluster[1], path, "up")
    assert "updates web" in compose(cluster[1], path, "pull")
    assert "Failed to update instance roll-web" in compose(cluster[1], path, "up", succeeds=False)
    within(30, "the old image runs", lambda: run_in(cluster[1], "roll-web", "wget -qO- localhost") == "shell")

    cluster_registry.push("moving:1", good.with_files({"www/index.html": "fixed "}))
    compose(cluster[1], path, "pull")
    compose(cluster[1], path, "up")
    assert run_in(cluster[1], "roll-web", "wget -qO- localhost; cat /data/file") == "fixed kept"
    assert "Nothing to change" in compose(cluster[1], path, "up")
    compose(cluster[1], path, "down", "--volumes")


def test_up_continues_after_a_failed_job_and_reports_an_exit(
    cluster: Cluster, shell_image: str, tmp_path: Path
) -> None:
    job = {"image": shell_image, "command": "sh /job", "volumes": ["./job:/job:ro", f"{tmp_path}/host:/host"]}
    after: dict[str, Any] = {"job": {"condition": "service_completed_successfully"}}
    web = {"image": shell_image, "command": ["sh", "-c", "exit 7"], "depends_on": after}
    path = write_stack(tmp_path / "again", {"services": {"job": job, "web": web}}, {"job": "exit 3"})
    assert '"job" has exited with status 3' in compose(cluster[2], path, "up", succeeds=False)
    (path.parent / "job").write_text("echo ran >>/host/runs")
    assert '"web" has exited with status 7' in compose(cluster[2], path, "up", succeeds=False)
    web |= {"restart": "on-failure:2"}
    write_stack(path.parent, {"services": {"job": job, "web": web}})
    compose(cluster[2], path, "up", succeeds=False)
    given_up = {"restarts": 2, "is_restarting": False}.items()
    within(30, "it stays down", lambda: given_up <= cluster[2].get("/1.0/instances/again-web")["failure"].items())
    web |= {"command": "true", "restart": "on-failure"}
    write_stack(path.parent, {"services": {"job": job, "web": web}})
    assert "web has ended" in compose(cluster[2], path, "up")
    assert (tmp_path / "host/runs").read_text() == "ran\n"
    assert len([name for name in names(cluster, "storage-volumes/custom") if "again" in name]) == 1
    compose(cluster[1], path, "down")


def test_service_without_its_volumes_does_not_start_at_boot(cluster: Cluster, shell_image: str, tmp_path: Path) -> None:
    db = {"image": shell_image, "init": True, "restart": "always", "volumes": ["/rows"]}
    path = write_stack(tmp_path / "half", {"services": {"db": db, "web": {"image": f"{shell_image}-missing"}}})
    assert "Failed to create instance half-web" in compose(cluster[1], path, "up", succeeds=False)
    assert "protected from being started" in compose(cluster[1], path, "start", succeeds=False)
    write_stack(path.parent, {"services": {"db": db}})
    compose(cluster[1], path, "up")
    assert cluster[1].get("/1.0/instances/half-db")["config"]["boot.autostart"] == "true"
    compose(cluster[1], path, "down", "--volumes")


def test_data_survives_a_renaming_and_down_once_it_is_external(
    cluster: Cluster, shell_image: str, tmp_path: Path
) -> None:
    services = {"db": {"image": shell_image, "init": True, "volumes": ["rows:/rows", "cache:/cache"]}}
    path = write_stack(tmp_path / "book", {"services": services, "volumes": {"rows": None, "cache": None}})
    compose(cluster[1], path, "up")
    write_stack(path.parent, {"services": {"pg": services["db"]}, "volumes": {"rows": None, "cache": None}})
    assert "together with book-db" in compose(cluster[1], path, "up", succeeds=False)
    volumes = {"rows": {"external": True, "name": "book_rows"}, "cache": None}
    write_stack(path.parent, {"services": services, "volumes": volumes})
    compose(cluster[1], path, "down", "--volumes")
    assert [name for name in names(cluster, "storage-volumes/custom") if "book" in name] == ["book_rows"]


def test_stacks_on_a_shared_network_keep_their_names_apart(cluster: Cluster, shell_image: str, tmp_path: Path) -> None:
    api = cluster[1]
    api.post("/1.0/networks", {"name": "proxy", "type": "overlay", "config": {"ipv6.address": "none"}})
    paths = []
    for stack in ("shop", "blog"):
        command = ["sh", "-c", f"mkdir -p /tmp/www; printf {stack} >/tmp/www/index.html; httpd -f -h /tmp/www"]
        service = {"image": shell_image, "init": True, "command": command, "networks": ["proxy"]}
        document = {"services": {"web": service}, "networks": {"proxy": {"external": True}}}
        paths.append(write_stack(tmp_path / stack, document))
        output = compose(api, paths[-1], "up")
        assert ('the name "web" is left out' in output) == (stack == "blog")

    def page(client: str, name: str) -> str:
        return api.lxc("exec", client, "--", "sh", "-c", f"wget -qO- {name} 2>&1; true").stdout.decode()

    within(30, "the second stack is reached by its full name", lambda: page("shop-web", "blog-web") == "blog")
    within(30, "each stack finds its own service", lambda: page("shop-web", "web") == "shop")
    assert page("blog-web", "web") == "blog"
    for path in paths:
        assert "Nothing to change" in compose(api, path, "up")
    for path in paths:
        compose(api, path, "down", "--volumes")
    api.delete("/1.0/networks/proxy")


@pytest.mark.parametrize("has_networks", [False, True])
def test_two_stacks_in_a_restricted_project(
    cluster: Cluster, cluster_registry: Registry, shell_image: str, tmp_path: Path, has_networks: bool
) -> None:
    project = f"tenant{int(has_networks)}"
    config = {"restricted": "true", "features.networks": str(has_networks).lower(), "limits.disk": "20GiB"}
    cluster[1].post("/1.0/projects", {"name": project, "config": config | {"trash.retention": "1d"}})
    devices = {"root": PROFILE["devices"]["root"] | {"size": "1GiB"}}
    devices |= {} if has_networks else {"eth0": {"type": "nic", "network": "lxdbr0", "name": "eth0"}}
    cluster[1].put(f"/1.0/profiles/default?project={project}", {"devices": devices})
    cluster_registry.login(cluster[1], project)
    base = {"image": shell_image, "init": True}
    document = {"services": {"web": base, "my_db": base | {"volumes": ["./data:/www"]}}}
    paths = [write_stack(tmp_path / name, document, {"data/index.html": name}) for name in ("one", "two")]
    assert "--volume-size" in compose(cluster[1], paths[0], "up", f"--project={project}", succeeds=False)
    for path in paths:
        compose(cluster[1], path, "up", f"--project={project}", "--volume-size=100MiB")
    for path in paths:
        argv = ("exec", f"--project={project}", f"{path.parent.name}-web", "--", "wget", "-qO-", "my_db")
        assert cluster[1].lxc(*argv).stdout.decode() == path.parent.name
        compose(cluster[1], path, "down", f"--project={project}", "--volumes")
