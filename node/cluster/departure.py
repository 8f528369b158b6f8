"""How this server comes out of its cluster: empty, or with what only it has.

Owns that nothing is lost on the way; refuses to take a member out (`removals.py` does, on another one)."""

from dataclasses import replace

import msgspec
import structlog
import trio

from lxdnode.node.cluster.first import FIRST, new_cluster
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.sessions import Sessions
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.members import rules
from lxdnode.node.node import Node
from lxdnode.node.server.endpoints import Endpoints
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.wire import keypair
from lxdnode.raft import recovery
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
_DEPARTURES = "departures"
_HEAR = 3.0
"""Seconds in which a member that is asked to leave must hear of its removal by the log. Else it leaves when it does."""


class _Emptying(msgspec.Struct):
    """The note that this member had nothing of its own, and has begun to remove its pools."""


class Departure:
    """This server's side of a removal."""

    def __init__(self, node: Node, sessions: Sessions, endpoints: Endpoints, nouns: Nouns) -> None:
        self._node = node
        self._sessions = sessions
        self._endpoints = endpoints
        self._nouns = nouns

    async def heed_removal(self, own: Log) -> None:
        """Leaves the cluster once the others say that this is no member any more: whoever removed it may have died
        before it could ask for that. A member that holds what nobody else has stays as it is: its containers may have
        been made anew elsewhere, so somebody has to look before they start."""
        if not await own.until(lambda: own.is_removed):
            return
        if kept := await self._held():
            logger.error(self._node.store.excluded, kept=kept)
            return
        logger.warning("this server was removed from its cluster: it is one of its own again")
        # Not in this task, which ends with the log that is left.
        author = f"member:{self._node.member}"
        self._node.operations.create(
            kind="task", description="Leaving cluster", run=lambda _operation: self.dismiss(), author=author
        )

    async def dismiss(self) -> None:
        """Makes this server one of its own with nothing in it, as whoever has removed it asks. NodeError when it has
        something that nobody else has."""
        async with self._node.locks.hold("cluster", "leave"):
            # Who removed this member asks it to leave, and the others' logs tell it as well.
            if not rules.is_clustered(self._node.store.view()) or not await self._is_taken_out():
                return
            if kept := await self._held():
                raise NodeError(f"This server keeps what only it has: {', '.join(kept)}")
            await self._empty()

    async def _is_taken_out(self) -> bool:
        """Whether the log says so too: a request may come after this server has left by itself, and joined again."""
        log = self._node.log
        with trio.move_on_after(_HEAR):
            await log.until(lambda: log.is_removed)
        return log.is_removed

    async def leave(self) -> None:
        """Makes this server, which the cluster goes on without, one of its own with all that it has. Invalid for a
        member."""
        async with self._node.locks.hold("cluster", "leave"):
            if not rules.is_clustered(self._node.store.view()):
                raise Invalid("This server is not in a cluster")
            if not self._node.store.excluded:
                name = rules.name_of(self._node.store.view(), self._node.member)
                raise Invalid(f"This server is a member of its cluster: remove it (lxd-node cluster remove {name})")
            await self._go_on()

    async def _held(self) -> list[str]:
        """Containers and volumes of this member, those included that no document speaks of any more, and pools that may
        have some."""
        node, view = self._node, self._node.store.view()
        found = [record.name for _id, record in view.all(CONTAINERS) if record.member == node.member]
        storage = self._nouns.storage
        if node.notes.get(_DEPARTURES, self._membership, _Emptying) is None:  # Else it has removed them itself.
            found += storage.unmounted(view)
        return sorted({*found, *storage.custom_volumes(view, node.member), *await storage.unknown_paths(view)})

    @property
    def _membership(self) -> str:
        """Names this member in this cluster: a note that a crash has left says nothing of the next one."""
        return f"{self._node.log.identity.cluster}-{self._node.member}"

    async def _empty(self) -> None:
        node, membership = self._node, self._membership
        node.notes.put(_DEPARTURES, membership, _Emptying())
        await self._nouns.remove_own()
        fresh = await self._sessions.fresh(node.own, node.settings.addresses())
        await self._sessions.adopt(fresh)
        self._become(fresh.log, FIRST)
        self._sessions.forget()
        node.notes.delete(_DEPARTURES, membership)

    async def _go_on(self) -> None:
        """The store becomes one of a new cluster with this member alone. The one before is kept,
        unless the daemon falls just then: the new one has all of it that counts here."""
        node = self._node
        contents = await trio.to_thread.run_sync(recovery.read, node.directory / "raft")
        contents = replace(contents, identity=msgspec.structs.replace(contents.identity, cluster=new_cluster()))
        epoch, draft = contents.identity.epoch + 1, Draft(contents.state)
        self._nouns.remove_others(draft, node.member, is_old=node.bookmark.is_ahead)
        rules.stand_alone(draft, node.member)
        change = draft.transaction("leave", "leave the cluster", node.member)
        fresh = await self._sessions.begin(lambda target: recovery.renew(target, contents, epoch, change))
        self._nouns.containers.keep_unknown(View(fresh.log.state))
        if node.bookmark.is_ahead:
            self._sessions.mark_old()
        await self._sessions.adopt(fresh)
        self._become(fresh.log, node.member)
        self._sessions.keep(epoch)

    def _become(self, fresh: Log, number: int) -> None:
        node = self._node
        node.become(fresh, number)
        keypair.remove(node.directory, "cluster")
        self._endpoints.show(node.own)
        self._sessions.follow()
