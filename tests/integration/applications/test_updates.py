"""Updates of applications on m1, requested through m2. The pool is on btrfs."""

import json
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover, vms
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.instance_health import STRICT, wait_health
from tests.harness.oci_images import PGDATA, OciImage, entry, postgres, shell
from tests.harness.programs import patched_daemon
from tests.harness.programs.image_updates import hold_update_steps
from tests.harness.receivers import receivers
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.timeout(600)
HTTP = {"healthcheck.http": "80", "healthcheck.start_period": "600"}


@dataclass
class Application:
    """An instance, and the repository with the same name. `version` is the content of /version in the last image."""

    api: Daemon
    registry: Registry
    name: str
    image: OciImage
    version: str = ""

    @property
    def url(self) -> str:
        return f"/1.0/instances/{self.name}"

    def publish(self, tag: str = "1", **config: Any) -> str:
        self.version = uuid.uuid4().hex
        image = self.image.with_files({"version": self.version}).with_config(**config)
        return self.registry.push(f"{self.name}:{tag}", image)

    def launch(self, config: dict[str, str], volume: str = "") -> None:
        self.publish()
        body = {"name": self.name, "source": self.registry.source(f"{self.name}:1"), "config": config}
        self.api.post("/1.0/instances?target=m1", body)
        if volume:
            self.api.post("/1.0/storage-pools/default/volumes/custom?target=m1", {"name": self.name})
            disk = {"type": "disk", "pool": "default", "source": self.name, "path": volume}
            self.api.patch(self.url, {"devices": {"data": disk}})
        self.api.lxc("start", self.name)

    def run(self, script: str) -> str:
        return vms.run(self.api, self.name, script)

    def update(self, **body: object) -> Any:
        return self.api.call("POST", f"{self.url}/update", body, timeout=120)["metadata"]

    def begin_update(self, **body: object) -> str:
        return str(json.loads(self.api.request("POST", f"{self.url}/update", body)[2])["operation"])

    def error(self) -> str:
        return str(self.api.get(f"{self.url}/state").get("update_error", ""))

    def identity(self) -> tuple[str, str, str]:
        """Return the version according to the files and to the keys."""
        config = self.api.get(self.url)["config"]
        return self.run("cat /version"), config["image.oci.digest"], config["volatile.base_image"]

    def sql(self, statement: str) -> str:
        wait_health(self.api, self.name, "healthy")
        return self.run(f'psql -qAt -c "{statement}"')

    def add_row(self) -> str:
        return self.sql("INSERT INTO rows VALUES (random()); TABLE rows")


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    created = Cluster(directory / "c", 3, PREFIX + "c")
    created[1].program = patched_daemon(hold_update_steps)
    with failover.failover_cluster(created, image, 0):
        yield created


@pytest.fixture(scope="module")
def database(cluster: Cluster, cluster_registry: Registry) -> Application:
    created = Application(cluster[2], cluster_registry, "db", postgres())
    created.launch({"healthcheck.command": "pg_isready", "healthcheck.start_period": "600"}, PGDATA)
    created.sql("CREATE TABLE rows (value float)")
    return created


@pytest.fixture
def web(cluster: Cluster, cluster_registry: Registry) -> Iterator[Application]:
    created = Application(cluster[2], cluster_registry, f"web-{uuid.uuid4().hex[:8]}", shell())
    yield created
    cluster[2].lxc("delete", "--force", created.name, check=False)


@pytest.mark.slow
def test_database_keeps_rows_keys_and_address(database: Application) -> None:
    api = database.api
    address = "ip -4 -o address show eth0 | awk '{print $4}'"
    api.lxc("config", "set", "db", "environment.MINE=kept")
    before = (database.add_row(), database.run(address))
    assert api.command("update", "db").stdout == b"db is up to date\n"
    digest = database.publish(Env=[*postgres().config["Env"], "MINE=image", "ADDED=new"])
    snapshot = database.update()["snapshot"]
    assert (database.sql("TABLE rows"), database.run(address)) == before
    assert database.identity()[:2] == (database.version, digest)
    assert database.run("echo $MINE $ADDED") == "kept new"
    assert api.get(f"{database.url}/snapshots/{snapshot}")["config"]["image.oci.digest"] != digest


