"""`lxd-node protect`. scripts/checks/test-package runs it as the README does."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import failover, offsite
from tests.harness.compose import fetch
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.external_addresses import Neighbor
from tests.harness.manual import shell
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "c"), image, failover.PATIENT) as created:
        offsite.add_target(created[1], "vault", directory / "vault")
        yield created


def refusal(api: Daemon, *argv: str) -> str:
    done = api.command("protect", *argv, check=False)
    assert done.returncode == 1, done.stdout
    print(done.stderr.decode())
    return done.stderr.decode()


def test_named_commands_supply_the_prerequisites(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    api.lxc("storage", "create", "plain", "dir")
    api.lxc("init", "bb", "old", "--storage=plain", "--target=m2")
    api.lxc("storage", "volume", "create", "plain", "data", "--target=m2")
    api.lxc("storage", "volume", "attach", "plain", "data", "old", "/mnt")
    lines = refusal(api, "old", "--address=10.94.0.120").splitlines()[1:]
    assert len(lines) == 3 and "cluster.failover" not in api.get("/1.0/instances/old")["config"]
    for line in lines:
        shell(api, tmp_path, line.partition("un: ")[2])
    api.command("protect", "old", "--address=10.94.0.120")
    assert failover.status(api, "old")["status"] == "Protected"


def test_instance_of_a_new_project_is_protected_at_once_or_not_at_all(cluster: Cluster) -> None:
    api = cluster[1]
    neighbor = Neighbor(cluster)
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
    assert "already leads elsewhere" in refusal(api, "other", scope, "--address=10.94.0.121")
