"""Measure the time from the death of a host until its protected container answers on another member."""

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.servers import host_of

_NAME = "bench"


def _answers(member: Daemon) -> bool:
    """Return whether the container answers a ping at the address that a member has leased to it."""
    state = member.get(f"/1.0/instances/{_NAME}/state")
    addresses = (state["network"] or {}).get("eth0", {}).get("addresses", [])
    pings = (("busybox", "ping", "-c1", "-W1", one["address"]) for one in addresses if one["family"] == "inet")
    return any(subprocess.run([*host_of(member).enter, *ping], capture_output=True).returncode == 0 for ping in pings)


def _measure(cluster: Cluster, *, is_leader: bool) -> float:
    by_name = {member.name: member for member in cluster.members}
    failover.wait_for_voters(cluster)
    status = failover.wait_protected(cluster[1], _NAME)
    owner, standby = by_name[status["location"]], by_name[status["standby"]]
    while ((leader := cluster.leader()) is owner) != is_leader:
        leader.terminate()
        leader.start().wait_ready()
        failover.wait_for_voters(cluster)
    time.sleep(3)  # A restarted daemon shortens its lease again.
    started = time.monotonic()
    failover.power_off(owner)
    within(300, "the container answers", lambda: _answers(standby))
    seconds = time.monotonic() - started
    owner.start().wait_ready()
    return seconds


def main() -> None:
    """Run the benchmark and print a Markdown table."""
    parser = argparse.ArgumentParser(prog="scripts/bench failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threshold", type=int, default=15, help="cluster.healing_threshold in seconds")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
    directory.chmod(0o711)
    cluster, image = Cluster(directory, 3, f"lb{os.getpid():x}"), unified(assemble(find_busybox()))
    try:
        with failover.failover_cluster(cluster, image, options.threshold):
            cluster[1].lxc("launch", "bb", _NAME, "-c", "cluster.failover=true")
            print(
                f"| host that dies | seconds until the container answers (threshold {options.threshold}) |\n|---|---|"
            )
            for role in ("follower", "leader"):
                times = [_measure(cluster, is_leader=role == "leader") for _ in range(options.rounds)]
                print(f"| {role} | {', '.join(f'{seconds:.1f}' for seconds in times)} |", flush=True)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
