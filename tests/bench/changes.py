"""Measure the CPU time that creating, changing and deleting one instance costs a cluster, by its number of instances.

All instances are in one restricted project with limits and a backup schedule. The time is that of all processes of all
members, with the background work that follows, and less that of an idle period of the same length. The cheapest round
counts, because others include scans that run by the clock, such as the health checks.
"""

import argparse
import itertools
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.bench.api.measure import Results, log
from tests.bench.footprint import cpu_seconds
from tests.harness.daemons import Cluster, within
from tests.harness.namespaces import run
from tests.harness.offsite import add_target
from tests.harness.servers import POOL, PROFILE, host_of

TARGET = 1.5
_NETWORKS = {"bridge": "10.95.0.1/16", "overlay": "10.96.0.1/16"}
_LIMITS = {"limits.instances": "100000", "limits.memory": "100TiB", "limits.cpu": "100000", "restricted": "true"}
_SCOPE = "project=bench"
_REQUESTS = 12
_PACE = 0.3
"""Seconds between requests. Background tasks would handle a burst at the cost of one request."""
_WINDOW = 8.0
"""Seconds over which the requests of one kind are measured. This includes the longest pause of a background task."""
_TIMEOUT = 600


class _Site:
    """A cluster whose project gains instances between measurements."""

    def __init__(self, cluster: Cluster, vault: Path) -> None:
        self._members = cluster.members
        self._api = cluster[1]
        self._numbers = itertools.count()
        self._instances = 0
        for kind, address in _NETWORKS.items():
            for member in self._members if kind == "bridge" else ():
                self._api.post(f"/1.0/networks?target={member.name}", {"name": "bridge0", "type": kind})
            config = {"ipv4.address": address, "ipv6.address": "none"}
            self._api.post("/1.0/networks", {"name": f"{kind}0", "type": kind, "config": config})
        self._api.post("/1.0/projects", {"name": "bench"})
        add_target(self._api, "vault", vault)
        in_twelve_hours = f"0 {(time.localtime().tm_hour + 12) % 24} * * *"
        self._api.patch("/1.0", {"config": {"backups.schedule": in_twelve_hours}})

    def connect(self, kind: str) -> None:
        """Put all instances on the network of a type."""
        devices = {**PROFILE["devices"], "eth0": {"type": "nic", "network": f"{kind}0"}}
        profile = {"config": {"limits.memory": "64MiB", "limits.cpu": "1"}, "devices": devices}
        self._api.call("PUT", f"/1.0/profiles/default?{_SCOPE}", profile, timeout=_TIMEOUT)

    def fill(self, count: int) -> None:
        """Create instances until there are `count`. Under limits, the clients would have to take turns."""
        self._set_limits({})
        self.connect("bridge")
        with ThreadPoolExecutor(48) as pool:
            list(pool.map(self._create, itertools.islice(self._numbers, count - self._instances)))
        self._instances = count
        self._set_limits(_LIMITS)

    def _set_limits(self, limits: dict[str, str]) -> None:
        config = self._api.get("/1.0/projects/bench")["config"]
        kept = {key: value for key, value in config.items() if key not in _LIMITS}
        self._api.call("PUT", "/1.0/projects/bench", {"config": kept | limits}, timeout=_TIMEOUT)

    def _call(self, number: int, method: str, path: str, body: object = None) -> None:
        self._members[number % len(self._members)].call(
            method, f"/1.0/instances{path}?{_SCOPE}", body, timeout=_TIMEOUT
        )

    def _create(self, number: int) -> None:
        self._call(number, "POST", "", {"name": f"c{number}", "source": {"type": "none"}})

    def _change(self, kind: str, number: int) -> None:
        """Give an instance more memory and a static address."""
        address = _NETWORKS[kind].replace("0.1/16", f"250.{number % 250 + 1}")
        nic = {"type": "nic", "network": f"{kind}0", "ipv4.address": address}
        self._call(number, "PATCH", f"/c{number}", {"config": {"limits.memory": "128MiB"}, "devices": {"eth0": nic}})

    def _delete(self, number: int) -> None:
        self._call(number, "DELETE", f"/c{number}")

    def _cpu(self) -> dict[int, float]:
        """Return the CPU seconds of the members' processes by PID. Those of an overlay are in its own namespace."""
        pids = []
        for member in self._members:
            pids += run("ip", "netns", "pids", host_of(member).namespace).split()
            pids += (path.read_text() for path in member.directory.glob("overlays/**/private/dnsmasq.pid"))
        seconds = {}
        for pid in map(int, pids):
            with suppress(OSError):
                seconds[pid] = cpu_seconds(pid)
        return seconds

    def _window(self, request: Callable[[int], object], numbers: list[int]) -> tuple[float, float]:
        """Send a request for each instance, and return the CPU seconds and the length of the period."""
        before = self._cpu()
        started = time.monotonic()
        for position, number in enumerate(numbers, 1):
            request(number)
            time.sleep(max(0, started + position * _PACE - time.monotonic()))
        time.sleep(_WINDOW - _REQUESTS * _PACE)
        return sum(seconds - before.get(pid, 0) for pid, seconds in self._cpu().items()), time.monotonic() - started

    def _idle_share(self) -> float:
        seconds, length = self._window(print, [])
        return seconds / length

    def measure(self, kind: str, rounds: int) -> dict[str, float]:
        """Return the milliseconds of CPU time for each kind of request on the network of a type."""
        self.connect(kind)
        requests: dict[str, Callable[[int], None]] = {
            "create": self._create,
            "change": partial(self._change, kind),
            "delete": self._delete,
        }
        within(_TIMEOUT, "the members are idle", lambda: self._idle_share() < 0.2)
        # Each member builds its indexes at its first request.
        for request, number in itertools.product(requests.values(), itertools.islice(self._numbers, _REQUESTS)):
            request(number)
        shares = []
        windows: dict[str, list[tuple[float, float]]] = {name: [] for name in requests}
        for _ in range(rounds):
            numbers = list(itertools.islice(self._numbers, _REQUESTS))
            for name, request in requests.items():
                windows[name].append(self._window(request, numbers))
            shares.append(self._idle_share())
        idle = min(shares)
        costs = {
            name: [round((seconds - idle * length) * 1e3 / _REQUESTS, 1) for seconds, length in measured]
            for name, measured in windows.items()
        }
        log(f"{self._instances} instances, {kind}, idle {idle:.1%}: {costs}")
        return {f"{name}_{kind}_ms": min(values) for name, values in costs.items()}


