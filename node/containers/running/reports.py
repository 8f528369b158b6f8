"""How the containers of this member are, written into the documents: at once, or when there is a quorum again.

Owns the order of reports, the notes of those that wait, and how a later one follows them."""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TypeVar

import msgspec
import structlog
import trio

from lxdnode.node.containers import rules
from lxdnode.node.containers.records import CONTAINERS, STOPPED, Expanded, expand
from lxdnode.node.containers.running.live import Paths
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.members.callers import asking
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_RETRY = 2.0
"""Seconds between two tries to report a state while there is no quorum."""
_MOST_EVENTS = 100
"""Of a report that waits, the newest: all of it must fit into one change."""
UNREPORTED = "unreported"
"""The kind of the notes of reports that wait; their names are the ids of containers."""
_POWER = "last_state__power"
_DONE = {
    "container-started": "start",
    "container-stopped": "stop",
    "container-shutdown": "shut down",
    "container-paused": "freeze",
    "container-resumed": "unfreeze",
}
"""What the history calls what has led to an event."""


class Report(msgspec.Struct, frozen=True):
    """What the documents are to say of a container: its newest state, the events that led to it, and what else changed
    (see `rules.transition`)."""

    state: str
    events: list[str] = []
    used_at: float | None = None
    changed: dict[str, str | None] = {}
    stateful: bool | None = None

    def followed_by(
        self, state: str, event: str, used_at: float | None, changed: Mapping[str, str | None], stateful: bool | None
    ) -> "Report":
        """This, and what came after it."""
        return Report(
            state,
            [*self.events, event][-_MOST_EVENTS:] if event else self.events,
            self.used_at if used_at is None else used_at,
            {**self.changed, **changed},
            stateful,
        )

    def describe(self, name: str) -> str:
        """What the history says of it. Without an event nobody has asked for it."""
        if self.events and self.events[-1] in _DONE:
            return f"{_DONE[self.events[-1]]} container {name}"
        return f"container {name} is {self.state.lower()}"

    def write(self, draft: Draft, id: str) -> None:
        """Into the documents. NotFound when the container is gone."""
        for event in self.events or [""]:
            rules.transition(draft, id, self.state, event, used_at=self.used_at, stateful=self.stateful, **self.changed)


