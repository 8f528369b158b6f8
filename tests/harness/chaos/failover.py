"""Inject seeded faults into a cluster with a protected container, and check that two copies never run at once.

Its member also holds two external addresses, for which two members must never answer. A client outside the cluster uses
its web server through one of them, and the status must not say `Protected` for long while that client is not served.
Fault durations are spread around the moments at which the lease runs out and at which another member takes over.
"""

import argparse
import json
import math
import os
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from random import Random
from typing import Self

from lxdnode.drivers.linux.netlink import network_namespace
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import external_addresses, failover
from tests.harness.chaos.faults import CLOCK_OFFSETS, drop_packets
from tests.harness.chaos.preload_faults import PreloadFaults, build
from tests.harness.crash.points import ROOT
from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.external_addresses import SEGMENT6, AnswerObserver, Neighbor

End = Callable[[], object]
_DURATIONS = (2.0, 5.5, 9.0, 10.5, 11.0, 11.5, 13.0, 15.0, 15.0)
"""Seconds. With the shortest threshold, a lease runs out after 5, and the takeover begins after about 10.5."""
_LASTING = ("lose_lan", "lose_backend", "crash_loop")
"""The faults that no lease notices. They last for longer than a wrong status is tolerated."""
_MAX_UNNOTICED = 15.0
"""Seconds for which an outage may be listed as `Protected`."""
_BACKEND = "10.96.0.50"
_ADDRESSES = ("10.98.0.100", f"{SEGMENT6}100")


class TwoHolders(AssertionError):
    """Two members answered for an external address at the same time."""


class TwoCopies(AssertionError):
    """Two copies of the container ran at the same time."""


class UnnoticedOutage(AssertionError):
    """The status said `Protected` for long while the client was not served."""


class ServiceObserver:
    """Requests the container's page from outside throughout a block, and compares a failure with the status.

    Attributes:
        unnoticed: The longest time in seconds for which the page was away, but the instance and its address were
            listed as `Protected` by a member.
    """

    def __init__(self, cluster: Cluster, neighbor: Neighbor, name: str) -> None:
        self._cluster = cluster
        self._neighbor = neighbor
        self._name = name
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self.unnoticed = 0.0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def is_served(self) -> bool:
        """Return whether the web server responds within a second."""
        with network_namespace(self._neighbor.namespace):
            client = socket.socket()
        with client, suppress(OSError):
            client.settimeout(1)
            client.connect((_ADDRESSES[0], 80))
            client.sendall(b"GET /seed HTTP/1.0\r\n\r\n")
            return client.recv(64).startswith(b"HTTP/")
        return False

    def _watch(self) -> None:
        since = math.inf
        while not self._done.wait(0.5):
            if self.is_served() or not any(map(self._says_protected, self._cluster.members)):
                since = math.inf
                continue
            since = min(since, time.monotonic())
            self.unnoticed = max(self.unnoticed, time.monotonic() - since)

    def _says_protected(self, member: Daemon) -> bool:
        def status(path: str, key: str, value: str) -> str:
            entries = json.loads(member.request("GET", path, timeout=1)[2])["metadata"] or []
            return next((str(entry["status"]) for entry in entries if entry[key] == value), "")

        with suppress(OSError, HTTPException):
            address = status(external_addresses.ADDRESSES, "address", _ADDRESSES[0])
            return address == "Protected" and status("/1.0/cluster/failover", "name", self._name) == "Protected"
        return False


