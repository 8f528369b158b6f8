"""Take the screenshots of `scripts/checks/screenshots`."""

import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, expect

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import failover, lxcfs
from tests.harness.browser import LAPTOP, PHONE, THEMES, Ui, chromium, page_paths
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.manual import MANUAL
from tests.harness.restricted import Client
from tests.harness.source_tutorial import source_tutorial
from tests.harness.tutorial import NETWORK, SERVERS, Tutorial

_INSTANCES = {"web": ("m1", "Public website"), "db": ("m2", "Orders database"), "cache": ("m3", "Session cache")}
_PROTECTED = ("web", "db")
_MORE_INSTANCES = """
    lxc remote add distros https://images.lxd.canonical.com --protocol simplestreams
    lxc launch distros:debian/12 shop-db --target alpha -c stack.name=shop
    lxc launch distros:debian/12 shop-web -c stack.name=shop
    lxd-node protect shop-web --address 192.0.2.101
    lxc launch distros:debian/12 db --target gamma
    lxd-node protect db
    lxc launch distros:debian/12 cache --target gamma
    lxd-node backup run cache
    lxd-node backup target verify vault
"""


def _populate(member: Daemon) -> None:
    for name, (target, description) in _INSTANCES.items():
        config = {"limits.memory": "512MiB", "cluster.failover": str(name in _PROTECTED).lower()}
        body = {"name": name, "description": description, "config": config, "start": True}
        member.post(f"/1.0/instances?target={target}", {**body, "source": {"type": "image", "alias": "bb"}})
    for name in ("shop-db", "shop-web"):
        body = {"name": name, "config": {"stack.name": "shop", "cluster.failover": "true"}, "start": True}
        member.post("/1.0/instances?target=m3", {**body, "source": {"type": "image", "alias": "bb"}})
    member.post("/1.0/instances/web/snapshots", {"name": "before-upgrade"})
    member.post("/1.0/storage-pools/default/volumes/custom", {"name": "uploads"})
    Client.generate(member.directory.with_name("terraform")).trust([member], ["default"])
    for name in (*_PROTECTED, "shop-db", "shop-web"):
        failover.wait_protected(member, name)
    for warning in member.get("/1.0/warnings"):  # They describe this host, and would fill the picture.
        member.delete(warning)


def take_all(ui: Ui, paths: list[str], directory: Path) -> None:
    """Save each page as WIDTH-THEME-NUMBER-PATH.png."""
    directory.mkdir(parents=True, exist_ok=True)
    for number, path in enumerate(paths):
        ui.go(path)
        if path == "/instances/web":
            ui.page.wait_for_timeout(6000)  # The charts need some samples.
        name = re.sub(r"\W+", "-", path)[:32]
        for size in (PHONE, LAPTOP):
            ui.resize(size)
            for theme in THEMES:
                ui.page.emulate_media(color_scheme=theme)
                ui.page.screenshot(path=directory / f"{size[0]}-{theme}-{number:02}{name}.png", full_page=True)


def _take_healthy_and_failed(ui: Ui, cluster: Cluster, directory: Path) -> None:
    """Save all pages of the healthy cluster and after a power cut of m3, and Home after one of the browser's member."""
    paths = page_paths(cluster[1], "web", "uploads")
    take_all(ui, paths, directory / "healthy")
    cluster.switch.cut(3)
    failover.power_off(cluster[3])
    failover.wait_running(cluster[1], "shop-web", not_on=cluster[3])
    take_all(ui, [*paths, "/instances/cache", "/cluster/m3"], directory / "incident")
    ui.go("/home")
    cluster.switch.cut(1)
    ui.see("Not connected")
    take_all(ui, ["/home"], directory / "disconnected")


def _save_for_manual(ui: Ui, name: str, height: int) -> None:
    ui.resize((LAPTOP[0], height))
    expect(ui.page.locator(".skeleton")).to_have_count(0)
    expect(ui.page.get_by_text(re.compile("^(Checking)?…$"))).to_have_count(0)
    ui.page.screenshot(path=MANUAL / "images" / f"{name}.png")


def _take_for_manual(ui: Ui, tutorial: Tutorial, alpha: Daemon) -> None:
    """Follow the tutorial from its first launch, and save the pictures that it and the README show."""
    tutorial.follow("Launch a web server", "Protect it")
    for server in SERVERS:  # An external address without a gateway is reported, so the workstation acts as one.
        tutorial.run(server, f"ip route add default via {NETWORK}.{len(SERVERS) + 1}")
    tutorial.follow("Protect it", "Move it")
    ui.go("/instances/web")
    ui.see("Survives a failover")
    ui.see(" old, on ")
    _save_for_manual(ui, "instance", 800)

    tutorial.run("alpha", _MORE_INSTANCES)
    for name, (_target, description) in _INSTANCES.items():
        alpha.patch(f"/1.0/instances/{name}", {"description": description})
    # All members show the load of this host, which has just launched their instances.
    within(120, "the host is no longer busy", lambda: os.getloadavg()[0] < 0.7 * (os.cpu_count() or 1))
    ui.load("/home")
    ui.button("Hide").click()
    expect(ui.page.get_by_text("Protected", exact=True)).to_have_count(len(_PROTECTED) + 1)  # And the stack.
    _save_for_manual(ui, "home", 800)
    tutorial.run("alpha", "lxc network forward delete overlay0 192.0.2.101")
    tutorial.run("alpha", "lxc delete --force db cache shop-db shop-web; lxd-node trash empty --yes")

    tutorial.follow("Move it", "Bring the server back")
    failover.wait_protected(alpha, "web", 120)
    ui.load("/home")
    ui.see("gamma has failed")
    _save_for_manual(ui, "failover", 840)


@contextmanager
def _lxcfs(directory: Path) -> Iterator[None]:
    """Run lxcfs unless the host does, as the package would. The home page would otherwise report its absence."""
    if not lxcfs.is_running():
        lxcfs.start(directory)
    try:
        yield
    finally:
        lxcfs.stop(directory)


def _log_in(browser: Browser, member: Daemon) -> Ui:
    ui = Ui(browser, member)
    ui.log_in(member.post("/1.0/logins", {})["path"])
    return ui


def main() -> None:
    """Start a cluster, and take the screenshots that the command line asks for."""
    with tempfile.TemporaryDirectory(prefix="lxdn-shots-", dir="/tmp", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        directory.chmod(0o711)
        cluster = Cluster(directory, 3, f"ls{os.getpid():x}", NETWORK)
        if sys.argv[1] == "--manual":
            with _lxcfs(directory), source_tutorial(cluster, directory) as tutorial, chromium(cluster) as browser:
                tutorial.follow("Create the cluster", "Launch a web server")
                _take_for_manual(_log_in(browser, cluster[1]), tutorial, cluster[1])
        else:
            image = unified(assemble(find_busybox()))
            with failover.failover_cluster(cluster, image, 30), chromium(cluster) as browser:
                _populate(cluster[1])
                _take_healthy_and_failed(_log_in(browser, cluster[1]), cluster, Path(sys.argv[1]))


if __name__ == "__main__":
    main()
