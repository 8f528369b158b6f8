"""Compare listing and creating containers in one project when it is alone and when it is one of many.

Two clusters are measured alternately, so that both see the same load on the host. The project has limits and
restrictions, because checking them is part of the cost.
"""

import argparse
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.harness.daemons import Cluster, Daemon
from tests.harness.projects import create

_PROFILE = {
    "config": {"limits.memory": "64MiB"},
    "devices": {
        "root": {"type": "disk", "path": "/", "pool": "default"},
        "eth0": {"type": "nic", "network": "lxdbr0", "name": "eth0"},
    },
}
_CONFIG = {"limits.containers": "1000", "limits.memory": "1TiB", "restricted": "true"}
_MEASURED = "p0"


def _add_project(member: Daemon, name: str, containers: int) -> None:
    member.post("/1.0/projects", {"name": name, "config": _CONFIG})
    member.put(f"/1.0/profiles/default?project={name}", _PROFILE)
    for number in range(containers):
        create(member, name, f"c{number}")


def _form(cluster: Cluster, projects: int, containers: int) -> Daemon:
    """Form a cluster with `containers` stopped containers in each of its projects, and return its first member."""
    cluster.start().form(
        storage_pools=[{"name": "default", "driver": "dir"}],
        networks=[{"name": "lxdbr0", "config": {"ipv4.address": "10.94.0.1/16", "ipv6.address": "none"}}],
    )
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: _add_project(cluster[1], f"p{number}", containers), range(projects)))
    return cluster[1]


def _milliseconds(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return (time.perf_counter() - started) * 1e3


def _measure(member: Daemon) -> dict[str, float]:
    """Time each request once."""
    instances = f"/1.0/instances?project={_MEASURED}"
    times = {
        f"list, recursion={level}": _milliseconds(partial(member.get, f"{instances}&recursion={level}"))
        for level in range(3)
    }
    times["create"] = _milliseconds(partial(create, member, _MEASURED, "new"))
    member.delete(f"/1.0/instances/new?project={_MEASURED}")
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=3, help="members of each cluster (default: 3)")
    parser.add_argument("--projects", type=int, default=200, help="projects in the larger cluster (default: 200)")
    parser.add_argument("--containers", type=int, default=25, help="containers per project (default: 25)")
    parser.add_argument("--rounds", type=int, default=100, help="measurements of each request (default: 100)")
    options = parser.parse_args()
    with ExitStack() as cleanup:
        directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        directory.chmod(0o711)
        members = []
        for number, projects in enumerate((1, options.projects)):
            cluster = Cluster(directory / str(number), options.members, f"lxdnbp{number}", f"10.93.{number + 1}")
            cleanup.callback(cluster.stop)
            members.append(_form(cluster, projects, options.containers))
        rounds = [[_measure(member) for member in members] for _ in range(options.rounds)]
    print(f"| Median | Alone, ms | Among {options.projects} projects, ms | Ratio |\n|---|--:|--:|--:|")
    for request in rounds[0][0]:
        alone, among = (statistics.median(times[side][request] for times in rounds) for side in (0, 1))
        print(f"| {request} | {alone:.1f} | {among:.1f} | {among / alone:.2f} |")


if __name__ == "__main__":
    main()
