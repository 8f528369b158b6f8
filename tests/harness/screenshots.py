"""Take the screenshots of `scripts/checks/screenshots`."""

import os
import re
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import expect

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import failover
from tests.harness.browser import LAPTOP, PHONE, THEMES, Ui, chromium, page_paths
from tests.harness.daemons import Cluster, Daemon
from tests.harness.restricted import Client

_README_IMAGE = Path(__file__).parents[2] / "doc" / "web-ui.png"
_INSTANCES = {"web": ("m1", "Public website"), "db": ("m2", "Orders database"), "cache": ("m3", "Session cache")}
_PROTECTED = ("web", "db")


def _populate(member: Daemon) -> None:
    for name, (target, description) in _INSTANCES.items():
        config = {"limits.memory": "512MiB", "cluster.failover": str(name in _PROTECTED).lower()}
        body = {"name": name, "description": description, "config": config, "start": True}
        member.post(f"/1.0/instances?target={target}", {**body, "source": {"type": "image", "alias": "bb"}})
    member.post("/1.0/instances/web/snapshots", {"name": "before-upgrade"})
    member.post("/1.0/storage-pools/default/volumes/custom", {"name": "uploads"})
    Client.generate(member.directory.with_name("terraform")).trust([member], ["default"])
    for name in _PROTECTED:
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


def main() -> None:
    """Start a cluster, and take the screenshots that the command line asks for."""
    with tempfile.TemporaryDirectory(prefix="lxdn-shots-", dir="/tmp", ignore_cleanup_errors=True) as directory:
        Path(directory).chmod(0o711)
        cluster, image = Cluster(Path(directory), 3, f"ls{os.getpid():x}"), unified(assemble(find_busybox()))
        with failover.failover_cluster(cluster, image, 60), chromium(cluster) as browser:
            _populate(cluster[1])
            ui = Ui(browser, cluster[1])
            ui.log_in(cluster[1].post("/1.0/logins", {})["path"])
            if sys.argv[1] == "--readme":
                ui.go("/home")
                ui.button("Hide").click()
                expect(ui.page.get_by_text("Protected", exact=True)).to_have_count(len(_PROTECTED))
                ui.page.screenshot(path=_README_IMAGE)
            else:
                take_all(ui, page_paths(cluster[1], "web", "uploads"), Path(sys.argv[1]))


if __name__ == "__main__":
    main()
