"""`lxd-node protect` and `unprotect`. scripts/checks/test-package runs `protect` as the README does."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import failover, offsite
from tests.harness.compose import fetch
from tests.harness.daemons import LXD_NODE, ApiError, Cluster, Daemon, within
from tests.harness.external_addresses import Neighbor
from tests.harness.manual import shell
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX, host_of


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "c"), image, failover.PATIENT) as created:
        offsite.add_target(created[1], "vault", directory / "vault")
        yield created


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


def refusal(api: Daemon, *argv: str) -> str:
    done = api.command("protect", *argv, check=False)
    assert done.returncode == 1, done.stdout
    print(done.stderr.decode())
    return done.stderr.decode()


@pytest.mark.slow
def test_stack_gets_failover_a_backup_and_its_published_ports(cluster: Cluster, neighbor: Neighbor) -> None:
    api = cluster[1]
    address = "10.94.0.122"
    names = ["blog-db", "blog-web"]
    api.lxc("network", "create", "blog", "--type=overlay")
    for name in names:
        api.lxc("launch", "bb", name, "--network=blog", "--target=m2", "--config=stack.name=blog")
        api.lxc("exec", name, "--", "sh", "-c", f"printf {name} >/mnt/index.html; httpd -h /mnt")
    api.lxc("config", "device", "add", "blog-web", "web", "proxy", "listen=tcp:0.0.0.0:8080", "connect=tcp:0.0.0.0:80")

    done = cluster[3].command("protect", "blog", f"--address={address}")
    print(done.stdout.decode(), done.stderr.decode())
    assert b"Protected blog-db, blog-web" in done.stdout and b"Warning" not in done.stderr
    assert [failover.status(api, name)["status"] for name in names] == ["Protected"] * 2
    (forward,) = api.get("/1.0/networks/blog/forwards?recursion=1")
    assert (forward["config"], [port["listen_port"] for port in forward["ports"]]) == ({}, ["8080"])
    within(30, "the address answers", lambda: fetch(neighbor.host, f"{address}:8080") == "blog-web")

    assert b"is kept" in cluster[3].command("unprotect", "blog-db").stdout
    assert not [row for row in api.get("/1.0/cluster/failover") if row["name"] in names]
    subjects = api.get("/1.0/backup-status")["subjects"]
    assert [row["status"] for row in subjects if row["name"] in names] == ["OK"] * 2
    within(30, "the address still answers", lambda: fetch(neighbor.host, f"{address}:8080") == "blog-web")
    api.command("unprotect", "blog", "--delete-address")
    assert api.get("/1.0/networks/blog/forwards") == []
    assert "not found" in refusal(api, "blag")


@pytest.mark.release
def test_named_commands_supply_the_prerequisites(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    api.lxc("storage", "create", "plain", "dir")
    api.lxc("init", "bb", "old", "--storage=plain", "--target=m2")
    api.lxc("init", "bb", "reader", "--target=m2")
    api.lxc("storage", "volume", "create", "plain", "data", "--target=m2")
    for name in ("old", "reader"):
        api.lxc("storage", "volume", "attach", "plain", "data", name, "/mnt")
    lines = refusal(api, "old", "--address=10.94.0.120").splitlines()[1:]
    assert len(lines) == 4 and "cluster.failover" not in api.get("/1.0/instances/old")["config"]
    for line in lines:
        shell(api, tmp_path, line.partition("un: ")[2])
    api.command("protect", "old", "--address=10.94.0.120")
    assert [failover.status(api, name)["status"] for name in ("old", "reader")] == ["Protected"] * 2


@pytest.mark.release
def test_instance_of_a_new_project_is_protected_at_once_or_not_at_all(cluster: Cluster, neighbor: Neighbor) -> None:
    api = cluster[1]
    scope = "--project=shop"
    api.command("project", "create", "shop", "-c", "features.networks=true", "-c", "features.images=false")
    api.lxc("launch", "bb", "web", scope, "--target=m2")
    api.lxc("exec", "web", scope, "--", "sh", "-c", "printf page >/mnt/index.html; httpd -h /mnt")

    refusal(api, "web", scope, f"--address={neighbor.host.address}")
    assert not {"cluster.failover", "backups.schedule"} & set(api.get("/1.0/instances/web?project=shop")["config"])

    for _ in range(2):
        output = cluster[3].command("protect", "web", scope, "--address=10.94.0.121").stdout.decode()
        print(output)
        assert "@daily to vault" in output and "killed after 600 seconds" in output
        assert failover.status(api, "web")["status"] == "Protected"
        assert len(api.get("/1.0/offsite-backups?project=shop")) == 1
    within(30, "the address answers", lambda: fetch(neighbor.host, "10.94.0.121") == "page")
    api.lxc("init", "bb", "other", scope)
    assert "is already in use. Choose another address" in refusal(api, "other", scope, "--address=10.94.0.121")


@pytest.mark.release
def test_restricted_user_protects_a_group_from_a_remote(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    scope = "--project=team"
    user = Client.generate(tmp_path / "user")

    def run(*argv: str) -> str:
        environment = api.environment | {"LXD_CONF": str(user.pair.parent), "LXD_DIR": ""}
        command = [*host_of(api).enter, str(LXD_NODE), *argv]
        done = subprocess.run(command, env=environment, input="", capture_output=True, text=True)
        print(done.stdout, done.stderr)
        return done.stdout + done.stderr

    api.command("project", "create", "team", "-c", "restricted=true", "-c", "features.images=false")
    api.lxc("storage", "volume", "create", "default", "shared", scope, "--target=m2")
    for name in ("front", "back"):
        api.lxc("launch", "bb", name, scope, "--target=m2")
        api.lxc("storage", "volume", "attach", "default", "shared", name, "/mnt", scope)
    user.trust(cluster.members, ["team"])
    user.lxc(api, "remote", "add", "corp", api.address, "--accept-certificate", "--project=team")

    output = run("protect", "corp:back")
    assert "Protected back, front" in output and "lxd-node project set team restricted.backups=allow" in output
    assert not api.get("/1.0/offsite-backups?project=team")
    assert "a fixed address on a network of the default project" in run("protect", "corp:back", "--address=10.94.0.123")

    api.lxc("project", "set", "team", "backups.schedule=@daily")
    assert "@daily to vault" in run("protect", "corp:back")
    assert len(api.get("/1.0/offsite-backups?project=team&name=back")) == 1

    api.lxc("project", "set", "team", "restricted.backups=allow", "restricted.cluster.target=allow")
    for name in ("back", "front"):
        assert "Protected back, front" in run("protect", f"corp:{name}")
        assert [failover.status(api, one)["status"] for one in ("front", "back")] == ["Protected"] * 2
        assert len(api.get("/1.0/offsite-backups?project=team&name=back")) == 1
    assert "to m3 in project team" in run("move", "corp:back", "--target=m3")
    assert "from m3 to" in run("protect", "corp:back")


@pytest.mark.release
def test_tenant_gets_only_a_granted_address_and_a_killed_daemon_loses_nothing(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    keys = ("restricted=true", "restricted.backups=allow", "restricted.networks.subnets=10.94.0.124/32")
    features = ("features.networks=true", "features.images=false")
    api.command("project", "create", "own", *(f"--config={key}" for key in (*keys, *features)))
    api.lxc("launch", "bb", "mine", "--project=own", "--target=m3")
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["own"])
    url = "/1.0/instances/mine/protection?project=own"
    with pytest.raises(ApiError, match="may not use the listen address"):
        tenant.call(api, "PUT", url, {"address": "10.94.0.125"})
    assert not tenant.call(api, "GET", url)["is_protected"]

    tenant.call(api, "PUT", url, {"address": "10.94.0.124"}, wait=False)
    cluster[3].kill()
    cluster[3].start().wait_ready()
    assert tenant.call(api, "GET", url)["is_protected"]
    within(
        60, "a repeated request completes it", lambda: tenant.call(api, "PUT", url, {"address": "10.94.0.124"}) or True
    )
    assert failover.status(api, "mine")["status"] == "Protected"
    assert tenant.call(api, "GET", "/1.0/offsite-backups?project=own")
