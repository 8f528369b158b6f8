"""Measure what a service's clients notice of moves and failovers, and what an overlay costs."""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.bench.api.measure import Results
from tests.bench.tables import services_tables
from tests.harness import failover
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of
from tests.harness.workloads.service import ADDRESS, NAME, Service

Row = tuple[str, list[float]]
"""The name of a measurement, and its figure in each round."""
_THRESHOLD = 15
_LATEST_DEATH = 9
"""Seconds from a replication until shortly before the next, at the default interval."""
_FILL = "create table ballast as select n, repeat(md5(n::text), 30) from generate_series(1, 1000000) n"
"""Makes 1 GB."""
_NICS_PER_FILLER = 10


def _outages(cluster: Cluster, rounds: int) -> Iterator[Row]:
    api = cluster[1]
    with Service(cluster) as service:

        def outage(action: Callable[[], object]) -> float:
            since = service.wait_for_rows()
            action()
            service.wait_for_rows()
            assert not service.lost_rows(since)
            return service.longest_gap(since)

        def move() -> None:
            target = "m2" if api.get(f"/1.0/instances/{NAME}")["location"] == "m1" else "m1"
            api.lxc("move", NAME, "--target", target, "--stateless", timeout=600)

        service.wait_for_rows()
        service.query(_FILL)
        service.query("checkpoint")
        api.command("failover", "replicate", NAME)
        yield "restart_s", [outage(partial(api.lxc, "restart", NAME)) for _ in range(rounds)]
        yield "move_with_replica_s", [outage(move) for _ in range(rounds)]
        api.lxc("config", "unset", NAME, "cluster.failover")
        yield "move_without_replica_s", [outage(move) for _ in range(rounds)]
        assert not service.lost_rows(service.wait_for_rows())
        api.lxc("config", "set", NAME, "cluster.failover=true")
        # The loss depends on the age of the replica, so the rounds cover the interval and end with the worst case.
        deaths = [_host_death(cluster, service, _LATEST_DEATH * (number + 1) / rounds) for number in range(rounds)]
        yield from ((name, [death[name] for death in deaths]) for name in deaths[0])
    api.lxc("stop", "--force", NAME)


def _host_death(cluster: Cluster, service: Service, delay: float) -> dict[str, float]:
    """Kill the host that has both the database and the address, `delay` seconds after a replication.

    Returns:
        The seconds without a commit, the number of acknowledged rows that were lost, and the age of the oldest of
        those rows at the host's death, each under the name of its measurement.
    """
    failover.wait_for_voters(cluster)
    owner = failover.wait_protected(cluster[1], NAME, 300)["location"]
    number = int(owner.removeprefix("m"))
    cluster[1].post(f"/1.0/cluster/addresses/{ADDRESS}", {"target": owner})
    lost_earlier = service.lost_rows(service.wait_for_rows())

    def replica_time() -> str:
        return str(failover.status(cluster[number], NAME)["replica_taken_at"])

    previous = replica_time()
    within(60, "the next replication", lambda: replica_time() != previous)
    time.sleep(delay)
    since = max(service.acknowledged.copy().values())
    cluster.switch.cut(number)
    killed = time.monotonic()
    failover.power_off(cluster[number])
    lost = service.lost_rows(service.wait_for_rows()) - lost_earlier
    figures = {
        "host_death_s": service.longest_gap(since),
        "host_death_lost_rows": len(lost),
        "host_death_lost_s": killed - min((service.acknowledged[id] for id in lost), default=killed),
    }
    cluster.switch.heal(number)
    cluster[number].start().wait_ready()
    return figures


def _throughput(cluster: Cluster, rounds: int) -> Iterator[Row]:
    api = cluster[1]
    api.lxc("network", "create", "fast", "--type=overlay", "ipv4.address=10.78.0.1/24")
    for number in (1, 2):
        ip = partial(run, "ip", "-n", host_of(cluster[number]).namespace)
        remote = host_of(cluster[3 - number]).address
        ip(*f"link add plain mtu 1450 up type vxlan id 7 remote {remote} dstport 14789".split())
        ip(*f"address add 10.80.0.{number}/24 dev plain".split())
        ip(*f"link add bridged mtu 1450 up type vxlan id 8 remote {remote} dstport 14789".split())
        ip(*"link add plainbr up type bridge".split())
        ip(*"link set bridged master plainbr".split())
        guest = f"tcp{number}"
        api.lxc("init", "bb", guest, "--network=fast", f"--target=m{number}")
        api.lxc("config", "device", "set", guest, "eth0", f"ipv4.address=10.78.0.1{number}")
        api.lxc("config", "device", "add", guest, "eth1", "nic", "nictype=bridged", "parent=plainbr", "name=eth1")
        api.lxc("start", guest)
        api.lxc("exec", guest, "--", "ifconfig", "eth1", f"10.79.0.{number}", "netmask", "255.255.255.0", "up")
    within(30, "the guests are connected", lambda: api.lxc("exec", "tcp1", "--", "ping", "-c1", "-W1", "10.78.0.12"))
    guests = [["nsenter", "--net", f"--target={api.get(f'/1.0/instances/tcp{n}/state')['pid']}"] for n in (1, 2)]
    paths = {
        "hosts": (host_of(cluster[1]).enter, host_of(cluster[2]).enter, "10.80.0.2"),
        "guests": (guests[0], guests[1], "10.79.0.2"),
        "overlay": (guests[0], guests[1], "10.78.0.12"),
    }
    results = [{name: _gigabits(*path) for name, path in paths.items()} for _ in range(rounds)]
    yield from ((f"tcp_{name}_Gbit_per_s", [result[name] for result in results]) for name in paths)
    api.lxc("delete", "--force", "tcp1", "tcp2")


