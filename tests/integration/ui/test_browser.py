"""The web UI in Chromium, against a cluster of three. The browser always talks to m1."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import Browser, expect

from tests.harness import accounts, failover
from tests.harness.browser import Ui, chromium, page_paths
from tests.harness.daemons import PASSWORD, ApiError, Cluster, within
from tests.harness.offsite import KEY, TARGETS, backup, create_repository
from tests.harness.offsite_servers import rest_server, s3_server, sftp_server
from tests.harness.projects import create, delete_containers, read_note, temporary_project, write_note
from tests.harness.receivers import receivers
from tests.harness.restricted import Client

MARKUP = "<img id=injected src=x onerror=alert(1)><script>alert(2)</script>"
DB_STATE = "GET /1.0/instances/db/state?project=default"
DELETED = "status of 404"
"""The error of a page that reads its object again just after the deletion."""
_HEARTBEAT = """window.WebSocket = class extends WebSocket {
    constructor(...parameters) {
        super(...parameters);
        let data;
        this.addEventListener("message", (event) => JSON.parse(event.data).type === "health" && (data = event.data));
        setInterval(() => data && this.onmessage?.({ data }), 3000);
    }
}"""
"""Repeats the server's heartbeat by the page's clock. When a test runs that clock fast, the server would seem dead."""


@pytest.fixture(scope="module")
def browser(cluster: Cluster) -> Iterator[Browser]:
    with chromium(cluster) as started:
        yield started


@pytest.fixture
def ui(browser: Browser, cluster: Cluster, cluster_fingerprint: str) -> Iterator[Ui]:
    """An administrator's tab, logged in with the link of `lxd-node ui`. Any console error fails the test."""
    tab = Ui(browser, cluster[1])
    try:
        tab.log_in(cluster[1].command("ui").stdout.decode().split()[0].removeprefix(tab.origin))
        yield tab
        assert tab.take_errors(r"status of 503.*/(state|usage-history)") == []  # A busy member may seem offline.
    finally:
        tab.page.close()
        delete_containers(cluster[1], "default")


def type_in_terminal(ui: Ui, command: str) -> None:
    """Run a shell command in the instance whose page is open, and wait for its success."""
    ui.follow("Terminal")
    ui.see("~ #")
    ui.page.keyboard.type(f"{command} && echo done-$((6 * 7))\n")
    ui.see("done-42")


def add_key(ui: Ui, key: str, value: str) -> None:
    ui.field("Add a key").first.fill(key)
    ui.page.keyboard.press("Enter")
    ui.fill({key: value})


def test_launch_terminal_snapshot_and_restore(ui: Ui, cluster: Cluster) -> None:
    assert "login" not in ui.page.url
    ui.go("/cluster")
    ui.see("3 of 3")
    ui.follow(ui.page.get_by_role("link", name="Instances"))
    ui.follow("Launch instance")
    ui.fill({"Name": "web", "Member": "m2", "cloud-init user data": "#cloud-config"})
    ui.button("Launch").click()
    ui.see("Running")
    instance = cluster[2].get("/1.0/instances/web")
    assert (instance["location"], instance["config"]["cloud-init.user-data"]) == ("m2", "#cloud-config")

    type_in_terminal(ui, "echo before > /note")
    assert ui.accessibility_violations() == []
    ui.follow("Snapshots")
    ui.confirm("Create snapshot", {"Name": "first"})
    cluster[1].call("POST", "/1.0/instances/web/files?path=/note", b"after")
    assert ui.confirm("Restore snapshot first") == "Restore instance web to snapshot first?"
    assert cluster[1].request("GET", "/1.0/instances/web/files?path=/note")[2] == b"before\n"


