"""What a daemon that starts makes of the difference between the containers that run and their documents.

Owns which of them are this member's, which are thawed, and what is left of those that stopped meanwhile; refuses to
find, watch and end them (`runner.py` does)."""

from collections.abc import Iterator, Mapping

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.cgroup import Layout, remove
from lxdnode.drivers.runtime.configure import group_names
from lxdnode.drivers.runtime.containers import Running
from lxdnode.node.containers import rules
from lxdnode.node.containers.records import CONTAINERS, FROZEN, KIND, Expanded, expand
from lxdnode.node.containers.running import starting
from lxdnode.node.containers.running.live import Live, LiveContainers
from lxdnode.node.containers.running.reports import Reports
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View

logger = structlog.get_logger(__name__)


class Takeover:
    """Brings documents and host together again after a time in which no daemon looked. `have_run`: the ids of the
    containers that ran before it was ready."""

    def __init__(self, node: Node, containers: LiveContainers, reports: Reports, layout: Layout) -> None:
        self._node = node
        self._containers = containers
        self._reports = reports
        self._layout = layout
        self.have_run: set[str] = set()

    def note_running(self, id: str) -> None:
        """A container was started or taken up."""
        if not self._node.ready.is_set():
            self.have_run.add(id)

    def known(self, view: View, running_now: Mapping[str, Running]) -> Iterator[tuple[Expanded, Running]]:
        """Those of the containers that run which are this member's. The others are logged."""
        for name, running in running_now.items():
            id = view.find(KIND, name)
            container = None if id is None else view.get(CONTAINERS, id)
            if id is None or container is None or container.member != self._node.member:
                words = "a container runs that this member does not know (lxd-node adopt)"
                logger.warning(words, container=name, pid=running.init.pid)
            else:
                yield expand(view, id), running

    async def settle_later(self, id: str, live: Live) -> None:
        """As `settle`, once its control groups have answered."""
        await live.running.wait_for_groups()
        async with self._node.locks.hold(id, "take up"):
            try:
                if live.running.alive:
                    await self.settle(expand(self._node.store.view(), id), live.running)
            except (DriverError, NodeError) as error:
                logger.error("container may stay frozen", container=live.running.name, error=str(error))

    async def settle(self, found: Expanded, running: Running) -> None:
        """Thaws a container that was taken up unless it is to be frozen, and reports how it is."""
        id = found.id
        known = self._reports.waiting(id)
        if running.frozen and (known.state if known else found.status.state) != FROZEN:
            if found.container.phase == "moving":
                return  # It may run elsewhere by now: who settles the move lets it go on, or ends it.
            await running.freeze(False)  # It stood still for a copy that nobody makes any more.
        if found.status.state != self._containers.state(id):
            await self._reports.tell(id, self._containers.state(id))

    async def clear_stopped(self, view: View, begun: set[str]) -> None:
        """Clears and reports those that run by their documents, and were not taken up. Also clears those named in
        `begun`: the daemon before ended during their start, which fails without it."""
        gone = self._missed(view)
        failed = {id: name for name in begun if (id := view.find(KIND, name))}
        async with trio.open_nursery() as nursery:  # Before any of them is started again.
            for id, name in (gone | failed).items():
                nursery.start_soon(self._clear, id, name)
        self._reports.resume(gone)

    async def report_stopped(self) -> None:
        """Reports those whose start was in doubt when the daemon before ended, and has turned out to be committed. They
        do not run: a start that was cut short is ended."""
        for id, name in self._missed(self._node.store.view()).items():
            if self._reports.waiting(id) is None and self._node.locks.holder(id) is None:
                async with self._node.locks.hold(id, "take up"):
                    if self._containers.live(id) is None:
                        await self._clear(id, name)
                        await self._reports.tell_gone(id)

    def _missed(self, view: View) -> dict[str, str]:
        """Id -> name of this member's containers that run by their documents, and are not known to."""
        return {
            id: container.name
            for id, container in view.all(CONTAINERS)
            if container.member == self._node.member and not self._containers.live(id) and rules.is_running(view, id)
        }

    async def _clear(self, id: str, name: str) -> None:
        """Removes what the kernel still has of a container that stopped while no daemon looked."""
        cgroups = group_names(starting.group(name, id, self._node.member))
        try:
            await trio.to_thread.run_sync(remove, self._layout, cgroups)
        except DriverError as error:
            logger.error("control groups not removed", container=name, error=str(error))
        await self._containers.unconfine(name)
