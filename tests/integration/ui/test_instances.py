"""Creating, protecting and changing instances in Chromium, without a key name or YAML."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, expect

from tests.harness import failover, offsite, vms
from tests.harness.browser import Ui, chromium
from tests.harness.compose import fetch
from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.external_addresses import Neighbor
from tests.harness.namespaces import run
from tests.harness.oci_images import shell
from tests.harness.projects import create, delete_containers, read_note, temporary_project, write_note
from tests.harness.registry import running_registry
from tests.harness.restricted import Client
from tests.harness.servers import PREFIX, PROFILE, host_of

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
_COUNT_STEPS = """() => {
    window.steps = new Set();
    addEventListener("click", (event) => steps.add(event.target.matches("input") ? event.target : event), true);
    addEventListener("input", (event) => steps.add(event.target), true);
}"""


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """Three members with failover, a backup target, and the pools `default` on btrfs and `plain` on `dir`."""
    with failover.failover_cluster(Cluster(directory / "i", 3, PREFIX + "i"), image, failover.PATIENT) as created:
        offsite.add_target(created[1], "far", directory / "repository")
        for target in ("?target=m1", "?target=m2", "?target=m3", ""):
            created[1].post(f"/1.0/storage-pools{target}", {"name": "plain", "driver": "dir"})
        yield created


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


@pytest.fixture(scope="module")
def browser(cluster: Cluster, neighbor: Neighbor) -> Iterator[Browser]:
    """Chromium starts after the neighbor has changed the addresses of their host, which would abort its requests."""
    with chromium(cluster) as started:
        yield started


@pytest.fixture
def api(cluster: Cluster) -> Daemon:
    return cluster[1]


@pytest.fixture
def ui(browser: Browser, api: Daemon) -> Iterator[Ui]:
    tab = Ui(browser, api)
    try:
        tab.log_in(api.post("/1.0/logins", {})["path"])
        yield tab
        assert tab.take_errors(r"status of 503.*/(state|usage-history)") == []
    finally:
        tab.page.close()
        for operation in api.get("/1.0/operations?recursion=1").get("running", []):
            api.request("GET", f"/1.0/operations/{operation['id']}/wait")
        delete_containers(api, "default")
        for volume in api.get(f"{VOLUMES}?recursion=1"):
            api.delete(f"{VOLUMES}/{volume['name']}?target={volume['location']}")


def begin(ui: Ui, source: str, fields: dict[str, str]) -> None:
    ui.go("/launch")
    ui.page.get_by_role("radio", name=source).check()
    ui.fill(fields)


def launch(ui: Ui, name: str) -> None:
    """Submit the launch form, and wait for the instance's page."""
    ui.button("Launch").click()
    heading = ui.page.get_by_role("heading", name=name, exact=True)
    errors = ui.page.locator(".launch .notice.bad")
    expect(ui.page.locator(".launch button.primary:enabled")).to_have_count(0)
    expect(heading.or_(errors)).to_be_visible()
    assert errors.all_inner_texts() == []


def volumes(api: Daemon) -> dict[str, str]:
    """Return the member of each custom volume."""
    return {one["name"]: one["location"] for one in api.get(f"{VOLUMES}?recursion=1")}


def fact(ui: Ui, label: str, text: str) -> None:
    expect(ui.page.locator(f"dt:text-is('{label}') + dd")).to_contain_text(text)


def test_launch_takes_at_most_twelve_steps_and_protection_five(ui: Ui, api: Daemon) -> None:
    ui.go("/instances")
    ui.page.evaluate(_COUNT_STEPS)
    ui.follow("Launch instance")
    ui.button("Add volume").click()
    ui.fill({"Name": "db", "Member": "m2", "Public SSH keys": SSH_KEY, "Path": "/data", "Size": "1.5"})
    assert ui.accessibility_violations() == []
    launch(ui, "db")
    assert 5 < ui.page.evaluate("steps.size") <= 12
    assert api.get("/1.0/instances/db")["config"]["cloud-init.ssh-keys.key1"] == f"root:{SSH_KEY}"
    assert api.get(f"{VOLUMES}/db-data?target=m2")["config"]["size"] == "1536MiB"
    api.lxc("exec", "db", "--", "grep", "-q", " /data ", "/proc/mounts")

    failover.set_threshold(api, 0)
    ui.page.evaluate("steps.clear()")
    ui.button("Protect db").click()
    ui.button("Switch it on").click()
    expect(ui.button("Switch it on")).to_have_count(0)
    failover.set_threshold(api, failover.PATIENT)
    assert ui.accessibility_violations() == []
    ui.button("Protect").click()
    fact(ui, "Failover", "Protected")
    fact(ui, "Last backup to far", "OK")
    assert ui.page.evaluate("steps.size") <= 5
    assert ui.accessibility_violations() == []