@pytest.mark.release
def test_profile_edit_survives_a_conflict_and_is_reverted(ui: Ui, cluster: Cluster) -> None:
    url = "/1.0/profiles/edited"
    ui.go("/profiles")
    cluster[2].post("/1.0/profiles", {"name": "edited"})
    ui.follow("edited")  # The list has updated itself.
    add_key(ui, "limits.memory", "64MiB")
    ui.see("percentage of the host's memory")
    ui.link("History").click()  # Playwright declines to discard the input.
    cluster[1].patch(url, {"config": {"user.theirs": "1"}})
    ui.button("Save").click()
    ui.see("this was changed while you were editing")
    assert ui.take_errors("status of 412") == []
    ui.save()
    assert cluster[1].get(url)["config"] == {"limits.memory": "64MiB", "user.theirs": "1"}

    ui.follow("History")
    ui.page.locator("summary").first.click()
    expect(ui.page.get_by_role("insertion")).to_contain_text(["limits.memory: 64MiB"])
    assert ui.accessibility_violations() == []
    ui.confirm("Revert")
    assert cluster[1].get(url)["config"] == {"user.theirs": "1"}


@pytest.mark.release
def test_crash_loop_is_shown_and_stopped(ui: Ui, cluster: Cluster, cluster_fingerprint: str) -> None:
    api = cluster[1]
    api.lxc("init", cluster_fingerprint, "crasher", "--target=m2", "--config=boot.autorestart=true")
    api.lxc("file", "delete", "crasher/sbin/init")
    api.lxc("file", "push", "-", "crasher/sbin/init", "--mode=0755", stdin=b"#!/bin/sh\nsleep 1\nexit 3\n")
    api.lxc("start", "crasher")
    ui.go("/instances")
    within(60, "it loops", lambda: api.get("/1.0/instances/crasher").get("failure", {}).get("restarts", 0) >= 4)
    ui.see("Restarting")
    ui.see("it has exited with status 3")
    ui.follow("crasher")
    ui.see("Restarting")
    expect(ui.page.locator("dt:text-is('Last exit status') + dd")).to_have_text("3")
    assert ui.confirm("Stop") == "Stop instance crasher?"
    ui.see("Stopped")
    assert api.get("/1.0/instances/crasher")["config"]["volatile.last_state.power"] == "STOPPED"


@pytest.mark.release
def test_rename_instance(ui: Ui, cluster: Cluster) -> None:
    create(cluster[1], "default", "old", target="m2")
    ui.go("/instances/old")
    ui.confirm("Rename", {"New name": "new"}, menu="More actions")
    expect(ui.page.get_by_role("heading", name="new")).to_be_visible()
    assert cluster[1].get("/1.0/instances") == ["/1.0/instances/new"]
    assert ui.take_errors(DELETED) == []


@pytest.mark.release
def test_editing_the_settings_as_yaml_keeps_the_password(ui: Ui, cluster: Cluster, tmp_path: Path) -> None:
    ui.go("/settings/keys")
    expect(ui.field("core.trust_password")).to_have_attribute("placeholder", "(unchanged)")
    ui.button("YAML").click()
    ui.fill({"YAML": ui.field("YAML").input_value() + "  images.remote_cache_expiry: 3\n"})
    ui.save()
    assert cluster[1].get("/1.0")["config"]["images.remote_cache_expiry"] == "3"
    client = Client.generate(tmp_path / "client")
    client.call(cluster[1], "POST", "/1.0/certificates", {"type": "client", "password": PASSWORD})


