"""Measure what protection costs a database and many idle containers, also after reboots, failures and a full pool."""

import argparse
import itertools
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Set
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import psutil

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results
from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.debian import debian
from tests.harness.servers import BRIDGE, host_of
from tests.harness.workloads import service
from tests.harness.workloads.pgbench import PgbenchDatabase

_DATABASE = "db"
_POSTGRES = ("runuser", "-u", "postgres", "--")
_THRESHOLD = 15
_SETTLE = 22.0
"""Seconds for two rounds of replication, which send what the containers wrote while they booted."""
_REBOOT = 20.0
"""Seconds for which a host that reboots is away."""


class Row(NamedTuple):
    """A measurement.

    Attributes:
        is_met: None for a measurement without a target.
        saved: For a published measurement, its name in the result file and its figure.
    """

    name: str
    value: str
    target: str = ""
    is_met: bool | None = None
    saved: tuple[str, float] | None = None


def _pgbench(cluster: Cluster, options: argparse.Namespace) -> Iterator[Row]:
    api = cluster[3]
    api.lxc("image", "import", str(debian()), "--alias", "debian", timeout=300)
    api.lxc("init", "debian", _DATABASE, "--target=m1", "--config=cluster.failover.standby=m2", timeout=300)
    if options.volume:
        api.lxc("storage", "volume", "create", "default", "data", "--target=m1")
        api.lxc("storage", "volume", "attach", "default", "data", _DATABASE, "/data")
    guest = PgbenchDatabase(api, _DATABASE)
    guest.boot()
    guest.run(*_POSTGRES, "createdb", "bank")
    guest.run(*_POSTGRES, "pgbench", "--quiet", "--initialize", f"--scale={options.scale}", "bank")
    ages = list[float]()

    def throughput(*, is_protected: bool) -> float:
        api.lxc("config", "set", _DATABASE, f"cluster.failover={str(is_protected).lower()}")
        if is_protected:
            failover.wait_protected(api, _DATABASE, 300)
        guest.run(*_POSTGRES, "psql", "--command=checkpoint")
        _wait_for_cleanup(cluster)
        if is_protected:  # The first, complete replica is as old as its transfer was long.
            api.post(f"/1.0/instances/{_DATABASE}/replica", None)
        command = ("exec", "-T", _DATABASE, "--", *_POSTGRES, "pgbench", "--client=4", f"--time={options.seconds}")
        with ThreadPoolExecutor() as threads:
            run = threads.submit(api.lxc, *command, "bank", timeout=options.seconds + 120)
            while not wait([run], timeout=0.25).done:
                entries = api.get("/1.0/cluster/failover")  # Also without protection, so that both pay for it.
                ages.extend(
                    time.time() - datetime.fromisoformat(one["replica_taken_at"]).timestamp() for one in entries
                )
        return float(re.findall(r"tps = ([\d.]+)", run.result().stdout.decode())[0])

    rates: dict[bool, list[float]] = {False: [], True: []}
    for number in range(options.rounds):
        for is_protected in (True, False) if number % 2 else (False, True):  # The tables bloat from run to run.
            rates[is_protected].append(throughput(is_protected=is_protected))
    api.lxc("delete", "--force", _DATABASE)
    ratio = statistics.mean(rates[True]) / statistics.mean(rates[False])
    yield Row("transactions per second, unprotected", ", ".join(f"{rate:.0f}" for rate in rates[False]))
    yield Row("transactions per second, protected", ", ".join(f"{rate:.0f}" for rate in rates[True]))
    yield Row("ratio of the means", f"{ratio:.2f}", "at least 0.85", ratio >= 0.85)
    yield Row("greatest age of the replica", f"{max(ages):.1f} s", "at most 15 s", max(ages) <= 15)


def _wait_for_cleanup(cluster: Cluster) -> None:
    """Wait until the kernel has freed the deleted replica of the previous run."""
    for member in cluster.members:
        pool = member.mounted / "storage-pools/default"
        subprocess.run(["btrfs", "filesystem", "sync", pool], check=True)
        subprocess.run(["btrfs", "subvolume", "sync", "-s", "1", pool], check=True, stdout=subprocess.DEVNULL)