@pytest.mark.slow
def test_successful_update_is_undone_as_the_manual_says(web: Application) -> None:
    web.launch({}, "/data")
    before = web.identity()
    web.publish()
    snapshot = web.api.command("update", web.name, "--rollback-volumes").stdout.decode().split()[-1]
    web.run("touch /data/new")
    web.api.command("restore", web.name, snapshot)
    assert (web.identity(), web.run("ls /data")) == (before, "new")
    web.api.command("stop", web.name)
    web.api.command("storage", "volume", "restore", "default", web.name, snapshot)
    web.api.command("start", web.name)
    assert (web.identity(), web.run("ls /data")) == (before, "")


@pytest.mark.slow
def test_failed_update_is_rolled_back_and_notified(database: Application, cluster: Cluster, tmp_path: Path) -> None:
    before = (database.add_row(), database.identity())
    database.publish(Cmd=["postgres", "--no-such-option"])
    with receivers(tmp_path / "receivers", cluster.switch.up(4)[3]) as remote:
        config = {"webhook.url": remote.url("ops"), "interval": "0"}
        database.api.post("/1.0/notification-channels", {"name": "ops", "type": "webhook", "config": config})
        with pytest.raises(ApiError, match=r"has exited.*It has its old image$"):
            database.update()
        assert "has exited" in remote.wait("ops", "Instance update has failed")[0]["message"]
        database.api.delete("/1.0/notification-channels/ops")
    assert (database.sql("TABLE rows"), database.identity()) == before


@pytest.mark.release
@pytest.mark.parametrize(
    ("step", "is_broken", "error"),
    [
        ("replace", False, ""),
        ("snapshot", False, "daemon stopped"),
        ("unpacked", False, "daemon stopped"),
        ("trial", False, ""),
        ("trial", True, "has exited"),
        ("restore", True, "has exited"),
        ("record", True, "has exited"),
    ],
)
def test_daemon_is_killed(database: Application, cluster: Cluster, step: str, is_broken: bool, error: str) -> None:
    owner = cluster[1]
    rows = database.add_row()
    old = database.identity()[:2]
    digest = database.publish(Cmd=["false" if is_broken else "postgres"])
    flag = Path(f"{owner.directory}.{step}")
    flag.touch()
    try:
        database.begin_update(config={"environment.DIGEST": digest})
        within(120, "the step is reached", flag.read_text)
        owner.kill()
    finally:
        flag.unlink()
    owner.start().wait_ready(60)
    within(120, "the update has ended", lambda: owner.patch(database.url, {"description": step}) or True)
    assert database.sql("TABLE rows") == rows
    assert database.identity()[:2] == (old if error else (database.version, digest))
    assert (database.run("echo $DIGEST") == digest) == (not error)
    assert error in database.error() if error else not database.error()


@pytest.mark.slow
def test_invalid_request_leaves_the_application_running(web: Application) -> None:
    web.launch({})
    web.publish()
    process = web.api.get(f"{web.url}/state")["pid"]
    system_image = web.api.get("/1.0/images/aliases/bb")["target"]
    for body, error in (
        ({"config": {"limits.memory": "much"}}, "much"),
        ({"devices": {"data": {"type": "disk"}}}, "data"),
        ({"fingerprint": system_image}, "not from an OCI registry"),
        ({"fingerprint": "0" * 64}, "not found"),
        ({"fingerprint": system_image, "reference": "nginx"}, "either"),
    ):
        with pytest.raises(ApiError, match=error):
            web.update(**body)
    assert web.api.get(f"{web.url}/state")["pid"] == process and not web.api.get(f"{web.url}/snapshots")


@pytest.mark.release
def test_volumes_are_rolled_back_only_on_request(web: Application) -> None:
    web.launch({"boot.autorestart": "true"}, "/data")
    web.publish(Cmd=["sh", "-c", "echo converted >/data/file"])
    for rollback, content in ((True, "original"), (False, "converted")):
        web.run("echo original >/data/file")
        with pytest.raises(ApiError, match="has exited"):
            web.update(rollback_volumes=rollback)
        assert web.run("cat /data/file") == content
    other = {"name": "other", "source": {"type": "none"}, "devices": web.api.get(web.url)["devices"]}
    web.api.post("/1.0/instances?target=m1", other)
    with pytest.raises(ApiError, match="also attached to another instance"):
        web.update(rollback_volumes=True)
    web.publish()
    assert web.update()["updated"]
    assert not web.error()