def main() -> int:
    """Return 0 if no request costs more than `TARGET` times as much in the large cluster as in the small one."""
    parser = argparse.ArgumentParser(prog="scripts/bench changes", description=__doc__)
    parser.add_argument("--instances", type=int, nargs=2, default=[100, 10_000], help="(default: 100 10000)")
    parser.add_argument("--rounds", type=int, default=4, help="(default: 4)")
    parser.add_argument("--out", type=Path, help="directory for changes.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    points = []
    with tempfile.TemporaryDirectory(prefix="lxdn-bench-", dir="/tmp") as name:
        directory = Path(name)
        directory.chmod(0o711)
        cluster = Cluster(directory, 3, f"lc{os.getpid():x}", "10.93.0")
        try:
            site = _Site(cluster.start().form(storage_pools=[POOL]), directory / "vault")
            for count in options.instances:
                site.fill(count)
                points.append(site.measure("bridge", options.rounds) | site.measure("overlay", options.rounds))
        finally:
            cluster.stop()
        results.values |= {"instances": options.instances, "points": points}
        if options.out:
            options.out.mkdir(parents=True, exist_ok=True)
            results.save(options.out / "changes.json", directory)
    small, large = points
    for row in small:
        print(f"{row}: {small[row]} and {large[row]}, ratio {large[row] / small[row]:.2f}")
    return 0 if all(large[row] <= TARGET * small[row] for row in small) else 1


if __name__ == "__main__":
    raise SystemExit(main())
