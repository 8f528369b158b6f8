"""Build the instance state objects for `GET /1.0/instances/NAME/state` and for instance listings.

For a listing (API extension `container_full`), all members are queried in parallel.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
import structlog
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux import usage
from lxdnode.drivers.linux.blocking_io import run_blocking, run_until_blocked
from lxdnode.drivers.linux.netlink import Interface, interface_names
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances.config import vm_disks
from lxdnode.node.instances.config.volatile import EXIT_STATUS
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.machinery.timeutil import ZERO_TIME, to_datetime
from lxdnode.node.machinery.trio_util import take_turn
from lxdnode.node.records.instances import (
    STATUS_CODES,
    STOPPED,
    Expanded,
    Instance,
    displayed_state,
    expand,
    local_instances,
)
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)
T = TypeVar("T")

PATH = "/internal/containers/states"
_MAX_CONCURRENT_READS = 4
"""Number of instances read concurrently. More threads would only compete with the event loop for the GIL."""
_SLOT_TIMEOUT = 0.25
"""Seconds after which a slow instance no longer counts towards `_MAX_CONCURRENT_READS`."""
_READ_TIMEOUT = 3.0
"""Seconds, on an idle host, after which a listing or scrape omits an instance. Container root can block the read."""
States = dict[str, msgspec.Raw]
"""API state objects as JSON, by instance ID. As dictionaries, thousands of them cause long garbage collections."""
_NO_MEMORY = {"usage": 0, "usage_peak": 0, "total": 0, "swap_usage": 0, "swap_usage_peak": 0}


class _Listing(msgspec.Struct):
    """A member's response to `PATH`."""

    metadata: States


async def read(
    runner: Runner,
    instance: Expanded,
    host_interfaces: dict[int, str] | None = None,
    usages: Mapping[InstanceHandle, usage.Usage] | None = None,
) -> dict[str, Any]:
    """Return the API state object of an instance on this member.

    Args:
        host_interfaces: The host's interface names by index, if already known.
        usages: The resource usage of the instances for which it has already been read.
    """
    live = runner.live(instance.id)
    status = displayed_state(instance, runner.state(instance.id))
    state: dict[str, Any] = {
        "status": status,
        "status_code": STATUS_CODES[status],
        "started_at": to_datetime(ZERO_TIME),
    }
    if re.fullmatch("[0-9]{1,3}", exit_status := instance.status.volatile.get(EXIT_STATUS, "")):
        state["exit_status"] = int(exit_status)
    if live is None or status == STOPPED:
        empty = {"disk": {}, "network": None, "memory": _NO_MEMORY, "pid": 0, "processes": 0, "cpu": {"usage": 0}}
        with suppress(DriverError, OSError, NodeError):  # Its volume is being created, moved or deleted.
            empty["disk"] = await _disk(runner, instance)
        return state | empty
    if live.health:
        state["health"] = live.health
    used = usages[live] if usages and live in usages else await run_blocking(instance.id, live.usage)
    used = await live.complete_usage(used)
    if host_interfaces is None:
        host_interfaces = await trio.to_thread.run_sync(interface_names)
    return state | {
        "cpu": {"usage": used.cpu},
        "disk": await _disk(runner, instance),
        "memory": {
            "usage": used.memory,
            "usage_peak": used.memory_peak,
            "total": used.memory_total,
            "swap_usage": used.swap,
            "swap_usage_peak": used.swap_peak,
        },
        "network": {interface.name: _interface(interface, host_interfaces) for interface in used.interfaces},
        "pid": live.running.pid,
        "processes": used.processes,
        "started_at": to_datetime(instance.status.last_used_at or ZERO_TIME),
    }


async def _disk(runner: Runner, instance: Expanded) -> dict[str, Any]:
    """Return the `disk` section of an instance's state: root disk usage, if that is known."""
    disk = await runner.disk_usage(instance)
    if disk is None:
        return {}
    name, device = root_disk(instance.devices)
    quota = parse_size(device.get("size", "")) or parse_size(instance.record.volume.get("size", ""))
    total = vm_disks.disk_size(instance) if instance.type == VIRTUAL_MACHINE else quota
    age = {"measured_at": to_datetime(disk.measured_at)} if disk.measured_at else {}
    return {name: {"usage": disk.used, "total": total, **age}}


