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
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import tar_transfer
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances.intents import MOVES, MoveIntent, check_name_unused
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.moves import live_sync
from lxdnode.node.instances.moves.finalize import MoveFinalizer
from lxdnode.node.instances.records import Expanded, expand
from lxdnode.node.instances.root_volume import root_size
from lxdnode.node.storage.import_checks import trust_checkpoint
from lxdnode.node.storage.optimized_transfer import TransferSpec
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_CLEANUP_TIMEOUT = 30.0
"""Seconds to wait for the cleanup of an earlier move whose volume has the same name."""


class HandoverRequest(msgspec.Struct):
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


class MoveReceiver(MoveFinalizer):
    """Receives containers that move to this member. Finalization is inherited from `MoveFinalizer`."""

    async def take_from_offline_member(self, id: str, name: str, operation: str, requestor: str) -> None:
        """Take over a container on a shared pool from a member that is offline.

        Raises:
            DriverError: The other host still has the volumes in use.
        """
        await self._node.wait_until_ready()
        handover = HandoverRequest(self._get(id).member, self._get(id).name, operation)
        begin = partial(move_db.begin, id=id, name=name, operation=operation, is_abandoned=True)
        self._node.store.dry_run(begin)
        async with self._shared_move_intent(id, "take"):
            await self._transact(requestor, begin)
            await self._take_shared(id, handover)
        await self._rename(id, name, requestor)

    async def receive(self, id: str, request: HandoverRequest) -> None:
        """Fetch a container's data from the source member of a move, and take ownership of the container."""
        await self._node.wait_until_ready()
        await self._node.store.barrier()
        if self.is_shared(id):
            async with self._shared_move_intent(id, "receive"):
                await self._take_shared(id, msgspec.structs.replace(request, name=self._get(id).name))
            await self._rename(id, request.name, f"member:{request.member}")
        else:
            await self._receive(id, request)

    @asynccontextmanager
    async def _shared_move_intent(self, id: str, side: Literal["receive", "take"]) -> AsyncIterator[None]:
        """Keep a move intent record while the block takes over a container on a shared pool."""
        async with self._node.locks.hold(id, "move"), Rollback() as undo:
            container = self._get(id)
            self._node.local_state.put(
                MOVES, id, MoveIntent(side, container.pool, container.name, self._root_volumes.snapshot_names(id))
            )
            undo.add("finalize the move", self._finalize_in_background, id)
            yield
        self._clear_intent(id)
        self._containers.runner.maas.schedule_sync(expand(self._node.store.view(), id))

    async def _take_shared(self, id: str, request: HandoverRequest) -> None:
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))
        await self._root_volumes.acquire_shared(self._get(id), self._root_volumes.snapshot_names(id))
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)

    async def _rename(self, id: str, name: str, requestor: str) -> None:
        if name != self._get(id).name:
            await self._containers.rename(id, name, requestor)

    async def _receive(self, id: str, request: HandoverRequest) -> None:
        async with self._node.locks.hold(id, "move"), Rollback() as undo:
            found = expand(self._node.store.view(), id)
            if found.container.phase != "moving" or found.container.operation != request.operation:
                raise NodeError(f"The move of container '{found.name}' was aborted")
            undo.add("finalize the move", self._finalize_in_background, id)
            await self._fetch_pass(found, request)
            if request.ahead:
                self._finalize_in_background(id)  # Cleans up if the remaining passes never arrive.
                return
            await self._commit_and_resume(found, request)
        self._clear_intent(id)
        self._containers.runner.maas.schedule_sync(found)

    async def _fetch_pass(self, found: Expanded, request: HandoverRequest) -> None:
        """Fetch a container's data from the source: everything on the first pass, and the differences afterwards."""
        id, container, intent = found.id, found.container, self._node.local_state.get(MOVES, found.id, MoveIntent)
        if intent is not None and intent.operation == request.operation:
            self._check_not_restarted(id, request)
            async with self._storage.mounted(container.pool, request.name) as volume:
                await self._synchronize(volume, id, request)
            return
        if intent is not None:  # Left by an earlier move that failed.
            await self._remove(id, intent)
            self._clear_intent(id)
        pool, snapshots = container.pool, self._root_volumes.snapshot_names(id)
        await self._check_can_receive(id, request, pool, snapshots)
        check_name_unused(self._node.local_state, id, pool, request.name)
        self._node.local_state.put(
            MOVES, id, MoveIntent("receive", pool, request.name, snapshots, operation=request.operation)
        )
        await self._fetch(id, request, pool, snapshots)
        await self._root_volumes.set_quota(msgspec.structs.replace(container, name=request.name), root_size(found))
        self._first_pass_received[id] = request.operation

    async def _commit_and_resume(self, found: Expanded, request: HandoverRequest) -> None:
        """Commit the move of a container whose data has arrived, and resume its processes if the move is live."""
        id, runner = found.id, self._containers.runner
        await self._root_volumes.sync_to_disk(found.container.pool, request.name, self._root_volumes.snapshot_names(id))
        if request.live:
            await runner.start(id, event="", stateful=True, held=True)
        with trio.CancelScope(shield=True):
            await self._commit_move(id, request)
            if request.live:
                await runner.resume_after_move(id)

    async def _check_can_receive(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        with trio.move_on_after(_CLEANUP_TIMEOUT):  # A move of a container with this name may just have been aborted.
            for other, left in list(self._node.local_state.all(MOVES, MoveIntent)):
                if (left.pool, left.name) == (pool, request.name) and other != id:
                    await self._try_finalize(other)
        await self._check_no_orphans(pool, request.name, snapshots)
        if request.live:
            self._containers.runner.checkpoints.require("Unable to perform container live migration.")
        self._node.store.dry_run(lambda tx: self._complete(tx, id, request))

    def _check_not_restarted(self, id: str, request: HandoverRequest) -> None:
        """Raise NodeError if the first pass of a move was received by a previous daemon process.

        A power loss may have discarded data of that pass that was not yet on disk.
        """
        if self._first_pass_received.get(id) != request.operation:
            raise NodeError(
                f"The target member restarted while container '{request.name}' was being moved. Retry the move"
            )

    def _complete(self, tx: Tx, id: str, request: HandoverRequest) -> None:
        host = self._containers.host
        move_db.complete(tx, id, request.name, request.operation, host, live=request.live)

    async def _commit_move(self, id: str, request: HandoverRequest) -> None:
        try:
            await self._transact(f"member:{request.member}", lambda tx: self._complete(tx, id, request))
        except Unavailable:
            raise  # The transaction may have committed anyway. `_finalize` finds out.
        except NodeError:
            await self._containers.runner.kill_by_name(request.name)  # The processes resume on the source.
            raise

    async def _check_no_orphans(self, pool: str, name: str, snapshots: list[str]) -> None:
        driver, volume = self._storage.driver(pool), Volume(Kind.CONTAINER, name)
        if await driver.has_volume(volume):
            raise NodeError(
                f"Cannot move container {name}: an orphaned volume with that name exists. Move "
                f"{driver.location(volume)} away"
            )
        for snapshot in snapshots:
            await self._storage.snapshots.check_no_orphan(pool, name, snapshot)

    async def _fill(self, path: Path, id: str, member: int, snapshot: str = "") -> None:
        url = f"/internal/containers/{id}/volume?snapshot={quote(snapshot, safe='')}"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status != 200:
                raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
            await tar_transfer.receive(exchange.chunks(), path)

    async def _synchronize(self, volume: Path, id: str, request: HandoverRequest) -> None:
        await live_sync.receive(self._node.peers, request.member, id, volume, is_last=not request.ahead)

    async def _fetch(self, id: str, request: HandoverRequest, pool: str, snapshots: list[str]) -> None:
        fill = partial(self._fill, id=id, member=request.member)
        storage, size = self._storage, root_size(expand(self._node.store.view(), id))
        has_streams = (
            storage.streams.supports_move(pool) and not request.live
        )  # A live move needs further rsync passes.
        if has_streams and await self._fetch_streams(id, request, pool, snapshots, size):
            return
        whole = partial(self._synchronize, id=id, request=request) if request.live else fill
        await storage.fill_container(pool, request.name, whole, size, trust_checkpoint)
        for snapshot in snapshots:
            one = partial(fill, snapshot=snapshot)
            await storage.snapshots.fill(pool, request.name, snapshot, one, size, trust_checkpoint)

    async def _fetch_streams(
        self, id: str, request: HandoverRequest, pool: str, snapshots: list[str], size: str
    ) -> bool:
        """Fetch a container as optimized send streams. Return False if the source's version does not support them."""
        cargo = TransferSpec(id, pool, request.name, snapshots)
        if last := self._storage.streams.move_cache.last_move(pool, id):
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

    async def _fetch_since(self, last: str, member: int, cargo: TransferSpec, size: str) -> bool:
        cargo = replace(cargo, move=uuid.uuid4().hex, last=last)
        url = f"/internal/containers/{cargo.id}/volumes?move={cargo.move}&last={last}&nested=1"
        async with self._node.peers.exchange(member, "GET", url) as exchange:
            if exchange.status == 404:
                return False
            if exchange.status != 200:
                raise NodeError(f"member {member} returned HTTP status {exchange.status} for {url}")
            await self._storage.receive_from_member(cargo, exchange.chunks(), size)
        return True
