"""`scripts/bench soak`: check that a cluster in steady use leaks nothing, even if its daemons are killed.

Each cycle takes one container through its whole life, with a move and sometimes a backup. Each member also has a
container that runs throughout, because a leak per command or snapshot may end with its container. For the same reason,
the first member is never killed. Its bounded buffers are made smaller and its garbage is collected at once, because
both would look like a leak for hours. Its periodic tasks run more often.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import secrets
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from http.client import HTTPException
from pathlib import Path

from lxdnode.drivers.linux.cgroup import detect
from lxdnode.node.operations import event_forwarding
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results, log
from tests.bench.api.server import ROOT_DISK, image_fingerprint
from tests.harness.daemons import ApiError, Cluster, Daemon, processes_of, within
from tests.harness.offsite import BACKUPS, add_target, backup, backups_of, read_file
from tests.harness.programs import patched_daemon
from tests.harness.programs.small_buffers import keep_few_results, shrink_buffers

Sample = dict[str, float]
"""Resource use between two cycles, and the `minute` at which it was measured.

Memory, descriptors and threads are those of the member that is never killed. The rest is the sum of all members.
"""

TOLERANCE = {
    "memory_MiB": 3.0,
    "descriptors": 0,
    "threads": 0,
    "processes": 0,
    "mounts": 0,
    "cgroups": 0,
    "links": 0,
    "files": 0,
    "disk_MiB": 0.5,
}
"""Growth that is not reported as a leak."""
WARM_UP = 0.25
"""Fraction of the run in which memory may grow."""
_HISTORY = ("raft/*", "backup-cache/*", "health*", "logs/*", "operations.jsonl", "usage*")
"""Patterns of the files that record the past, up to an age or a size. They are reported as `history_MiB`."""
# These have no common divisor with each other or with the number of members, so that all combinations occur.
_CYCLES_PER_BACKUP = 2
_CYCLES_PER_KILL = 5
_REST = event_forwarding.LINGER + 15
"""Seconds without a request after which the members have closed their event feeds, and idle threads have exited."""
_FAILURES = (ApiError, AssertionError, OSError, HTTPException)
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
    """Return by how much each resource grew between the first and the last sample, which are of a cluster at rest.

    Memory is instead compared by its medians in the first quarter after the warm-up and in the last quarter.
    """
    quarter = max(1, len(samples) // 4)
    memory = [sample["memory_MiB"] for sample in samples[int(len(samples) * WARM_UP) :]]
    changes = {name: samples[-1][name] - samples[0][name] for name in TOLERANCE}
    changes["memory_MiB"] = statistics.median(memory[-quarter:]) - statistics.median(memory[:quarter])
    return {name: round(change, 1) for name, change in changes.items()}


def _files(cluster: Cluster) -> tuple[dict[Path, float], float]:
    """Return the MiB that each entry of the state directories occupies, and apart from those the MiB of `_HISTORY`."""
    sizes = {}
    history = 0.0
    for member in cluster.members:
        for parent, directories, files in os.walk(member.directory):
            for path in (Path(parent, name) for name in directories + files):
                with contextlib.suppress(FileNotFoundError):
                    size = path.lstat().st_blocks / 2048
                    if any(fnmatch(str(path), f"{member.directory}/{pattern}") for pattern in _HISTORY):
                        history += size
                    else:
                        sizes[path] = size
    return sizes, history


def _is_idle_worker(thread: Path) -> bool:
    """Return whether a thread waits in trio's pool. Their number depends on which periodic tasks have coincided."""
    return (thread / "comm").read_text().startswith("Trio thread")  # A worker has the name of its job while it is busy.


def _descriptors(member: Daemon) -> set[str]:
    """Return what a member's daemon has open, for the log."""
    assert member.process
    return {str(link.resolve()) for link in Path(f"/proc/{member.process.pid}/fd").iterdir()}


def _sample(cluster: Cluster) -> Sample:
    """Measure the daemons, their helper processes and their hosts."""
    sample: Sample = dict.fromkeys(TOLERANCE, 0)
    for member in cluster.members:
        assert member.process
        mounts = Path(f"/proc/{member.process.pid}/mountinfo").read_text()
        sample["mounts"] += mounts.count("\n") - mounts.count(" /run/netns/")  # Those belong to the test hosts.
        sample["links"] += Path(f"/proc/{member.process.pid}/net/dev").read_text().count(":")
        sample["processes"] += len(processes_of(member.directory))
    for process in (Path(f"/proc/{pid}") for pid in processes_of(cluster[1].directory)):
        with contextlib.suppress(OSError, IndexError):  # The process has exited.
            # The share of mapped files would change with unrelated processes that use the same libraries.
            anonymous = (process / "smaps_rollup").read_text().split("Pss_Anon:")[1].split()[0]
            sample["memory_MiB"] += int(anonymous) / 1024
            sample["descriptors"] += len(list((process / "fd").iterdir()))
            sample["threads"] += sum(not _is_idle_worker(thread) for thread in (process / "task").iterdir())
    sample["cgroups"] = sum(1 for mount in detect().mounts() for _ in mount.glob(f"lxd-node.*.{_PREFIX}-*"))
    sizes, history = _files(cluster)
    sample |= {"files": len(sizes), "disk_MiB": sum(sizes.values()), "history_MiB": history}
    return {name: round(value, 1) for name, value in sample.items()}


def _sample_at_rest(cluster: Cluster) -> Sample:
    """Wait for the cluster to rest, and return the lowest of several samples, because periodic tasks go on."""
    time.sleep(_REST)
    samples = []
    for _ in range(15):
        samples.append(_sample(cluster))
        time.sleep(1)
    return {name: min(sample[name] for sample in samples) for name in samples[0]}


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


