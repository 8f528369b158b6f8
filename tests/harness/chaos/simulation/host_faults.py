"""The faults of a host. Each function runs in an actor, strikes at once, and returns when the fault has ended."""

import signal
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tests.harness.chaos.random_workload.model import MEMBERS
from tests.harness.chaos.random_workload.operation import Disturbance
from tests.harness.chaos.simulation.host import Host
from tests.harness.chaos.simulation.scenario import HostFault
from tests.harness.chaos.simulation.site import start_daemon
from tests.harness.chaos.simulation.world import sleep, world

BRIEF = 1.0
"""A member that is away for at most this many seconds keeps its lease."""
STALL = "stall"
"""A hang that is too short to count as a fault. The daemon then reads two requests in one pass of its event loop."""
FULL_POOL = "full_pool"
_SHUTDOWN_TIMEOUT = 200


def kill(host: Host, seconds: float) -> None:
    """Kill the daemon with SIGKILL. Its containers keep running."""
    host.kill_daemon()
    sleep(seconds)
    start_daemon(host)


def hang(host: Host, seconds: float) -> None:
    """Stop the daemon with SIGSTOP."""
    assert host.daemon
    loop = host.daemon.loop
    loop.pause()
    host.become_unreachable()
    sleep(seconds)
    host.unreachable_since = None
    loop.resume()


def power_cut(host: Host, seconds: float) -> None:
    """Switch the host off, so that it loses what it has not synced."""
    host.switch_off(is_synced=False)
    sleep(seconds)
    start_daemon(host)


def shutdown(host: Host, seconds: float) -> None:
    """Shut the host down cleanly, and boot it again."""
    assert host.daemon
    host.daemon.send_signal(signal.SIGPWR)
    if not host.changed.block_until(lambda: not host.daemon, _SHUTDOWN_TIMEOUT):
        world.violate("shutdown hangs", f"the daemon of {host.name} has not exited after {_SHUTDOWN_TIMEOUT} s")
    host.switch_off(is_synced=True)
    sleep(seconds)
    start_daemon(host)


def _cut_off(host: Host, others: Collection[str], seconds: float) -> None:
    host.cut_off_from.update(others)
    sleep(seconds)
    host.cut_off_from.clear()


def partition(host: Host, seconds: float) -> None:
    """Cut the host off from both others."""
    host.become_unreachable()
    _cut_off(host, set(MEMBERS) - {host.name}, seconds)
    host.unreachable_since = None


def broken_link(host: Host, seconds: float) -> None:
    """Cut the host off from the next one only."""
    _cut_off(host, [MEMBERS[(MEMBERS.index(host.name) + 1) % len(MEMBERS)]], seconds)


def full_pool(host: Host, seconds: float) -> None:
    """Leave no space in the host's pools."""
    host.disk.set_full(True)
    sleep(seconds)
    host.disk.set_full(False)


def storage_error(host: Host, seconds: float) -> None:
    """Make the next storage call on the host fail, if there is one in time."""
    host.fails_storage_call = True
    host.changed.block_until(lambda: not host.fails_storage_call, seconds)
    host.fails_storage_call = False


class Kind(NamedTuple):
    """A kind of fault, with the worst that it may cause if it is not brief."""

    strike: Callable[[Host, float], None]
    weight: float
    worst: Disturbance


KINDS = {
    STALL: Kind(hang, 0, Disturbance.NONE),
    "kill": Kind(kill, 3, Disturbance.LOSS),
    "hang": Kind(hang, 2, Disturbance.LOSS),
    "power_cut": Kind(power_cut, 3, Disturbance.LOSS),
    "shutdown": Kind(shutdown, 1.5, Disturbance.FAILOVER),
    "partition": Kind(partition, 2, Disturbance.LOSS),
    "broken_link": Kind(broken_link, 1, Disturbance.LOSS),
    FULL_POOL: Kind(full_pool, 1, Disturbance.FAILOVER),
    "storage_error": Kind(storage_error, 3, Disturbance.FAILOVER),
}


def disturbance_of(faults: Sequence[HostFault]) -> Disturbance:
    """Return the worst that the faults of a step may cause."""
    worst = max((KINDS[fault.kind].worst for fault in faults), default=Disturbance.NONE)
    is_brief = len(faults) == 1 and faults[0].seconds <= BRIEF
    return min(worst, Disturbance.FAILOVER) if is_brief else worst
