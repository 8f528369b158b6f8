"""Usage, image search, the launch form and the page of risks: their routes, and their pages in Chromium."""

import base64
import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Route, expect

from tests.harness.browser import Ui, chromium
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.fakes import https_server
from tests.harness.fakes.https_server import HttpsSite
from tests.harness.fakes.simplestreams import SimplestreamsRemote
from tests.harness.namespaces import run
from tests.harness.programs import patched_daemon, usage_clock
from tests.harness.projects import create, delete_containers, temporary_project
from tests.harness.restricted import Client
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release
SEARCH = "/1.0/remote-images"
SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop"


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Two members that record usage every second, and trust the certificate of `site`."""
    created = Cluster(directory / "d", 2, PREFIX + "d")
    for member in created.members:
        member.program = patched_daemon(usage_clock.minute_per_second)
        member.extra |= {"SSL_CERT_FILE": str(directory / "site/web.crt"), "no_proxy": "*", "NO_PROXY": "*"}
    try:
        yield created.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        created.stop()


@pytest.fixture(scope="module", autouse=True)
def site(cluster: Cluster, directory: Path) -> Iterator[HttpsSite]:
    with https_server.serve(cluster.switch.up(3)[2], directory / "site") as created:
        yield created


@pytest.fixture
def member(cluster: Cluster) -> Iterator[Daemon]:
    yield cluster[1]
    delete_containers(cluster[1], "default")


@pytest.fixture
def ui(cluster: Cluster, member: Daemon) -> Iterator[Ui]:
    with chromium(cluster) as browser:
        tab = Ui(browser, member)
        tab.log_in(member.post("/1.0/logins", {})["path"])
        yield tab
        assert tab.take_errors(r"status of 503.*/(state|usage-history)") == []


def samples(member: Daemon, url: str, period: str = "hour") -> Any:
    return member.get(f"{url}/usage-history?period={period}")["samples"]


def test_history_outlasts_a_move_and_a_kill(cluster: Cluster, member: Daemon, cluster_fingerprint: str) -> None:
    urls = ("/1.0/instances/web", "/1.0/cluster/members/m2")
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)

    def is_work_recorded() -> bool:
        member.lxc("exec", "web", "--", "sh", "-c", "head -c 20000000 /dev/zero | md5sum")
        return all(any(one["cpu"] and one["memory"] for one in samples(member, url)) for url in urls)

    within(60, "the work is recorded", is_work_recorded)
    member.put(f"{urls[0]}/state", {"action": "stop", "force": True})
    recorded = {url: within(30, "the week", lambda url=url: samples(member, url, "week"))[0]["time"] for url in urls}
    member.lxc("move", "web", "--target", "m1")
    cluster[2].kill()
    cluster[2].start().wait_ready()
    within(60, "it is kept", lambda: all(recorded[u] in [s["time"] for s in samples(member, u, "week")] for u in urls))
    assert member.request("GET", f"{urls[0]}/usage-history?period=year")[0] == 400
    member.delete(urls[0])
    within(60, "it is deleted", lambda: [path.name for path in cluster[2].directory.glob("usage/*")] == ["member"])


def test_role_on_one_instance_sees_only_its_usage(cluster: Cluster, member: Daemon, tmp_path: Path) -> None:
    for name in ("mine", "other"):
        create(member, "default", name, target="m2")
    client = Client.generate(tmp_path / "alice").trust(cluster.members, [])
    member.post("/1.0/auth/grants", {"identity": "tls/alice", "role": "user", "instance": "mine"})
    listed = within(30, "m2 responds", lambda: client.call(member, "GET", "/1.0/instance-states"))
    assert [(one["name"], one["state"]["status"]) for one in listed] == [("mine", "Stopped")]
    for path, status in (("instances/mine", 200), ("instances/other", 403), ("cluster/members/m1", 403)):
        assert client.request(member, "GET", f"/1.0/{path}/usage-history")[0] == status


def test_restricted_client_searches_only_where_it_may_download(member: Daemon, site: HttpsSite, tmp_path: Path) -> None:
    remote = SimplestreamsRemote(site, "/tenant")
    site.redirects["/trap/streams/v1/index.json"] = f"https://{member.address}/1.0"
    with temporary_project(member, "shop", {"features.images": "true"}):
        client = Client.generate(tmp_path / "tenant").trust([member], ["shop"])
        url = f"{SEARCH}?project=shop"
        [image] = client.call(member, "POST", url, {"server": remote.url})
        assert (image["fingerprint"], image["aliases"][0]) == (remote.fingerprint, "bb/3.8")
        for server, protocol, status in (
            ("https://127.0.0.1:8443", "simplestreams", 403),
            (f"https://{member.address}", "lxd", 403),
            (f"{site.url}/trap", "simplestreams", 403),
            (f"{site.url}/missing", "lxd", 400),
            (f"{site.url}/secret?", "lxd", 400),
            (f"{site.url}/secret", "direct", 400),
            ("https://[", "lxd", 400),
        ):
            assert client.request(member, "POST", url, {"server": server, "protocol": protocol})[0] == status, server
        assert not [request for request in site.requests if "secret" in request]
        member.patch("/1.0/projects/shop", {"config": {"features.images": "false"}})
        assert client.request(member, "POST", url, {"server": remote.url})[0] == 403


def test_lxd_server_offers_its_public_images(member: Daemon, cluster_fingerprint: str) -> None:
    certificate = member.get("/1.0")["environment"]["certificate"]
    body = {"server": f"https://{member.address}", "protocol": "lxd", "certificate": certificate}
    assert member.post(SEARCH, body) == []
    member.patch(f"/1.0/images/{cluster_fingerprint}", {"public": True})
    assert [image["fingerprint"] for image in member.post(SEARCH, body)] == [cluster_fingerprint]


def test_download_from_an_image_server(ui: Ui, member: Daemon, site: HttpsSite) -> None:
    remote = SimplestreamsRemote(site, "/download", seed=2)
    ui.go("/images")
    ui.confirm("Download", {"Image server": remote.url, "Image on that server": "bb", "Alias": "fetched"})
    expect(ui.link("fetched")).to_be_visible()
    assert member.get("/1.0/images/aliases/fetched")["target"] == remote.fingerprint


def test_launch_form_searches_and_configures(ui: Ui, member: Daemon, site: HttpsSite) -> None:
    remote = SimplestreamsRemote(site, "/launch", seed=3)
    for target in ("?target=m1", "?target=m2", ""):
        member.post(f"/1.0/storage-pools{target}", {"name": "fast", "driver": "btrfs"})
        config = {} if target else {"ipv4.address": "10.93.0.1/24", "ipv6.address": "none"}
        member.post(f"/1.0/networks{target}", {"name": "dmz", "config": config})
    ui.go("/launch")
    ui.fill({"Name": "web", "Image": "remote", "Image server": remote.url, "Image on that server": "debian"})
    ui.button("Search").click()
    ui.see("Found 0 images")
    ui.fill({"Image on that server": "busy 3.8"})
    ui.page.get_by_role("button", name="bb/3.8").click()
    ui.fill({"Storage pool": "fast", "Network": "dmz", "Public SSH keys": SSH_KEY})
    ui.fill({"Disk size": "200", "Unit of Disk size": "MiB"})
    ui.field("Lock it against deletion").check()
    ui.field("Back it up daily").check()
    ui.see("There is no backup target")
    ui.field("Back it up daily").uncheck()
    assert ui.accessibility_violations() == []
    ui.button("Launch").click()
    ui.see("10.93.0.")
    ui.choose("Delete")
    ui.page.get_by_role("dialog").get_by_role("button").last.click()
    ui.see("The instance is locked against deletion")
    instance = member.get("/1.0/instances/web")
    member.patch("/1.0/instances/web", {"config": {"security.protection.delete": "false"}})
    assert instance["status"] == "Running"
    assert instance["devices"]["root"] == {"type": "disk", "path": "/", "pool": "fast", "size": "200MiB"}
    expected = {
        "volatile.base_image": remote.fingerprint,
        "cloud-init.ssh-keys.key1": f"root:{SSH_KEY}",
        "security.protection.delete": "true",
    }
    assert instance["config"].items() >= expected.items()


def test_list_charts_and_project_show_usage(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    config = {"healthcheck.command": "true", "healthcheck.interval": "1"}
    create(member, "default", "web", cluster_fingerprint, "m2", config=config, start=True)
    ui.go("/instances")
    row = re.compile(r"RunningHealthym2ContainerOnly internal: 10\.95\.0\.[\d.]+%[\d.]+ [KM]iB")
    expect(ui.page.get_by_role("row", name="web")).to_contain_text(row)
    assert ui.accessibility_violations() == []
    within(60, "there is a history", lambda: len(samples(member, "/1.0/instances/web")) > 5)
    for path, period in (("/instances/web", "live"), ("/cluster/m2", "week")):
        ui.go(path)
        memory = ui.page.get_by_role("figure").filter(has_text="Memory")
        expect(ui.field("Period")).to_have_value("hour")
        expect(memory).to_contain_text("iB")
        assert ui.accessibility_violations() == []
        ui.fill({"Period": period})
        expect(memory).to_contain_text("iB")
    member.patch("/1.0/projects/default", {"config": {"limits.instances": "5"}})
    ui.go("/projects/default")
    ui.see("Use of instances1 of 5")
    ui.see("Use of containers1, no limit")
    assert ui.accessibility_violations() == []


def test_typing_into_the_console(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    member.lxc("exec", "web", "--", "sh", "-c", "setsid sh < /dev/console > /dev/console 2>&1 &")  # It has no getty.
    ui.go("/instances/web/console")
    expect(ui.field("Terminal input")).to_be_focused()
    ui.page.keyboard.type("echo typed > /note && echo done-$((6 * 7))\n")
    ui.see("done-42")
    assert member.request("GET", "/1.0/instances/web/files?path=/note")[2] == b"typed\n"
    ui.follow("Terminal")
    ui.see("~ #")
    ui.page.keyboard.type("exit\n")
    ui.button("Reconnect").click()
    expect(ui.field("Terminal input")).to_be_focused()


def test_console_is_taken_over(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    def is_connected(tab: Ui, mark: str) -> bool:
        member.lxc("exec", "web", "--", "sh", "-c", f"echo {mark} > /dev/console")
        return mark in tab.page.inner_text("main")

    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    ui.go("/instances/web/console")
    expect(ui.field("Terminal input")).to_be_focused()
    within(60, "the first tab has the console", lambda: is_connected(ui, "first-mark"))
    assert ui.page.context.browser
    other = Ui(ui.page.context.browser, member)
    other.log_in(member.post("/1.0/logins", {})["path"])
    other.go("/instances/web/console")
    other.see("in use by another client")
    other.button("Take over").click()
    expect(ui.button("Reconnect")).to_be_visible()
    within(60, "the second tab has the console", lambda: is_connected(other, "second-mark"))


def search(ui: Ui, words: str, kind: str) -> None:
    """Open the first result of the search over everything, which is of this kind."""
    ui.button("Search everything").click()
    ui.page.keyboard.type(words)
    expect(ui.page.get_by_role("listbox", name="Results").get_by_role("option").first).to_contain_text(kind)
    assert ui.accessibility_violations() == []
    ui.page.keyboard.press("Enter")


def test_terminal_survives_navigation_until_it_is_closed(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    ui.go("/instances/web/terminal")
    ui.see("~ #")
    ui.page.keyboard.type("kept=$((6 * 7)); echo before-$kept\n")
    ui.see("before-42")
    ui.go("/profiles")
    ui.follow(ui.page.get_by_role("link", name="Terminal of web"))
    ui.see("before-42")
    expect(ui.field("Terminal input")).to_be_focused()
    ui.page.keyboard.type("echo after-$kept\n")
    ui.see("after-42")
    ui.go("/home")
    ui.button("Close the terminal of web").click()
    within(60, "the shell ends", lambda: "Executing command" not in str(running_operations(member)))


def running_operations(member: Daemon) -> Any:
    return member.get("/1.0/operations?recursion=1").get("running", [])


def test_finished_operation_leaves_the_page_alone(ui: Ui, member: Daemon) -> None:
    held: list[Route] = []
    ui.page.route("**/wait*", lambda route: held.append(route))
    create(member, "default", "doomed")
    ui.go("/instances/doomed")
    ui.choose("Delete")
    with ui.page.expect_request("**/wait*"):
        ui.page.get_by_role("dialog").get_by_role("button").last.click()
    ui.go("/settings")
    within(60, "the response is held back", lambda: ui.page.evaluate("true") and held)
    held[0].continue_()
    ui.see("Deleted instance doomed")
    assert ui.page.url.endswith("/ui/settings")
    assert ui.take_errors("status of 404") == []


def test_drawer_follows_an_operation(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    member.request("POST", "/1.0/instances/web/exec", {"command": ["sleep", "600"]})
    ui.page.get_by_role("button", name="Operations 1").click()
    task = ui.page.get_by_role("dialog").get_by_role("article").filter(has_text="Executing command web")
    expect(task).to_contain_text("Running")
    assert ui.accessibility_violations() == []
    member.put("/1.0/instances/web/state", {"action": "stop", "force": True})
    expect(task).not_to_contain_text("Running")
    ui.see("Nothing is running")


def test_home_shows_all_projects_and_remedies_a_finding(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    step = ui.page.locator(".checklist > li", has_text="Your team")  # Behind a dialog, it has no role.
    step.get_by_role("button").click()
    ui.fill({"Name": "ann"}, ui.page.get_by_role("dialog"))
    ui.button("Invite").click()
    expect(step.locator(".mark")).to_have_attribute("aria-label", "Done")
    expect(ui.field("Send this to ann")).to_be_visible()
    ui.button("Close").click()
    member.delete("/1.0/auth/identities/password/ann")

    with temporary_project(member, "shop", {"features.profiles": "false", "features.images": "false"}):
        config = {"healthcheck.command": "false", "healthcheck.interval": "1", "healthcheck.start_period": "0"}
        create(member, "shop", "till", cluster_fingerprint, "m2", config=config, start=True)
        row = ui.page.get_by_role("row", name="till")
        expect(row).to_contain_text("shopUnhealthyNo published portm2OffProtectNever")
        expect(ui.page.get_by_role("article", name="m2")).to_contain_text("1 of 1 instance running")
        expect(ui.link("Instance is unhealthy")).to_have_attribute("href", "/ui/instances/till?project=shop")
        assert ui.accessibility_violations() == []
        ui.confirm("Restart till")
        assert "PUT /1.0/instances/till/state?project=shop" in ui.requests
        search(ui, "till", "Instance")
        expect(ui.page.get_by_role("heading", name="till", exact=True)).to_be_visible()
        ui.go("/home")


def test_setting_is_found_changed_and_reset(ui: Ui, member: Daemon) -> None:
    key = "images.remote_cache_expiry"
    search(ui, "unused cached image", "Setting")
    ui.see("Default: 10")
    field = ui.page.get_by_label("Days after which an unused cached image is deleted")
    field.fill("soon")
    ui.button("Save").click()
    expect(ui.page.get_by_role("alert")).to_contain_text(key)
    field.fill("3")
    member.patch("/1.0", {"config": {"user.theirs": "1"}})
    ui.save()
    assert member.get("/1.0")["config"].items() >= {key: "3", "user.theirs": "1"}.items()
    ui.button(f"Reset {key}").click()
    ui.save()
    assert key not in member.get("/1.0")["config"]
    assert ui.take_errors("status of 400") == []

    ui.follow("Manual on: Images")
    expect(ui.page.get_by_role("heading", name="Server", exact=True)).to_be_in_viewport()
    search(ui, "manual web ui", "Manual")
    expect(ui.page.get_by_role("img", name="The home page")).not_to_have_js_property("naturalWidth", 0)
    assert all(request.split()[1].startswith("/1.0") for request in ui.requests)


def test_project_is_deleted_with_its_contents(ui: Ui, member: Daemon) -> None:
    member.post("/1.0/projects", {"name": "old", "config": {"features.profiles": "false"}})
    create(member, "old", "web", target="m2")
    ui.go("/projects/old")
    with pytest.raises(AssertionError, match='Type "old" to confirm'):
        ui.confirm("Delete with contents", {"Name of the project": "other"}, menu="More actions")
    ui.button("Cancel").click()
    ui.confirm("Delete with contents", {"Name of the project": "old"}, menu="More actions")
    assert "/1.0/projects/old" not in member.get("/1.0/projects")
    assert ui.take_errors("status of 404.*/projects/old") == []


def test_certificate_logs_in_until_it_is_removed(cluster: Cluster, member: Daemon, tmp_path: Path) -> None:
    client = Client.generate(tmp_path / "laptop")
    with chromium(cluster, client.pair) as browser:
        ui = Ui(browser, member)
        ui.load("/")
        ui.see("Log in to lxd-node")
        client.trust(cluster.members, None)
        ui.log_in("/ui/profiles")
        ui.see_user("laptop")
        ui.confirm("Create profile", {"Name": "mine"})
        member.post("/1.0/profiles", {"name": "theirs"})
        expect(ui.link("theirs")).to_be_visible()  # The websocket has the certificate too.
        assert ui.take_errors() == []
        member.delete(client.url)
        ui.see("Log in to lxd-node")


def test_risks_show_findings_gaps_and_silent_members(ui: Ui, cluster: Cluster, member: Daemon) -> None:
    def expect_area(name: str, text: str) -> None:
        expect(ui.page.get_by_role("article", name=name)).to_contain_text(text)

    ui.go("/risks")
    expect_area("Certificates", "No certificate expires soon")
    expect_area("Backups", "Not set up")
    expect_area("Quorum", "No redundancy")
    pem = run(*"openssl req -x509 -newkey rsa:2048 -nodes -keyout /dev/null -days 2 -subj /CN=old".split())
    der = base64.b64encode(ssl.PEM_cert_to_DER_cert(pem)).decode()
    member.post("/1.0/certificates", {"name": "old", "type": "client", "certificate": der})
    ui.button("Check now").click()
    expect_area("Certificates", "Needs attention")
    expect(ui.page.get_by_text('trusted client "old"')).to_have_count(1)
    assert ui.accessibility_violations() == []
    ui.button("Acknowledge Certificate expiry").click()
    ui.see("Acknowledged (1)")
    expect(ui.page.get_by_role("article", name="Certificates")).not_to_contain_text("Needs attention")
    cluster[2].kill()
    try:
        ui.see("m2 does not respond, and was not checked")
    finally:
        cluster[2].start().wait_ready()