class Reports:
    """`state(id)` says how a container is now."""

    def __init__(self, node: Node, state: Callable[[str], str]) -> None:
        self._node = node
        self._state = state
        self._missing = dict(node.notes.all(UNREPORTED, Report))
        self._nursery: trio.Nursery

    def start(self, nursery: trio.Nursery) -> None:
        """Reports that have to wait do so in tasks of `nursery`."""
        self._nursery = nursery

    def resume(self, gone: Iterable[str]) -> None:
        """Has reported what a daemon of before could not, once it is known what runs; `gone`: the containers that have
        stopped while no daemon looked."""
        for id in self._missing:
            self._nursery.start_soon(self._follow_up, id)
        for id, one in self._node.store.view().all(CONTAINERS):  # All: the documents may lack its start as well.
            if one.member == self._node.member and self._state(id) == STOPPED and self._paths(id).kept_down:
                known = self._missing.get(id) or Report(STOPPED)
                self.note(id, known.followed_by(STOPPED, "", None, {_POWER: "STOPPED"}, known.stateful))
        for id in gone:
            if id not in self._missing:
                self._nursery.start_soon(self.tell_gone, id)

    async def tell_gone(self, id: str) -> None:
        """Unless it has been started again. `last_state.power` stays, so that it starts with the daemon."""
        async with self._node.locks.hold(f"report:{id}", "report"):
            if self._state(id) != STOPPED:
                return
            try:
                await self._commit(id, Report(STOPPED))
            except NodeError as error:
                logger.warning("state not reported yet", container=self.name(id), why=str(error))
                self.note(id, Report(STOPPED))

    def name(self, id: str) -> str:
        """The name of a container, for people; its id when it has gone."""
        found = self._node.store.view().get(CONTAINERS, id)
        return found.name if found else id

    async def transact(self, request: str, rule: Callable[[Draft], T]) -> T:
        """Commits a change in the name of who asks now, or of this member. NodeError."""
        author = asking.get() or f"member:{self._node.member}"
        return await self._node.store.transact(rule, author=author, request=request)

    async def tell(
        self,
        id: str,
        state: str,
        event: str = "",
        *,
        started: bool = False,
        power: str = "",
        stateful: bool = False,
    ) -> None:
        """Commits how a container is now. While there is no quorum the host is right and the report follows later.

        `power`: `last_state.power`, which says whether it starts with the daemon, if not by the state. `stateful`: the
        state of its processes is kept."""
        now = time.time() if started else None
        power = power or ("STOPPED" if state == STOPPED else "RUNNING")
        extra: dict[str, str | None] = {_POWER: power}
        if started:
            extra["apply_template"] = None
        async with self._node.locks.hold(f"report:{id}", "report"):  # Else an older one could come to an end last.
            known = self._missing.get(id) or Report(state)
            report = known.followed_by(state, event, now, extra, stateful)
            try:
                await self._commit(id, report)
            except NodeError as error:
                logger.warning("state not reported yet", container=self.name(id), state=state, why=str(error))
                self.note(id, report)

    def note(self, id: str, report: Report) -> None:
        """Keeps what could not be committed, and tries again until it is: on the disk for the next daemon, if there is
        room. Without room that one learns only that the container is not to start."""
        if id not in self._missing:  # Else a task tries already.
            self._nursery.start_soon(self._follow_up, id)
        self._missing[id] = report
        try:
            self._node.notes.put(UNREPORTED, id, report)
        except OSError as error:
            logger.warning("a report that waits is not on the disk", container=self.name(id), error=error.strerror)
            if report.changed.get(_POWER, "RUNNING") != "RUNNING":
                with suppress(OSError):
                    self._paths(id).keep_down()

    def _paths(self, id: str) -> Paths:
        return Paths(self._node.directory, self.name(id))

    async def _commit(self, id: str, report: Report) -> None:
        def write(draft: Draft) -> None:
            container = draft.get(CONTAINERS, id)
            if container and container.phase == "created" and container.member != self._node.member:
                raise NotFound  # Another member has taken it over while this one was away.
            report.write(draft, id)

        try:
            await self.transact(report.describe(self.name(id)), write)
        except NotFound:
            logger.info("a container is gone before its state was reported", container=self.name(id))
        await self._node.bookmark.move()
        self._node.notes.delete(UNREPORTED, id)
        with suppress(OSError):
            self._paths(id).forget_kept_down()
        self._missing.pop(id, None)

    async def _follow_up(self, id: str) -> None:
        """Until it is committed, by whichever report comes first. What runs is right, whatever was noted."""
        while True:
            await trio.sleep(_RETRY)
            async with self._node.locks.hold(f"report:{id}", "report"):
                report = self._missing.get(id)
                if report is None:
                    return
                with suppress(NodeError):
                    await self._commit(id, msgspec.structs.replace(report, state=self._state(id)))

    def waiting(self, id: str) -> Report | None:
        """What the documents do not say yet of a container."""
        return self._missing.get(id)

    def as_reported(self, id: str) -> Expanded:
        """A container as the documents will have it after the report that waits, if one does. NotFound."""
        draft = Draft(self._node.log.state)
        if report := self._missing.get(id):
            report.write(draft, id)
        return expand(draft, id)

    def missing(self) -> dict[str, str]:
        """How the containers are of which the documents do not say it yet, by id."""
        return {id: self._state(id) for id in self._missing}

    def stored(self) -> dict[str, bool]:
        """Whether the processes of containers are stored, where a report that waits says so, by id."""
        return {id: report.stateful for id, report in self._missing.items() if report.stateful is not None}