def test_application_gets_a_volume_a_port_and_a_fixed_address(
    ui: Ui, cluster: Cluster, neighbor: Neighbor, tmp_path: Path
) -> None:
    api = cluster[1]
    address = f"{neighbor.host.address.rpartition('.')[0]}.200"
    api.post("/1.0/networks", {"name": "apps", "type": "overlay"})
    with running_registry(tmp_path / "registry", api) as registry:
        registry.push("web:1", shell())
        begin(ui, "Application", {"Name": "app", "Reference": f"{registry.address}/web:1", "Network": "apps"})
        for noun in ("volume", "port", "variable"):
            ui.button(f"Add {noun}").click()
        ui.fill({"Path": "/www", "Port inside": "80", "Port on the host": "8080", "Variable": "A", "Value": "b=c"})
        launch(ui, "app")
    instance = api.get("/1.0/instances/app")
    assert (volumes(api), instance["config"]["environment.A"]) == ({"app-www": instance["location"]}, "b=c")
    host = host_of(cluster[int(instance["location"][1:])])
    within(30, "the port answers", lambda: fetch(neighbor.host, f"{host.address}:8080") == "shell")

    ui.confirm("Protect app", {"Fixed address": address})
    fact(ui, "Failover", "Protected")
    fact(ui, "Fixed address", address)
    within(30, "the address answers", lambda: fetch(neighbor.host, f"{address}:8080") == "shell")
    expect(ui.button("Protect app")).to_have_count(0)
    ui.button("Edit protection").click()
    expect(ui.page.get_by_role("menuitem")).to_have_text(["Backup schedule and deletion lock", "Unprotect"])
    ui.page.get_by_role("menuitem", name="Unprotect").click()
    ui.field(f"Also delete the fixed address {address}").check()
    assert ui.accessibility_violations() == []
    ui.page.get_by_role("dialog").get_by_role("button").last.click()
    ui.see("Switched off the failover")
    assert api.get("/1.0/networks/apps/forwards") == []
    ui.confirm("Variables", {"Variable": "B"}, menu="Edit settings")
    assert {"environment.A", "environment.B"} & api.get("/1.0/instances/app")["config"].keys() == {"environment.B"}


def test_protected_stack_gets_a_fixed_address_that_the_lists_show(ui: Ui, api: Daemon, neighbor: Neighbor) -> None:
    address = f"{neighbor.host.address.rpartition('.')[0]}.201"
    endpoint = f"{address}:8080->80/tcp"
    api.post("/1.0/networks", {"name": "shop", "type": "overlay"})
    devices = {
        "eth0": {"type": "nic", "network": "shop"},
        "http": {"type": "proxy", "listen": "tcp:0.0.0.0:8080", "connect": "tcp:127.0.0.1:80"},
    }
    create(api, "default", "shop-web", config={"stack.name": "shop"}, devices=devices)
    ui.go("/home")
    assert ui.confirm("Protect stack shop") == "Protect stack shop"
    expect(ui.button("Protect stack shop")).to_have_count(0)
    ui.go("/instances/shop-web")
    fact(ui, "Last backup to far", "OK")
    ui.confirm("Add fixed address", {"Fixed address": address}, menu="Edit protection")
    fact(ui, "Reached at", endpoint)
    expect(ui.link(endpoint)).to_have_attribute("href", f"http://{address}:8080")
    expect(ui.link("shop")).to_have_attribute("href", "/ui/stacks/shop")

    ui.go("/instances")
    rows = ui.page.get_by_role("table", name="instances").get_by_role("row")
    expect(rows).to_contain_text(["Reached at", endpoint])
    expect(rows.last).to_contain_text("shopStack of 1 service")
    api.delete("/1.0/instances/shop-web/protection?addresses=true")


