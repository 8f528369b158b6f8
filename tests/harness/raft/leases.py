"""The lease protocol in the Raft simulation: all members compete for one protected container.

The protocol's rules are the product's (`lease_db.py`). Each member has its own drifting clock, and a fence that
survives its daemon and kills as late as it may.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from lxdnode.node.instances.fencing import lease_db
from lxdnode.node.records.failover import LEASES, Lease
from lxdnode.node.store.tables import Marker, Table, Tx, View
from lxdnode.raft.fsm.transaction import Committed
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import transaction

RULES = ("lease_barrier", "lease_wait", "lease_fencing")
"""What `off` can disable: the quorum's confirmation of a renewal, the wait after a revocation, and the kill."""
_OWNERS = Table("owners", Marker)
_DURATIONS, _GRACE, _SILENT_AFTER, _INTERVAL = (0.4, 0.8), 0.05, 0.2, 0.1
"""Seconds, scaled down so that the simulation's faults outlast a lease."""


@dataclass
class _Host:
    """What survives a member's daemon: its clock, its fence and the container."""

    rate: float
    offset: float
    deadline: float = 0.0
    is_running: bool = False


@dataclass
class _Daemon:
    life: int
    timer: lease_db.ExpiryTimer = field(default_factory=lease_db.ExpiryTimer)
    token: str = ""
    attempt: int = 0
    busy_until: float = 0.0


class Leases:
    """Runs the protocol on the members of a simulation, and checks that the container never runs on two."""

    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._hosts: dict[int, _Host] = {}
        self._daemons: dict[int, _Daemon] = {}
        self._is_over = False
        for number in world.members:
            self._hosts[number] = _Host(world.rng.uniform(0.99, 1.009), world.rng.uniform(0, 1e6))
            world.after(world.rng.uniform(0, _INTERVAL), partial(self._tick, number))

    def fail_owners(self) -> None:
        """End the other faults, which seldom last as long as a lease, and fail the container's member a few times."""
        world = self._world
        world.end_faults()
        for _ in range(4):
            world.run(3.0, lambda: any(host.is_running for host in self._hosts.values()))
            owners, seconds = (
                [number for number, host in self._hosts.items() if host.is_running],
                world.rng.uniform(0.5, 3),
            )
            for number in owners:
                if world.rng.random() < 0.7:
                    world.partition([number])
                elif world.members[number].alive:
                    world.members[number].pause(seconds)
            world.run(seconds)
            world.heal()
        self._is_over = True

    def _clock(self, number: int) -> float:
        return self._hosts[number].offset + self._world.now * self._hosts[number].rate

    def _tick(self, number: int) -> None:
        world, member = self._world, self._world.members[number]
        if self._is_over:
            return
        world.after(_INTERVAL, partial(self._tick, number))
        if not member.alive or member.paused or member.healing:
            return
        if number not in self._daemons or self._daemons[number].life != member.life:
            self._daemons[number] = _Daemon(member.life)
        daemon = self._daemons[number]
        self._monitor(number, daemon)
        if world.now >= daemon.busy_until:
            daemon.attempt += 1
            daemon.busy_until = world.now + 5 * _INTERVAL
            confirmed = partial(self._confirmed, number, daemon, daemon.attempt, self._clock(number))
            if "lease_barrier" in world.off:
                confirmed()
            else:
                member.running.reads.begin(partial(world.after, 0.0, confirmed))
                member.wake()

    def _is_current(self, number: int, daemon: _Daemon, attempt: int) -> bool:
        member = self._world.members[number]
        return member.alive and not member.paused and (member.life, daemon.attempt) == (daemon.life, attempt)

    def _view(self, number: int) -> View:
        return View(self._world.members[number].running.state)

    def _confirmed(self, number: int, daemon: _Daemon, attempt: int, started: float) -> None:
        if not self._is_current(number, daemon, attempt):
            return
        world, host = self._world, self._hosts[number]
        if self._renew(number, daemon, started) and world.rng.random() < 0.9:
            daemon.busy_until = 0.0
            return
        lease = Lease(f"{number}.{world.rng.getrandbits(64)}", world.rng.choice(_DURATIONS), _GRACE)
        started, daemon.token = self._clock(number), ""
        self._set_deadline(number, min(host.deadline, started + lease.duration))

        def acquired() -> None:
            if self._is_current(number, daemon, attempt):
                daemon.token, daemon.busy_until = lease.token, 0.0
                self._renew(number, daemon, started)

        self._commit(number, partial(lease_db.acquire, member=number, lease=lease), acquired)

    def _renew(self, number: int, daemon: _Daemon, started: float) -> bool:
        world, host, view = self._world, self._hosts[number], self._view(number)
        if (deadline := lease_db.renewed_until(view, number, daemon.token, started)) is None:
            return False
        self._set_deadline(number, deadline)
        if _owner(view) == number and self._clock(number) < host.deadline and not host.is_running:
            running = [other for other, its_host in self._hosts.items() if its_host.is_running]
            world.require(not running, f"member {number} starts the container, which is running on {running}")
            host.is_running = True
        return True

    def _set_deadline(self, number: int, deadline: float) -> None:
        host = self._hosts[number]
        self._fence(number, 0.0)
        host.deadline = deadline
        self._world.after((deadline + _GRACE - self._clock(number)) / host.rate, partial(self._fence, number, _GRACE))

    def _fence(self, number: int, delay: float) -> None:
        host = self._hosts[number]
        if self._clock(number) + 1e-6 >= host.deadline + delay and "lease_fencing" not in self._world.off:
            host.is_running = False

    def _monitor(self, number: int, daemon: _Daemon) -> None:
        world, view, raft = self._world, self._view(number), self._world.members[number].running
        due = daemon.timer.due(view, self._clock(number))
        if "lease_wait" in world.off:
            due = daemon.timer.due(view, float("inf"))
        if not raft.core.is_leader:
            return
        ages = raft.liveness.ages(raft.journal.members.all, world.now, number)
        for member, token in due:
            self._commit(number, partial(lease_db.expire, member=member, token=token))
        for key, lease in view.all(LEASES):
            # A wrong suspicion must be harmless.
            if lease.state == "active" and (ages.get(int(key), 1.0) > _SILENT_AFTER or world.rng.random() < 0.02):
                self._commit(number, partial(lease_db.revoke, member=int(key), token=lease.token))
        self._commit(number, partial(_take_over, member=number), self._count_failover)

    def _count_failover(self) -> None:
        self._world.failovers += 1

    def _commit(self, number: int, func: Callable[[Tx], object], then: Callable[[], None] = lambda: None) -> None:
        world, state = self._world, self._world.members[number].running.state
        func(tx := Tx(state))
        if tx.is_empty:
            return
        built = tx.transaction("test", "lease", number)
        change = msgspec.structs.replace(transaction(state, number), expects=built.expects, writes=built.writes)
        call = world.propose(number, change, 5 * _INTERVAL)

        def poll(left: int) -> None:
            if isinstance(call.outcome, Committed):
                then()
            elif left and not call.results:
                world.after(_INTERVAL / 5, partial(poll, left - 1))

        poll(25)


def _owner(view: View) -> int:
    record = view.get(_OWNERS, "container")
    return int(record.owner) if record else 1


def _take_over(tx: Tx, member: int) -> None:
    lease = tx.get(LEASES, str(_owner(tx)))
    if lease and lease.state == "expired" and _owner(tx) != member:
        tx.put(_OWNERS, "container", Marker(owner=str(member)))
