"""Measure how latency and idle cost grow with the number of members and of stopped containers.

One cluster stays empty while it grows. A second one is filled at the smallest size and then grows, and its leader is
finally put under load that must cause no election.
"""

import argparse
import itertools
import os
import shutil
import statistics
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from tests.bench.api.measure import Results, log
from tests.bench.footprint import Footprint, cpu_seconds
from tests.harness.daemons import Cluster, Daemon, UnixConnection, within
from tests.harness.membership import voters
from tests.harness.servers import POOL, PROFILE

Row = dict[str, Any]

_BRIDGE = {"name": "lxdbr0", "config": {"ipv4.address": "10.95.0.1/16", "ipv6.address": "none"}}
_MIB = 2**20
_TIMEOUT = 600
_CLIENTS = 8
"""Number of clients that list at once."""
_FILL_CLIENTS = 48
_HANDOVER_CLIENTS = 4
_NEWCOMER_SHARE = 10
"""Containers that each joining member takes over. An equal share would take longer than the rest of the benchmark."""
_QUIET = 0.1
"""Share of a core below which a member has finished its background work."""


def _milliseconds(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return (time.perf_counter() - started) * 1e3


def _median_ms(steps: Iterable[Callable[[], object]]) -> float:
    return round(statistics.median(map(_milliseconds, steps)), 2)


def _in_parallel(steps: Iterable[Callable[[], object]], clients: int) -> None:
    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(lambda step: step(), steps))


def _pid(member: Daemon) -> int:
    assert member.process is not None
    return member.process.pid


def _traffic_bytes(member: Daemon) -> int:
    """Return the bytes that a member has sent and received, with the headers of all layers."""
    fields = Path(f"/proc/{_pid(member)}/net/dev").read_text().partition("eth0:")[2].split()
    return int(fields[0]) + int(fields[8])


def _status(member: Daemon) -> Any:
    return member.call("GET", "/internal/cluster/status", timeout=_TIMEOUT)