class FailoverChaos:
    """A cluster of three with one protected container, on which any number of runs can be made."""

    def __init__(self, cluster: Cluster, clocks: dict[str, PreloadFaults]) -> None:
        self._cluster = cluster
        self._clocks = clocks
        self._name = f"chaos{os.getpid()}"
        self._neighbor = Neighbor(cluster)
        subnets = ("ipv4.address=10.96.0.1/24", "ipv6.address=fd96::1/64")
        cluster[1].lxc("network", "create", "front", "--type=overlay", *subnets)
        cluster[1].lxc("init", "bb", self._name, "--network=front", "--target=m1", "-c", "cluster.failover=true")
        cluster[1].lxc("config", "device", "set", self._name, "eth0", f"ipv4.address={_BACKEND}")
        init = f"/1.0/instances/{self._name}/files?path=/sbin/init"
        script = cluster[1].request("GET", init)[2]
        cluster[1].call("POST", init, script.replace(b"while :", b"httpd -h /root\nwhile :"))
        within(30, "it starts", lambda: cluster[1].lxc("start", self._name))
        cluster[1].lxc("network", "forward", "create", "front", _ADDRESSES[0], f"target_address={_BACKEND}")
        cluster[1].lxc("network", "forward", "create", "front", _ADDRESSES[1])

    def run(self, seed: int, fault: str = "", among: Sequence[str] = ()) -> str:
        """Make one run and describe it. A given `fault` replaces the seed's, and lasts until the failover.

        Otherwise the seed chooses one of `among`, or of all faults.

        Raises:
            TwoCopies: The fencing has failed.
            TwoHolders: The withdrawal of an address has failed.
            UnnoticedOutage: The status has hidden an outage.
            AssertionError: The container did not run again, or a replicated write was lost.
        """
        rng, first = Random(seed), self._cluster[1]
        owner = self._settle()
        first.call("POST", f"/1.0/instances/{self._name}/files?path=/root/seed", str(seed).encode())
        within(30, "a replication", lambda: first.post(f"/1.0/instances/{self._name}/replica", {}))
        for address in _ADDRESSES:
            external_addresses.move(first, address, owner.name)
        others = rng.sample([member for member in self._cluster.members if member is not owner], 2)
        faults = {function.__name__[1:]: function for function in self._faults()}
        is_given, fault = bool(fault), fault or rng.choice(among or sorted(faults))
        duration = rng.choice(_DURATIONS) + rng.random() + (_MAX_UNNOTICED + 5 if fault in _LASTING else 0)
        jumps = rng.sample(sorted(self._clocks), rng.randint(0, 3))
        with (
            failover.CopyObserver(self._name) as observer,
            AnswerObserver(self._neighbor, *_ADDRESSES) as answers,
            self.observe_service() as service,
        ):
            ends = faults[fault](owner, others)
            time.sleep(before_jump := rng.uniform(0, duration))
            for name in jumps:
                self._clocks[name].set_clock(rng.choice(CLOCK_OFFSETS))
            time.sleep(duration - before_jump)
            for name in jumps:
                self._clocks[name].set_clock(0)
            if is_given:
                failover.wait_running(others[0], self._name, not_on=owner)
                within(10, "the new copy is seen", lambda: len(observer.seen) > 1)
                within(30, "the new holders are seen", lambda: len(answers.seen) >= 2 * len(_ADDRESSES))
            for end in rng.sample(ends, len(ends)):
                end()
            if not observer.overlaps:
                now = self._settle()
        if observer.overlaps:
            raise TwoCopies(f"seed {seed}, {fault} for {duration:.1f} s: {sorted(map(sorted, observer.overlaps))}")
        if answers.overlaps:
            raise TwoHolders(f"seed {seed}, {fault} for {duration:.1f} s: two answers for {sorted(answers.overlaps)}")
        if service.unnoticed > scaled_timeout(_MAX_UNNOTICED):
            raise UnnoticedOutage(f"seed {seed}, {fault} for {duration:.1f} s: for {service.unnoticed:.0f} s")
        assert first.request("GET", f"/1.0/instances/{self._name}/files?path=/root/seed")[2] == str(seed).encode()
        self._forget_diverged(owner)
        outcome = f"stayed on {owner.name}" if now is owner else f"failed over from {owner.name} to {now.name}"
        return f"seed {seed}: {fault} for {duration:.1f} s, {len(jumps)} clock jumps: {outcome}"

    def observe_service(self) -> ServiceObserver:
        """Return an observer of the container's web server."""
        return ServiceObserver(self._cluster, self._neighbor, self._name)

    def stop_web_server(self) -> None:
        """Cause an outage that no check of the product can see, to test the observer."""
        self._settle()
        self._cluster[1].lxc("exec", self._name, "--", "killall", "httpd")

    def _settle(self) -> Daemon:
        """Wait until the cluster is healthy and one protected copy runs, and return its member."""
        for member in self._cluster.members:
            member.wait_ready()
        failover.wait_for_voters(self._cluster)
        failover.wait_protected(self._cluster[1], self._name, 150)  # A crash loop ends with a stable minute.
        location = failover.wait_running(self._cluster[1], self._name)
        within(30, "one copy runs", lambda: len(failover.running_copies(self._name)) == 1)
        for address in _ADDRESSES:
            external_addresses.wait_status(self._cluster[1], address, "Protected")
        within(30, "each address has an answer", lambda: all(map(self._neighbor.answering, _ADDRESSES)))
        within(60, "the client is served", self.observe_service().is_served)
        return self._member(location)

    def _member(self, name: str) -> Daemon:
        return next(member for member in self._cluster.members if member.name == name)

    def _forget_diverged(self, member: Daemon) -> None:
        within(10, "the diverged data is discarded", lambda: failover.discard_diverged(member))

    def _faults(self) -> list[Callable[[Daemon, list[Daemon]], list[End]]]:
        return [
            *(self._partition, self._cut_inbound, self._cut_outbound, self._cut_one_pair, self._partition_all),
            *(self._stop_daemon, self._stop_daemon_and_kill_fence, self._stop_daemon_and_fence, self._stop_others),
            *(self._kill_daemon, self._kill_daemon_and_fence, self._partition_and_restart, self._power_off),
            *(self._kill_init, self._crash_loop, self._lose_lan, self._lose_backend, self._power_off_twice),
        ]

    def _partition(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        return [*self._cut_inbound(owner, others), *self._cut_outbound(owner, others)]

    def _cut_inbound(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        return [drop_packets(other, owner) for other in others]

    def _cut_outbound(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        return [drop_packets(owner, other) for other in others]

    def _cut_one_pair(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        leader = self._cluster.leader()
        return [drop_packets(owner, others[0] if leader is owner else leader)]

    def _partition_all(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        return [*self._partition(owner, others), drop_packets(*others)]

    def _stop_daemon(self, owner: Daemon, _others: list[Daemon]) -> list[End]:
        owner.signal(signal.SIGSTOP)
        return [lambda: owner.signal(signal.SIGCONT)]

    def _stop_daemon_and_kill_fence(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        ends = self._stop_daemon(owner, others)
        _kill_fence(owner)
        return ends

    def _stop_daemon_and_fence(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        os.kill(pid := failover.fence_processes(owner)[0], signal.SIGSTOP)
        return [*self._stop_daemon(owner, others), lambda: os.kill(pid, signal.SIGCONT)]

    def _stop_others(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        return [end for other in others for end in self._stop_daemon(other, [])]

    def _kill_daemon(self, owner: Daemon, _others: list[Daemon]) -> list[End]:
        owner.kill()
        return [owner.start]

    def _kill_daemon_and_fence(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        ends = self._kill_daemon(owner, others)
        _kill_fence(owner)
        return ends

    def _partition_and_restart(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        ends = self._partition(owner, others)
        owner.kill()
        owner.start()
        return ends

    def _power_off(self, owner: Daemon, _others: list[Daemon]) -> list[End]:
        failover.power_off(owner)
        return [owner.start]

    def _power_off_twice(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        """Power the new host off too, as soon as the old one is back. It may not have a replica yet."""
        failover.power_off(owner)
        successor = self._member(failover.wait_running(others[0], self._name, not_on=owner))
        owner.start().wait_ready()
        return self._power_off(successor, [])

    def _kill_init(self, owner: Daemon, _others: list[Daemon]) -> list[End]:
        pid = owner.get(f"/1.0/instances/{self._name}/state")["pid"]
        if pid > 0:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return []

    def _crash_loop(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        done = threading.Event()

        def kill_repeatedly() -> None:
            while not done.wait(0.3):
                self._kill_init(owner, others)

        thread = threading.Thread(target=kill_repeatedly)
        thread.start()

        def end() -> None:
            done.set()
            thread.join()

        return [end]

    def _lose_lan(self, owner: Daemon, _others: list[Daemon]) -> list[End]:
        return [self._neighbor.cut_off(owner)]

    def _lose_backend(self, owner: Daemon, others: list[Daemon]) -> list[End]:
        """Give the address to another member, and cut the link between that and the container's."""
        holder = next(other for other in others if other is not self._cluster.leader())
        external_addresses.move(owner, _ADDRESSES[0], holder.name)
        numbers = [self._cluster.members.index(member) + 1 for member in (owner, holder)]
        return [self._cluster.switch.separate(*numbers)]


def _kill_fence(member: Daemon) -> None:
    """Kill both original processes of the fence, the second once the first has been replaced."""
    for pid in failover.fence_processes(member):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        within(10, "the fence is a pair", lambda pid=pid: len(set(failover.fence_processes(member)) - {pid}) == 2)


@contextmanager
def failover_chaos(directory: Path, image: bytes, *, off: str = "") -> Iterator[FailoverChaos]:
    """Run the cluster for chaos runs in `directory`. `off` disables its fences' `fencing` or `withdrawal`."""
    cluster, library = Cluster(directory, 3, f"lf{os.getpid():x}", "10.98.0"), build(directory)
    clocks = {member.name: PreloadFaults(member, library) for member in cluster.members}
    for member in cluster.members if off else ():
        member.program = [sys.executable, "-m", "tests.harness.chaos.unsafe_daemon", off]
        member.extra["PYTHONPATH"] = f"{ROOT}:{ROOT}/src"
    with failover.failover_cluster(cluster, image):
        yield FailoverChaos(cluster, clocks)


def main() -> int:
    """Run the command line and return 0 if every run passed."""
    parser = argparse.ArgumentParser(prog="scripts/chaos failover", description=__doc__)
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--seed", type=int, default=0, help="seed of the first run")
    parser.add_argument(
        "--off", choices=["fencing", "withdrawal"], default="", help="disable a part of the fence, to test the check"
    )
    parser.add_argument("--only", nargs="+", default=[], metavar="FAULT", help="choose among these faults")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="lxdn-chaos-", dir="/tmp"))
    directory.chmod(0o711)
    try:
        with failover_chaos(directory, unified(assemble(find_busybox())), off=options.off) as chaos:
            for seed in range(options.seed, options.seed + options.runs):
                print(chaos.run(seed, among=options.only), flush=True)
    except AssertionError as error:
        print(f"failed: {error}\nthe members' logs: {directory}/*.log")
        return 1
    shutil.rmtree(directory, ignore_errors=True)
    print(f"{options.runs} runs: never two copies, two members for one address, or an unnoticed outage")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