def test_launch_with_restarts_a_health_check_and_a_bridge_of_the_host(ui: Ui, api: Daemon) -> None:
    def state() -> dict[str, Any]:
        return dict(api.get("/1.0/instances/guest/state"))

    host = host_of(api)
    run(*host.enter, "ip", "link", "add", "br-lan", "up", "type", "bridge")
    run(*host.enter, "ip", "address", "add", "198.51.100.1/24", "dev", "br-lan")
    ui.load("/launch")
    ui.fill({"Name": "guest", "Member": "m1", "Network": "bridge:br-lan", "Restart automatically": "true"})
    ui.fill({"Health check": "command", "Check command": "test -e /ok", "Seconds between checks": "1"})
    expect(ui.page.locator(".commands")).to_contain_text("nictype=bridged parent=br-lan")
    assert ui.accessibility_violations() == []
    launch(ui, "guest")
    api.lxc("exec", "guest", "--", "ip", "address", "add", "198.51.100.2/24", "dev", "eth0")
    api.lxc("exec", "guest", "--", "sh", "-c", "ip link set eth0 up; mkdir /lan; echo lan > /lan/index.html")
    api.lxc("exec", "guest", "--", "httpd", "-p", "8000", "-h", "/lan")
    within(30, "the host reaches it over the bridge", lambda: "lan" in fetch(host, "198.51.100.2:8000"))
    fact(ui, "eth0", "On br-lan")

    fact(ui, "Health check", "Command, every second")
    api.lxc("exec", "guest", "--", "touch", "/ok")
    fact(ui, "State", "Healthy")
    api.lxc("exec", "guest", "--", "rm", "/ok")
    fact(ui, "State", "Unhealthy")
    assert ui.accessibility_violations() == []
    ui.confirm("Restarts and health check", {"Health check": "http", "HTTP port and path": "8000/"}, "Edit settings")
    fact(ui, "State", "Healthy")

    fact(ui, "Restarts", "Whenever it stops by itself")
    first = state()["pid"]
    os.kill(first, signal.SIGKILL)
    within(60, "it runs again", lambda: (now := state())["status"] == "Running" and now["pid"] != first)
    ui.confirm("Restarts and health check", {"Restart automatically": "false"}, "Edit settings")
    os.kill(state()["pid"], signal.SIGKILL)
    expect(ui.page.locator(".page-header button")).to_have_text(["Start", ""])
    fact(ui, "State", "Stopped")
    assert ui.take_errors(r"status of 50\d.*/state") == []  # It may be read while it ends.


def test_page_links_to_a_forwarded_port(ui: Ui, api: Daemon, neighbor: Neighbor) -> None:
    address = f"{neighbor.host.address.rpartition('.')[0]}.202"
    api.post("/1.0/networks", {"name": "services", "type": "overlay", "config": {"ipv4.address": "10.77.0.1/24"}})
    nic = {"type": "nic", "network": "services", "ipv4.address": "10.77.0.5"}
    create(api, "default", "web", devices={"eth0": nic})
    port = {"protocol": "tcp", "listen_port": "8081", "target_address": "10.77.0.5", "target_port": "80"}
    api.post("/1.0/networks/services/forwards", {"listen_address": address, "ports": [port]})
    ui.go("/instances/web")
    expect(ui.link(f"{address}:8081->80/tcp")).to_have_attribute("href", f"http://{address}:8081")
    api.delete(f"/1.0/networks/services/forwards/{address}")


def test_failed_launch_leaves_nothing_and_is_corrected(ui: Ui, api: Daemon) -> None:
    api.patch("/1.0", {"config": {"trash.retention": "7d"}})
    begin(ui, "System image", {"Name": "web", "Storage pool": "plain"})
    ui.field("Protect it with failover and backups").check()
    ui.see('The pool "plain" cannot be replicated')
    ui.button("Launch").click()
    ui.see("Nothing was changed")
    assert not [request for request in ui.requests if request.startswith("POST /1.0/instances")]

    ui.field("Protect it with failover and backups").uncheck()
    for noun in ("volume", "port"):
        ui.button(f"Add {noun}").click()
    ui.fill({"Storage pool": "", "Path": "/data", "Port inside": "80", "Host's address": "192.0.2.1"})
    ui.button("Launch").click()
    expect(ui.page.get_by_role("alert")).to_contain_text("192.0.2.1")
    assert (api.get("/1.0/instances"), volumes(api), api.get("/1.0/trash")) == ([], {}, [])
    api.patch("/1.0", {"config": {"trash.retention": ""}})
    ui.fill({"Host's address": "", "Disk size": "1", "Memory": "1", "Restart automatically": "on-failure"})
    ui.fill({"Health check": "command", "Check command": "sh -c 'test -d /data'"})
    commands = ui.page.locator(".commands").text_content() or ""
    launch(ui, "web")

    def outcome() -> object:
        instance = api.get("/1.0/instances/web")
        assert volumes(api) == {"web-data": instance["location"]}
        keys = [instance["config"][key] for key in ("limits.memory", "boot.autorestart", "healthcheck.command")]
        return instance["status"], instance["devices"], keys

    clicked = outcome()
    ui.go("/instances")
    delete_containers(api, "default")
    api.delete(f"{VOLUMES}/web-data")
    argv = [*host_of(api).enter, "sh", "-ec", commands]
    subprocess.run(argv, env=api.environment, input=b"", check=True, timeout=scaled_timeout(120))
    assert outcome() == clicked