def _work(cluster: Cluster, number: int, fingerprint: str) -> None:
    """Launch a container, use it, move it, and delete it. Some are also restored from a backup."""
    source, via, target = (cluster.members[(number + offset) % 3] for offset in range(3))
    name = f"{_PREFIX}-{number}"
    _launch(via, source, name, fingerprint, devices={"web": _PROXY})
    _use(via, name)
    _use(via, f"{_PREFIX}-{source.name}")
    via.get("/1.0/instances?recursion=2")
    assert source.request("GET", "/1.0/metrics")[0] == 200
    via.lxc("move", name, "--target", target.name)
    assert via.lxc("exec", name, "--", "cat", "/root/soak").stdout == b"soak"
    if number % _CYCLES_PER_BACKUP == 0:
        via.post(BACKUPS, {"name": name})
        via.lxc("delete", "--force", name)
        backup(via, "restore", name)
        assert read_file(via, f"{name}/root/soak") == b"soak"
    via.lxc("delete", "--force", name)


def _remove_remains(member: Daemon, number: int) -> bool:
    """Delete what the API shows of a cycle, as its user would. Return whether there was nothing to delete or await."""
    name = f"{_PREFIX}-{number}"
    if member.get("/1.0/operations").get("running"):
        return False
    remains = [f"{BACKUPS}/{one['id']}" for one in backups_of(member, name)]
    for url in member.get("/1.0/instances"):
        if url.endswith(name):
            member.lxc("delete", "--force", name)
            return False
        remains += member.get(f"{url}/snapshots")
    for url in remains:
        member.delete(url)
    return not remains


def _kill_during(work: Callable[[], None], cluster: Cluster, delay: float) -> None:
    """Kill and restart a daemon `delay` seconds into some work, which may fail because of that."""
    victim = random.choice(cluster.members[1:])
    with ThreadPoolExecutor() as pool:
        outcome = pool.submit(work)
        time.sleep(delay)
        victim.kill()
        victim.start().wait_ready()
    log(f"Killed {victim.name} after {delay:.1f} s: {outcome.exception()!r}")
    with contextlib.suppress(*_FAILURES):
        outcome.result()
    for via, host in itertools.product(cluster.members, repeat=2):
        within(30, "the members reach each other", partial(via.lxc, "exec", f"{_PREFIX}-{host.name}", "true"))


def _prepare(cluster: Cluster) -> str:
    """Use every feature once on every member, which sets the starting levels. Return the image's fingerprint."""
    image = unified(assemble(find_busybox()))
    fingerprint = image_fingerprint(image)
    cluster[1].call("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})
    add_target(cluster[1], "vault", cluster[1].directory.with_name("vault"))
    for member in cluster.members:
        _launch(member, member, f"{_PREFIX}-{member.name}", fingerprint)
    for number in range(len(cluster.members) * _CYCLES_PER_BACKUP):
        _work(cluster, number, fingerprint)
        within(60, "the cycle has left nothing", partial(_remove_remains, cluster[1], number))
    return fingerprint


def _soak(cluster: Cluster, minutes: int, interval: float, results: Results) -> bool:
    """Run the cycles, record the results, and return whether there was neither a leak nor an error."""
    fingerprint = _prepare(cluster)
    samples = [{"minute": 0.0, **_sample_at_rest(cluster)}]
    files, _ = _files(cluster)
    descriptors = _descriptors(cluster[1])
    errors: list[str] = []
    durations: dict[int, float] = {}
    started = time.monotonic()
    for number in itertools.count(1):
        began = time.monotonic()
        work = partial(_work, cluster, number, fingerprint)
        kind = number % _CYCLES_PER_BACKUP
        try:
            if number % _CYCLES_PER_KILL:
                work()
                durations[kind] = time.monotonic() - began
            else:
                _kill_during(work, cluster, random.uniform(0, durations.get(kind, 1)))
        except _FAILURES as error:
            errors.append(f"cycle {number}: {error!r}")
            log(errors[-1])
        within(120, "the cycle has left nothing", partial(_remove_remains, cluster[1], number))
        time.sleep(max(1, began + interval - time.monotonic()))
        if (minute := (time.monotonic() - started) / 60) >= minutes:
            break
        if minute >= len(samples):
            samples.append({"minute": round(minute, 1), **_sample(cluster)})
            log(json.dumps(samples[-1]))
    samples.append({"minute": round(minute, 1), **_sample_at_rest(cluster)})
    for path in sorted(_files(cluster)[0].keys() - files)[:100]:
        log(f"New since the start: {path}")
    log("Opened since the start:", *sorted(_descriptors(cluster[1]) - descriptors))
    log("Closed since the start:", *sorted(descriptors - _descriptors(cluster[1])))
    results.values["samples"] = samples
    results.add("cycles", number)
    results.add("kills", number // _CYCLES_PER_KILL)
    results.add("errors", errors)
    results.add("growth", grown := growth(samples))
    return not errors and all(grown[name] <= tolerance for name, tolerance in TOLERANCE.items())


def main() -> int:
    """Return 0 if nothing grew, and requests failed only in the cycles with a kill."""
    parser = argparse.ArgumentParser(prog="scripts/bench soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=60, help="duration (default: 60)")
    parser.add_argument("--interval", type=float, default=4.0, help="least seconds per cycle (default: 4)")
    parser.add_argument("--out", type=Path, help="directory for soak.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    with tempfile.TemporaryDirectory(prefix="lxdn-soak-", dir="/tmp") as name:
        directory = Path(name)
        directory.chmod(0o711)
        cluster = Cluster(directory, 3, f"ls{directory.name[-4:]}", "10.92.0")
        for member in cluster.members:
            member.program = patched_daemon(shrink_buffers if member is cluster[1] else keep_few_results)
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
