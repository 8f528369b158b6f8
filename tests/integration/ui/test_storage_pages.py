"""Pools, networks, volumes, files and members in Chromium, without a key name or YAML, and the routes behind them."""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.harness.block import loop_device
from tests.harness.browser import Ui, chromium
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.offsite import add_target, backup, backups_of, remove_everything
from tests.harness.projects import create, delete_containers, read_note, temporary_project, write_note
from tests.harness.restricted import Client
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE

pytestmark = pytest.mark.release
PAGE = "<script>document.title = localStorage['lxd-node.session']</script>"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
SEEMS_OFFLINE = r"status of 503.*/(state|usage-history|resources)"


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    created = Cluster(directory / "s", 2, PREFIX + "s")
    try:
        yield created.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
    finally:
        created.stop()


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
        assert tab.take_errors(SEEMS_OFFLINE) == []


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[tuple[str, str, str]]:
    for name in "abc":
        (tmp_path / name).mkdir()
    with loop_device(tmp_path / "a") as a, loop_device(tmp_path / "b") as b, loop_device(tmp_path / "c") as c:
        yield a, b, c


@pytest.fixture
def servers(disks: tuple[str, str, str], tmp_path: Path) -> Iterator[Cluster]:
    """Two standalone servers without pools or networks. They stop before the disks are detached."""
    created = Cluster(tmp_path / "e", 2, PREFIX + "e")
    try:
        yield created.start()
    finally:
        created.stop()


def check(ui: Ui) -> None:
    assert ui.accessibility_violations() == []


def download(ui: Ui, name: str) -> bytes:
    with ui.page.expect_download() as started:
        ui.button(f"Download {name}").click()
    assert started.value.suggested_filename == name
    return Path(started.value.path()).read_bytes()


def test_empty_server_becomes_a_cluster_with_a_pool_on_disks_and_networks(
    servers: Cluster, disks: tuple[str, str, str]
) -> None:
    first, second = servers.members
    first.patch("/1.0", {"config": {"core.https_address": ":" + first.address.rpartition(":")[2]}})
    with chromium(servers) as browser:
        ui = Ui(browser, first)
        dialog = ui.page.get_by_role("dialog")
        ui.log_in(first.post("/1.0/logins", {})["path"])
        ui.go("/cluster")
        ui.confirm("Enable clustering", {"Name of this member": "m1"})
        assert first.get("/1.0/cluster/members/m1")["url"] == ui.origin
        ui.button("Add member").click()
        ui.fill({"Name of the new member": "m2"}, dialog)
        ui.button("Create token").click()
        command = ui.field("Run this on the new server. It works once.").input_value()
        check(ui)
        second.command(*command.split()[1:])
        ui.see("m2 has joined")
        ui.button("Close").click()

        ui.go("/pools")
        ui.button("Create pool").click()
        ui.fill({"Name": "fast", "Driver": "btrfs", "Storage on m1": disks[0], "Storage on m2": disks[1]}, dialog)
        ui.button("Create").click()
        assert not [request for request in ui.requests if request.startswith("POST /1.0/storage-pools")]
        consent = dialog.get_by_label("and erase everything there")
        consent.check()
        check(ui)
        run("mkfs.ext4", "-q", disks[1])  # It gets data after it was listed.
        ui.button("Create").click()
        expect(dialog.get_by_role("alert")).to_contain_text("already contains data")
        assert first.get("/1.0/storage-pools") == []
        assert run("blkid", "--probe", "--match-tag=TYPE", "--output=value", disks[1]).strip() == "ext4"
        ui.fill({"Storage on m2": disks[2]}, dialog)
        expect(ui.field("Storage on m2")).not_to_contain_text(f"{disks[1]} ")
        expect(consent).not_to_be_checked()
        consent.check()
        ui.button("Create").click()
        expect(ui.page.get_by_role("row", name="fast")).to_contain_text(re.compile(r"Ready.*iB of 51\d MiB"))
        check(ui)
        ui.follow("fast")
        ui.see("Used on m2")
        check(ui)

        ui.go("/volumes")
        ui.confirm("Create volume", {"Name": "data", "Size in GiB": "1"})
        expect(ui.page.get_by_role("row", name="data")).to_contain_text("iB of 1.0 GiB")
        check(ui)

        ui.go("/networks")
        ui.confirm("Create network", {"Name": "inside", "IPv4 gateway and subnet": "10.92.0.1/24"})
        ui.button("Create network").click()
        ui.fill({"Name": "lan", "Type": "macvlan"}, dialog)
        for name in ("m1", "m2"):
            ui.page.get_by_role("combobox", name=f"Interface on {name}").select_option("eth0")
        check(ui)
        ui.button("Create").click()
        expect(ui.page.get_by_role("row", name="lan")).to_contain_text("Ready")
        assert first.get("/1.0/networks/lan?target=m2")["config"] == {"parent": "eth0"}
        assert first.get("/1.0/profiles/default")["devices"] == {
            "root": {"type": "disk", "path": "/", "pool": "fast"},
            "eth0": {"type": "nic", "name": "eth0", "network": "inside"},
        }

        create(first, "default", "web", target="m2")
        ui.go("/cluster")
        ui.choose("Remove", "More actions for m2")
        expect(dialog).to_contain_text(re.compile("cannot be removed yet.*containers: web", re.DOTALL))
        check(ui)
        first.delete("/1.0/instances/web")
        expect(dialog).not_to_contain_text("cannot be removed yet")
        ui.button("Remove").click()
        ui.see("1 of 1")
        within(30, "m2 has reset itself", lambda: not second.get("/1.0/cluster")["enabled"])
        assert ui.take_errors(SEEMS_OFFLINE, "status of [45].*/(storage-pools|members/(m2|none))") == []


