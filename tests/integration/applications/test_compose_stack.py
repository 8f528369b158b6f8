"""nginx, PHP-FPM, PostgreSQL and a job through an evacuation, a dead host and a restore, as a client sees them."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover, offsite
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.external_addresses import Neighbor, wait_status
from tests.harness.namespaces import Host, run
from tests.harness.oci_images import PGDATA, nginx, php_fpm, postgres
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX, PROFILE

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

SITE = """
location = /write { fastcgi_pass php:9000; fastcgi_connect_timeout 2s; include /etc/nginx/conf.d/params; }
"""
PARAMS = """
fastcgi_param SCRIPT_FILENAME /www/write.php;
fastcgi_param REQUEST_METHOD $request_method;
fastcgi_param QUERY_STRING $query_string;
"""
SCRIPT = """<?php
$db = pg_connect("host=db user=postgres connect_timeout=2") or exit;
if (!isset($_GET["id"])) exit(implode(" ", pg_fetch_all_columns(pg_query($db, "select id from ledger"))));
pg_query_params($db, "insert into ledger values ($1)", [$_GET["id"]]) or exit;
file_put_contents("/www/uploads/log", $_GET["id"] . "\\n", FILE_APPEND) or exit;
echo "ok";
"""
JOB = "psql -h db -c 'create table if not exists ledger (id int)'; mkdir -pm777 /www/uploads"


class Client:
    """A host outside the cluster, each of whose requests adds a row, and a line to a file on the shared volume."""

    def __init__(self, host: Host, address: str) -> None:
        self._host = host
        self._address = address
        self._ids = count()
        self.acknowledged: list[int] = []

    def get(self, path: str) -> str:
        url = f"http://{self._address}/{path}"
        return run(*self._host.enter, "curl", "-sf", "--noproxy", "*", "--max-time", "3", url, check=False)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write during the block, and until the stack has taken a few writes both before and after it."""
        done = threading.Event()

        def write() -> None:
            while not done.wait(0.1):
                id = next(self._ids)
                if self.get(f"write?id={id}") == "ok":
                    self.acknowledged.append(id)

        def wait_for_writes() -> None:
            wanted = len(self.acknowledged) + 5
            within(120, "the client writes", lambda: len(self.acknowledged) >= wanted)

        thread = threading.Thread(target=write)
        thread.start()
        try:
            wait_for_writes()
            yield
            wait_for_writes()
        finally:
            done.set()
            thread.join()

    def stored(self) -> set[int]:
        """Return the writes that PostgreSQL has, and whose lines nginx serves."""
        rows, lines = (within(30, path, lambda path=path: self.get(path)).split() for path in ("write", "uploads/log"))
        return set(map(int, rows)) & set(map(int, lines))


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "k"), image, failover.PATIENT) as created:
        offsite.add_target(created[1], "remote", directory / "repository")
        yield created


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


@pytest.fixture(scope="module")
def document(cluster_registry: Registry) -> dict[str, Any]:
    for name, image in {"nginx": nginx(), "php": php_fpm(), "postgres": postgres()}.items():
        cluster_registry.push(f"{name}:1", image)

    def service(image: str, *volumes: str, **more: object) -> dict[str, object]:
        return {"image": f"{cluster_registry.address}/{image}:1", "volumes": volumes, "mem_limit": "256m", **more}

    check = {"test": "pg_isready -h localhost", "interval": "5s"}
    after_db = {"db": {"condition": "service_healthy"}}
    after_job = {"job": {"condition": "service_completed_successfully"}}
    services = {
        "db": service("postgres", f"rows:{PGDATA}", healthcheck=check),
        "job": service("postgres", "./site:/www", entrypoint=["sh", "-ec", JOB], user="root", depends_on=after_db),
        "php": service("php", "./site:/www", depends_on=after_job),
        "web": service("nginx", "./site:/www:ro", "./conf:/etc/nginx/conf.d:ro", ports=["80:80"], depends_on=["php"]),
    }
    return {"services": services, "volumes": {"rows": None}}


def create_project(api: Daemon, name: str, address: str) -> None:
    """Create a restricted project whose limits leave room for the stack, and for little more."""
    config = {"restricted": "true", "features.networks": "true", "restricted.networks.subnets": f"{address}/32"}
    limits = {"limits.instances": "4", "limits.memory": "1GiB", "limits.disk": "2GiB", "restricted.backups": "allow"}
    api.post("/1.0/projects", {"name": name, "config": config | limits})
    root = PROFILE["devices"]["root"] | {"size": "256MiB"}
    api.put(f"/1.0/profiles/default?project={name}", {"devices": {"root": root}})


@pytest.mark.parametrize("project", ["default", "tenant"])
def test_stack_survives_an_evacuation_a_dead_host_and_its_deletion(
    cluster: Cluster,
    cluster_registry: Registry,
    neighbor: Neighbor,
    document: dict[str, Any],
    tmp_path: Path,
    project: str,
) -> None:
    def member_of(service: str) -> Daemon:
        name = cluster[3].get(f"/1.0/instances/shop-{service}?project={project}")["location"]
        return next(member for member in cluster.members if member.name == name)

    def statuses() -> list[str]:
        return [one["status"] for one in cluster[3].get("/1.0/cluster/failover")]

    def wait_protected() -> None:
        wait_status(cluster[3], address, "Protected")
        within(120, "all are protected", lambda: statuses() == ["Protected"] * 4)

    address = f"{neighbor.host.address.rpartition('.')[0]}.{200 + (project != 'default')}"
    if project != "default":
        create_project(cluster[1], project, address)
        cluster_registry.login(cluster[1], project)
    scope = f"--project={project}"
    files = {"site/write.php": SCRIPT, "conf/site.conf": SITE, "conf/params": PARAMS}
    path = write_stack(tmp_path / "shop", document, files)
    up = ("up", scope, "--protect", f"--address={address}", "--volume-size=200MiB")
    compose(cluster[2], path, *up)
    client = Client(neighbor.host, address)
    wait_protected()

    for service in ("web", "db"):
        evacuated = member_of(service)
        with client.writing():
            cluster[3].lxc("cluster", "evacuate", evacuated.name, "--force", timeout=300)
        assert member_of(service) is not evacuated and member_of("web") is member_of("php") is member_of("job")
        assert client.stored() >= set(client.acknowledged)
        cluster[3].lxc("cluster", "restore", evacuated.name, "--force", timeout=300)
        wait_protected()

    victim = member_of("web")
    api = next(member for member in cluster.members if member is not victim)
    for service in ("web", "db"):
        api.command("failover", "replicate", scope, f"shop-{service}")
    replicated = set(client.acknowledged)
    failover.shorten_lease(api, victim)
    with client.writing():
        failover.power_off(victim)
    failover.set_threshold(api, failover.PATIENT)
    assert client.stored() >= replicated | {client.acknowledged[-1]}
    victim.start().wait_ready()
    failover.wait_for_voters(cluster)
    wait_protected()
    failover.discard_diverged(api)

    backed_up = client.stored()
    offsite.backup(api, "run", scope, "--to=remote", "shop")
    compose(api, path, "down", scope, "--volumes")
    assert not api.get(f"/1.0/instances?project={project}")
    offsite.backup(api, "restore", scope, "shop")
    with client.writing():
        assert client.stored() >= backed_up
    assert "Nothing to change" in compose(api, path, *up)
    assert len(json.loads(compose(api, path, "ps", scope, "--format=json"))) == 4
    compose(api, path, "down", scope, "--volumes")