def _idle(cluster: Cluster, options: argparse.Namespace) -> Iterator[Row]:
    api = cluster[3]
    names = [f"idle{number}" for number in range(options.containers)]
    api.lxc("profile", "create", "idle")
    for name in names:
        spec = {"name": name, "source": {"type": "image", "alias": "bb"}, "profiles": ["default", "idle"]}
        api.post("/1.0/instances?target=m1", spec)
        api.put(f"/1.0/instances/{name}/state", {"action": "start"})
    within(120, "the containers answer", lambda: _answering(cluster[1]) == set(names))
    before = _cpu_shares(cluster, options.seconds)
    api.lxc("profile", "set", "idle", "cluster.failover=true")
    for name in names:
        failover.wait_protected(api, name, 300)
    time.sleep(_SETTLE)
    index = api.get("/internal/cluster/status")["store"]["applied"]
    after = _cpu_shares(cluster, options.seconds)
    entries = api.get("/internal/cluster/status")["store"]["applied"] - index
    for member, old, new in zip(cluster.members, before, after, strict=True):
        value = f"{new - old:.1%} ({old:.1%} to {new:.1%})"
        yield Row(f"share of a core that protection adds on {member.name}", value, "at most 2%", new - old <= 0.02)
    yield Row("log entries meanwhile", str(entries))
    age = max(entry["replica_age"] for entry in api.get("/1.0/cluster/failover"))
    yield Row("greatest age of the replicas", f"{age} s", "at most 15 s", age <= 15)
    seconds = _time_until_all_answer(cluster, names) - _THRESHOLD
    yield Row("from the threshold until all answer", f"{seconds:.1f} s", "at most 30 s", seconds <= 30)


def _cpu_shares(cluster: Cluster, seconds: float) -> list[float]:
    """Return the share of a core that each member uses during the next seconds."""
    before = list(map(_cpu_seconds, cluster.members))
    time.sleep(seconds)
    return [(_cpu_seconds(member) - used) / seconds for member, used in zip(cluster.members, before, strict=True)]


def _cpu_seconds(member: Daemon) -> float:
    """Return the CPU time of a daemon, its fence and their descendants, including those that have exited."""
    assert member.process is not None
    roots = [psutil.Process(pid) for pid in (member.process.pid, *failover.fence_processes(member))]
    processes = {process for root in roots for process in (root, *root.children(recursive=True))}
    return sum(sum(process.cpu_times()[:4]) for process in processes)


def _time_until_all_answer(cluster: Cluster, names: list[str]) -> float:
    """Kill m1's host, and return the seconds until each container has answered on another member."""
    answered = set[str]()
    started = time.monotonic()
    failover.power_off(cluster[1])
    while len(answered) < len(names):
        assert time.monotonic() - started < 300, f"{set(names) - answered} do not answer"
        time.sleep(0.5)
        for member in cluster.members[1:]:
            answered |= _answering(member, answered)
    return time.monotonic() - started


def _answering(member: Daemon, skipped: Set[str] = frozenset()) -> set[str]:
    """Return the names of the containers that answer a ping at the address that a member has leased to them."""
    lines = (member.directory / f"networks/{BRIDGE['name']}/dnsmasq.leases").read_text().splitlines()
    leases = [fields[2:4] for fields in map(str.split, lines) if len(fields) > 3 and "." in fields[2]]
    ping = (*host_of(member).enter, "busybox", "ping", "-c1", "-W1")
    return {
        name
        for address, name in leases
        if name not in skipped and subprocess.run([*ping, address], capture_output=True).returncode == 0
    }


def _reboots(cluster: Cluster, options: argparse.Namespace) -> Iterator[Row]:
    size = options.data << 20
    ledger = service.Service(cluster)
    fill = f"head -c {size} /dev/urandom > /data/archive && sync"
    cluster[1].lxc("exec", service.NAME, "--", "sh", "-c", fill, timeout=1800)
    cluster[1].call("POST", f"/1.0/instances/{service.NAME}/replica", None, timeout=1800)
    yield Row("data in the volume", f"{options.data} MiB", saved=("volume_MiB", options.data))
    with ledger:
        for member, api in zip(cluster.members, [cluster[2], cluster[3], cluster[1]], strict=True):
            ledger.wait_for_rows()
            current = failover.wait_protected(api, service.NAME, 600)
            role = {current["location"]: "the database", current["standby"]: "its replica"}.get(member.name, "neither")
            before = failover.received_bytes(cluster)
            member.command("shutdown")
            ledger.wait_for_rows()
            time.sleep(_REBOOT)
            returned = time.monotonic()
            member.start().wait_ready()
            failover.wait_protected(api, service.NAME, 600)
            seconds = time.monotonic() - returned
            share = (failover.received_bytes(cluster) - before) / size
            yield Row(
                f"data sent for the reboot of {member.name}, with {role}",
                f"{share:.2%}",
                "at most 5%",
                share <= 0.05,
                ("sent_percent", share * 100),
            )
            yield Row(
                f"from the start of {member.name} until protection",
                f"{seconds:.1f} s",
                "at most 30 s",
                seconds <= 30,
                ("protected_again_s", seconds),
            )
            failover.wait_for_voters(cluster)
        lost = len(ledger.lost_rows(ledger.wait_for_rows()))
        yield Row("rows lost in the reboots", str(lost), "0", not lost, ("lost_rows", lost))


