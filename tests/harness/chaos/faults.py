"""Process, disk, network and membership faults for a real cluster in network namespaces.

netem may be unavailable, so a slow link has low bandwidth rather than added latency.
"""

import signal
import time
from collections.abc import Callable
from itertools import count
from random import Random

from tests.harness.chaos.preload_faults import PreloadFaults
from tests.harness.crash.lossy_disk import LossyDisk
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import HostError, run

HEALTHY_TIMEOUT = 15.0
CLOCK_OFFSETS = (-400 * 86_400, -86_400, -3_600, -20, 20, 3_600, 86_400, 400 * 86_400)
"""Wall clock offsets in seconds. The cluster's certificates are valid from five minutes before now."""
_tables = count(1)


class Faults:
    """Fault injectors. Each returns a function that ends the fault. `rng` is reseeded for each round."""

    def __init__(self, cluster: Cluster, disks: dict[str, LossyDisk], interposed: dict[str, PreloadFaults]) -> None:
        self._members = cluster.members
        self._switch = cluster.switch
        self._disks = disks
        self._interposed = interposed
        self.rng = Random()

    def all(self) -> list[Callable[[], Callable[[], None] | None]]:
        """Return all injectors. An injector returns None if its fault is not currently possible."""
        return [
            self.kill,
            self.kill_several,
            self.kill_all,
            self.cut_power,
            self.cut_power_of_all,
            self.kill_then_cut_power,
            self.pause,
            self.cut_link,
            self.cut_one_way,
            self.slow_link,
            self.lossy_link,
            self.split,
            self.fill_disk,
            self.fail_syncs,
            self.restart,
            self.shift_clock,
            self.damage,
        ]

    def _some(self, count: int = 1) -> list[Daemon]:
        return self.rng.sample(self._members, count)

    # Processes

    def kill(self) -> Callable[[], None]:
        return self._kill(self._some())

    def kill_several(self) -> Callable[[], None]:
        return self._kill(self._some(self.rng.randint(2, len(self._members) - 1)))

    def kill_all(self) -> Callable[[], None]:
        return self._kill(self._members)

    def _kill(self, members: list[Daemon]) -> Callable[[], None]:
        for member in members:
            member.kill()
        return lambda: _start(members)

    def restart(self) -> Callable[[], None]:
        """Restart a member gracefully, as an upgrade does."""
        [member] = self._some()
        member.terminate()
        return lambda: _start([member])

    def pause(self) -> Callable[[], None]:
        [member] = self._some()
        member.signal(signal.SIGSTOP)
        return lambda: member.signal(signal.SIGCONT)

    def shift_clock(self) -> Callable[[], None]:
        """Skew the wall clocks of some members. This may affect timestamps but must not affect decisions."""
        shifted = [self._interposed[member.name] for member in self._some(self.rng.randint(1, len(self._members)))]
        for clock in shifted:
            clock.set_clock(self.rng.choice(CLOCK_OFFSETS))

        def end() -> None:
            for clock in shifted:
                clock.set_clock(0)

        return end

    # Disks

    def cut_power(self) -> Callable[[], None]:
        return self._cut_power(self._some())

    def cut_power_of_all(self) -> Callable[[], None]:
        return self._cut_power(self._members)

    def _cut_power(self, members: list[Daemon]) -> Callable[[], None]:
        for member in members:
            member.kill()
        for member in members:
            member.clean_up()
            self._disks[member.name].cut_power()
        return lambda: _start(members)

    def kill_then_cut_power(self) -> Callable[[], None]:
        """Kill and restart members, which then read unsynced data from the page cache, and cut their power later."""
        members = self._some(self.rng.randint(1, len(self._members)))
        self._kill(members)()
        return lambda: self._cut_power(members)()

    def fill_disk(self) -> Callable[[], None]:
        disk = self._disks[self._some()[0].name]
        disk.fill()
        return disk.free

    def fail_syncs(self) -> Callable[[], None]:
        """Make fsync fail on some members. The fault ends with a power cut, which drops the unsynced data."""
        failing = self._some(self.rng.randint(1, len(self._members)))
        for member in failing:
            self._interposed[member.name].fail_syncs()

        def end() -> None:
            restart = self._cut_power(failing)
            for member in failing:
                self._interposed[member.name].restore_syncs()
            restart()

        return end

    def damage(self) -> Callable[[], None] | None:
        """Corrupt one member's Raft files, but only while all are healthy: a majority's loss is unrecoverable."""
        try:
            within(HEALTHY_TIMEOUT, "all members are healthy", self._is_healthy)
        except AssertionError:
            return None
        [member] = self._some()
        member.kill()
        self._disks[member.name].flip(self.rng.random())
        return lambda: _start([member])

    def _is_healthy(self) -> bool:
        info = self._members[0].get("/internal/cluster/status")["members"]
        return all(member["role"] != "spare" and member["heartbeat_age"] < 1 for member in info)

    # Links

    def cut_link(self) -> Callable[[], None]:
        number = self.rng.randint(1, len(self._members))
        self._switch.cut(number)
        return lambda: self._switch.heal(number)

    def cut_one_way(self) -> Callable[[], None]:
        """Drop the packets from one member to another, in one direction only."""
        deaf, other = self._some(2)
        return drop_packets(other, deaf)

    def split(self) -> Callable[[], None]:
        """Partition the cluster into two groups."""
        members = self._some(len(self._members))
        border = self.rng.randint(1, len(members) - 1)
        sides = members[:border], members[border:]
        ends = [
            _filtered(member, f"ip saddr {_addresses(other)} drop")
            for side, other in (sides, sides[::-1])
            for member in side
        ]

        def heal() -> None:
            for end in ends:
                end()

        return heal

    def lossy_link(self) -> Callable[[], None]:
        return _filtered(self._some()[0], f"numgen random mod 100 < {self.rng.randint(5, 40)} drop")

    def slow_link(self) -> Callable[[], None]:
        """Limit a member's bandwidth in both directions."""
        number = self.rng.randint(1, len(self._members))
        self._switch.throttle(number, self.rng.choice([16, 64, 256]))
        return lambda: self._switch.unthrottle(number)


