"""Lists stay complete on a host that is full or busy, and one blocked container does not delay them for long."""

import math
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from lxdnode.drivers.linux import timeouts
from lxdnode.drivers.lxc import containers
from lxdnode.node.errors import Unavailable
from lxdnode.node.instances import states
from lxdnode.node.instances.lxc.limits import CgroupLimits
from lxdnode.node.instances.running import address_conflicts
from lxdnode.node.members import peers
from lxdnode.node.records.instances import Instance


async def list_states(monkeypatch: pytest.MonkeyPatch, seconds: Mapping[str, float]) -> set[str]:
    """Return the containers whose state is listed, given the `seconds` that reading each one takes."""

    async def read(_runner: object, id: str, _outside: object, _usages: object) -> dict[str, Any]:
        await trio.sleep(seconds[id])
        return {}

    monkeypatch.setattr(states, "read", read)
    monkeypatch.setattr(states, "expand", lambda _view, id: id)
    monkeypatch.setattr(states, "scaled_timeout", lambda idle: idle)
    monkeypatch.setattr(states, "logger", Mock())
    # The virtual clock would jump past every deadline while a real thread reads the interface names.
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock(return_value={}))
    node = Mock(member=1, **{"members.reachable.return_value": {1}})
    records = {id: Instance(name=id, member=1) for id in seconds}
    runner = Mock(live=lambda _id: None, wait_until_discovered=trio.lowlevel.checkpoint)
    return set((await states.states_by_member(node, runner, Mock(), records))[1])


async def test_list_of_300_slow_containers_is_complete(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = {f"c{number}": 1.5 for number in range(300)}
    assert await list_states(monkeypatch, seconds) == set(seconds)


async def test_blocked_containers_are_omitted_without_delaying_others(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocked = {f"blocked{number}": math.inf for number in range(20)}
    with trio.fail_after(5):
        assert await list_states(monkeypatch, blocked | {"c1": 0.01}) == {"c1"}


def member(monkeypatch: pytest.MonkeyPatch, responds_after: float, heartbeats_for: float) -> peers.Peers:
    """Return connections to member 2, which responds and sends heartbeats as given, in seconds from now."""
    last_heartbeat = trio.current_time() + heartbeats_for

    async def request(*_: object) -> str:
        await trio.sleep(responds_after)
        return "response"

    store = Mock(**{"log.liveness": lambda: {2: max(trio.current_time() - last_heartbeat, 0.1)}})
    created = peers.Peers(Path(), store)
    monkeypatch.setattr(created, "request", request)
    monkeypatch.setattr(peers, "name_of", lambda *_: "m2")
    return created


async def test_query_waits_for_a_slow_member_that_sends_heartbeats(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cast(str, await member(monkeypatch, 30, math.inf).query(2, "/states")) == "response"


@pytest.mark.parametrize(("heartbeats_for", "limit"), [(0, 2.2), (10, 12.2), (math.inf, 121)])
async def test_query_to_unresponsive_member_times_out(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, heartbeats_for: float, limit: float
) -> None:
    with trio.fail_after(limit), pytest.raises(Unavailable, match="Member m2 has not responded to GET /states"):
        await member(monkeypatch, math.inf, heartbeats_for).query(2, "/states")


async def test_connect_timeout_excludes_the_wait_for_a_turn(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "take_turn", partial(trio.sleep, 60))
    with trio.move_on_after(4) as timeout:
        assert await peers._run_in_turn(timeout, lambda: "") == ""
        await trio.sleep_forever()
    assert trio.current_time() == pytest.approx(64)


@pytest.mark.parametrize(
    ("loadavg", "expected"),
    [("0.50 0 0 1/90 7", 10), ("16.00 0 0 1/90 7", 20), ("0.50 0 0 80/900 7", 100), ("9000.0 0 0 1/90 7", 200)],
)
def test_timeouts_grow_with_the_load_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch, loadavg: str, expected: float
) -> None:
    monkeypatch.setattr(timeouts, "Path", lambda _: SimpleNamespace(read_text=lambda: loadavg))
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    assert timeouts.scaled_timeout(10) == expected


async def test_containers_that_stop_together_share_one_cpu_rebalance(monkeypatch: pytest.MonkeyPatch) -> None:
    resources, balance = CgroupLimits(Mock(), Mock(), {}, Path()), Mock(return_value={})
    monkeypatch.setattr(resources, "balance", balance)
    async with trio.open_nursery() as nursery:
        for _ in range(300):
            nursery.start_soon(resources.rebalance_soon)
    assert balance.call_count == 1
    await resources.rebalance_soon()
    assert balance.call_count == 2


def test_cpusets_are_read_once_while_no_container_has_a_cpu_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.drivers.linux.limits.usable_cpus", lambda _layout: {0, 1})
    groups = Mock(is_pinning=False, **{"read.return_value": "0-1"})
    resources = CgroupLimits(Mock(), Mock(), {"c1": Mock(applied={}, running=Mock(groups=groups))}, Path())
    assert [resources.balance({}), resources.balance({}), groups.read.call_count] == [{}, {}, 1]
    resources.write_cpus({"c1": "0"})
    groups.read.return_value = "0"
    assert resources.balance({}) == {"c1": "0,1"}


def test_addresses_of_a_running_container_are_derived_once_per_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_conflicts, "_attached_nics", derive := Mock(return_value=[]))
    live = Mock(attached_devices={})
    guard = address_conflicts.AddressGuard(Mock(), Mock(), Mock(), {"c1": live})
    assert [guard.held(), guard.held(), derive.call_count] == [{}, {}, 1]
    live.attached_devices["eth0"] = Mock()
    assert [guard.held(), derive.call_count] == [{}, 2]


@pytest.mark.parametrize(("is_busy", "exits_after", "waited"), [(True, 9, 9), (True, math.inf, 15), (False, 9, 2)])
async def test_monitor_that_queues_in_the_kernel_is_given_time_to_clean_up(
    autojump_clock: trio.testing.MockClock,
    monkeypatch: pytest.MonkeyPatch,
    is_busy: bool,
    exits_after: float,
    waited: float,
) -> None:
    class Monitor:
        pid, exits_at = 7, trio.current_time() + exits_after

        @property
        def alive(self) -> bool:
            return trio.current_time() < self.exits_at

        def signal(self, _number: int) -> None:
            self.exits_at = trio.current_time()

        async def wait(self) -> None:
            await trio.sleep_until(self.exits_at)

    monkeypatch.setattr(containers, "scaled_timeout", lambda idle: idle)
    monkeypatch.setattr(containers, "is_busy", lambda _pid: is_busy)
    init, started = Mock(alive=False, wait=AsyncMock()), trio.current_time()
    await containers.RunningContainer("c1", init, cast(Any, Monitor()), Mock(frozen=False), Path(), 0).kill()
    assert trio.current_time() - started == pytest.approx(waited)