@pytest.mark.release
def test_deleting_an_object_with_a_hostile_name_deletes_only_that_object(ui: Ui, cluster: Cluster) -> None:
    member = cluster[1]
    with temporary_project(member, "tenant"):
        for name in ("..", "../../projects/tenant"):
            with pytest.raises(ApiError):
                member.post("/1.0/profiles?project=tenant", {"name": name})
        names = ["victim?project=default&", "victim#", "..%2fprofiles%2fvictim", "..%2Fprofiles%2Fvictim", "..\\victim"]
        for name in ("victim", *names):
            member.post("/1.0/profiles?project=tenant", {"name": name})
        ui.go("/profiles?project=tenant")
        for name in names:
            ui.follow(name)
            assert ui.confirm(f"Delete profile {name}") == f"Delete profile {name}?"
        deletions = [request for request in ui.requests if request.startswith("DELETE")]
        assert deletions == [f"DELETE /1.0/profiles/{quote(name, safe='')}?project=tenant" for name in names]
        assert {one["name"] for one in member.get("/1.0/profiles?project=tenant&recursion=1")} == {"default", "victim"}

        ui.go("/profiles/nobody")
        ui.see('Fetch profile: Profile not found. Check the name "nobody"')

        # A link can contain what a name cannot.
        ui.go("/profiles/..%2Fprojects%2Ftenant")
        ui.see("Try again")
        expect(ui.page.get_by_role("button", name="Delete")).to_have_count(0)
        assert ui.take_errors(DELETED, r"status of 400.*%2Ftenant") == []


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_page_is_accessible_and_shows_markup_as_text(
    ui: Ui, cluster: Cluster, cluster_fingerprint: str, tmp_path: Path
) -> None:
    member = cluster[1]
    create(member, "default", "web", cluster_fingerprint, "m2", description=MARKUP, start=True)
    create(member, "default", "shop-db", description=MARKUP, config={"stack.name": "shop"})
    member.post("/1.0/instances/web/snapshots", {"name": "first"})
    member.post("/1.0/storage-pools/default/volumes/custom", {"name": "data", "description": MARKUP})
    member.lxc("exec", "web", "--", "sh", "-c", f"echo '{MARKUP}' > /dev/console")
    within(30, "the log", lambda: b"injected" in member.request("GET", "/1.0/instances/web/console")[2])
    Client.generate(tmp_path / "client").trust([member], None)
    with_markup = {"/instances", "/instances/web", "/instances/web/console", "/instances/web/logs", "/volumes"}
    with_markup.add("/stacks/shop")
    violations = []
    for path in page_paths(member, "web", "data"):
        ui.go(path)
        if path.endswith(("/terminal", "/console")):
            expect(ui.field("Terminal input")).to_be_focused()  # It is connected.
        if path in with_markup:
            ui.see(MARKUP)
        assert not ui.page.locator("#injected").count()
        assert "cannot be shown" not in ui.page.get_by_role("main").inner_text(), path
        violations += ui.accessibility_violations()
    ui.go("/profiles")
    ui.button("Create profile").click()
    assert violations + ui.accessibility_violations() == []


@pytest.mark.release
def test_new_project_gets_the_chosen_pool_and_network(ui: Ui, cluster: Cluster) -> None:
    ui.go("/projects")
    ui.confirm("Create project", {"Name": "ready", "Storage pool": "default", "Network": "lxdbr0"})
    devices = cluster[1].get("/1.0/profiles/default?project=ready")["devices"]
    cluster[1].delete("/1.0/projects/ready")
    assert (devices["root"]["pool"], devices["eth0"]["network"]) == ("default", "lxdbr0")


@pytest.mark.release
def test_idle_list_makes_no_requests(ui: Ui, cluster: Cluster) -> None:
    create(cluster[1], "default", "idle")
    ui.page.clock.install()
    ui.page.add_init_script(_HEARTBEAT)
    ui.load("/instances")
    expect(ui.link("idle")).to_be_visible()

    # A member that is slow to respond is a change, after which the page reads again. Polling would fail every attempt.
    def is_quiet() -> bool:
        ui.requests.clear()
        ui.page.clock.run_for("10:00")
        ui.page.evaluate("fetch('/1.0?marker').then(() => null)")
        return ui.requests == ["GET /1.0?marker"]

    within(30, "ten minutes pass without a request", is_quiet)
    ui.go("/cluster")
    within(30, "the check notices a page that samples usage", lambda: not is_quiet())


@pytest.mark.slow
def test_restricted_login_sees_only_its_project_until_it_is_revoked(
    browser: Browser, cluster: Cluster, tmp_path: Path
) -> None:
    member, ui = cluster[1], Ui(browser, cluster[1])
    with temporary_project(member, "own"), ui.page:
        create(member, "own", "mine")
        login = Client.generate(tmp_path / "client").trust([member], ["own"]).call(member, "POST", "/1.0/logins", {})
        ui.log_in(login["path"])
        expect(ui.link("mine")).to_be_visible()
        expect(ui.page.get_by_role("combobox", name="Project").get_by_role("option")).to_have_text(["own"])
        member.patch("/1.0/projects/own", {"config": {"limits.database": "1MiB"}})
        ui.go("/projects/own")
        ui.see("Use of database")
        ui.go("/cluster")
        ui.see("Your roles do not include this page")
        assert ui.take_errors() == []
        member.delete(f"/1.0/logins/{login['id']}")
        ui.see("Your login has expired or was revoked")
        assert ui.accessibility_violations() == []


