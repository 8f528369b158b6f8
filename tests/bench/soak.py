"""`scripts/bench soak`: check that a cluster in steady use leaks no memory, descriptors, threads, mounts or cgroups.

Each cycle takes one container through its whole life on one member, with the requests sent to another member. Each
member also has a container that runs throughout, because a leak per command or snapshot may end with its container.
"""

import argparse
import contextlib
import itertools
import json
import secrets
import statistics
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lxdnode.drivers.linux.cgroup import detect
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results, log
from tests.bench.api.server import ROOT_DISK, image_fingerprint
from tests.harness.daemons import ApiError, Cluster, Daemon, processes_of

Sample = dict[str, float]
"""Resource use of all members together, and the `minute` at which it was measured."""

TOLERANCE = {"memory_MiB": 6.0, "descriptors": 0, "threads": 0, "processes": 0, "mounts": 0, "cgroups": 0}
"""Growth that is not reported as a leak. Memory follows the Raft log, which is compacted every few MiB."""
WARM_UP = 0.25
"""Fraction of the run that is ignored."""
_CACHED_OPERATIONS = 3_500  # More than a member keeps the results of.
_PRESEED = {
    "storage_pools": [{"name": "default", "driver": "dir"}],
    "networks": [{"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/24", "ipv6.address": "none"}}],
    "profiles": [
        {
            "name": "default",
            "config": {"limits.memory": "64MiB"},
            "devices": {"root": ROOT_DISK, "eth0": {"type": "nic", "network": "lxdbr0", "name": "eth0"}},
        }
    ],
}
_PREFIX = f"soak{secrets.token_hex(2)}"  # Tells this run's cgroups from those of others.
_PROXY = {"type": "proxy", "listen": "tcp:127.0.0.1:7000", "connect": "tcp:127.0.0.1:80"}


