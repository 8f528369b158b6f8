"""Measure how a restricted client's largest requests affect other clients, Raft and a protected container."""

import argparse
import os
import shutil
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon
from tests.harness.largest_requests import ROUTES, Tenant
from tests.harness.restricted import Client

_NAME = "bench"
_MAX_LATENCY = 1.0
_PROBE_INTERVAL = 0.05
_FAILED_RENEWAL = "protected instances are at risk"


def _probe(client: Client, member: Daemon, sent: list[str], done: threading.Event) -> list[tuple[float, str]]:
    """Repeat GET /1.0 until `done`, and return each latency in seconds with the tenant's request at that time."""
    samples = []
    with closing(Client(client.pair)) as own:
        while not done.wait(_PROBE_INTERVAL):
            started = time.monotonic()
            status, text = own.request(member, "GET", "/1.0", reuse=True)
            assert status == 200, text
            samples.append((time.monotonic() - started, sent[-1] if sent else ""))
    return samples


def _term(cluster: Cluster) -> int:
    return max(int(member.get("/internal/cluster/status")["store"]["term"]) for member in cluster.members)


def _measure(cluster: Cluster, target: Daemon, directory: Path, image: bytes) -> bool:
    """Print the results, and return whether they are acceptable."""
    tenant = Tenant(target, directory / "tenant", image)
    other = Client.generate(directory / "other").trust(cluster.members, ["default"])
    target.lxc("launch", "bb", _NAME, "--target", target.name, "-c", "cluster.failover=true")
    failover.wait_protected(target, _NAME)
    init = target.get(f"/1.0/instances/{_NAME}/state")["pid"]
    term = _term(cluster)
    earlier_failures = target.output().count(_FAILED_RENEWAL)
    sent: list[str] = []
    done = threading.Event()
    with ThreadPoolExecutor(len(cluster.members)) as threads:
        probes = [threads.submit(_probe, other, member, sent, done) for member in cluster.members]
        try:
            for route in ROUTES:
                for one in tenant.inputs(route):
                    sent.append(f"`{route.method} {route.path}` ({one.label})")
                    print(time.strftime("%X"), sent[-1], file=sys.stderr)
                    tenant.send(route, one)
        finally:
            done.set()
    samples = sorted(sample for probe in probes for sample in probe.result())
    worst, culprit = samples[-1]
    faults = {
        "elections": _term(cluster) - term,
        "failed lease renewals": target.output().count(_FAILED_RENEWAL) - earlier_failures,
        "containers that lost their lease": int(target.get(f"/1.0/instances/{_NAME}/state")["pid"] != init),
    }
    rows = {
        "inputs of the tenant": f"{len(sent)} for {len(ROUTES)} routes",
        "`GET /1.0`, median": f"{samples[len(samples) // 2][0] * 1000:.0f} ms in {len(samples)} requests",
        "`GET /1.0`, worst": f"{worst * 1000:.0f} ms, during {culprit}",
    }
    print("| measurement | result |\n|---|---|")
    for name, value in (rows | faults).items():
        print(f"| {name} | {value} |", flush=True)
    return worst <= _MAX_LATENCY and not any(faults.values())


def main() -> None:
    """Run the benchmark and print a Markdown table. The exit status is 1 if the tenant has harmed others."""
    parser = argparse.ArgumentParser(prog="scripts/bench tenant", description=__doc__)
    parser.add_argument("--follower", action="store_true", help="send the requests to a follower, not to the leader")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
    directory.chmod(0o711)
    image = unified(assemble(find_busybox()))
    try:
        with failover.failover_cluster(Cluster(directory, 3, f"lb{os.getpid():x}"), image) as cluster:
            leader = cluster.leader()
            target = next(member for member in cluster.members if (member is leader) != options.follower)
            is_acceptable = _measure(cluster, target, directory, image)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    sys.exit(0 if is_acceptable else 1)


if __name__ == "__main__":
    main()
