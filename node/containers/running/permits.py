"""The rules of the control group by which a running container may open device nodes.

Owns which ones are in force: those of devices that the documents want, and that have not left the host, whose next
device gets the same numbers. Refuses to mount, and to wait for `Live.lock`: root inside can hold up both."""

import structlog
import trio

from lxdnode.drivers.devices import unix
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime import configure
from lxdnode.drivers.runtime.configure import Access
from lxdnode.drivers.runtime.containers import Runtime
from lxdnode.node.containers.running.live import Live

logger = structlog.get_logger(__name__)
_PAUSE = 5.0
"""Seconds before liblxc is asked again."""


async def settle(runtime: Runtime, live: Live, nursery: trio.Nursery) -> None:
    """Takes back the rules that a container is not to have, and gives it those that it lacks. DriverError: liblxc may
    have done it all the same, so a task in `nursery` insists on what is wanted from then on."""
    try:
        await _set(runtime, live, set())
    except DriverError:
        if not live.is_insisted_on:
            live.is_insisted_on = True
            nursery.start_soon(_insist_later, runtime, live)
        raise


async def _insist_later(runtime: Runtime, live: Live) -> None:
    await insist(runtime, live)
    live.is_insisted_on = False


async def _set(runtime: Runtime, live: Live, again: set[str]) -> None:
    """`again`: rules that are given or taken back whatever is noted of them."""
    if live.permitted == _wanted(live) and not again and not live.ruling.locked():
        return
    async with live.ruling:
        while live.running.alive and (due := (live.permitted ^ (wanted := _wanted(live))) | again):
            rule = min(due - wanted or due)
            live.doubted.add(rule)
            if configure.has_device_rules(runtime.layout) and not configure.is_for_all(rule):
                await runtime.set_group(live.running.name, "devices.allow" if rule in wanted else "devices.deny", rule)
            live.doubted.remove(rule)
            (live.permitted.add if rule in wanted else live.permitted.discard)(rule)


async def insist(runtime: Runtime, live: Live) -> None:
    """As `settle`, until it is done or the container has ended: nothing tells twice that a device has left."""
    while True:
        try:
            return await _set(runtime, live, live.doubted)
        except DriverError as error:
            logger.warning("rules for devices not set", container=live.running.name, error=str(error), retry_in=_PAUSE)
        await trio.sleep(_PAUSE)


def _wanted(live: Live) -> set[str]:
    parts = (part for name, one in live.plugged.items() if name not in live.leaving for part in one.parts)
    return {part.rule for part in parts if isinstance(part, Access) and not unix.has_left(part)}