def growth(samples: Sequence[Sample]) -> dict[str, float]:
    """Return by how much each resource grew between the first and the last third of the samples after warm-up.

    Memory is compared by its median. Counts are compared by their minimum, because idle threads and connections linger
    for some seconds, whereas a leak raises the floor.
    """
    steady = samples[int(len(samples) * WARM_UP) :]
    third = max(1, len(steady) // 3)

    def level(resource: str, part: Sequence[Sample]) -> float:
        values = [sample[resource] for sample in part]
        return statistics.median(values) if resource == "memory_MiB" else min(values)

    return {name: round(level(name, steady[-third:]) - level(name, steady[:third]), 1) for name in TOLERANCE}


def _sample(cluster: Cluster) -> Sample:
    """Measure the daemons and their helper processes."""
    sample: Sample = dict.fromkeys(TOLERANCE, 0)
    for member in cluster.members:
        assert member.process
        sample["mounts"] += Path(f"/proc/{member.process.pid}/mountinfo").read_text().count("\n")
        for process in (Path(f"/proc/{pid}") for pid in processes_of(member.directory)):
            with contextlib.suppress(OSError, IndexError):  # The process has exited.
                # The share of mapped files would change with unrelated processes that use the same libraries.
                anonymous = (process / "smaps_rollup").read_text().split("Pss_Anon:")[1].split()[0]
                sample["memory_MiB"] += int(anonymous) / 1024
                sample["descriptors"] += len(list((process / "fd").iterdir()))
                sample["threads"] += len(list((process / "task").iterdir()))
                sample["processes"] += 1
    sample["memory_MiB"] = round(sample["memory_MiB"], 1)
    sample["cgroups"] = sum(1 for mount in detect().mounts() for _ in mount.glob(f"lxd-node.*.{_PREFIX}-*"))
    return sample


def _launch(via: Daemon, target: Daemon, name: str, fingerprint: str, **fields: object) -> None:
    source = {"type": "image", "fingerprint": fingerprint}
    via.post(f"/1.0/instances?target={target.name}", {"name": name, "source": source, **fields})
    via.put(f"/1.0/instances/{name}/state", {"action": "start"})


def _use(via: Daemon, name: str) -> None:
    """Run a command in a container, write a file, and create and delete a snapshot."""
    url = f"/1.0/instances/{name}"
    assert via.lxc("exec", name, "--", "cat", stdin=b"soak").stdout == b"soak"
    via.call("POST", f"{url}/files?path=/root/soak", b"soak", {"X-LXD-type": "file"})
    via.post(f"{url}/snapshots", {"name": "s0"})
    via.delete(f"{url}/snapshots/s0")


def _cycle(cluster: Cluster, number: int, fingerprint: str) -> None:
    target, via = (cluster.members[(number + offset) % len(cluster.members)] for offset in (0, 1))
    name = f"{_PREFIX}-{number}"
    _launch(via, target, name, fingerprint, devices={"web": _PROXY})
    try:
        _use(via, name)
        _use(via, f"{_PREFIX}-{target.name}")
        via.get("/1.0/instances?recursion=2")
        assert target.request("GET", "/1.0/metrics")[0] == 200
    finally:
        via.put(f"/1.0/instances/{name}/state", {"action": "stop", "force": True})
        via.delete(f"/1.0/instances/{name}")


def _fill_caches(member: Daemon) -> None:
    """Fill the bounded cache of operation results and the Raft log in memory, which the cycles would take hours to."""
    name = f"warm-up-{member.name}"
    member.post(f"/1.0/instances?target={member.name}", {"name": name, "source": {"type": "none"}})
    instance = member.get(f"/1.0/instances/{name}")
    for number in range(_CACHED_OPERATIONS):
        member.put(f"/1.0/instances/{name}", instance | {"description": str(number)})
    member.delete(f"/1.0/instances/{name}")


def _soak(cluster: Cluster, minutes: int, interval: float, results: Results) -> bool:
    """Run the cycles, record the results, and return whether there was neither a leak nor an error."""
    image = unified(assemble(find_busybox()))
    fingerprint = image_fingerprint(image)
    cluster[1].call("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})
    for member in cluster.members:
        _launch(member, member, f"{_PREFIX}-{member.name}", fingerprint)
    with ThreadPoolExecutor() as pool:
        list(pool.map(_fill_caches, cluster.members))

    samples: list[Sample] = []
    errors: list[str] = []
    started = time.monotonic()
    for number in itertools.count():
        due = time.monotonic() + interval
        try:
            _cycle(cluster, number, fingerprint)
        except (ApiError, AssertionError, OSError) as error:
            errors.append(f"cycle {number}: {error!r}")
            log(errors[-1])
        time.sleep(max(0.5, due - time.monotonic()))
        if (minute := (time.monotonic() - started) / 60) >= len(samples):
            samples.append({"minute": round(minute, 1), **_sample(cluster)})
            log(json.dumps(samples[-1]))
        if minute >= minutes:
            break
    results.values["samples"] = samples
    results.add("cycles", number + 1)
    results.add("errors", errors)
    results.add("growth", grown := growth(samples))
    return not errors and all(grown[name] <= tolerance for name, tolerance in TOLERANCE.items())


def main() -> int:
    """Return 0 if no request failed and nothing grew after the warm-up."""
    parser = argparse.ArgumentParser(prog="scripts/bench soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=120, help="duration (default: 120)")
    parser.add_argument("--interval", type=float, default=6.0, help="seconds per cycle (default: 6)")
    parser.add_argument("--out", type=Path, help="directory for soak.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    with tempfile.TemporaryDirectory(prefix="lxdn-soak-", dir="/tmp") as name:
        directory = Path(name)
        directory.chmod(0o711)
        cluster = Cluster(directory, 3, f"ls{directory.name[-4:]}", "10.92.0")
        try:
            passed = _soak(cluster.start().form(**_PRESEED), options.minutes, options.interval, results)
        finally:
            cluster.stop()
        if options.out:
            options.out.mkdir(parents=True, exist_ok=True)
            results.save(options.out / "soak.json", directory)
    return 0 if passed else 1


if __name__ == "__main__":
    raise SystemExit(main())
