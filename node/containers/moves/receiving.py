"""Containers that come to this member from another one: their data are fetched, or are there already, and it takes them
over (spec/clustering.md 8).

Owns the order of data, processes and document at the new member."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal
from urllib.parse import quote

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import stream
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers.data import root_size
from lxdnode.node.containers.intents import MOVES, Move, check_name_unused
from lxdnode.node.containers.moves import passes
from lxdnode.node.containers.moves import rules as move_rules
from lxdnode.node.containers.moves.endings import Endings
from lxdnode.node.containers.records import Expanded, expand
from lxdnode.node.containers.snapshots import checkpoints
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.storage.strangers import trust
from lxdnode.node.storage.streams import Cargo
from lxdnode.node.store.documents import Draft

logger = structlog.get_logger(__name__)
_PATIENCE = 30.0
"""Seconds for which a move waits until what another one has left in its way is removed."""


class Handover(msgspec.Struct):
    """What the old member asks of the new one: to fetch a container's data from it, and to take it over. `live`: with
    its processes, whose state is among the data. `ahead`: it runs on, and the rest of its data follows."""

    member: int
    name: str
    operation: str
    live: bool = False
    ahead: bool = False


class Receiving(Endings):
    """Containers that come: `receive` and `take`. How that ends is in `Endings`, which this is."""

    async def take(self, id: str, name: str, operation: str, author: str) -> None:
        """Takes over a container of a member that is away, whose data this one sees too. DriverError while that host
        still has them in use."""
        await self._node.until_ready()
        asked = Handover(self._get(id).member, self._get(id).name, operation)
        begin = partial(move_rules.begin, id=id, name=name, operation=operation, is_abandoned=True)
        self._node.store.rehearse(begin)
        async with self._taking(id, "take"):
            await self._write(author, begin)
            await self._take_shared(id, asked)
        await self._rename(id, name, author)

    async def receive(self, id: str, request: Handover) -> None:
        """Fetches the data of a container that another member lets go, and takes it over."""
        await self._node.until_ready()
        await self._node.store.barrier()
        if self.is_shared(id):
            async with self._taking(id, "receive"):
                await self._take_shared(id, msgspec.structs.replace(request, name=self._get(id).name))
            await self._rename(id, request.name, f"member:{request.member}")
        else:
            await self._receive(id, request)

    @asynccontextmanager
    async def _taking(self, id: str, side: Literal["receive", "take"]) -> AsyncIterator[None]:
        """Notes that a container whose data all members see becomes this one's in the block."""
        async with self._node.locks.hold(id, "move"), Undo() as undo:
            container = self._get(id)
            self._node.notes.put(MOVES, id, Move(side, container.pool, container.name, self._data.snapshots(id)))
            undo.add("see how the move ended", self._settle_in_background, id)
            yield
        self._forget_intent(id)
        self._containers.runner.maas.follow(expand(self._node.store.view(), id))

    async def _take_shared(self, id: str, request: Handover) -> None:
        self._node.store.rehearse(lambda draft: self._complete(draft, id, request))
        await self._data.take(self._get(id), self._data.snapshots(id))
        with trio.CancelScope(shield=True):
            await self._take_over(id, request)

    async def _rename(self, id: str, name: str, author: str) -> None:
        if name != self._get(id).name:
            await self._containers.rename(id, name, author)

    async def _receive(self, id: str, request: Handover) -> None:
        async with self._node.locks.hold(id, "move"), Undo() as undo:
            found = expand(self._node.store.view(), id)
            if found.container.phase != "moving" or found.container.operation != request.operation:
                raise NodeError(f"The move of container '{found.name}' was given up")
            undo.add("see how the move ended", self._settle_in_background, id)
            await self._bring(found, request)
            if request.ahead:
                self._settle_in_background(id)  # Unless the rest comes.
                return
            await self._go_over(found, request)
        self._forget_intent(id)
        self._containers.runner.maas.follow(found)

    async def _bring(self, found: Expanded, request: Handover) -> None:
        """Has here what the container has where it leaves: all of it, or what differs since it came."""
        id, container, left = found.id, found.container, self._node.notes.get(MOVES, found.id, Move)
        if left is not None and left.operation == request.operation:
            self._check_begun(id, request)
            async with self._storage.mounted(container.pool, request.name) as volume:
                await self._synchronize(volume, id, request)
            return
        if left is not None:  # Of a move that failed: this is a new one.
            await self._remove(id, left)
            self._forget_intent(id)
        pool, snapshots = container.pool, self._data.snapshots(id)
        await self._check(id, request, pool, snapshots)
        check_name_unused(self._node.notes, id, pool, request.name)
        self._node.notes.put(MOVES, id, Move("receive", pool, request.name, snapshots, operation=request.operation))
        await self._fetch(id, request, pool, snapshots)
        await self._data.set_quota(msgspec.structs.replace(container, name=request.name), root_size(found))
        self._begun[id] = request.operation

    async def _go_over(self, found: Expanded, request: Handover) -> None:
        """Makes a container this member's whose data are here; its processes go on once it is."""
        id, runner = found.id, self._containers.runner
        await self._data.secure(found.container.pool, request.name, self._data.snapshots(id))
        if request.live:
            await runner.start(id, event="", stateful=True, held=True)
        with trio.CancelScope(shield=True):
            await self._take_over(id, request)
            if request.live:
                await runner.go_on(id)

    async def _check(self, id: str, request: Handover, pool: str, snapshots: list[str]) -> None:
        with trio.move_on_after(_PATIENCE):  # A container of this name may have been given up here just now.
            for other, left in list(self._node.notes.all(MOVES, Move)):
                if (left.pool, left.name) == (pool, request.name) and other != id:
                    await self._try_to_settle(other)
        await self._check_free(pool, request.name, snapshots)
        if request.live:
            checkpoints.require("Unable to perform container live migration.")
        self._node.store.rehearse(lambda draft: self._complete(draft, id, request))

    def _check_begun(self, id: str, request: Handover) -> None:
        """NodeError when the rest of what a daemon of before has fetched comes: a power cut may have taken of that what
        was not on the disk."""
        if self._begun.get(id) != request.operation:
            raise NodeError(f"lxd-node was started anew where container '{request.name}' moves to: move it again")

    def _complete(self, draft: Draft, id: str, request: Handover) -> None:
        host = self._containers.host
        move_rules.complete(draft, id, request.name, request.operation, host, live=request.live)

    async def _take_over(self, id: str, request: Handover) -> None:
        try:
            await self._write(f"member:{request.member}", lambda draft: self._complete(draft, id, request))
        except Unavailable:
            raise  # It may be this member's all the same: `_settle` finds out.
        except NodeError:
            await self._containers.runner.end(request.name)  # The processes go on where they were.
            raise

    async def _check_free(self, pool: str, name: str, snapshots: list[str]) -> None:
        driver, volume = self._storage.driver(pool), Volume(Kind.CONTAINER, name)
        if await driver.has_volume(volume):
            raise NodeError(f"Data of an unknown container {name} are in the way: move {driver.place(volume)} away")
        for snapshot in snapshots:
            await self._storage.snapshots.check_free(pool, name, snapshot)

    async def _fill(self, path: Path, id: str, member: int, snapshot: str = "") -> None:
        url = f"/internal/containers/{id}/volume?snapshot={quote(snapshot, safe='')}"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status != 200:
                raise NodeError(f"member {member} answered {exchange.status} for {url}")
            await stream.receive(exchange.chunks(), path)

    async def _synchronize(self, volume: Path, id: str, request: Handover) -> None:
        await passes.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)

    async def _fetch(self, id: str, request: Handover, pool: str, snapshots: list[str]) -> None:
        fill = partial(self._fill, id=id, member=request.member)
        storage, size = self._storage, root_size(expand(self._node.store.view(), id))
        has_streams = storage.streams.are_sent(pool) and not request.live  # Of one that runs more will come.
        if has_streams and await self._fetch_streams(id, request, pool, snapshots, size):
            return
        whole = partial(self._synchronize, id=id, request=request) if request.live else fill
        await storage.fill_container(pool, request.name, whole, size, trust)
        for snapshot in snapshots:
            one = partial(fill, snapshot=snapshot)
            await storage.snapshots.fill(pool, request.name, snapshot, one, size, trust)

    async def _fetch_streams(self, id: str, request: Handover, pool: str, snapshots: list[str], size: str) -> bool:
        """False when the other member has a version that sends none."""
        cargo = Cargo(id, pool, request.name, snapshots)
        if last := self._storage.streams.bases.last_move(pool, id):
            try:
                return await self._fetch_since(last, request.member, cargo, size)
            except DriverError as error:  # The base has gone with that. It may have taken the room, or been damaged.
                logger.warning("all of a container is fetched again", container=request.name, error=str(error))
        return await self._fetch_since("", request.member, cargo, size)

    async def _fetch_since(self, last: str, member: int, cargo: Cargo, size: str) -> bool:
        cargo = replace(cargo, move=uuid.uuid4().hex, last=last)
        url = f"/internal/containers/{cargo.id}/volumes?move={cargo.move}&last={last}&nested=1"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status == 404:
                return False
            if exchange.status != 200:
                raise NodeError(f"member {member} answered {exchange.status} for {url}")
            await self._storage.receive_from_member(cargo, exchange.chunks(), size)
        return True
