"""From an empty cluster to a protected application and a virtual machine, without a terminal, a key name or YAML."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, expect

from lxdnode.drivers.fence.control import Fence
from tests.harness import accounts, failover, vms
from tests.harness.block import loop_device
from tests.harness.browser import Ui, chromium
from tests.harness.compose import fetch
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.external_addresses import Neighbor
from tests.harness.namespaces import run
from tests.harness.oci_images import shell
from tests.harness.projects import delete_containers
from tests.harness.registry import running_registry
from tests.harness.servers import PREFIX, host_of

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
SEEMS_OFFLINE = r"status of 503.*/(state|usage-history|resources)"


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[dict[str, str]]:
    """A blank block device for each member."""
    names = ("m1", "m2", "m3")
    for name in names:
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        yield {name: stack.enter_context(loop_device(tmp_path / name, 16 << 30)) for name in names}


@pytest.fixture
def cluster(disks: dict[str, str], directory: Path) -> Iterator[Cluster]:
    """Three members without pools, networks or images. They stop before the disks are detached."""
    created = Cluster(directory / "d", len(disks), PREFIX + "d")
    try:
        created.start().members[0].bootstrap()
        for member in created.members[1:]:
            created.join_with_token(member)
        failover.wait_for_voters(created)
        for member in created.members:
            vms.configure_host(member)
        yield created
        delete_containers(created[1], "default")
    finally:
        created.stop()
        for member in created.members:
            Fence(member.directory).stop()
            shutil.rmtree(Fence(member.directory).announcements, ignore_errors=True)


def step(ui: Ui, title: str) -> Locator:
    """Return a row of the checklist on Home."""
    rows = ui.page.get_by_role("list", name="Set up").get_by_role("listitem")
    return rows.filter(has=ui.page.get_by_text(title, exact=True))


def begin(ui: Ui, title: str, fields: dict[str, str]) -> Locator:
    """Open the dialog of a step that is still to do, fill it in, and return it."""
    expect(step(ui, title).locator(".mark")).to_have_attribute("aria-label", "To do")
    step(ui, title).get_by_role("button").click()
    dialog = ui.page.get_by_role("dialog")
    ui.fill(fields, dialog)
    return dialog


def submit(ui: Ui) -> None:
    dialog = ui.page.get_by_role("dialog")
    dialog.get_by_role("button").last.click()
    expect(dialog.filter(has_not=ui.page.locator(".notice.bad"))).to_have_count(0)
    assert dialog.locator(".notice.bad").all_inner_texts() == []


def launch(ui: Ui, name: str) -> None:
    ui.button("Launch").click()
    errors = ui.page.locator(".launch .notice.bad")
    expect(ui.page.get_by_role("heading", name=name, exact=True).or_(errors)).to_be_visible()
    assert errors.all_inner_texts() == []


def go_home(ui: Ui) -> None:
    ui.follow(ui.page.get_by_role("navigation", name="Main").get_by_role("link", name="Home"))


def set_up(ui: Ui, disks: dict[str, str], repository: Path) -> None:
    places = {f"Storage on {member}": disk for member, disk in disks.items()}
    dialog = begin(ui, "Storage", {"Name": "fast", "Driver": "btrfs", **places})
    dialog.get_by_label("and erase everything there").check()
    submit(ui)
    dialog = begin(ui, "Network", {"Name": "inside"})
    expect(dialog.get_by_label("Use it for new instances")).to_be_checked()
    submit(ui)
    dialog = begin(ui, "Backup target", {"Name": "far", "Location": str(repository)})
    dialog.get_by_label("I have saved the key").check()
    submit(ui)
    for title in ("Storage", "Network", "Three members", "Backup target"):
        expect(step(ui, title).locator(".mark")).to_have_attribute("aria-label", "Done")


def invite_viewer(ui: Ui, browser: Browser, member: Daemon) -> Ui:
    """Return the tab of a new viewer, who has logged in with the password on `member`."""
    begin(ui, "Your team", {"Name": "vera"})
    ui.button("Invite").click()
    link = ui.field("Send this to vera").input_value().split()[0]
    ui.button("Close").click()
    viewer = Ui(browser, member)
    viewer.page.goto(link)
    viewer.fill(dict.fromkeys(("Password", "Repeat the password"), accounts.PASSWORD))
    viewer.button("Save and log in").click()
    viewer.see_user("vera")
    viewer.load("/")
    viewer.fill({"Name": "vera", "Password": accounts.PASSWORD})
    viewer.button("Log in").click()
    viewer.see_user("vera")
    viewer.see(f"Served by {member.name}")
    return viewer


def launch_application(ui: Ui, reference: str) -> None:
    ui.follow(step(ui, "First instance").get_by_role("link"))
    ui.page.get_by_role("radio", name="Application").check()
    for noun in ("volume", "port"):
        ui.button(f"Add {noun}").click()
    ui.fill({"Name": "app", "Reference": reference, "Path": "/www", "Port inside": "80", "Port on the host": "8080"})
    launch(ui, "app")


def protect(ui: Ui, api: Daemon) -> None:
    go_home(ui)
    ui.button("Protect app").click()
    ui.button("Switch it on").click()
    expect(ui.button("Switch it on")).to_have_count(0)
    failover.set_threshold(api, failover.PATIENT)  # A stall of the test's machine must not cause a failover.
    submit(ui)
    ui.follow("app")
    for label, text in (("Failover", "Protected"), ("Last backup to far", "OK")):
        expect(ui.page.locator(f"dt:text-is('{label}') + dd")).to_contain_text(text)


def overwrite_page(ui: Ui, file: Path) -> None:
    ui.follow("Files")
    ui.link("www").click()
    expect(ui.button("Download index.html")).to_be_visible()
    ui.button("Upload").click()
    ui.field("Files").set_input_files(file)
    ui.field("Overwrite index.html").check()
    submit(ui)


def restore_page(ui: Ui) -> None:
    ui.follow("Backups")
    ui.follow(ui.page.get_by_role("link", name="Browse backup"))
    ui.link("www").click()
    ui.button("Restore index.html").click()
    ui.button("Continue").click()
    ui.button("Restore like this").click()
    expect(ui.page.get_by_role("dialog")).to_have_count(0)


def install_machine(ui: Ui, iso: Path) -> None:
    go_home(ui)
    ui.follow("Launch instance")
    ui.page.get_by_role("radio", name="Install a virtual machine").check()
    ui.fill({"Name": "vm", "Memory": "0.25"})
    ui.field("File").set_input_files(iso)
    launch(ui, "vm")
    expect(ui.button("Eject setup-iso")).to_be_visible()


def test_empty_cluster_is_set_up_and_used(cluster: Cluster, disks: dict[str, str], tmp_path: Path) -> None:
    api = cluster[1]
    neighbor = Neighbor(cluster)
    page = tmp_path / "index.html"
    page.write_text("defaced")
    run("xorriso", "-as", "mkisofs", "-o", str(tmp_path / "setup.iso"), str(page))

    def expect_served(text: str) -> None:
        host = host_of(cluster[int(api.get("/1.0/instances/app")["location"][1:])])
        within(30, f"the port serves {text}", lambda: fetch(neighbor.host, f"{host.address}:8080") == text)

    with running_registry(tmp_path / "registry", api) as registry, chromium(cluster) as browser:
        registry.push("web:1", shell())
        ui = Ui(browser, api)
        ui.log_in(api.post("/1.0/logins", {})["path"])
        set_up(ui, disks, tmp_path / "repository")
        assert api.get("/1.0/storage-pools/fast")["config"]["source.preallocate"] == "true"
        viewer = invite_viewer(ui, browser, cluster[2])

        launch_application(ui, f"{registry.address}/web:1")
        expect_served("shell")
        expect(viewer.page.get_by_role("row", name="app")).to_contain_text("Running")
        expect(viewer.button("Protect app").or_(viewer.link("Launch instance"))).to_have_count(0)
        assert viewer.take_errors(SEEMS_OFFLINE) == []
        viewer.page.close()

        protect(ui, api)
        overwrite_page(ui, page)
        expect_served("defaced")
        restore_page(ui)
        expect_served("shell")

        install_machine(ui, tmp_path / "setup.iso")
        assert api.get("/1.0/instances/vm")["status"] == "Running"
        assert ui.take_errors(SEEMS_OFFLINE) == []
