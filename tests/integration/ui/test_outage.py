"""Home stays open, without a reload, through power cuts of another member and of its own, and through their return."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.harness import failover
from tests.harness.browser import Ui, chromium
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout
from tests.harness.projects import create
from tests.harness.servers import PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
TOLERANCE = 15
"""Seconds for which the page may contradict the cluster without saying that it is out of date."""
_READ_HOME = """() => {
    const badge = (element) => element.querySelector(".badge")?.innerText;
    const all = (selector) => [...document.querySelectorAll(selector)];
    return {
        is_stale: document.querySelector(".connection").innerText.includes("out of date"),
        verdict: document.querySelector(".home > :first-child").innerText,
        members: Object.fromEntries(all("article.member").map((card) => [card.ariaLabel, badge(card)])),
        services: Object.fromEntries(all("table[aria-label=services] tbody tr").map(
            (row) => [row.querySelector("a").innerText, [badge(row), row.cells[3].innerText]])),
    };
}"""


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "o", 3, PREFIX + "o"), image) as created:
        yield created


class Watcher:
    """Compares Home with the members that have power, and with the instances as m2 lists them. m2 never fails."""

    def __init__(self, ui: Ui, cluster: Cluster) -> None:
        self._ui = ui
        self._cluster = cluster
        self._dead: set[str] = set()
        self._wrong_since: dict[str, float] = {}

    def cut_power(self, number: int) -> None:
        """Cut the link first, so that no connection is closed."""
        self._cluster.switch.cut(number)
        failover.power_off(self._cluster[number])
        self._dead.add(self._cluster[number].name)

    def restore_power(self, number: int) -> None:
        self._cluster.switch.heal(number)
        self._cluster[number].start().wait_ready()
        self._dead.remove(self._cluster[number].name)

    def watch(self, until: Callable[[dict[str, Any]], bool]) -> None:
        """Watch until Home has no contradiction and meets a condition. Fail if a contradiction lasts too long."""
        deadline = time.monotonic() + scaled_timeout(120)
        while True:
            home = self._ui.page.evaluate(_READ_HOME)
            now = time.monotonic()
            wrong = [] if home["is_stale"] else self._contradictions(home)
            self._wrong_since = {subject: self._wrong_since.get(subject, now) for subject in wrong}
            for subject, since in self._wrong_since.items():
                assert now - since < scaled_timeout(TOLERANCE), f"Home is wrong about {subject}: {home}"
            if not wrong and until(home):
                return
            assert now < deadline, f"Home has not reached the expected state: {home}"
            self._ui.page.wait_for_timeout(250)

    def _contradictions(self, home: dict[str, Any]) -> list[str]:
        wrong = [f"the failure of {name}" for name in self._dead if name not in home["verdict"]]
        for member in self._cluster.members:
            if home["members"].get(member.name) != ("Offline" if member.name in self._dead else "Online"):
                wrong.append(member.name)
        for instance in _instances(self._cluster[2]):
            status = "Unreachable" if instance["location"] in self._dead else instance["status"]
            if home["services"].get(instance["name"]) != [status, instance["location"]]:
                wrong.append(instance["name"])
        return wrong


def _instances(member: Daemon) -> list[dict[str, Any]]:
    try:
        return list(member.get("/1.0/instances?recursion=1"))
    except ApiError:  # During an election.
        return []


def test_home_never_contradicts_the_cluster_for_long(cluster: Cluster) -> None:
    image = cluster[1].get("/1.0/images/aliases/bb")["target"]
    create(cluster[1], "default", "web", image, "m3", config={"cluster.failover": "true"}, start=True)
    create(cluster[1], "default", "cache", image, "m3", start=True)
    failover.wait_protected(cluster[1], "web")
    with chromium(cluster) as browser:
        ui = Ui(browser, cluster[1])
        ui.log_in(cluster[1].post("/1.0/logins", {})["path"])
        watcher = Watcher(ui, cluster)
        watcher.watch(lambda home: not home["is_stale"])

        watcher.cut_power(3)
        watcher.watch(lambda home: "web runs again on" in home["verdict"] and "cache is down" in home["verdict"])
        assert ui.accessibility_violations() == []

        watcher.restore_power(3)
        watcher.watch(lambda home: home["services"]["cache"][0] == "Running" and "is down" not in home["verdict"])
        failover.wait_for_voters(cluster)

        watcher.cut_power(1)
        watcher.watch(lambda home: home["is_stale"])
        ui.see("Not connected to m1")
        expect(ui.page.get_by_role("main")).to_have_class("stale")
        other = ui.page.get_by_role("alert").get_by_role("link", name="m2", exact=True).first
        expect(other).to_have_attribute("href", f"https://{cluster[2].address}/ui/home")
        assert ui.accessibility_violations() == []
        create(cluster[2], "default", "meanwhile", target="m2")

        watcher.restore_power(1)
        watcher.watch(lambda home: not home["is_stale"] and "meanwhile" in home["services"])
