"""Measure how soon the web UI's lists of instances are usable, and count their requests while they are idle."""

import argparse
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.harness.browser import Ui, chromium
from tests.harness.daemons import Cluster
from tests.harness.projects import create
from tests.harness.servers import POOL, ROOT_ALONE

_IDLE_SECONDS = 30
# Runs in the page, so that the times exclude Playwright's own delays. They count from the start of the navigation.
_PROBE = """window.times = (async () => {
    const rows = () => document.querySelectorAll("tbody tr:not(.group)").length;
    const painted = async (condition) => {
        do await new Promise(requestAnimationFrame); while (!condition());
        await new Promise((done) => setTimeout(done));
        return performance.now();
    };
    const visible = await painted(() => rows() > 1);
    const input = document.querySelector("input[type=search]");
    Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, "value").set.call(input, "needle");
    input.dispatchEvent(new Event("input", {bubbles: true}));
    return [visible, await painted(() => rows() === 1)];
})()"""
_BARE_REQUEST = """async () => {
    const headers = {Authorization: `Bearer ${localStorage.getItem("lxd-node.session")}`}, start = performance.now();
    await (await fetch("/1.0/instances?recursion=1", {headers})).json();
    return performance.now() - start;
}"""


def _report(ui: Ui, path: str, rounds: int) -> None:
    samples = []
    for _ in range(rounds):
        ui.load(path)
        times = ui.page.evaluate("window.times")
        ui.page.wait_for_timeout(1000)
        samples.append([ui.page.evaluate(_BARE_REQUEST), *times])
    labels = ("bare API request", "navigation to rows visible", "navigation to search result")
    bare = statistics.median(sample[0] for sample in samples)
    print(f"| {path} | median ms | worst ms | ratio to the bare request |\n|---|---|---|---|")
    for label, values in zip(labels, zip(*samples, strict=True), strict=True):
        median = statistics.median(values)
        print(f"| {label} | {median:.0f} | {max(values):.0f} | {median / bare:.1f} |")
    ui.requests.clear()
    ui.page.wait_for_timeout(1000 * _IDLE_SECONDS)
    print(f"\nRequests in {_IDLE_SECONDS} idle seconds: {len(ui.requests)}", *ui.requests, sep="\n")


def main() -> None:
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(prog="scripts/bench ui", description=__doc__)
    parser.add_argument("--instances", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=9)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp") as directory:
        Path(directory).chmod(0o711)
        cluster = Cluster(Path(directory), 3, f"lb{os.getpid():x}")
        try:
            member = cluster.start().form(storage_pools=[POOL], profiles=[ROOT_ALONE])[1]
            names = ["needle", *(f"c{number}" for number in range(1, options.instances))]
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(lambda name: create(member, "default", name), names))
            time.sleep(5)  # The members finish their background work.
            with chromium(cluster) as browser:
                ui = Ui(browser, member)
                ui.log_in(member.post("/1.0/logins", {})["path"])
                print(f"{len(names)} instances; load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} CPUs\n")
                ui.page.add_init_script(_PROBE)
                for path in ("/instances", "/home"):
                    _report(ui, path, options.rounds)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