def add_row(ui: Ui, noun: str, fields: dict[str, str]) -> None:
    ui.button(f"Add {noun}").click()
    ui.fill(fields, ui.page.get_by_role("group", name=noun).last)


@pytest.mark.release
def test_tenant_manages_its_network(browser: Browser, cluster: Cluster, tmp_path: Path) -> None:
    member = cluster[1]
    ui = Ui(browser, member)
    config = {
        "features.networks": "true",
        "features.profiles": "false",
        "restricted.networks.subnets": "10.94.0.200/31",
    }
    with temporary_project(member, "shop", config), ui.page:
        login = Client.generate(tmp_path / "client").trust([member], ["shop"]).call(member, "POST", "/1.0/logins", {})
        ui.log_in(login["path"])
        ui.go("/networks")
        ui.confirm("Create network", {"Name": "lan"})
        create(member, "shop", "web", devices={"eth0": {"type": "nic", "network": "lan"}})
        target = next(one["address"] for one in member.get("/1.0/networks/lan/leases?project=shop") if one["hwaddr"])

        ui.go("/acls")
        ui.confirm("Create network ACL", {"Name": "http"})
        ui.follow("http")
        add_row(ui, "ingress rule", {"Protocol": "tcp", "Destination ports": "80"})
        ui.save()
        rule = {"action": "allow", "protocol": "tcp", "destination_port": "80", "state": "enabled"}
        assert member.get("/1.0/network-acls/http?project=shop")["ingress"] == [rule]

        ui.go("/networks/lan/forwards")
        ui.confirm("Create forward", {"Listen address": "10.94.0.200", "Default target address": target})
        ui.see(f"default → {target}")
        ui.follow("Load balancers")
        ui.confirm("Create load balancer", {"Listen address": "10.94.0.201"})
        ui.follow("10.94.0.201")
        expect(ui.page.get_by_role("definition")).to_have_text(re.compile("m[123]"))
        add_row(ui, "backend", {"Name": "first", "Target address": target})
        add_row(ui, "port", {"Listen ports": "80", "Backend names": "first"})
        for key in ("timeout", "failure_count"):
            add_key(ui, f"healthcheck.{key}", "1")
        ui.save()
        expect(ui.page.get_by_role("row", name="first")).to_contain_text("Offline")
        assert ui.accessibility_violations() == []

        ui.go("/addresses")
        expect(ui.page.get_by_role("row", name=target).filter(has_text="webInstance")).to_be_visible()
        ui.follow("10.94.0.200")
        ui.confirm("Delete forward 10.94.0.200")
        ui.see("No forwards yet")

        ui.go("/placement-groups")
        ui.confirm("Create placement group", {"Name": "together", "Policy": "compact"})
        ui.follow("together")
        expect(ui.field("Policy")).to_have_value("compact")
        assert ui.take_errors(DELETED, r"status of 503.*/state") == []


@pytest.mark.release
def test_notification_channels(ui: Ui, cluster: Cluster, tmp_path: Path) -> None:
    with receivers(tmp_path / "receivers", cluster.switch.up(4)[3]) as remote:
        ui.go("/notifications")
        mail = {"Type": "email", "To": "ops@example.com", "From": "lxd@example.com", "Mail server": remote.address}
        ui.confirm("Create channel", {"Name": "mail", **mail, "Encryption": "none"})
        ui.button("Send test to mail").click()
        ui.see("The receiver of mail accepted the test message")
        assert any(one["subject"].endswith("Test message") for one in remote.messages("ops"))
        ui.follow("mail")
        ui.confirm("Delete channel mail")

        ui.confirm("Create channel", {"Name": "chat", "URL": remote.url("chat")})
        ui.follow("chat")
        expect(ui.field("webhook.url")).to_have_value("(hidden)")
        add_key(ui, "label", "production")
        ui.save()
        with remote.failing("chat"):
            ui.button("Send test to chat").click()
            ui.see("the webhook responded with status 503")
        ui.button("Send test to chat").click()
        ui.see("The receiver of chat accepted the test message")
        assert "[production] Test message" in [one["body"]["title"] for one in remote.messages("chat")]
        assert ui.accessibility_violations() == []
        ui.confirm("Delete channel chat")
        ui.see("No notification channels yet")
    assert ui.take_errors(DELETED, r"status of 500.*/test") == []


