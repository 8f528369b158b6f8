"""Local side of leaving a cluster: become a standalone server, either empty or with this member's own data.

No data that exists only on this server is deleted.
"""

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
"""Seconds that a member asked to leave waits to see its removal in the Raft log. Otherwise it leaves when it does."""


class _Emptying(msgspec.Struct):
    """Intent record showing that this member had no data of its own and has begun removing its pools."""


class Departure:
    """Converts this server to a standalone server after it was removed from its cluster."""

    def __init__(self, node: Node, sessions: Sessions, endpoints: Endpoints, nouns: Nouns) -> None:
        self._node = node
        self._sessions = sessions
        self._endpoints = endpoints
        self._nouns = nouns

    async def heed_removal(self, own: Log) -> None:
        """Leave the cluster once the Raft log shows that this member was removed.

        The member that removed it may have crashed before asking it to leave. A member with data of its own is left
        unchanged: its containers may have been recreated elsewhere, so an administrator must check before they start.
        """
        if not await own.until(lambda: own.is_removed):
            return
        if kept := await self._held():
            logger.error(self._node.store.excluded, kept=kept)
            return
        logger.warning("this server was removed from its cluster and is becoming standalone")
        # Use an operation, because this task ends with the old Raft node.
        author = f"member:{self._node.member}"
        self._node.operations.create(
            kind="task", description="Leaving cluster", run=lambda _operation: self.dismiss(), author=author
        )

    async def dismiss(self) -> None:
        """Reset this removed member to an empty standalone server.

        Raises:
            NodeError: The server has data that no other member has.
        """
        async with self._node.locks.hold("cluster", "leave"):
            # This can be triggered twice: by the removing member's request and by the Raft log.
            if not rules.is_clustered(self._node.store.view()) or not await self._is_taken_out():
                return
            if kept := await self._held():
                raise NodeError(f"This server still has data that no other member has: {', '.join(kept)}")
            await self._empty()

    async def _is_taken_out(self) -> bool:
        """Return whether the Raft log confirms this member's removal.

        A delayed request can arrive after this server has left and joined again.
        """
        log = self._node.log
        with trio.move_on_after(_HEAR):
            await log.until(lambda: log.is_removed)
        return log.is_removed

    async def leave(self) -> None:
        """Convert this server to a standalone server with all its data, after its cluster has excluded it.

        Raises:
            Invalid: The server is not clustered, or is still a member of its cluster.
        """
        async with self._node.locks.hold("cluster", "leave"):
            if not rules.is_clustered(self._node.store.view()):
                raise Invalid("This server is not in a cluster")
            if not self._node.store.excluded:
                name = rules.name_of(self._node.store.view(), self._node.member)
                raise Invalid(f"This server is a member of its cluster: remove it (lxd-node cluster remove {name})")
            await self._go_on()

    async def _held(self) -> list[str]:
        """Return this member's containers, custom volumes and orphaned volumes, and its pools that cannot be scanned."""
        node, view = self._node, self._node.store.view()
        found = [record.name for _id, record in view.all(CONTAINERS) if record.member == node.member]
        storage = self._nouns.storage
        if node.notes.get(_DEPARTURES, self._membership, _Emptying) is None:  # Otherwise it has unmounted them itself.
            found += storage.unmounted(view)
        return sorted({*found, *storage.custom_volumes(view, node.member), *await storage.unknown_paths(view)})

    @property
    def _membership(self) -> str:
        """Key for this membership, so that an intent record left by a crash does not apply to a later one."""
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
        """Replace the database with that of a new cluster in which this server is the only member.

        The old database is kept, unless the daemon crashes at that moment. The new one has all records that matter
        here.
        """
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
