"""Source side of container moves to another cluster member or another storage pool.

In a live move, the container stays frozen until the database records which member owns it.
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime.criu_images import Pages
from lxdnode.drivers.storage import stream
from lxdnode.node.containers.intents import MOVES, Move, check_owners
from lxdnode.node.containers.moves import passes
from lxdnode.node.containers.moves import rules as move_rules
from lxdnode.node.containers.moves.departures import check_running, checkpoint_failure, departing
from lxdnode.node.containers.moves.receiving import Handover, Receiving
from lxdnode.node.containers.records import BACKUPS, Container, expand
from lxdnode.node.containers.running.live import Live
from lxdnode.node.containers.snapshots import checkpoints
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.members.rules import name_of
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.storage.streams import Cargo
from lxdnode.node.wire.sockets import Socket
from lxdnode.node.wire.waiting import unless


class Moves(Receiving):
    """Moves containers from this member to another member or pool, and serves their data to the target.

    The target side is inherited from `Receiving`, and finalization from `Endings`.
    """

    async def send(
        self, id: str, target: int, name: str, operation: str, author: str, *, with_processes: bool = False
    ) -> None:
        """Move a container to another member, optionally renaming it. A running container requires `with_processes`."""
        await self._node.until_ready()
        async with self._containers.exclusive(id, "move"):
            check_owners(self._node.notes, id)
            live = self._containers.runner.live(id)
            if live is not None and not with_processes:
                raise NodeError(move_rules.RUNNING)
            if live is not None and self.is_shared(id):
                # Its processes would keep the volume busy, and the target needs it.
                raise NodeError(move_rules.RUNNING)
            asked = Handover(self._node.member, name, operation, live=live is not None)
            self._node.store.rehearse(lambda draft: move_rules.begin(draft, id, name, operation, live=asked.live))
            if live is not None:
                await self._send_running(id, live, target, asked, author)
                return
            try:
                await self._hand_over(id, target, asked, author)
            except (DriverError, NodeError):
                if await self._conclude(id):
                    raise
            else:
                await self._conclude(id)

    async def _hand_over(self, id: str, target: int, asked: Handover, author: str) -> None:
        await self._begin(id, asked, author)
        if self.is_shared(id):
            point_of_no_return()
            await self._storage.shared.release(self._get(id).pool, self._get(id).name, self._data.snapshots(id))
        with interruptible():  # The caller rolls the move back, unless the target has committed first.
            await self._ask(id, target, asked)
        point_of_no_return()

    async def _begin(self, id: str, asked: Handover, author: str) -> None:
        container, backups = self._get(id), [one for one, _ in self._node.store.view().all(BACKUPS, id)]
        intent = Move("send", container.pool, container.name, self._data.snapshots(id), backups)
        self._node.notes.put(MOVES, id, intent)
        await self._write(
            author, lambda draft: move_rules.begin(draft, id, asked.name, asked.operation, live=asked.live)
        )

    async def _ask(self, id: str, target: int, asked: Handover) -> None:
        """Ask the target member to receive a container, and wait for its response.

        Raises:
            NodeError: The target failed or went offline. The wait ends then because the container may be frozen.
        """
        peers, path = self._node.peers, f"/internal/containers/{id}/receive"
        request = partial(peers.request, target, "POST", path, asked)
        with self._containers.transfers.sender(id) as sender:
            answer = await unless(request, partial(peers.wait_away, target))
            if answer is None:
                name = name_of(self._node.store.view(), target)
                raise Unavailable(
                    f"Lost contact with target member {name}. Start it or fix its network connection, then "
                    "retry the move"
                )
            try:
                answer.metadata()
            except NodeError as error:
                if cause := await sender.failure():
                    raise NodeError(f"On the source member: {cause}\nOn the target member: {error}") from None
                raise

    async def _send_running(self, id: str, live: Live, target: int, asked: Handover, author: str) -> None:
        """Live-migrate a container to another member.

        Most data is sent while the container runs. It is then frozen for the final pass, until the outcome of the move
        is known.
        """
        check_running(live)
        runner, found = self._containers.runner, expand(self._node.store.view(), id)
        ahead, before = msgspec.structs.replace(asked, ahead=True), list[Pages]()
        try:
            await self._begin(id, asked, author)
            await self._send_ahead(id, target, ahead)
            if rounds := await checkpoints.rounds(found.config):
                try:
                    with self._containers.transfers.writing(id):
                        before = await runner.checkpoints.write_memory(runner.runtime, id, live, rounds)
                except DriverError as error:
                    raise checkpoint_failure(found.name, error) from None
                await self._send_ahead(id, target, ahead)
            point_of_no_return()
            async with departing(self._containers, found, live, before=before):
                try:
                    await self._ask(id, target, asked)
                except NodeError:
                    if await self._take_back_patiently(id):
                        raise
        except (DriverError, NodeError):
            await self._take_back_patiently(id)
            if before:
                await runner.checkpoints.forget(id)
                runner.checkpoints.forget_intent(id)
            raise
        await self._conclude(id)

    async def _send_ahead(self, id: str, target: int, asked: Handover) -> None:
        """Run a pre-copy pass while the container runs. A forced stop aborts it, since container root can stall it."""
        with self._containers.transfers.leaving(id) as scope, interruptible():
            await self._ask(id, target, asked)
        if scope.cancelled_caught:
            raise NodeError("The container was force-stopped while its files were being transferred")

    def volume(self, id: str, snapshot: str) -> AsyncIterator[bytes]:
        """Return a tar stream of a moving container's root volume, or of a snapshot if `snapshot` is not empty."""
        return self._reported(id, self._stream(self._leaving(id), snapshot))

    async def send_files(self, id: str, socket: Socket, is_last: bool) -> None:
        """Send one rsync pass of a container's root volume during a live move."""
        container = self._leaving(id)
        with self._containers.transfers.sending(id):
            async with self._storage.mounted(container.pool, container.name) as volume:
                await passes.send(volume, socket, is_last=is_last)

    def volumes(self, id: str, move: str, last: str, nested: bool) -> AsyncIterator[bytes]:
        """Return the btrfs or ZFS send streams of a moving container and its snapshots.

        See `Cargo` for `move`, `last` and `nested`.
        """
        container = self._leaving(id)
        cargo = Cargo(id, container.pool, container.name, self._data.snapshots(id), move, last, nested)
        return self._reported(id, self._storage.streams.send(cargo))

    async def _reported(self, id: str, source: AsyncGenerator[bytes, None]) -> AsyncIterator[bytes]:
        """Yield the blocks of a stream, and report its failure to the move that it belongs to."""
        with self._containers.transfers.sending(id):
            async with aclosing(source):
                async for block in source:
                    yield block

    def _leaving(self, id: str) -> Container:
        container = self._get(id)
        if container.phase != "moving" or container.member != self._node.member:
            raise NodeError(f"Container '{container.name}' is not being moved from this member")
        return container

    async def _stream(self, container: Container, snapshot: str) -> AsyncGenerator[bytes, None]:
        name = f"{container.name}/{snapshot}" if snapshot else container.name
        async with self._storage.mounted(container.pool, name) as volume, aclosing(stream.send(volume)) as blocks:
            async for block in blocks:
                yield block

    async def change_pool(
        self, id: str, pool: str, operation: str, author: str, *, container_only: bool = False
    ) -> None:
        """Move a stopped container to another pool on this member. With `container_only`, its snapshots are deleted."""
        await self._node.until_ready()
        async with self._containers.exclusive(id, "move"):
            check_owners(self._node.notes, id)
            if self._containers.runner.live(id) is not None:  # Its start may not be recorded in the database yet.
                raise NodeError(move_rules.RUNNING)
            found, snapshots = expand(self._node.store.view(), id), self._data.snapshots(id)
            container, copied = found.container, [] if container_only else snapshots
            await self._check_free(pool, container.name, copied)
            self._node.notes.put(MOVES, id, Move("pool", container.pool, container.name, snapshots, target=pool))
            try:
                await self._write(author, lambda draft: move_rules.begin(draft, id, container.name, operation))
                with interruptible():
                    await self._data.copy_to_pool(found, pool, copied)
                point_of_no_return()
                await self._write(
                    author, lambda draft: move_rules.change_pool(draft, id, pool, operation, container_only)
                )
            except Exception:  # After any failure, one of the two copies must be deleted.
                if await self._conclude(id):
                    raise
            else:
                await self._conclude(id)
