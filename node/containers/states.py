"""How containers are now, as GET state shows it (spec/containers.md 4): one of this member, or those of all members,
who are asked for their own at the same time (container_full).

Owns the shape, who is asked and for how long; refuses to measure (`drivers/runtime/state.py` does)."""

from collections.abc import Collection
from typing import Any

import structlog
import trio

from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.load import scaled_timeout
from lxdnode.drivers.runtime import state as usage
from lxdnode.drivers.runtime.netlink import Interface, interface_names
from lxdnode.drivers.runtime.reach import reach
from lxdnode.node.containers.records import CONTAINERS, STATUS_CODES, STOPPED, Expanded, expand
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View

logger = structlog.get_logger(__name__)

PATH = "/internal/containers/states"
_AT_A_TIME = 4
"""Containers that are read at once. More threads only compete with the event loop for the interpreter lock."""
_TURN = 0.25
"""Seconds after which a slow container no longer counts towards `_AT_A_TIME`."""
_PATIENCE = 3.0
"""Seconds, on an idle host, after which a list omits the state of a container: its root user can block the read."""
States = dict[str, Any]
"""State objects by the ids of their containers."""
_NO_MEMORY = {"usage": 0, "usage_peak": 0, "swap_usage": 0, "swap_usage_peak": 0}


async def read(runner: Runner, found: Expanded, outside: dict[int, str] | None = None) -> dict[str, Any]:
    """The state object of a container of this member. `outside`: the host's interface names by index, if known."""
    live = runner.live(found.id)
    status = runner.state(found.id)
    shown: dict[str, Any] = {"status": status, "status_code": STATUS_CODES[status]}
    if live is None or status == STOPPED:
        empty = {"disk": None, "network": None, "memory": _NO_MEMORY, "pid": 0, "processes": 0, "cpu": {"usage": 0}}
        return shown | empty
    used = await reach(found.id, usage.read, live.running, runner.layout)
    if outside is None:
        outside = await trio.to_thread.run_sync(interface_names)
    return shown | {
        "cpu": {"usage": used.cpu},
        "disk": await _disk(runner, found),
        "memory": {
            "usage": used.memory,
            "usage_peak": used.memory_peak,
            "swap_usage": used.swap,
            "swap_usage_peak": used.swap_peak,
        },
        "network": {one.name: _interface(one, outside) for one in used.interfaces},
        "pid": live.running.init.pid,
        "processes": used.processes,
    }


async def _disk(runner: Runner, found: Expanded) -> dict[str, Any]:
    """The root disk only, and only where the driver can tell."""
    used = await runner.disk_usage(found)
    return {} if used is None else {root_disk(found.devices)[0]: {"usage": used}}


def _interface(one: Interface, outside: dict[int, str]) -> dict[str, Any]:
    return {
        "addresses": [
            {"family": a.family, "address": a.address, "netmask": a.netmask, "scope": a.scope} for a in one.addresses
        ],
        "counters": {
            "bytes_received": one.bytes_received,
            "bytes_sent": one.bytes_sent,
            "packets_received": one.packets_received,
            "packets_sent": one.packets_sent,
        },
        "hwaddr": one.hwaddr,
        "host_name": outside.get(one.peer, "") if one.peer else "",
        "mtu": one.mtu,
        "state": one.state,
        "type": one.type,
    }


async def here(node: Node, runner: Runner, view: View) -> States:
    """The states of the containers of this member; one that ends just now is left out.

    Each container has its own timeout. The whole list has none, because its duration grows with their number."""
    found: States = {}
    outside = await trio.to_thread.run_sync(interface_names)
    pending = (id for id, container in view.all(CONTAINERS) if container.member == node.member)
    patience = scaled_timeout(_PATIENCE)

    async def add(id: str, done: trio.Event) -> None:
        try:
            with trio.fail_after(patience):
                found[id] = await read(runner, expand(view, id), outside)
        except trio.TooSlowError:
            logger.warning("state of a container is left out", container=id, error=f"no response in {patience:.0f} s")
        except (OSError, DriverError, NodeError) as error:
            logger.info("state of a container is left out", container=id, error=str(error))
        done.set()

    async def work() -> None:
        for id in pending:
            nursery.start_soon(add, id, done := trio.Event())
            with trio.move_on_after(_TURN):
                await done.wait()

    async with trio.open_nursery() as nursery:
        for _ in range(_AT_A_TIME):
            nursery.start_soon(work)
    return found


async def of_members(node: Node, runner: Runner, view: View, members: Collection[int]) -> dict[int, States]:
    """The states on each member that is reachable until it has responded."""
    found: dict[int, States] = {}

    async def ask(number: int) -> None:
        try:
            found[number] = (await node.peers.query(number, PATH)).metadata()
        except NodeError as error:
            logger.warning("states of a member are left out", member=number, error=str(error))

    async with trio.open_nursery() as nursery:
        for number in set(members) & node.members.reachable() - {node.member}:
            nursery.start_soon(ask, number)
        if node.member in members:
            found[node.member] = await here(node, runner, view)
    return found
