"""Autostart containers when the daemon starts, and stop them when the host shuts down.

This module decides which containers start or stop, in what order, and which must wait for the cluster.
"""

from collections.abc import Callable

import structlog
import trio

from lxdnode.drivers.config import is_false, is_true, parse_integer
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime.containers import Running, Runtime
from lxdnode.drivers.runtime.spawning import open_spawner
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.records import CONTAINERS, STOPPED, Expanded, expand
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node

logger = structlog.get_logger(__name__)
_PATIENCE = 30.0
"""Seconds to wait for one container's start before moving on to the next. Container root, or the author of its image or
checkpoint, can make a start hang forever.
"""
_STARTS = ("start", "restart")
"""Lock actions after which a container is running. A reboot from inside the container counts as a start."""
_SHUTDOWN = 30
"""Default number of seconds that a container gets to shut down when the host shuts down."""


class Boot:
    """Starts containers at daemon startup and stops them at host shutdown.

    Attributes:
        may_start: Set once the running containers are known, so containers can be started and stopped.
        done: Set once every autostart has succeeded, failed or timed out.
    """

    def __init__(self, node: Node, containers: Lifecycle) -> None:
        self._node = node
        self._containers = containers
        self.may_start = trio.Event()
        self.done = trio.Event()
        self._queued: set[str] = set()

    async def start_due(self, chosen: Callable[[str], bool]) -> None:
        """Start the autostart containers accepted by `chosen`, in priority order.

        Failures are logged and do not stop the sequence. Containers already queued by an earlier call are skipped.
        """
        own, view = self._containers, self._node.store.view()
        mine = [id for id, one in view.all(CONTAINERS) if one.member == self._node.member and chosen(id)]
        due = [
            one
            for one in map(own.runner.reports.as_reported, mine)
            if own.runner.live(one.id) is None and _starts_with_daemon(one) and one.id not in self._queued
        ]
        self._queued.update(one.id for one in due)
        for one in sorted(due, key=lambda one: (-_number(one, "boot.autostart.priority"), one.name)):
            ended = trio.Event()
            own.runner.look_after(self._start, one, ended)
            with trio.move_on_after(_PATIENCE):
                await ended.wait()
            await trio.sleep(max(_number(one, "boot.autostart.delay"), 0))

    async def _start(self, one: Expanded, ended: trio.Event) -> None:
        try:
            now = self._containers.runner.reports.as_reported(one.id)  # It may have changed while others started.
            is_due = now.container.member == self._node.member and _starts_with_daemon(now)
            if is_due and not self._node.shutdown.is_set():  # `end_all` would miss this container.
                await self._containers.start(one.id, stateful=now.status.stateful)
        except Exception as error:  # No failure may prevent the other containers or the daemon from starting.
            logger.error("failed to autostart container", container=one.name, exc_info=error)
        self._queued.discard(one.id)
        ended.set()

    async def end_all(self) -> None:
        """Stop all containers on this member in priority order, for host shutdown.

        Containers that were not frozen start again with the daemon. A container without a database record keeps
        running, unless the whole database is older than the host's state.
        """
        if self._node.bookmark.is_ahead:
            await self._end_by_name()
            return
        view = self._node.store.view()
        groups: dict[int, list[Expanded]] = {}
        starting = [id for id, work in self._node.locks.held.items() if work in _STARTS]
        for id in [id for id in {*self._containers.runner.all(), *starting} if view.get(CONTAINERS, id) is not None]:
            found = expand(view, id)
            groups.setdefault(_number(found, "boot.stop.priority"), []).append(found)
        for _, group in sorted(groups.items(), reverse=True):
            async with trio.open_nursery() as nursery:
                for found in group:
                    nursery.start_soon(self._end, found)

    async def _end_by_name(self) -> None:
        """Stop all running containers in parallel without updating the database, which is too old to identify them."""
        runner = self._containers.runner
        async with open_spawner() as spawner, trio.open_nursery() as nursery:
            runtime = Runtime(spawner, runner.layout, self._node.directory / "containers")
            for running in (await runtime.hold_all(lambda name: runner.paths(name).stopped)).values():
                nursery.start_soon(_shut_down, running)

    async def _end(self, found: Expanded) -> None:
        try:
            await self._stop(found)
        except DriverError as error:  # Still stop the other containers.
            logger.error("failed to stop container at host shutdown", container=found.name, error=str(error))

    async def _stop(self, found: Expanded) -> None:
        own, locks = self._containers, self._node.locks
        if own.runner.live(found.id) is None and locks.holder(found.id) in _STARTS:
            with trio.move_on_after(_PATIENCE):
                async with locks.hold(found.id, "stop"):
                    pass  # The start has now succeeded or failed.
        live = own.runner.live(found.id)
        if live is None:
            return
        live.busy = True
        power = "FROZEN" if live.is_frozen else "RUNNING"
        try:
            await own.shut_down(found.id, live, max(_number(found, "boot.host_shutdown_timeout", _SHUTDOWN), 0))
            event = "container-shutdown"
        except NodeError:
            await live.running.kill()
            event = "container-stopped"
        await live.ended.wait()
        await own.runner.reports.tell(found.id, STOPPED, event, power=power)


async def _shut_down(running: Running) -> None:
    try:
        await running.freeze(False)
        with trio.move_on_after(_SHUTDOWN):
            await running.shut_down()
        await running.kill()
        await running.ended()
    except DriverError as error:
        logger.error("failed to stop container at host shutdown", container=running.name, error=str(error))


def _number(found: Expanded, key: str, default: int = 0) -> int:
    text = found.config.get(key, "")
    return parse_integer(text) if text else default


def _starts_with_daemon(found: Expanded) -> bool:
    wanted = found.config.get("boot.autostart", "")
    if found.container.phase != "created" or is_false(wanted):
        return False
    return is_true(wanted) or found.status.volatile.get("volatile.last_state.power") == "RUNNING"