def _full_standby(cluster: Cluster, _options: argparse.Namespace) -> Iterator[Row]:
    with service.Service(cluster) as ledger:
        full = failover.status(cluster[1], service.NAME)["standby"]
        api = next(member for member in cluster.members if member.name == full)
        api.lxc("storage", "volume", "create", "default", "filler", f"--target={full}")
        _fill(api.mounted / "storage-pools/default/custom/default_filler")
        filled = time.monotonic()
        within(300, "another standby", lambda: failover.wait_protected(api, service.NAME, 300)["standby"] != full)
        yield Row("from a full standby until protection on another", f"{time.monotonic() - filled:.1f} s")
        time.sleep(_SETTLE)
        ledger.wait_for_rows()
        cluster.switch.cut(1)
        killed = time.monotonic()
        failover.power_off(cluster[1])
        failover.wait_running(api, service.NAME, not_on=cluster[1])
        lost = ledger.lost_rows(ledger.wait_for_rows())
        seconds = killed - min((ledger.acknowledged[id] for id in lost), default=killed)
        yield Row(
            "writes lost when its host then dies", f"{seconds:.1f} s, {len(lost)} rows", "at most 15 s", seconds <= 15
        )


def _fill(directory: Path) -> None:
    """Allocate all free space of a btrfs pool. Nothing is written, so its loop file stays small."""
    for size in (1 << 30, 32 << 20, 1 << 20):
        with (directory / str(size)).open("wb") as file, suppress(OSError):
            for offset in itertools.count(0, size):
                os.posix_fallocate(file.fileno(), offset, size)


_SUITES = {"pgbench": _pgbench, "idle": _idle, "reboots": _reboots, "full-standby": _full_standby}


def main() -> None:
    """Run the benchmark and print a Markdown table. The exit status is 1 if a target is missed."""
    parser = argparse.ArgumentParser(prog="scripts/bench replication", description=__doc__)
    parser.add_argument("--suites", nargs="+", choices=list(_SUITES), default=list(_SUITES))
    parser.add_argument("--seconds", type=int, default=60, help="of each run of pgbench and each reading of CPU time")
    parser.add_argument("--rounds", type=int, default=4, help="runs of pgbench with protection, and without")
    parser.add_argument("--scale", type=int, default=10, help="of pgbench's database")
    parser.add_argument("--volume", action="store_true", help="attach a volume, so that each capture freezes the guest")
    parser.add_argument("--containers", type=int, default=50)
    parser.add_argument("--data", type=int, default=5 << 10, help="MiB in the volume of the database that is rebooted")
    parser.add_argument("--out", type=Path, help="directory for replication-reboots.json")
    options = parser.parse_args()
    is_missed = False
    print("| Measurement | Result | Target |\n|---|---|---|")
    for row in itertools.chain.from_iterable(_run(name, options) for name in options.suites):
        is_missed |= row.is_met is False
        print(f"| {row.name} | {row.value} | {row.target}{' (missed)' * (row.is_met is False)} |", flush=True)
    sys.exit(is_missed)


def _run(suite: str, options: argparse.Namespace) -> Iterator[Row]:
    """Run a suite on a cluster of its own, because some suites kill a host."""
    directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
    directory.chmod(0o711)
    cluster = Cluster(directory, 3, f"lb{os.getpid():x}")
    results = Results(lambda: 0.0)
    try:
        with failover.failover_cluster(cluster, unified(assemble(find_busybox())), _THRESHOLD):
            for row in _SUITES[suite](cluster, options):
                if row.saved:
                    name, figure = row.saved
                    results.values.setdefault(name, []).append(round(figure, 2))
                yield row
        if options.out and results.values:
            options.out.mkdir(parents=True, exist_ok=True)
            results.save(options.out / f"replication-{suite}.json", directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