@pytest.mark.release
def test_offsite_backup_from_the_target_to_the_restore(
    ui: Ui, cluster: Cluster, cluster_fingerprint: str, tmp_path: Path
) -> None:
    member = cluster[1]
    create(member, "default", "web", cluster_fingerprint, "m2")
    write_note(member, "default", "web", "saved")
    ui.go("/backups")
    ui.follow("Add one.")
    ui.button("Add target").click()
    dialog = ui.page.get_by_role("dialog")
    ui.fill({"Name": "far", "Location": str(tmp_path / "repository")}, dialog)
    key = ui.field("Key").input_value()
    ui.button("Check and add").click()
    assert "POST /1.0/backup-targets" not in ui.requests  # The key is not saved yet.
    ui.field("I have saved the key outside this cluster").check()
    assert ui.accessibility_violations() == []
    ui.button("Check and add").click()
    ui.follow("far")
    restic = ["restic", "--no-cache", "--no-lock", "--repo", str(tmp_path / "repository"), "cat", "config"]
    subprocess.run(restic, input=key.encode(), capture_output=True, check=True)

    ui.go("/instances/web/backups")
    ui.button("Back up instance web to far").click()
    stored = ui.page.get_by_role("table", name="backups", exact=True)
    expect(stored).to_contain_text("just now")
    assert ui.accessibility_violations() == []
    id = member.get("/1.0/offsite-backups?recursion=1&name=web")[0]["id"]
    write_note(member, "default", "web", "changed")

    def overwrite(fields: dict[str, str], plan: str) -> None:
        ui.button(f"Restore backup {id} of instance web").click()
        ui.fill(fields, dialog)
        dialog.get_by_role("button").last.click()
        expect(dialog.get_by_role("listitem")).to_have_text(plan)
        assert read_note(member, "default", "web") == "changed"
        ui.button("Restore like this").click()
        expect(dialog).to_have_count(0)

    ui.go("/backups/stored")
    ui.confirm(f"Restore backup {id} of instance web", {"New name": "copy", "Member": "m3"})
    assert (member.get("/1.0/instances/copy")["location"], read_note(member, "default", "copy")) == ("m3", "saved")
    member.delete("/1.0/instances/copy")
    overwrite({"How": "replace"}, "Overwrite instance web of project default on m2, after taking a snapshot")
    assert read_note(member, "default", "web") == "saved"
    menu = f"More actions for backup {id} of instance web"
    ui.choose("Test", menu)
    ui.fill({"Command": "cat /note"}, dialog)
    dialog.get_by_role("button").last.click()
    expect(dialog).to_contain_text("The test has passed.saved")
    ui.button("Close").click()
    ui.confirm("Delete", menu=menu)
    expect(ui.button(menu)).to_have_count(0)

    ui.go("/backup-targets/far")
    ui.choose("Verify")
    ui.see("The data in far is intact")
    ui.button("Edit").click()
    add_key(ui, "limits.upload", "64kbit")
    ui.button("Save").click()
    expect(ui.page.get_by_role("definition").filter(has_text="64kbit")).to_be_visible()
    member.call("POST", "/1.0/instances/web/files?path=/large", os.urandom(8 << 20))
    ui.go("/backups")
    ui.button("Back up all now").click()
    running = ui.page.get_by_role("row", name="Backing up instance web")
    expect(running).to_contain_text("% of")
    running.get_by_role("button", name="Cancel").click()
    ui.button("Cancel operation").click()
    expect(running).to_have_count(0)
    assert member.get("/1.0/offsite-backups?name=web") == []
    ui.confirm("Set schedule", {"Schedule": "@never"})
    expect(ui.page.get_by_role("row", name="instance web")).to_contain_text("Excluded")
    ui.confirm("Set schedule", {"Schedule": ""})
    for operation in member.get("/1.0/operations?recursion=1").get("running", []):
        member.request("DELETE", f"/1.0/operations/{operation['id']}")
        member.request("GET", f"/1.0/operations/{operation['id']}/wait")

    ui.go("/backup-targets/far")
    ui.confirm("Remove", menu="More actions")
    ui.see("No backup targets yet")
    assert ui.take_errors(DELETED) == []


