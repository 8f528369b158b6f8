"""Health checks of instances on m1, requested through m2."""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.harness import vms
from tests.harness.browser import Ui, chromium
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.instance_health import STRICT, wait_health
from tests.harness.metrics import scrape
from tests.harness.monitor import Monitor
from tests.harness.oci_images import shell, static
from tests.harness.projects import delete_containers
from tests.harness.registry import Registry
from tests.harness.restricted import Client
from tests.harness.servers import ROOT_ALONE


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    yield cluster[2]
    delete_containers(cluster[2], "default")


def launch(api: Daemon, registry: Registry, name: str, config: dict[str, str]) -> None:
    body = {"name": name, "source": registry.source(f"{name}:1"), "config": config, "start": True}
    api.post("/1.0/instances?target=m1", body)


def is_warned(api: Daemon) -> bool:
    warnings = api.get("/1.0/warnings?recursion=1")
    return any(one["type"] == "Instance is unhealthy" and one["status"] == "new" for one in warnings)


@pytest.mark.slow
def test_result_is_in_state_events_metrics_and_warnings(cluster: Cluster, make: ContainerFactory) -> None:
    api = cluster[2]

    def events() -> list[str]:
        return [event["action"] for event in monitor.events() if "health" in event["action"]]

    def metric() -> float:
        return scrape(cluster[1]).value("lxd_node_instance_health", name=box.name, status="unhealthy")

    api.post("/1.0/profiles", {"name": "checked"})
    box = make(profiles=["default", "checked"])
    assert "health" not in api.get(f"{box.url}/state")
    with Monitor(api, "lifecycle", lambda: api.post("/1.0/profiles", {"name": uuid.uuid4().hex})) as monitor:
        config = STRICT | {"healthcheck.command": "cat /well", "healthcheck.start_period": "3600"}
        api.patch("/1.0/profiles/checked", {"config": config})
        wait_health(api, box.name, "starting", "status 1")
        box.run("touch", "/well")
        wait_health(api, box.name, "healthy")
        box.run("rm", "/well")
        wait_health(api, box.name, "unhealthy")
        within(30, "both events arrive", lambda: events() == ["instance-healthy", "instance-unhealthy"])
    assert b"No such file" in api.command("health", box.name).stdout
    within(30, "it is listed", lambda: b",unhealthy," in api.command("health", "--format=csv").stdout)
    within(30, "the metric is set", metric)
    within(30, "there is a warning", lambda: is_warned(api))

    cluster[1].kill()
    cluster[1].start().wait_ready()
    wait_health(api, box.name, "unhealthy")
    box.restart()
    wait_health(api, box.name, "starting")
    within(30, "the warning ends", lambda: not is_warned(api))
    api.patch(box.url, {"config": {"healthcheck": "false"}})
    assert "health" not in api.get(f"{box.url}/state")


@pytest.mark.release
def test_tcp_and_http_need_no_program_and_cannot_reach_the_host(api: Daemon, cluster_registry: Registry) -> None:
    cluster_registry.push("static:1", static())
    launch(api, cluster_registry, "static", STRICT | {"healthcheck.http": "80/index.html", "healthcheck.tcp": "80"})
    wait_health(api, "static", "healthy")
    api.lxc("config", "set", "static", "healthcheck.http=80/missing")
    wait_health(api, "static", "unhealthy", "HTTP status 404")
    api.lxc("config", "set", "static", "healthcheck.tcp=8443")
    wait_health(api, "static", "unhealthy", "port 8443: Connection refused")


@pytest.mark.release
def test_check_of_the_image_runs_as_its_user(api: Daemon, cluster_registry: Registry) -> None:
    check = {"Test": ["CMD-SHELL", "echo $(id -u) $PWD $COLOR; exit 3"], "Retries": 1}
    image = shell().with_config(Healthcheck=check, User="33", WorkingDir="/www", Env=["COLOR=red"])
    cluster_registry.push("checked:1", image, docker=True)
    launch(api, cluster_registry, "checked", {"healthcheck.start_period": "0"})
    assert wait_health(api, "checked", "unhealthy", "status 3")["output"] == "33 /www red\n"
    api.lxc("config", "set", "checked", "healthcheck.tcp=80", "healthcheck.interval=1")
    wait_health(api, "checked", "healthy")