def test_dead_member_is_removed_by_force_after_its_losses_are_shown(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "f", 3, PREFIX + "f")
    try:
        cluster.start().form(storage_pools=[POOL])
        cluster[1].post(f"{VOLUMES}?target=m3", {"name": "only-there"})
        create(cluster[1], "default", "stranded", target="m3", devices={"root": PROFILE["devices"]["root"]})
        cluster[3].kill()
        with chromium(cluster) as browser:
            ui = Ui(browser, cluster[1])
            ui.log_in(cluster[1].post("/1.0/logins", {})["path"])
            ui.go("/cluster/m3")
            ui.see("m3 does not respond")
            expect(ui.page.get_by_role("row", name="stranded")).to_contain_text("Unreachable")
            expect(ui.page.get_by_role("progressbar").or_(ui.button("Evacuate m3"))).to_have_count(0)
            check(ui)
            ui.go("/cluster")
            ui.choose("Remove", "More actions for m3")
            ui.field("m3 is gone for good: remove it by force").check()
            expect(ui.page.get_by_role("dialog")).to_contain_text(re.compile("forgets.*only-there.*Two members remain"))
            check(ui)
            ui.button("Remove").click()
            ui.see("Log in to lxd-node")
        assert len(cluster[1].get("/1.0/cluster/members")) == 2
    finally:
        cluster.stop()


def test_files_of_a_new_pool_are_preallocated(ui: Ui, cluster: Cluster) -> None:
    ui.go("/pools")
    ui.confirm("Create pool", {"Name": "kept", "Driver": "btrfs", "Size in GiB on m1": "1", "Size in GiB on m2": "1"})
    for one in cluster.members:
        assert (one.directory / "disks/kept.img").stat().st_blocks * 512 >= 0.9 * 2**30
    ui.go("/volumes")
    cluster[1].delete("/1.0/storage-pools/kept")
    assert ui.take_errors("status of 404.*/kept", SEEMS_OFFLINE) == []


def test_volume_is_copied_and_moved(ui: Ui, member: Daemon) -> None:
    member.post("/1.0/storage-pools", {"name": "slow", "driver": "dir"})
    ui.go("/volumes")
    ui.confirm("Create volume", {"Name": "files", "Pool": "default", "Member": "m2", "Size in GiB": "1"})
    expect(ui.page.get_by_role("row", name="files")).to_contain_text(re.compile(r"1GiB|1\.0 GiB"))
    check(ui)
    ui.follow("files")
    ui.confirm("Copy", {"Name": "twin", "Member": "m1"})
    twin = member.get(f"{VOLUMES}/twin")
    assert (twin["location"], twin["config"]["size"]) == ("m1", "1GiB")
    check(ui)
    with temporary_project(member, "shop", {"features.storage.volumes": "true"}):
        ui.confirm("Move", {"Project": "shop", "Pool": "slow"}, menu="More actions")
        expect(ui.page.get_by_role("row", name="files")).to_contain_text("slowm2")
        ui.follow("files")
        ui.confirm("Move", {"Name": "moved", "Member": "m1"}, menu="More actions")
        expect(ui.page.get_by_role("row", name="moved")).to_contain_text("slowm1")
        ui.go("/pools")
        member.delete("/1.0/storage-pools/slow/volumes/custom/moved?project=shop")
    member.delete(f"{VOLUMES}/twin")
    assert member.get("/1.0/storage-volumes/custom") == []
    assert ui.take_errors("status of 404.*(/volumes/|project=shop)", SEEMS_OFFLINE) == []