def drop_packets(sender: Daemon, receiver: Daemon) -> Callable[[], None]:
    """Drop the packets from one member to another, and return a function that ends this."""
    return _filtered(receiver, f"ip saddr {_addresses([sender])} drop")


def _addresses(members: list[Daemon]) -> str:
    """Return the members' addresses as an nftables set."""
    return "{ " + ", ".join(member.host.address for member in members if member.host) + " }"


def _filtered(member: Daemon, rule: str) -> Callable[[], None]:
    """Add an nftables input rule on a member and return a function that removes it."""
    assert member.host is not None
    inside, table = member.host.enter, f"inet chaos{next(_tables)}"
    run(*inside, "nft", f"add table {table}; add chain {table} in {{ type filter hook input priority 0; }}")
    run(*inside, "nft", f"add rule {table} in iif eth0 {rule}")
    return lambda: _run_quietly(*inside, "nft", "delete", "table", *table.split())


def _run_quietly(*argv: str) -> None:
    """Run a cleanup command and ignore failure: ending another fault may already have done the same."""
    run(*argv, check=False)


def _start(members: list[Daemon]) -> None:
    for member in members:
        if member.process is None or member.process.poll() is not None:
            member.start()


class Guest:
    """A server that repeatedly joins and leaves the cluster during faults."""

    def __init__(self, cluster: Cluster, guest: Daemon) -> None:
        self._cluster = cluster
        self.guest = guest
        self.joined = False

    def toggle_membership(self, through: Daemon) -> None:
        """Join or leave the cluster. If a fault prevents it, the next call retries."""
        try:
            if self.joined:
                through.delete(f"/1.0/cluster/members/{self.guest.name}")
                within(20, "the guest is standalone", lambda: not self.guest.get("/1.0/cluster")["enabled"])
                self.joined = False
            else:
                self._cluster.join(self.guest, through)
                self.joined = True
        except (ApiError, OSError, AssertionError, HostError):
            time.sleep(0.5)