@pytest.mark.release
@pytest.mark.parametrize("kind", ["s3", "sftp", "rest"])
def test_target_is_added_with_its_credentials(ui: Ui, cluster: Cluster, tmp_path: Path, kind: str) -> None:
    serve = {"s3": s3_server, "sftp": sftp_server, "rest": rest_server}[kind]
    with serve(tmp_path, cluster.switch.up(4)[3]) as server:
        create_repository(server.repository)
        if kind == "sftp":
            login = {"Private SSH key": (tmp_path / "identity").read_text(), "Host key": server.options[3]}
        else:
            labels = ("Access key", "Secret key") if kind == "s3" else ("User", "Password")
            login = dict(zip(labels, server.variables.values(), strict=True))
        ui.go("/backup-targets")
        ui.button("Add target").click()
        existing = {"Repository": "existing", "Key of the repository": KEY}
        ui.fill({"Name": kind, "Location": server.location, **login, **existing}, ui.page.get_by_role("dialog"))
        if kind == "rest":
            add_key(ui, "tls.ca_certificate", (tmp_path / "ca.crt").read_text())
        ui.button("Check and add").click()
        ui.see("Added the target")
        backup(cluster[2], "run", "configuration")
        assert list(server.repository.glob("snapshots/*"))
        cluster[1].delete(f"{TARGETS}/{kind}")


@pytest.mark.release
def test_evacuate_and_restore(ui: Ui, cluster: Cluster, cluster_fingerprint: str) -> None:
    create(cluster[1], "default", "web", cluster_fingerprint, "m2", config={"cluster.evacuate": "migrate"})
    ui.go("/cluster")
    ui.button("Evacuate m2").click()
    expect(ui.page.get_by_role("dialog").get_by_role("row", name="web")).to_contain_text("Moves to m")
    ui.fill({"Running instances": "stop"})
    expect(ui.page.get_by_role("dialog").get_by_role("row", name="web")).to_contain_text("Stays")
    ui.button("Cancel").click()
    ui.confirm("Evacuate m2")
    expect(ui.page.get_by_role("article", name="m2")).to_contain_text("Evacuated")
    assert cluster[1].get("/1.0/instances/web")["location"] != "m2"
    ui.confirm("Restore m2")
    expect(ui.page.get_by_role("article", name="m2")).to_contain_text("Online")
    assert cluster[1].get("/1.0/instances/web")["location"] == "m2"


@pytest.mark.release
def test_stack_is_one_row_and_is_operated_in_order(ui: Ui, cluster: Cluster, cluster_fingerprint: str) -> None:
    api = cluster[1]
    db = {"boot.autostart.priority": "10", "user.compose.service": "db", "healthcheck.command": "test -e /ready"}
    db |= {"healthcheck.interval": "1", "healthcheck.start_period": "600", "user.compose.stop_grace_period": "1"}
    app = {"user.compose.service": "app", "user.compose.depends_on": '{"db": ["service_healthy", false]}'}
    for name, config in (("app", app | {"user.compose.stop_grace_period": "1"}), ("db", db)):
        create(api, "default", name, cluster_fingerprint, "m2", config=config | {"stack.name": "shop"})
    ui.go("/instances")
    rows = ui.page.get_by_role("table", name="instances").locator("tbody tr")
    expect(rows).to_have_text([re.compile("shopStack of 2 servicesStopped")])
    ui.field("Search instances").fill("db")
    expect(rows.get_by_role("link")).to_have_text(["shop", "db"])
    ui.field("Search instances").fill("")
    ui.field("Select stack shop").check()
    ui.see("2 selected")
    ui.button("Contents of stack shop").click()
    expect(rows.get_by_role("link")).to_have_text(["shop", "app", "db"])
    assert ui.accessibility_violations() == []

    ui.follow("shop")
    ui.button("Start").click()
    ui.see("1 of 2 running")
    within(30, "the page checks the health again", lambda: ui.page.evaluate("1") and ui.requests.count(DB_STATE) > 2)
    assert api.get("/1.0/instances/app")["status"] == "Stopped"
    write_note(api, "default", "db", "", "/ready")
    ui.see("2 of 2 running")
    ui.requests.clear()
    assert ui.confirm("Stop") == "Stop stack shop?"
    ui.see("0 of 2 running")
    stopped = [request.split("/")[3] for request in ui.requests if request.startswith("PUT")]
    assert list(dict.fromkeys(stopped)) == ["app", "db"]

    ui.go("/instances")
    ui.field("Select stack shop").check()
    ui.requests.clear()
    ui.button("Start").click()
    expect(rows).to_have_text([re.compile("servicesRunning")])
    assert [request.split("/")[3] for request in ui.requests if request.startswith("PUT")] == ["db", "app"]
    ui.follow("shop")
    ui.confirm("Stop")
    ui.confirm("Move", {"To member": "m3"}, menu="More actions for stack shop")
    ui.follow("m3")
    expect(ui.link("shop")).to_be_visible()
    assert {instance["location"] for instance in api.get("/1.0/instances?recursion=1")} == {"m3"}


