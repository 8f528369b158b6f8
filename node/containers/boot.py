"""What the start and the end of a daemon are for its containers: some start with it, and all end with the host.

Owns which and in what order, and what has to wait for the cluster; refuses to start and stop anything itself
(`lifecycle.py` does)."""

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
"""Seconds that the next container waits for one that starts: root in a container, or whoever has made its image or its
stored processes, can have a start take for ever."""
_STARTS = ("start", "restart")
"""The work after which a container runs. A reboot from inside is a start."""
_SHUTDOWN = 30
"""Seconds that a container has to end with the host, unless it says otherwise."""


class Boot:
    """`may_start`: what runs here is known, and containers may start and stop. `done`: all that start with the daemon
    have done so, or failed, or keep the next ones waiting no longer."""

    def __init__(self, node: Node, containers: Lifecycle) -> None:
        self._node = node
        self._containers = containers
        self.may_start = trio.Event()
        self.done = trio.Event()
        self._queued: set[str] = set()

    async def start_due(self, chosen: Callable[[str], bool]) -> None:
        """Starts what is to start with the daemon, in order; a failure is logged and the next one goes on. What an
        earlier call has still to start is left to that."""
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
            if is_due and not self._node.shutdown.is_set():  # `end_all` would not know of it.
                await self._containers.start(one.id, stateful=now.status.stateful)
        except Exception as error:  # Whatever it is: the others start, and so does the daemon.
            logger.error("container does not start with the daemon", container=one.name, exc_info=error)
        self._queued.discard(one.id)
        ended.set()

    async def end_all(self) -> None:
        """Stops all containers of this member, by priority; those that were not frozen start again with the daemon. One
        that lost its documents runs on, as nobody knows what it is, unless all documents are older than the host."""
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
        """All that run, at once and unreported: old documents do not say which they are."""
        runner = self._containers.runner
        async with open_spawner() as spawner, trio.open_nursery() as nursery:
            runtime = Runtime(spawner, runner.layout, self._node.directory / "containers")
            for running in (await runtime.hold_all(lambda name: runner.paths(name).stopped)).values():
                nursery.start_soon(_shut_down, running)

    async def _end(self, found: Expanded) -> None:
        try:
            await self._stop(found)
        except DriverError as error:  # The others end all the same.
            logger.error("container has not ended with the host", container=found.name, error=str(error))

    async def _stop(self, found: Expanded) -> None:
        own, locks = self._containers, self._node.locks
        if own.runner.live(found.id) is None and locks.holder(found.id) in _STARTS:
            with trio.move_on_after(_PATIENCE):
                async with locks.hold(found.id, "stop"):
                    pass  # It runs now, or has failed to.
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
        logger.error("container has not ended with the host", container=running.name, error=str(error))


def _number(found: Expanded, key: str, default: int = 0) -> int:
    text = found.config.get(key, "")
    return parse_integer(text) if text else default


def _starts_with_daemon(found: Expanded) -> bool:
    wanted = found.config.get("boot.autostart", "")
    if found.container.phase != "created" or is_false(wanted):
        return False
    return is_true(wanted) or found.status.volatile.get("volatile.last_state.power") == "RUNNING"
