"""Rename containers on this member.

A rename reserves the new name, renames the volumes and then updates the record. The reservation is always released
eventually. The caller must hold the container's lock.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial

import msgspec

from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import names, rules
from lxdnode.node.containers.data import Data
from lxdnode.node.containers.intents import VOLUMES, check_name_unused
from lxdnode.node.containers.records import CONTAINERS, SNAPSHOTS, Expanded
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.store.documents import Draft


class Renames:
    """Renames containers and recovers interrupted renames.

    Methods raise NodeError with LXD's messages, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, runner: Runner, data: Data) -> None:
        self._node = node
        self._runner = runner
        self._data = data
        self._begun: set[str] = set()
        """IDs of the containers that are being renamed."""

    async def rename(self, found: Expanded, new: str, author: str) -> None:
        """Rename a stopped container, along with its volume and logs."""
        if self._runner.live(found.id) is not None:  # Its start may not be recorded in the database yet.
            raise NodeError(rules.NO_RENAME)
        self._node.store.rehearse(lambda draft: rules.rename(draft, found.id, new))
        for snapshot in list(self._node.store.view().documents(SNAPSHOTS.name, found.id)):
            await self._data.finish_snapshot_rename(snapshot)  # Otherwise its volume would be left behind.
        self._begun.add(found.id)
        try:
            await self._rename(found, new, author)
        # Not on cancellation: the volume may keep the new name until the next daemon process recovers it.
        except Exception:
            self._begun.discard(found.id)
            with suppress(Unavailable):
                await self._node.arrears.do(self._release, found.id)
            raise
        finally:
            self._begun.discard(found.id)

    async def _rename(self, found: Expanded, new: str, author: str) -> None:
        id, old, pool = found.id, found.name, found.container.pool
        write = partial(self._node.store.transact, author=author, request=f"rename container {old}")
        await write(partial(names.promise, id=id, name=new), undo=Undo())  # The client waits for the outcome.
        check_name_unused(self._node.notes, id, pool, new)
        async with Undo() as undo:
            undo.add(f"rename the volume back to {old}", self._data.finish_rename, id)
            await self._data.rename(id, pool, old, new)
            renamed = replace(found, container=msgspec.structs.replace(found.container, name=new))
            async with self._runner.maas.changing(found, renamed):
                await write(partial(rules.rename, id=id, new=new), undo=undo)
        self._data.forget_intent(id)

    async def take_back(self, id: str) -> None:
        """Retry the rollback of a failed rename. The caller must hold the container's lock."""
        if self._node.ready.is_set() and self._runner.live(id) is None and self._data.is_half_renamed(id):
            await self._data.finish_rename(id)
            with suppress(Unavailable):
                await self._node.arrears.do(self._release, id)

    async def finish(self) -> None:
        """Release name reservations left by a previous daemon process, once their volumes have been recovered."""
        for id in names.waiting(self._node.store.view()) - {*self._node.notes.names(VOLUMES)}:
            with left_work(container=id):
                await self._node.arrears.do(self._release, id)

    async def _release(self, id: str) -> None:
        """Release a container's name reservation, unless a move, a later rename or a volume still needs it."""

        def release(draft: Draft) -> None:
            found = draft.get(CONTAINERS, id)
            is_needed = id in self._begun or self._data.is_half_renamed(id)
            if found and found.member == self._node.member and found.phase != "moving" and not is_needed:
                names.release(draft, id)

        await self._node.store.transact(
            release, author=f"member:{self._node.member}", request="release name reservation"
        )