def test_machines_from_an_iso_and_a_disk(ui: Ui, cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    vms.configure_host(cluster[2])
    (tmp_path / "readme").write_text("installer")
    run("xorriso", "-as", "mkisofs", "-o", str(tmp_path / "setup.iso"), str(tmp_path / "readme"))
    begin(ui, "Install a virtual machine", {"Name": "v1", "Member": "m2", "Memory": "0.25", "Disk size": "1"})
    ui.field("File").set_input_files(tmp_path / "setup.iso")
    ui.button("Add port").click()
    ui.fill({"Port inside": "22", "Host's address": host_of(cluster[2]).address, "Static IPv4 address": "10.95.0.77"})
    launch(ui, "v1")
    assert api.get("/1.0/instances/v1")["status"] == "Running"
    assert api.get(f"{VOLUMES}/setup-iso?target=m2")["content_type"] == "iso"
    expect(ui.button("Eject setup-iso")).to_be_visible()
    ui.go("/instances")
    delete_containers(api, "default")

    begin(ui, "Install a virtual machine", {"Name": "v2", "Installer": "default/setup-iso"})
    ui.field("Start it").uncheck()
    launch(ui, "v2")
    assert api.get("/1.0/instances/v2")["location"] == "m2"
    ui.confirm("Eject setup-iso")
    assert api.get("/1.0/instances/v2")["devices"] == {}

    run("qemu-img", "create", "-f", "qcow2", str(tmp_path / "old.qcow2"), "64M")
    begin(ui, "qcow2", {"Name": "v3", "Member": "m2", "CPUs": "many", "Firmware": "bios"})
    ui.field("File").set_input_files(tmp_path / "old.qcow2")
    ui.field("Start it").uncheck()
    ui.button("Launch").click()
    ui.see("The instance's data has arrived, and is kept")
    ui.fill({"CPUs": "2"})
    ui.requests.clear()
    launch(ui, "v3")
    assert not [request for request in ui.requests if request.startswith("POST")]
    assert api.get("/1.0/instances/v3")["config"].items() >= {"limits.cpu": "2", "security.csm": "true"}.items()
    assert ui.take_errors("status of 400.*/v3") == []


def test_instances_from_an_export_and_a_backup(ui: Ui, api: Daemon, tmp_path: Path) -> None:
    create(api, "default", "old", api.get("/1.0/images/aliases/bb")["target"], "m2")
    write_note(api, "default", "old", "saved")
    api.lxc("export", "old", str(tmp_path / "old.tar.gz"))
    offsite.backup(api, "run", "old")
    api.delete("/1.0/instances/old")
    begin(ui, "exported instance", {"Name": "imported", "Member": "m3"})
    ui.field("File").set_input_files(tmp_path / "old.tar.gz")
    launch(ui, "imported")
    begin(ui, "From a backup target", {"Name": "restored", "Stored backup": offsite.backups_of(api, "old")[0]["id"]})
    launch(ui, "restored")
    assert [read_note(api, "default", name) for name in ("imported", "restored")] == ["saved", "saved"]
    assert api.get("/1.0/instances/imported")["location"] == "m3"


def test_page_edits_copies_publishes_and_moves(ui: Ui, api: Daemon) -> None:
    url = "/1.0/instances/web"
    api.post("/1.0/profiles", {"name": "small", "config": {"limits.memory": "128MiB"}})
    fingerprint = api.get("/1.0/images/aliases/bb")["target"]
    create(api, "default", "web", fingerprint, "m2", profiles=["default", "small"], start=True)
    ui.go("/instances/web")
    fact(ui, "Memory limit", "128 MiB From profile small")
    ui.confirm("Resources", {"Memory": "0.25"}, menu="Edit settings")
    expect(ui.page.locator("dt:text-is('Memory limit') + dd")).to_have_text("256 MiB")
    ui.confirm("Add volume", {"Path": "/data"})
    ui.confirm("Resize", {"Size": "2"}, menu="Actions for web-data")
    assert api.get(f"{VOLUMES}/web-data?target=m2")["config"]["size"] == "2GiB"
    ui.confirm("Add port", {"Port inside": "80"})
    ui.confirm("Edit", {"Port on the host": "8081"}, menu="Actions for port 80/tcp")
    ui.confirm("Edit", {"Static IPv4 address": "10.95.0.50"}, menu="Actions for eth0")
    ui.see("10.95.0.50 (static)")
    assert ui.accessibility_violations() == []

    ui.confirm("Publish", {"Alias": "golden"}, menu="More actions")
    assert api.get(f"{url}/snapshots") == []
    api.delete(f"/1.0/images/{api.get('/1.0/images/aliases/golden')['target']}")
    ui.confirm("Copy", menu="More actions")
    expect(ui.page.get_by_role("heading", name="web-copy")).to_be_visible()
    api.lxc("start", "web-copy")
    assert api.get(f"{VOLUMES}/web-data?target=m2")["used_by"] == [url]
    assert api.get("/1.0/instances/web-copy")["profiles"] == ["default", "small"]

    ui.go("/instances/web")
    ui.confirm("Remove", menu="Actions for port 8081/tcp")
    ui.confirm("Detach", menu="Actions for web-data")
    assert api.get(url)["devices"].keys() == {"eth0"}
    ui.confirm("Change pool", {"To pool": "plain"}, menu="Actions for the root disk")
    assert (api.get(url)["devices"]["root"]["pool"], api.get(url)["status"]) == ("plain", "Running")
    with temporary_project(api, "shop", {"features.profiles": "false"}):
        ui.confirm("Change project", {"To project": "shop"}, menu="More actions")
        ui.page.wait_for_url("**/instances/web?project=shop")
        assert api.get(f"{url}?project=shop")["status"] == "Running"
        ui.go("/instances")
    assert ui.take_errors("status of 404") == []


def test_tenant_is_offered_only_what_its_project_permits(browser: Browser, api: Daemon, tmp_path: Path) -> None:
    ui = Ui(browser, api)
    with temporary_project(api, "own", {"restricted": "true", "features.images": "false"}), ui.page:
        api.put("/1.0/profiles/default?project=own", {"devices": {"root": PROFILE["devices"]["root"]}})
        client = Client.generate(tmp_path / "tenant").trust([api], ["own"])
        ui.log_in(client.call(api, "POST", "/1.0/logins", {})["path"])
        begin(ui, "System image", {"Name": "mine"})
        ui.button("Add volume").click()
        ui.fill({"Path": "/data"})
        expect(ui.button("Add port").or_(ui.field("Member"))).to_have_count(0)
        launch(ui, "mine")
        ui.button("Protect mine").click()
        ui.see("This project may not schedule backups")
        ui.button("Protect").click()
        fact(ui, "Failover", "Protected")
        assert ui.take_errors(r"status of 503.*/(state|usage-history)") == []


def test_instances_that_share_a_volume_are_protected_together(ui: Ui, api: Daemon) -> None:
    def keys(key: str) -> list[str | None]:
        return [one["config"].get(key) for one in api.get("/1.0/instances?recursion=1")]

    api.post(f"{VOLUMES}?target=m2", {"name": "shared"})
    disk = {"type": "disk", "pool": "default", "source": "shared", "path": "/shared"}
    for name in ("a", "b"):
        create(api, "default", name, target="m2", devices={"shared": disk})
    ui.go("/instances/a")
    ui.button("Protect a").click()
    ui.see("It shares volumes with b")
    assert ui.accessibility_violations() == []
    ui.button("Protect").click()
    fact(ui, "Failover", "Protected")
    assert (keys("cluster.failover"), keys("backups.schedule")) == (["true"] * 2, ["@daily"] * 2)
    fact(ui, "Last backup to far", "OK")
    ui.confirm("Unprotect", menu="Edit protection")
    fact(ui, "Failover", "Off")
    ui.confirm("Backup schedule and deletion lock", {"Backups": "@weekly"}, menu="Edit protection")
    assert (keys("cluster.failover"), keys("backups.schedule")) == ([None] * 2, ["@weekly"] * 2)

    begin(ui, "System image", {"Name": "c"})
    ui.button("Add volume").click()
    ui.fill({"Path": "/shared", "Volume name": "shared"})
    ui.field("Protect it with failover and backups").check()
    launch(ui, "c")
    assert keys("cluster.failover") == ["true"] * 3