def _download(member: Daemon, path: str) -> None:
    with closing(UnixConnection(str(member.socket), _TIMEOUT)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        while response.read(_MIB):
            pass


def _content(mebibytes: int) -> Iterator[bytes]:
    return itertools.repeat(os.urandom(_MIB), mebibytes)


def _image(mebibytes: int) -> Iterator[bytes]:
    """Yield an uncompressed unified image with one large file."""
    metadata = f"architecture: {os.uname().machine}\ncreation_date: 1".encode().ljust(tarfile.BLOCKSIZE)
    for name, size, chunks in (
        ("metadata.yaml", len(metadata), iter([metadata])),
        ("rootfs/large", mebibytes * _MIB, _content(mebibytes)),
    ):
        header = tarfile.TarInfo(name)
        header.size = size
        yield header.tobuf()
        yield from chunks
    yield bytes(2 * tarfile.BLOCKSIZE)


class _GrowingCluster:
    """A cluster that gains members and containers between measurements."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._names = (f"c{number}" for number in itertools.count())
        self._containers: list[str] = []
        self._join_ms = 0.0
        self.members = [cluster[1]]
        cluster[1].start().wait_ready().bootstrap(storage_pools=[POOL], networks=[_BRIDGE], profiles=[PROFILE])
        cluster[1].post("/1.0/profiles", {"name": "unused"})
        self._term = _status(cluster[1])["store"]["term"]

    def add_members(self, count: int) -> None:
        """Join members one at a time until there are `count`, and give each a few of the containers."""
        new = self._cluster.members[len(self.members) : count]
        _in_parallel((partial(lambda member: member.start().wait_ready(60), member) for member in new), 2)
        self._join_ms = _median_ms(partial(self._join, member) for member in new)
        within(60, "the voters are chosen", lambda: len(voters(self.members[0])) >= 3)
        total = len(self._containers)
        shares = min(_NEWCOMER_SHARE * len(new), total // 2)
        # A burst would starve the many daemons that share this machine's cores.
        _in_parallel([partial(self._delete, self._containers.pop(0)) for _ in range(shares)], _HANDOVER_CLIENTS)
        self.add_containers(total, new, _HANDOVER_CLIENTS)

    def _join(self, member: Daemon) -> None:
        member.call("PUT", "/1.0/cluster", self._cluster.join_request(member), timeout=_TIMEOUT)
        self.members.append(member)

    def add_containers(self, count: int, members: list[Daemon], clients: int) -> None:
        """Create containers on `members` in turn until the cluster has `count`."""
        new = list(itertools.islice(self._names, count - len(self._containers)))
        pairs = zip(itertools.cycle(members), new)
        _in_parallel((partial(_create, member, name, member.name) for member, name in pairs), clients)
        self._containers += new

    def _delete(self, name: str) -> None:
        self.members[0].delete(f"/1.0/instances/{name}")

    def measure(self, idle_seconds: float) -> Row:
        """Return one point of the results. Its elections are those since the previous point."""
        leader = self._cluster.leader()
        point: Row = {"members": len(self.members), "containers": len(self._containers)}
        point |= self._idle_cost(leader, idle_seconds)
        point |= self._latencies(leader)
        if self._join_ms:
            point["join_ms"] = self._join_ms
        point["restart_ms"] = _median_ms([partial(_restart, self._follower(leader))])
        before, self._term, self._join_ms = self._term, _status(leader)["store"]["term"], 0.0
        point["elections"] = self._term - before
        log(point)
        return point

    def _follower(self, leader: Daemon) -> Daemon:
        """Return a follower with a full share of the containers."""
        return next(member for member in self.members if member is not leader)

    def _rates(self, seconds: float) -> dict[Daemon, tuple[float, float]]:
        """Return each member's share of a core and its bytes per second, over the next `seconds`."""
        before = {
            member: (cpu_seconds(_pid(member)), _traffic_bytes(member), time.monotonic()) for member in self.members
        }
        time.sleep(seconds)
        return {
            member: (
                (cpu_seconds(_pid(member)) - cpu) / (time.monotonic() - started),
                (_traffic_bytes(member) - traffic) / (time.monotonic() - started),
            )
            for member, (cpu, traffic, started) in before.items()
        }

    def _wait_until_quiet(self) -> None:
        within(_TIMEOUT, "the members are idle", lambda: all(cpu < _QUIET for cpu, _ in self._rates(1).values()))

    def _idle_cost(self, leader: Daemon, seconds: float) -> Row:
        """Return the idle cost of the leader, and the mean of the other members."""
        self._wait_until_quiet()
        rates, row = self._rates(seconds), {}
        for role, members in (("leader", [leader]), ("member", [one for one in self.members if one is not leader])):
            row[f"{role}_idle_cpu_percent"] = statistics.mean(rates[one][0] for one in members) * 100
            row[f"{role}_idle_traffic_KiB_per_s"] = statistics.mean(rates[one][1] for one in members) / 1024
            row[f"{role}_memory_MiB"] = statistics.mean(Footprint(_pid(one)).pss() for one in members)
        return {key: round(value, 2) for key, value in row.items()}

    def _latencies(self, leader: Daemon) -> Row:
        writes = (partial(leader.put, "/1.0/profiles/unused", {"description": next(self._names)}) for _ in range(30))
        row = {"profile_write_ms": _median_ms(writes)}
        names = list(itertools.islice(self._names, 10))
        row["container_create_ms"] = _median_ms(partial(_create, leader, name) for name in names)
        row["container_delete_ms"] = _median_ms(partial(self._delete, name) for name in names)
        for level in range(3):
            request = partial(_download, leader, f"/1.0/instances?recursion={level}")
            row[f"list_recursion{level}_ms"] = _median_ms([request] * 3)
        return row

    def load_leader(self, mebibytes: int) -> Iterator[Row]:
        """Yield the duration of each kind of load, with the elections and the leader's longest stall during it."""
        leader = self._cluster.leader()
        container = "/1.0/instances/large"
        _create(leader, "large", leader.name)
        call = partial(leader.call, timeout=_TIMEOUT)

        def list_at_once(path: str) -> None:
            _in_parallel([partial(_download, leader, path)] * _CLIENTS, _CLIENTS)

        def export_container() -> None:
            call("POST", f"{container}/backups", {"name": "b", "compression_algorithm": "none"})
            _download(leader, f"{container}/backups/b/export")
            call("DELETE", f"{container}/backups/b")

        def change_default_profile(key: str) -> None:
            call("PATCH", "/1.0/profiles/default", {"config": {key: "changed"}})
            self._wait_until_quiet()  # The background work that follows is part of the load.

        loads: dict[str, Callable[[], object]] = {
            **{
                f"lists_recursion{level}": partial(list_at_once, f"/1.0/instances?recursion={level}")
                for level in range(3)
            },
            "lists_leases": partial(list_at_once, f"/1.0/networks/{_BRIDGE['name']}/leases"),
            "lists_volumes": partial(list_at_once, "/1.0/storage-volumes?recursion=1"),
            "file_upload": lambda: call("POST", f"{container}/files?path=/large", _content(mebibytes)),
            "container_export": export_container,
            "container_move": lambda: call(
                "POST", f"{container}?target={self._follower(leader).name}", {"name": "large", "migration": True}
            ),
            "image_upload": lambda: call("POST", "/1.0/images", _image(mebibytes)),
            "image_export": lambda: _download(leader, leader.get("/1.0/images")[0] + "/export"),
            "database_snapshot": partial(_write_until_snapshot, leader),
            "default_profile_change": partial(change_default_profile, "user.note"),
            "default_profile_cloud_init": partial(change_default_profile, "cloud-init.user-data"),
        }
        for name, load in loads.items():
            row = {"load": name, "members": len(self.members), "containers": len(self._containers)}
            row |= _observe(leader, load)
            log(row)
            yield row


def _create(member: Daemon, name: str, target: str = "") -> None:
    member.call("POST", f"/1.0/instances?target={target}", {"name": name, "source": {"type": "none"}}, timeout=_TIMEOUT)


def _restart(member: Daemon) -> None:
    member.terminate()
    member.start().wait_ready(_TIMEOUT)


def _write_until_snapshot(leader: Daemon) -> None:
    """Write to the database until the leader has stored a new snapshot of it. So do the others, at about that time."""
    snapshots = partial((leader.directory / "raft").glob, "snapshot-" + "[0-9]" * 16)
    before = set(snapshots())
    while set(snapshots()) <= before:
        leader.put("/1.0/profiles/unused", {"config": {"user.filler": os.urandom(100_000).hex()}})


def _observe(leader: Daemon, load: Callable[[], object]) -> Row:
    """Run a load. The stall is the bound of a histogram bucket, and so up to 25% too high."""
    before = _status(leader)
    seconds = _milliseconds(load) / 1e3
    after = _status(leader)
    counts = zip(after["lateness"]["bounds"], before["lateness"]["counts"], after["lateness"]["counts"], strict=False)
    return {
        "duration_s": round(seconds, 2),
        "longest_stall_ms": round(max(bound for bound, old, new in counts if new > old) * 1e3, 1),
        "elections": after["store"]["term"] - before["store"]["term"],
    }


@contextmanager
def _growing_cluster(directory: Path, members: int) -> Iterator[_GrowingCluster]:
    cluster = Cluster(directory, members, f"lxdnbs{os.getpid():x}-", "10.93.0")
    try:
        cluster.switch.up(members)
        yield _GrowingCluster(cluster)
    except Exception:
        for member in cluster.members:  # Their directories are about to be deleted.
            if member.process is not None:
                problems = [line for line in member.output().splitlines() if "[info " not in line]
                log("\n".join([f"{member.name}, exit status {member.process.poll()}:", *problems[-10:]]))
        raise
    finally:
        for member in cluster.members:
            if member.process is not None:
                member.kill()  # One by one, most members would wait for a quorum that is gone.
        cluster.stop()


def _run(options: argparse.Namespace, directory: Path, points: list[Row], loads: list[Row]) -> None:
    sizes, counts = sorted(options.members), sorted(options.containers)
    if counts[0] == 0:
        with _growing_cluster(directory / "empty", sizes[-1]) as cluster:
            for size in sizes:
                cluster.add_members(size)
                points.append(cluster.measure(options.idle))
    if counts[-1] == 0:
        return
    with _growing_cluster(directory / "full", sizes[-1]) as cluster:
        cluster.add_members(sizes[0])
        for count in filter(None, counts):
            cluster.add_containers(count, cluster.members, _FILL_CLIENTS)
            points.append(cluster.measure(options.idle))
        for size in sizes[1:]:
            cluster.add_members(size)
            points.append(cluster.measure(options.idle))
        if options.transfer:
            loads.extend(cluster.load_leader(options.transfer))


def _print_table(rows: list[Row]) -> None:
    """Print a Markdown table with a column for each row."""
    for number, key in enumerate(dict.fromkeys(key for row in rows for key in row)):
        print("|", " | ".join([key, *(str(row.get(key, "")) for row in rows)]), "|")
        if number == 0:
            print("|---|" + "--:|" * len(rows))
    print()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[3, 9, 25], help="cluster sizes, at least 3")
    parser.add_argument("--containers", type=int, nargs="+", default=[0, 1000, 3000, 10_000], help="container counts")
    parser.add_argument("--idle", type=float, default=5, help="seconds over which idle cost is measured")
    parser.add_argument("--transfer", type=int, default=2048, help="MiB per transfer, or 0 to skip the leader's load")
    parser.add_argument("--out", type=Path, help="directory in which to write scale.json")
    options = parser.parse_args()
    results = Results(lambda: 0.0)
    points: list[Row] = []
    loads: list[Row] = []
    results.values |= {"points": points, "loads": loads, "transfer_MiB": options.transfer}
    directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
    directory.chmod(0o711)
    try:
        _run(options, directory, points, loads)
    finally:  # After a failure, the points so far are still reported.
        _print_table(points)
        _print_table(loads)
        if options.out:
            options.out.mkdir(parents=True, exist_ok=True)
            results.save(options.out / "scale.json", directory)
        shutil.rmtree(directory, ignore_errors=True)
    if any(row["elections"] for row in points + loads):
        raise SystemExit("The cluster held an election")


if __name__ == "__main__":
    main()