def _gigabits(client: list[str], server: list[str], address: str) -> float:
    with subprocess.Popen([*server, "iperf3", "--server", "--one-off"], stdout=subprocess.DEVNULL):
        within(10, "iperf3 listens", lambda: ":5201" in run(*server, "ss", "-ltn"))
        report = json.loads(run(*client, "iperf3", "--client", address, "--time=3", "--json"))
    return float(report["end"]["sum_received"]["bits_per_second"]) / 1e9


def _ports(cluster: Cluster, rounds: int) -> Iterator[Row]:
    api = cluster[1]
    api.lxc("network", "create", "large", "--type=overlay", "ipv4.address=10.81.0.1/16")
    api.lxc("launch", "bb", "probe", "--target=m1")
    api.lxc("init", "bb", "peer", "--target=m2", "--network=large")
    api.lxc("config", "device", "set", "peer", "eth0", "ipv4.address=10.81.0.2")
    api.lxc("start", "peer")
    devices = {f"eth{number}": {"type": "nic", "network": "large"} for number in range(_NICS_PER_FILLER)}

    def fill(number: int) -> None:
        api.post("/1.0/instances", {"name": f"filler{number}", "source": {"type": "none"}, "devices": devices})

    for before, count in ((0, 50), (50, 5000)):
        for number in range(before // _NICS_PER_FILLER, count // _NICS_PER_FILLER):
            fill(number)
        time.sleep(5)
        yield f"add_nic_{count}_ms", [1000 * _add_nic(api) for _ in range(3 * rounds)]
    api.lxc("delete", "--force", "probe", "peer")


def _add_nic(api: Daemon) -> float:
    """Return the seconds from adding a NIC to a running guest until it has a lease and reaches another member."""
    lease = r"$(udhcpc -i eth1 -nq -T 1 -s /bin/true 2>&1 | sed -n 's/.*lease of \([0-9.]*\).*/\1/p')"
    reply = "ping -i 0.01 -w 10 10.81.0.2 | grep -q 'bytes from'"
    script = f"ip link set eth1 up && ip address add {lease}/16 dev eth1 && {reply}"
    started = time.monotonic()
    api.patch("/1.0/instances/probe", {"devices": {"eth1": {"type": "nic", "network": "large", "name": "eth1"}}})
    api.lxc("exec", "probe", "--", "sh", "-c", script)
    seconds = time.monotonic() - started
    api.lxc("config", "device", "remove", "probe", "eth1")
    time.sleep(1)
    return seconds


_SUITES = {"tcp": _throughput, "outages": _outages, "ports": _ports}


def main() -> None:
    """Run the benchmark and print its Markdown tables."""
    parser = argparse.ArgumentParser(prog="scripts/bench services", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--suites", nargs="+", choices=list(_SUITES), default=list(_SUITES))
    parser.add_argument("--out", type=Path, help="directory for each suite's services-SUITE.json")
    options = parser.parse_args()
    figures: dict[str, list[float]] = {}
    directory = Path(tempfile.mkdtemp(prefix="lxdn-bench-", dir="/tmp"))
    directory.chmod(0o711)
    cluster = Cluster(directory, 3, f"lb{os.getpid():x}")
    try:
        with failover.failover_cluster(cluster, unified(assemble(find_busybox())), _THRESHOLD):
            for suite in options.suites:
                results = Results(lambda: 0.0)
                for name, values in _SUITES[suite](cluster, options.rounds):
                    results.add(name, [round(value, 2) for value in values])
                figures |= results.values
                if options.out:
                    options.out.mkdir(parents=True, exist_ok=True)
                    results.save(options.out / f"services-{suite}.json", directory)
        print(services_tables(figures))
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