def _interface(interface: Interface, host_interfaces: dict[int, str]) -> dict[str, Any]:
    return {
        "addresses": [
            {"family": a.family, "address": a.address, "netmask": a.netmask, "scope": a.scope}
            for a in interface.addresses
        ],
        "counters": {
            "bytes_received": interface.bytes_received,
            "bytes_sent": interface.bytes_sent,
            "packets_received": interface.packets_received,
            "packets_sent": interface.packets_sent,
            "errors_received": interface.errors_received,
            "errors_sent": interface.errors_sent,
            "packets_dropped_inbound": interface.packets_dropped_inbound,
            "packets_dropped_outbound": interface.packets_dropped_outbound,
        },
        "hwaddr": interface.hwaddr,
        "host_name": host_interfaces.get(interface.peer, "") if interface.peer else "",
        "mtu": interface.mtu,
        "state": interface.state,
        "type": interface.type,
    }


async def local_states(node: Node, runner: Runner, project: str | None) -> States:
    """Return the states of this member's instances in a project or, given None, in all projects."""
    view, local = node.store.view(), local_instances(node.log)
    ids = [id for id, instance in local.items() if project in (None, instance.project)]
    return await _read_states(runner, view, ids)


async def _read_states(runner: Runner, view: View, ids: list[str]) -> States:
    """Return the states of local instances, omitting any that exit or time out while being read."""
    await runner.wait_until_discovered()
    host_interfaces = await trio.to_thread.run_sync(interface_names)
    running = (live for live in map(runner.live, ids) if live and live.running.alive)
    usages = await run_until_blocked({live: live.usage for live in running}, _SLOT_TIMEOUT)

    async def read_as_json(id: str) -> msgspec.Raw:
        return msgspec.Raw(msgspec.json.encode(await read(runner, expand(view, id), host_interfaces, usages)))

    return await read_each(ids, read_as_json)


async def read_each(ids: Iterable[str], read_one: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Call `read_one` for a few instances at a time, and return the results by ID without failures and timeouts.

    Each instance has its own timeout. There is no overall timeout, because the duration grows with the number of
    instances.
    """
    results: dict[str, T] = {}
    pending = iter(ids)
    timeout = scaled_timeout(_READ_TIMEOUT)

    async def add(id: str, done: trio.Event) -> None:
        try:
            with trio.fail_after(timeout):
                results[id] = await read_one(id)
        except trio.TooSlowError:
            logger.warning("omitting instance state from listing", instance=id, error=f"no response in {timeout:.0f} s")
        except (OSError, DriverError, NodeError) as error:
            logger.info("omitting instance state from listing", instance=id, error=str(error))
        done.set()

    async def work() -> None:
        for id in pending:
            nursery.start_soon(add, id, done := trio.Event())
            with trio.move_on_after(_SLOT_TIMEOUT):
                await done.wait()

    async with trio.open_nursery() as nursery:
        for _ in range(_MAX_CONCURRENT_READS):
            nursery.start_soon(work)
    return results


async def states_by_member(
    node: Node, runner: Runner, view: View, instances: Mapping[str, Instance], project: str | None = None
) -> dict[int, States]:
    """Query members in parallel for instance states. Members that are or become unreachable are omitted.

    Args:
        instances: The records of the wanted instances, by ID. Other members also return the rest of `project`.
        project: The project of all these instances, or None.
    """
    by_member: dict[int, States] = {}
    members = {instance.member for instance in instances.values()}

    async def query(number: int) -> None:
        try:
            response = await node.peers.query(number, PATH if project is None else f"{PATH}?project={project}")
            await take_turn()  # Many responses arrive together, and decoding a large one takes milliseconds.
            by_member[number] = response.metadata() if response.status >= 400 else response.decode(_Listing).metadata
        except NodeError as error:
            logger.warning("omitting a member's instance states from listing", member=number, error=str(error))

    async with trio.open_nursery() as nursery:
        for number in members & node.members.reachable() - {node.member}:
            nursery.start_soon(query, number)
        if node.member in members:
            local = [id for id, instance in instances.items() if instance.member == node.member]
            with suppress(Unavailable):  # Like those of an offline member, their state is unknown.
                by_member[node.member] = await _read_states(runner, view, local)
    return by_member