@pytest.mark.release
def test_network_form_changes_what_instances_get(ui: Ui, cluster: Cluster, cluster_fingerprint: str) -> None:
    api = cluster[1]
    api.post("/1.0/networks", {"name": "lan", "type": "overlay", "config": {"ipv4.address": "10.91.0.1/24"}})
    ui.go("/networks/lan")
    ui.fill({"Addresses for instances": "10.91.0.77-10.91.0.77", "DNS domain": "office", "MTU": "huge"})
    ui.field("Let instances connect to the outside, through IPv4 NAT").uncheck()
    ui.button("Save").click()
    expect(ui.page.get_by_role("alert")).to_contain_text("bridge.mtu")
    ui.fill({"MTU": "1300"})
    ui.button("Keys").click()
    expect(ui.field("dns.domain")).to_have_value("office")
    ui.save()
    assert api.get("/1.0/networks/lan")["config"]["ipv4.nat"] == "false"
    nic = {"type": "nic", "name": "eth0", "network": "lan"}
    create(api, "default", "web", cluster_fingerprint, devices={"eth0": nic}, start=True)
    assert api.lxc("exec", "web", "--", "cat", "/sys/class/net/eth0/mtu").stdout == b"1300\n"
    assert "10.91.0.77" in [lease["address"] for lease in api.get("/1.0/networks/lan/leases")]
    ui.go("/instances")
    delete_containers(api, "default")
    api.delete("/1.0/networks/lan")
    assert ui.take_errors("status of 400", r"status of 503.*/state") == []


@pytest.mark.release
def test_member_form_changes_where_instances_go(ui: Ui, cluster: Cluster) -> None:
    api = cluster[1]
    api.post("/1.0/cluster/groups", {"name": "ssd"})
    before = api.get("/1.0/cluster/members/m3")
    ui.go("/cluster")
    ui.choose("Edit settings", "More actions for m3")
    ui.fill({"New instances": "group", "Failure domain": "cellar"})
    ui.field("ssd").check()
    ui.save()
    try:
        assert api.get("/1.0/cluster/members/m3")["failure_domain"] == "cellar"
        for name in ("a", "b", "c"):
            create(api, "default", name)
        create(api, "default", "fast", target="@ssd")
        ui.follow("Overview")
        expect(ui.page.get_by_role("table", name="instances").get_by_role("link")).to_have_text(["fast"])
    finally:
        delete_containers(api, "default")
        api.put("/1.0/cluster/members/m3", before)
        api.delete("/1.0/cluster/groups/ssd")


