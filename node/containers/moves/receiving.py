"""Target side of container moves between cluster members.

The target fetches the data unless it is on a shared pool, restores the processes of a live move, and then commits the
transaction that makes it the owner.
"""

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
"""Seconds to wait for the cleanup of an earlier move whose volume has the same name."""


class Handover(msgspec.Struct):
    """Request from the source member of a move, asking the target to fetch a container and take it over.

    Attributes:
        live: This is a live move, and the data includes a CRIU checkpoint.
        ahead: This is a pre-copy pass. The container keeps running and more data follows.
    """

    member: int
    name: str
    operation: str
    live: bool = False
    ahead: bool = False


class Receiving(Endings):
    """Receives containers that move to this member. Finalization is inherited from `Endings`."""

    async def take(self, id: str, name: str, operation: str, author: str) -> None:
        """Take over a container on a shared pool from a member that is offline.

        Raises:
            DriverError: The other host still has the volumes in use.
        """
        await self._node.until_ready()
        asked = Handover(self._get(id).member, self._get(id).name, operation)
        begin = partial(move_rules.begin, id=id, name=name, operation=operation, is_abandoned=True)
        self._node.store.rehearse(begin)
        async with self._taking(id, "take"):
            await self._write(author, begin)
            await self._take_shared(id, asked)
        await self._rename(id, name, author)

    async def receive(self, id: str, request: Handover) -> None:
        """Fetch a container's data from the source member of a move, and take ownership of the container."""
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
        """Keep a move intent record while the block takes over a container on a shared pool."""
        async with self._node.locks.hold(id, "move"), Undo() as undo:
            container = self._get(id)
            self._node.notes.put(MOVES, id, Move(side, container.pool, container.name, self._data.snapshots(id)))
            undo.add("finalize the move", self._settle_in_background, id)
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
                raise NodeError(f"The move of container '{found.name}' was aborted")
            undo.add("finalize the move", self._settle_in_background, id)
            await self._bring(found, request)
            if request.ahead:
                self._settle_in_background(id)  # Cleans up if the remaining passes never arrive.
                return
            await self._go_over(found, request)
        self._forget_intent(id)
        self._containers.runner.maas.follow(found)

    async def _bring(self, found: Expanded, request: Handover) -> None:
        """Fetch a container's data from the source: everything on the first pass, and the differences afterwards."""
        id, container, left = found.id, found.container, self._node.notes.get(MOVES, found.id, Move)
        if left is not None and left.operation == request.operation:
            self._check_begun(id, request)
            async with self._storage.mounted(container.pool, request.name) as volume:
                await self._synchronize(volume, id, request)
            return
        if left is not None:  # Left by an earlier move that failed.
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
        """Commit the move of a container whose data has arrived, and resume its processes if the move is live."""
        id, runner = found.id, self._containers.runner
        await self._data.secure(found.container.pool, request.name, self._data.snapshots(id))
        if request.live:
            await runner.start(id, event="", stateful=True, held=True)
        with trio.CancelScope(shield=True):
            await self._take_over(id, request)
            if request.live:
                await runner.go_on(id)

    async def _check(self, id: str, request: Handover, pool: str, snapshots: list[str]) -> None:
        with trio.move_on_after(_PATIENCE):  # A move of a container with this name may just have been aborted.
            for other, left in list(self._node.notes.all(MOVES, Move)):
                if (left.pool, left.name) == (pool, request.name) and other != id:
                    await self._try_to_settle(other)
        await self._check_free(pool, request.name, snapshots)
        if request.live:
            checkpoints.require("Unable to perform container live migration.")
        self._node.store.rehearse(lambda draft: self._complete(draft, id, request))

    def _check_begun(self, id: str, request: Handover) -> None:
        """Raise NodeError if the first pass of a move was received by a previous daemon process.

        A power loss may have discarded data of that pass that was not yet on disk.
        """
        if self._begun.get(id) != request.operation:
            raise NodeError(
                f"The target member restarted while container '{request.name}' was being moved. Retry the move"
            )

    def _complete(self, draft: Draft, id: str, request: Handover) -> None:
        host = self._containers.host
        move_rules.complete(draft, id, request.name, request.operation, host, live=request.live)

    async def _take_over(self, id: str, request: Handover) -> None:
        try:
            await self._write(f"member:{request.member}", lambda draft: self._complete(draft, id, request))
        except Unavailable:
            raise  # The transaction may have committed anyway. `_settle` finds out.
        except NodeError:
            await self._containers.runner.end(request.name)  # The processes resume on the source.
            raise

    async def _check_free(self, pool: str, name: str, snapshots: list[str]) -> None:
        driver, volume = self._storage.driver(pool), Volume(Kind.CONTAINER, name)
        if await driver.has_volume(volume):
            raise NodeError(
                f"Cannot move container {name}: an orphaned volume with that name exists. Move "
                f"{driver.place(volume)} away"
            )
        for snapshot in snapshots:
            await self._storage.snapshots.check_free(pool, name, snapshot)

    async def _fill(self, path: Path, id: str, member: int, snapshot: str = "") -> None:
        url = f"/internal/containers/{id}/volume?snapshot={quote(snapshot, safe='')}"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status != 200:
                raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
            await stream.receive(exchange.chunks(), path)

    async def _synchronize(self, volume: Path, id: str, request: Handover) -> None:
        await passes.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)

    async def _fetch(self, id: str, request: Handover, pool: str, snapshots: list[str]) -> None:
        fill = partial(self._fill, id=id, member=request.member)
        storage, size = self._storage, root_size(expand(self._node.store.view(), id))
        has_streams = storage.streams.are_sent(pool) and not request.live  # A live move needs further rsync passes.
        if has_streams and await self._fetch_streams(id, request, pool, snapshots, size):
            return
        whole = partial(self._synchronize, id=id, request=request) if request.live else fill
        await storage.fill_container(pool, request.name, whole, size, trust)
        for snapshot in snapshots:
            one = partial(fill, snapshot=snapshot)
            await storage.snapshots.fill(pool, request.name, snapshot, one, size, trust)

    async def _fetch_streams(self, id: str, request: Handover, pool: str, snapshots: list[str], size: str) -> bool:
        """Fetch a container as optimized send streams. Return False if the source's version does not support them."""
        cargo = Cargo(id, pool, request.name, snapshots)
        if last := self._storage.streams.bases.last_move(pool, id):
            try:
                return await self._fetch_since(last, request.member, cargo, size)
            # The failure discarded the cached parent, which may have filled the pool or been damaged.
            except DriverError as error:
                logger.warning(
                    "incremental transfer failed, fetching the whole container",
                    container=request.name,
                    error=str(error),
                )
        return await self._fetch_since("", request.member, cargo, size)

    async def _fetch_since(self, last: str, member: int, cargo: Cargo, size: str) -> bool:
        cargo = replace(cargo, move=uuid.uuid4().hex, last=last)
        url = f"/internal/containers/{cargo.id}/volumes?move={cargo.move}&last={last}&nested=1"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status == 404:
                return False
            if exchange.status != 200:
                raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
            await self._storage.receive_from_member(cargo, exchange.chunks(), size)
        return True