@pytest.mark.release
def test_command_that_floods_or_hangs_is_killed(make: ContainerFactory) -> None:
    box = make(config=STRICT | {"healthcheck.command": "yes 4711", "healthcheck.interval": "3600"})
    wait_health(box.api, box.name, "unhealthy", "has written more than")
    box.api.patch(box.url, {"config": {"healthcheck.command": "sleep 4711", "healthcheck.timeout": "10"}})
    wait_health(box.api, box.name, "unhealthy", "did not finish within 10 s")
    within(30, "both have ended", lambda: " 4711\n" not in box.run("ps"))
    box.api.patch(box.url, {"config": {"healthcheck.command": "/missing", "healthcheck.timeout": ""}})
    wait_health(box.api, box.name, "unhealthy", "status 127")
    with pytest.raises(ApiError, match="not an application container"):
        box.api.post(f"{box.url}/update", {})
    with pytest.raises(ApiError, match="only to application containers"):
        box.api.patch(box.url, {"config": {"updates.schedule": "@daily"}})


@pytest.mark.release
def test_restricted_client_checks_and_updates(cluster: Cluster, cluster_registry: Registry, tmp_path: Path) -> None:
    api = cluster[2]
    url = "/1.0/instances/app{}?project=tenant"
    api.post("/1.0/projects", {"name": "tenant", "config": {"restricted": "true"}})
    api.put("/1.0/profiles/default?project=tenant", ROOT_ALONE)
    cluster_registry.login(api, "tenant")
    cluster_registry.push("tenant:1", static())
    api.post("/1.0/instances?project=tenant", {"name": "app", "source": cluster_registry.source("tenant:1")})
    tenant = Client.generate(tmp_path / "client").trust(cluster.members, ["tenant"])
    for key, value in {"healthcheck.interval": "1", "updates.schedule": "@daily"}.items():
        with pytest.raises(ApiError, match="forbidden"):
            tenant.call(api, "PATCH", url.format(""), {"config": {key: value}})
    tenant.call(api, "PATCH", url.format(""), {"config": {"healthcheck.http": "80"}})
    tenant.call(api, "PUT", url.format("/state"), {"action": "start"})
    wait_health(api, "app", "healthy", project="tenant")
    with pytest.raises(ApiError, match="snapshot"):
        tenant.call(api, "POST", url.format("/update"), {})
    api.patch("/1.0/projects/tenant", {"config": {"restricted.snapshots": "allow"}})
    with pytest.raises(ApiError, match="restricted"):
        tenant.call(api, "POST", url.format("/update"), {"reference": "127.0.0.1:8443/inside"})
    cluster_registry.push("tenant:1", static().with_files({"www/index.html": "2"}))
    assert tenant.call(api, "POST", url.format("/update"), {})["metadata"]["updated"]
    delete_containers(api, "tenant")


@pytest.mark.release
def test_web_ui_shows_health_and_updates(api: Daemon, cluster: Cluster, cluster_registry: Registry) -> None:
    cluster_registry.push("shown:1", static())
    launch(api, cluster_registry, "shown", {"healthcheck.http": "80/new"})
    digest = cluster_registry.push("shown:1", static().with_files({"www/new": "2"}))
    with chromium(cluster) as browser:
        ui = Ui(browser, api)
        ui.log_in(api.command("ui").stdout.decode().split()[0].removeprefix(ui.origin))
        ui.go("/instances/shown")
        ui.see("HTTP status 404")
        ui.confirm("Update", menu="More actions")
        expect(ui.page.get_by_text("Healthy", exact=True)).to_be_visible()
        assert ui.accessibility_violations() == []
        assert ui.take_errors(r"status of 50\d.*/state") == []  # It may be read while it stops.
    assert api.get("/1.0/instances/shown")["config"]["image.oci.digest"] == digest


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_virtual_machine_on_a_bridge_and_an_overlay(api: Daemon, cluster: Cluster) -> None:
    vms.enable_vms(cluster)
    api.lxc("network", "create", "overlay", "--type=overlay", "ipv4.address=10.77.0.1/24", "ipv6.address=none")
    devices = {
        "eth0": {"type": "nic", "network": "lxdbr0", "ipv4.address": "10.95.0.9"},
        "eth1": {"type": "nic", "network": "overlay", "ipv4.address": "10.77.0.9"},
    }
    vms.launch(api, "vm", STRICT | {"healthcheck.tcp": "81", "healthcheck.http": "80/page"}, devices, "m1")
    within(120, "it has its addresses", lambda: vms.run(api, "vm", "ip address").count(".0.9/24") == 2)
    wait_health(api, "vm", "unhealthy", "Connection refused")
    vms.run(api, "vm", "echo >/tmp/page; httpd -h /tmp -p 10.95.0.9:80; httpd -p 10.77.0.9:81")
    wait_health(api, "vm", "healthy")
    api.lxc("config", "set", "vm", "healthcheck.command=sh -c 'echo ill; exit 4'", "healthcheck.timeout=600")
    assert wait_health(api, "vm", "unhealthy", "status 4")["output"] == "ill\n"
