"""Roles in the web UI: the pages that manage them, and what each role is shown. The browser always talks to m1."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from tests.harness.browser import Ui, chromium, page_paths
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.projects import create, delete_containers
from tests.harness.restricted import Client

pytestmark = pytest.mark.release

SEEMS_OFFLINE = r"status of 503.*/(state|usage-history)"
"""On an overloaded host, a member may seem offline."""
OF_PROJECT = ["Home", "Instances", "Storage", "Networks", "Backups"]
OF_INSTANCE = ["Home", "Instances", "Operations", "Projects"]
READING = {"Reload", "Pause", "Reconnect", "Go", "Upload"}


@pytest.fixture(scope="module")
def member(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Daemon]:
    member = cluster[1]
    member.patch("/1.0", {"config": {"trash.retention": "1d"}})
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    create(member, "default", "other", config={"stack.name": "shop"})
    create(member, "default", "deleted")
    member.delete("/1.0/instances/deleted")
    member.post("/1.0/instances/web/snapshots", {"name": "first"})
    member.post("/1.0/storage-pools/default/volumes/custom", {"name": "data"})
    yield member
    delete_containers(member, "default")


@pytest.fixture(scope="module")
def browser(cluster: Cluster) -> Iterator[Browser]:
    with chromium(cluster) as started:
        yield started


@pytest.fixture
def alice(member: Daemon, cluster: Cluster, tmp_path: Path) -> Iterator[Client]:
    client = Client.generate(tmp_path / "alice").trust(cluster.members, [])
    yield client
    member.delete(client.url)


@pytest.fixture
def admin(browser: Browser, member: Daemon) -> Iterator[Ui]:
    ui = Ui(browser, member)
    with ui.page:
        ui.log_in(member.post("/1.0/logins", {})["path"])
        yield ui
        assert ui.take_errors(SEEMS_OFFLINE, "status of 404") == []  # A page may read what it has just deleted.


@pytest.fixture
def ui(browser: Browser, member: Daemon) -> Iterator[Ui]:
    tab = Ui(browser, member)
    with tab.page:
        yield tab


def expect_menu(ui: Ui, titles: list[str]) -> None:
    links = ui.page.locator("aside nav[aria-label=Main] a:not(.child)")
    expect(links).to_have_count(len(titles))
    for link, title in zip(links.all(), titles, strict=True):
        expect(link).to_contain_text(title)


def test_one_form_grants_a_terminal_until_it_is_revoked(member: Daemon, alice: Client, admin: Ui, ui: Ui) -> None:
    ui.log_in(alice.call(member, "POST", "/1.0/logins", {})["path"])
    ui.see("You are logged in as alice, but have no role")
    expect_menu(ui, [])

    admin.go("/access")
    admin.confirm("Grant a role", {"To": f"tls/{alice.fingerprint}", "Role": "instance/user", "Instance": "web"})
    ui.load("/instances")
    expect(ui.page.get_by_role("table").get_by_role("link")).to_have_text(["web"])
    expect_menu(ui, OF_INSTANCE)
    ui.follow("web")
    ui.follow("Terminal")
    ui.see("~ #")
    expect(ui.page.locator(".page-header button")).to_have_count(0)
    assert ui.take_errors(SEEMS_OFFLINE) == []

    admin.confirm("Revoke", menu='alice as user of instance "web" in project "default"')
    ui.see("but have no role")


@pytest.mark.parametrize(
    ("role", "menu", "buttons"),
    [
        pytest.param({}, [], {"Check again"}, id="nobody"),
        pytest.param({"role": "viewer"}, [*OF_PROJECT, "Cluster", "Access"], set(), id="viewer"),
        pytest.param(
            {"role": "viewer", "project": "default"},
            [*OF_PROJECT, "Operations", "Projects"],
            set(),
            id="project-viewer",
        ),
        pytest.param({"role": "user", "instance": "web"}, OF_INSTANCE, READING | {"Cancel"}, id="user"),
        pytest.param(
            {"role": "operator", "instance": "web"},
            OF_INSTANCE,
            READING
            | {
                "Cancel",
                "Start",
                "Restart",
                "Stop",
                "Export",
                "Create snapshot",
                "Delete snapshot first",
                "More actions for web",
            },
            id="instance-operator",
        ),
    ],
)
def test_no_page_offers_or_requests_what_is_forbidden(
    member: Daemon, alice: Client, ui: Ui, role: dict[str, str], menu: list[str], buttons: set[str]
) -> None:
    if role:
        member.post("/1.0/auth/grants", role | {"identity": "tls/alice"})
    ui.log_in(alice.call(member, "POST", "/1.0/logins", {})["path"])
    expect_menu(ui, menu)
    controls = ui.page.locator("main :is(button, a.button):not(th *, [aria-haspopup=menu])")
    for path in page_paths(member, "web", "data"):
        ui.go(path)
        offered = set(controls.evaluate_all("(all) => all.map((one) => one.ariaLabel ?? one.innerText)"))
        for opener in ui.page.locator("main [aria-haspopup=menu]").all():
            opener.click()
            expect(ui.page.get_by_role("menu")).to_be_visible()
            offered |= set(ui.page.get_by_role("menuitem").all_inner_texts())
            ui.page.keyboard.press("Escape")
            expect(ui.page.get_by_role("menu")).to_have_count(0)
        if path.endswith("/files") and "Upload" in buttons:
            offered = {name for name in offered if not name.startswith("Download ")}
        offered = {name for name in offered if not name.startswith("Contents of stack")}
        assert offered - {"Explain access", "Check now"} <= buttons, path
    ui.button("Search everything").click()
    expect(ui.page.get_by_role("dialog").get_by_role("status")).to_be_empty()
    assert [error for error in ui.take_errors() if "status of 403" in error or "uncaught" in error] == []


def test_groups_mappings_and_identities(member: Daemon, alice: Client, admin: Ui) -> None:
    def status() -> int:
        return alice.request(member, "GET", "/1.0/instances/other")[0]

    permission = {"On": "instance", "Instance": "other", "Entitlement": "can_view"}
    admin.go("/access/groups")
    admin.confirm("Create group", {"Name": "team"})
    admin.follow("team")
    admin.confirm("Add permission", permission)
    assert admin.accessibility_violations() == []

    admin.go("/access/mappings")
    admin.confirm("Map a group", {"Provider's group": "/org/staff"})
    admin.choose("Edit", "More actions for /org/staff")
    admin.field("team").check()
    admin.button("Save").click()
    expect(admin.page.get_by_role("dialog")).to_have_count(0)
    assert member.get("/1.0/auth/groups/team")["identity_provider_groups"] == ["/org/staff"]
    admin.confirm("Delete", menu="More actions for /org/staff")

    admin.follow("Identities")
    admin.button("Create TLS identity").click()
    admin.fill({"Name": "ci"})
    admin.button("Create").click()
    admin.see("lxc remote add")
    admin.button("Close").click()
    admin.follow("ci")
    admin.confirm("Delete", menu="More actions")

    admin.follow("alice")
    admin.field("team").check()
    admin.save()
    assert status() == 200
    admin.choose("Explain access")
    admin.fill(permission)
    admin.button("Explain").click()
    admin.see('is in group "team"')
    admin.button("Close").click()
    admin.confirm("Block", menu="More actions")
    assert status() == 403
    admin.choose("Unblock")
    admin.see("Unblocked alice")
    assert status() == 200

    admin.go("/groups/team")
    admin.confirm("Remove can_view on instance other in project default")
    assert status() == 403
    admin.confirm("Delete group team")


def test_past_operation_is_shown_with_requestor_and_error(member: Daemon, tmp_path: Path, admin: Ui) -> None:
    client = Client.generate(tmp_path / "bob").trust([member], ["default"])
    id = client.call(member, "POST", "/1.0/images", {"source": {"type": "url"}}, wait=False)["id"]
    member.delete(client.url)
    within(60, "only the journal has it", lambda: id not in str(member.get("/1.0/operations")))
    admin.load("/operations")
    expect(admin.page.get_by_role("row", name="Missing URL")).to_contain_text("bob")