def test_files_of_an_instance_are_uploaded_and_downloaded(
    ui: Ui, member: Daemon, cluster_fingerprint: str, tmp_path: Path
) -> None:
    create(member, "default", "web", cluster_fingerprint, "m2", start=True)
    member.lxc("exec", "web", "--", "sh", "-c", "mkdir -p '/srv/a b' && ln -s '/srv/a b' /site && ln -s /none /broken")
    large = os.urandom(20 << 20)
    (tmp_path / "größe #1.bin").write_bytes(large)
    (tmp_path / "page.html").write_text(PAGE)
    ui.go("/instances/web/files")
    expect(ui.page.get_by_role("row", name="broken")).to_contain_text("→ /none")
    check(ui)
    ui.link("site").click()
    ui.see("This directory is empty")
    for names in (["größe #1.bin", "page.html"], ["page.html"]):
        ui.button("Upload").click()
        ui.field("Files").set_input_files([tmp_path / name for name in names])
        if len(names) == 1:
            ui.field("Overwrite page.html").check()
            check(ui)
        ui.page.get_by_role("dialog").get_by_role("button").last.click()
        expect(ui.page.get_by_role("dialog")).to_have_count(0)
        ui.see("20.0 MiB")
    assert read_note(member, "default", "web", "/srv/a%20b/page.html") == PAGE
    address = ui.page.url
    assert download(ui, "größe #1.bin") == large
    assert download(ui, "page.html") == PAGE.encode()
    assert ui.page.url == address
    assert not [request for request in ui.requests if re.match("GET .*/files", request)]  # The page has read neither.
    member.lxc("file", "delete", "web/srv/a b/page.html")
    ui.button("Download page.html").click()
    ui.see("page.html' not found")
    assert ui.take_errors("status of 404.*/downloads/", SEEMS_OFFLINE) == []

    member.put("/1.0/instances/web/state", {"action": "stop", "force": True})
    with ui.page.expect_download() as export:
        ui.confirm("Export", menu="More actions")
    assert "backup/index.yaml" in run("tar", "-tzf", str(export.value.path()))
    assert member.get("/1.0/instances/web/backups") == []


@pytest.mark.release
def test_volume_of_a_stopped_container_is_browsed(ui: Ui, member: Daemon, cluster_fingerprint: str) -> None:
    member.post(f"{VOLUMES}?target=m2", {"name": "old"})
    disk = {"type": "disk", "pool": "default", "source": "old", "path": "/uploads"}
    create(member, "default", "web", cluster_fingerprint, "m2", devices={"old": disk}, start=True)
    write_note(member, "default", "web", "kept", "/uploads/invoice")
    member.put("/1.0/instances/web/state", {"action": "stop", "force": True})
    ui.go("/instances/web/files")
    ui.link("uploads").click()
    assert download(ui, "invoice") == b"kept"


def test_restore_dialog_offers_the_whole_stack(
    ui: Ui, member: Daemon, cluster_fingerprint: str, tmp_path: Path
) -> None:
    names = ("shop-db", "shop-web")
    for name in names:
        create(member, "default", name, cluster_fingerprint, config={"stack.name": "shop"}, start=True)
        write_note(member, "default", name, "saved")
    add_target(member, "far", tmp_path / "repository")
    backup(member, "run", "shop")
    id = backups_of(member, "shop-web")[0]["id"]
    for name in names:
        write_note(member, "default", name, "changed")

    ui.go("/stacks/shop/backups")
    dialog = ui.page.get_by_role("dialog")
    expect(ui.button(f"More actions for backup {id} of instance shop-web")).to_be_in_viewport(ratio=1)
    ui.button(f"Restore backup {id} of instance shop-web").click()
    expect(ui.field("New name")).to_have_value("shop-copy")
    expect(dialog).to_contain_text("The copy gets no fixed address")
    ui.fill({"How": "replace"}, dialog)
    expect(dialog).to_contain_text("This restores shop-db, shop-web from the same point in time")
    check(ui)
    dialog.get_by_role("button").last.click()
    expect(dialog.get_by_role("listitem")).to_contain_text([f"Overwrite instance {name}" for name in names])
    ui.button("Restore like this").click()
    expect(dialog).to_have_count(0, timeout=90_000)
    for name in names:
        assert member.lxc("exec", name, "--", "cat", "/note").stdout == b"saved"
    member.lxc("stop", "--force", *names)
    remove_everything(member)