@pytest.mark.release
def test_pages_load_without_quorum_and_recover(ui: Ui, cluster: Cluster) -> None:
    create(cluster[1], "default", "web", target="m2")
    failover.wait_for_voters(cluster)
    try:
        cluster.switch.cut(2)
        cluster.switch.cut(3)
        ui.see("m1 cannot reach m2, m3")
        ui.load("/cluster")
        ui.see("The cluster has no quorum. The data on this page may be out of date")
        ui.see("1 of 3")
        assert ui.accessibility_violations() == []
        ui.go("/instances")
        expect(ui.link("web")).to_be_visible()
    finally:
        cluster.switch.heal(2)
        cluster.switch.heal(3)
    expect(ui.page.get_by_role("alert")).to_have_count(0)
    expect(ui.page.get_by_role("row", name="web")).to_contain_text("Stopped")

    cluster[1].terminate()
    try:
        ui.see("Not connected")
    finally:
        cluster[1].start().wait_ready()
    failover.wait_for_voters(cluster)
    create(cluster[2], "default", "later")
    expect(ui.link("later")).to_be_visible()
    expect(ui.page.get_by_role("alert")).to_have_count(0)
    assert ui.take_errors("net::ERR_", "status of 503", "WebSocket connection to") == []


@pytest.mark.release
def test_deleted_instance_is_restored_from_the_trash(ui: Ui, cluster: Cluster) -> None:
    api = cluster[1]
    api.patch("/1.0", {"config": {"trash.retention": "7d"}})
    try:
        create(api, "default", "lost", target="m2", config={"user.a": "1", "user.b": "2"})
        ui.go("/instances/lost")
        ui.choose("Delete")
        ui.see("This can be undone from the trash for up to 7 days")
        ui.page.get_by_role("dialog").get_by_role("button").last.click()
        within(30, "the instance is deleted", lambda: api.get("/1.0/trash"))
        expect(ui.page.get_by_role("heading", name="Instances", exact=True)).to_be_visible()
        ui.follow(ui.page.get_by_role("link", name="Trash"))
        ui.button("Restore instance lost").click()
        ui.page.get_by_text("Leave out").click()
        ui.fill({"Name": "found", "Without keys": "user.a"}, ui.page.get_by_role("dialog"))
        assert ui.accessibility_violations() == []
        ui.button("Restore").click()
        ui.see("The trash is empty")
        assert api.get("/1.0/instances/found")["config"].keys() & {"user.a", "user.b"} == {"user.b"}

        api.post("/1.0/storage-pools/default/volumes/custom?target=m3", {"name": "scratch"})
        api.delete("/1.0/storage-pools/default/volumes/custom/scratch")
        api.delete("/1.0/instances/found")
        ui.confirm("Delete", menu="More actions for volume scratch")  # The list has updated itself.
        assert [entry["name"] for entry in api.get("/1.0/trash?recursion=1")] == ["found"]
        ui.confirm("Empty trash")
        assert api.get("/1.0/trash") == []
    finally:
        api.patch("/1.0", {"config": {"trash.retention": ""}})
    assert ui.take_errors(DELETED) == []


@pytest.mark.release
def test_invited_administrator_logs_in_and_is_asked_before_a_link_replaces_that(ui: Ui, cluster: Cluster) -> None:
    ui.go("/access/identities")
    ui.button("Invite a person").click()
    ui.fill({"Name": "ann", "Role": "Administrator"})
    ui.button("Invite").click()
    message = ui.field("Send this to ann").input_value()
    assert cluster[1].get("/1.0")["environment"]["certificate_fingerprint"] in message

    ui.page.goto(message.split()[0])
    ui.see("You are logged in as root")
    key = ui.field("Key").input_value()
    passwords = dict.fromkeys(("Password", "Repeat the password"), accounts.PASSWORD)
    ui.fill(passwords | {"Code from the app": accounts.totp_code(key)})
    assert ui.accessibility_violations() == []
    ui.button("Save and log in").click()
    ui.see_user("ann")
    ui.choose("Log out", "User menu")
    ui.fill({"Name": "ann", "Password": accounts.PASSWORD, "Code": accounts.totp_code(key, steps_ahead=1)})
    assert ui.take_errors("status of (403|503)") == []  # The page may still have been loading at the logout.
    assert ui.accessibility_violations() == []
    ui.button("Log in").click()
    ui.see_user("ann")

    ui.page.goto(ui.origin + cluster[1].post("/1.0/logins", None)["path"])
    ui.follow("Stay logged in as ann")
    ui.see_user("ann")
    ui.page.goto(ui.origin + cluster[1].post("/1.0/logins", None)["path"])
    ui.button("Use the link").click()
    ui.see_user("root")
    cluster[1].delete("/1.0/auth/identities/password/ann")