@pytest.mark.release
def test_unhealthy_or_cancelled_update_is_rolled_back(web: Application) -> None:
    web.launch(HTTP)
    old = web.identity()
    web.publish(Cmd=["httpd", "-f", "-h", "/tmp"])
    operation = web.begin_update()
    wait_health(web.api, web.name, "starting", "404")
    with pytest.raises(ApiError, match="lxd-node operation delete"):
        web.api.put(f"{web.url}/state", {"action": "stop"})
    web.api.delete(operation)
    within(120, "it is rolled back", lambda: "cancelled" in web.error())
    assert web.identity() == old
    web.api.patch(web.url, {"config": STRICT})
    with pytest.raises(ApiError, match="new version is unhealthy"):
        web.update()
    assert web.identity() == old


@pytest.mark.release
def test_update_that_would_discard_data_is_refused(web: Application) -> None:
    script = "trap 'echo rows >/data/empty/dump; exit' TERM; httpd -f -h /www & wait"
    web.image = shell().with_files({}, entry("data/empty")).with_config(Volumes={"/data": {}}, Cmd=["sh", "-c", script])
    web.launch(HTTP)
    wait_health(web.api, web.name, "healthy")
    web.publish()
    for beginning in ("The update of", "Cannot update"):  # The file appears only when the application stops.
        with pytest.raises(ApiError, match=f"{beginning}.*files in /data.*custom volume"):
            web.update()
        assert web.run("cat /data/empty/dump") == "rows"
    wait_health(web.api, web.name, "healthy")
    assert b"Updated" in web.api.command("update", web.name, "--discard-data").stdout
    assert web.run("ls /data/empty") == ""


@pytest.mark.release
def test_data_is_saved_only_once_a_start_has_copied_it(web: Application) -> None:
    web.image = shell().with_config(Volumes={"/data": {}})
    web.launch(HTTP)
    web.run("echo rows >/data/dump")
    web.api.lxc("storage", "volume", "create", "default", "late", "--target", web.api.get(web.url)["location"])
    web.api.lxc("storage", "volume", "attach", "default", "late", web.name, "/data")
    web.publish()
    with pytest.raises(ApiError, match="files in /data.*Restart"):
        web.update()
    web.api.lxc("restart", web.name)
    assert web.update()["updated"]
    assert web.run("cat /data/dump") == "rows"


@pytest.mark.release
def test_stopped_application_changes_its_tag(web: Application) -> None:
    web.launch({})
    web.api.lxc("stop", "--force", web.name)
    web.publish("2")
    web.api.command("update", web.name, f"{web.registry.address}/{web.name}:2")
    assert not web.update()["updated"]
    web.api.lxc("start", web.name)
    assert web.run("cat /version") == web.version


@pytest.mark.release
def test_schedule_updates_and_does_not_repeat_a_failure(web: Application) -> None:
    def run_soon() -> None:
        minutes = ",".join(str(time.localtime(time.time() + 60 * ahead).tm_min) for ahead in range(10))
        web.api.patch(web.url, {"config": {"updates.schedule": f"{minutes} * * * *"}})

    def runs() -> int:
        entries = web.api.get("/internal/history?limit=200")["entries"]
        return sum(one["request"] == f"advance the update schedule of {web.name}" for one in entries)

    web.launch(HTTP)
    web.publish(Cmd=["false"])
    run_soon()
    within(180, "the update fails", lambda: "has exited" in web.error())
    before = runs()
    within(180, "another run has ended", lambda: runs() >= before + 2)
    assert len(web.api.get(f"{web.url}/snapshots")) == 1
    web.publish()
    run_soon()
    within(180, "it is updated", lambda: web.identity()[0] == web.version)


@pytest.mark.release
def test_failover_to_an_older_replica_returns_to_its_image(web: Application, cluster: Cluster) -> None:
    failover.wait_for_voters(cluster)
    failover.set_threshold(web.api, failover.PATIENT)
    web.launch(HTTP | {"cluster.failover": "true", "cluster.failover.interval": "3600"})
    failover.wait_protected(web.api, web.name)
    failover.shorten_lease(web.api, cluster[1])
    old = web.identity()
    web.publish(Cmd=["sleep", "3600"])
    web.begin_update()
    within(120, "the new version runs", lambda: web.identity()[0] == web.version)
    failover.power_off(cluster[1])
    failover.wait_running(web.api, web.name, not_on=cluster[1])
    wait_health(web.api, web.name, "healthy")
    assert web.identity() == old
    cluster[1].start().wait_ready(60)