def test_file_is_restored_by_browsing_a_backup(
    ui: Ui, member: Daemon, cluster_fingerprint: str, tmp_path: Path
) -> None:
    member.post(f"{VOLUMES}?target=m2", {"name": "data"})
    disk = {"type": "disk", "pool": "default", "source": "data", "path": "/srv/data"}
    create(member, "default", "web", cluster_fingerprint, "m2", devices={"data": disk}, start=True)
    write_note(member, "default", "web", "saved")
    script = "cd /srv/data && echo kept > 'a [1]' && touch empty && dd of=holes bs=1M seek=3 count=1 < 'a [1]'"
    member.lxc("exec", "web", "--", "sh", "-c", script)
    add_target(member, "far", tmp_path / "repository")
    backup(member, "run", "web")
    id = backups_of(member, "web")[0]["id"]
    write_note(member, "default", "web", "changed")
    member.lxc("exec", "web", "--", "rm", "/srv/data/a [1]")

    def restore(name: str, plan: str, fields: dict[str, str]) -> None:
        dialog = ui.page.get_by_role("dialog")
        ui.button(f"Restore {name}").click()
        ui.fill(fields, dialog)
        check(ui)
        ui.button("Continue").click()
        expect(dialog.get_by_role("listitem")).to_contain_text(plan)
        ui.button("Restore like this").click()
        expect(dialog).to_have_count(0)

    ui.go("/instances/web/backups")
    ui.follow(f"Browse backup {id} of instance web")
    restore("note", "Overwrite /old in instance web", {"Destination": "/old"})
    assert (read_note(member, "default", "web"), read_note(member, "default", "web", "/old")) == ("changed", "saved")
    ui.link("srv").click()
    ui.link("data").click()
    assert [download(ui, name) for name in ("empty", "holes")] == [b"", bytes(3 << 20) + b"kept\n"]
    check(ui)
    ui.fill({"Files of": "default/data"})
    expect(ui.page.get_by_role("navigation", name="Path")).to_have_text("Top")
    assert download(ui, "a [1]") == b"kept\n"
    restore("a [1]", "in volume default/data", {})
    assert member.lxc("exec", "web", "--", "cat", "/srv/data/a [1]").stdout == b"kept\n"

    url = f"/1.0/offsite-backups/{id}"
    for query, status in (("files?path=/etc", 400), ("files?path=/none", 404), ("directory?path=/note", 404)):
        assert member.request("GET", f"{url}/{query}")[0] == status, query
    assert member.get(f"{url}/directory?path=/../..") == member.get(f"{url}/directory")
    client = Client.generate(tmp_path / "alice")
    permission = {"entity_type": "project", "url": "/1.0/projects/default", "entitlement": "instance_manager"}
    member.post("/1.0/auth/groups", {"name": "editors", "permissions": [permission]})
    member.post("/1.0/auth/identities/tls", {"name": "alice", "certificate": client.pem, "groups": ["editors"]})
    assert client.request(member, "GET", f"{url}/files?path=/note") == (200, "saved")
    for query in ("files?path=/srv/data/empty", "directory?path=/srv/data", "directory?volume=data"):
        assert client.request(member, "GET", f"{url}/{query}")[0] == 403, query
    member.delete(client.url)
    ui.go("/pools")
    delete_containers(member, "default")
    remove_everything(member)


def test_download_link_works_once_and_adds_no_rights(cluster: Cluster, member: Daemon, tmp_path: Path) -> None:
    owner = Client.generate(tmp_path / "bob").trust(cluster.members, ["default"])
    token = owner.call(member, "POST", "/1.0/logins", {})["token"]
    browser = Client.generate(tmp_path / "stranger")
    session = {
        "Authorization": "Bearer " + browser.call(member, "POST", "/1.0/logins/redeem", {"token": token})["secret"]
    }

    def link(url: str = "/1.0/profiles") -> str:
        status, text = browser.request(member, "POST", "/1.0/downloads", {"url": url, "name": "a"}, session)
        assert status == 200, text
        return str(json.loads(text)["metadata"]["path"])

    def status(path: str, headers: dict[str, str] | None = None) -> int:
        return browser.request(member, "GET", path, None, headers or {})[0]

    path = link()
    assert [status(one) for one in (path + "x", path, path, "/1.0/profiles")] == [404, 200, 404, 403]
    assert status(link("/1.0/resources/free")) == 403
    assert status(link(), {"Origin": "https://example.com"}) == 403
    assert status(owner.call(member, "POST", "/1.0/downloads", {"url": "/1.0/profiles", "name": "a"})["path"]) == 404
    for url in ("/internal/cluster/backup", "/1.0/a b", "/1.0/%", "https://example.com/1.0/"):
        assert owner.request(member, "POST", "/1.0/downloads", {"url": url, "name": "a"})[0] == 400
    path = member.post("/1.0/downloads", {"url": "/1.0/profiles", "name": 'a";\r\n.html'})["path"]
    headers = member.request("GET", path)[1]
    assert headers["content-disposition"] == "attachment; filename*=UTF-8''a%22%3B%0D%0A.html"
    assert headers["content-type"] == "application/octet-stream"
    path = link()
    member.delete(owner.url)
    assert status(path) == 403
