"""Local side of leaving a cluster: become a standalone server, either empty or with this member's own data.

No data that exists only on this server is deleted.
"""

from dataclasses import replace

import msgspec
import structlog
import trio

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cluster_admin.bootstrap import FIRST_MEMBER_ID, new_cluster_id
from lxdnode.node.cluster_admin.raft_supervisor import RaftSupervisor
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import db as failover_db
from lxdnode.node.instances.addresses import ports
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.members import db as member_db
from lxdnode.node.networks import forwards
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls import keypair
from lxdnode.raft import recovery
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_REMOVAL_TIMEOUT = 3.0
"""Seconds that a member asked to leave waits to see its removal in the Raft log. Otherwise it leaves when it does."""


class _ResetIntent(msgspec.Struct):
    """Crash recovery record showing that a removed member has begun to remove its storage pools.

    It is written only if the member had no data of its own.
    """


_DEPARTURES = StateKind("departures", _ResetIntent)


class ClusterLeave:
    """Converts this server to a standalone server after it was removed from its cluster."""

    def __init__(self, node: Node, sessions: RaftSupervisor, endpoints: Endpoints, resources: ResourceManagers) -> None:
        self._node = node
        self._sessions = sessions
        self._endpoints = endpoints
        self._resources = resources

    async def watch_removal(self, raft: RaftNode) -> None:
        """Leave the cluster once the Raft log shows that this member was removed.

        The member that removed it may have crashed before asking it to leave. A member with data of its own is left
        unchanged: its instances may have been recreated elsewhere, so an administrator must check before they start.
        """
        if not await raft.wait_until(lambda: raft.is_removed):
            return
        if kept := await self._local_data():
            logger.error(self._node.store.exclusion_reason, kept=kept)
            return
        logger.warning("this server was removed from its cluster and is becoming standalone")
        # Use an operation, because this task ends with the old Raft node.
        requestor = f"member:{self._node.member}"
        self._node.operations.create(
            kind="task",
            description="Leaving cluster",
            run=lambda _operation: self.reset_after_removal(),
            requestor=requestor,
        )

    async def reset_after_removal(self) -> None:
        """Reset this removed member to an empty standalone server.

        Raises:
            NodeError: The server has data that no other member has.
        """
        async with self._node.locks.hold_named("cluster", "leave"):
            # This can be triggered twice: by the removing member's request and by the Raft log.
            if not member_db.is_clustered(self._node.store.view()) or not await self._is_removal_confirmed():
                return
            if kept := await self._local_data():
                raise NodeError(f"This server still has data that no other member has: {', '.join(kept)}")
            await self._reset()

    async def _is_removal_confirmed(self) -> bool:
        """Return whether the Raft log confirms this member's removal.

        A delayed request can arrive after this server has left and joined again.
        """
        log = self._node.log
        with trio.move_on_after(_REMOVAL_TIMEOUT):
            await log.wait_until(lambda: log.is_removed)
        return log.is_removed

    async def leave(self) -> None:
        """Convert this server to a standalone server with all its data, after its cluster has excluded it.

        Raises:
            Invalid: The server is not clustered, or is still a member of its cluster.
        """
        async with self._node.locks.hold_named("cluster", "leave"):
            if not member_db.is_clustered(self._node.store.view()):
                raise Invalid("This server is not in a cluster")
            if not self._node.store.exclusion_reason:
                name = member_db.name_of(self._node.store.view(), self._node.member)
                command = shell_command("lxd-node cluster remove", name)
                raise Invalid(f"This server is still a cluster member. Run {command} first")
            await self._become_standalone()

    async def _local_data(self) -> list[str]:
        """List the data that exists only on this member and so prevents a reset to an empty server.

        This covers instances, custom volumes, the trash, orphaned volumes, and pools that cannot be scanned.
        """
        node, view = self._node, self._node.store.view()
        instance_names = [record.qualified_name for _id, record in view.all(INSTANCES) if record.member == node.member]
        storage = self._resources.storage
        instance_names += [
            f"{entry.name} (in the trash)"
            for _id, entry in trash.on_member(view, node.member)
            if trash.is_restorable(view, entry) and not storage.shared.is_shared(trash.pool_name(view, entry))
        ]
        if node.local_state.get(_DEPARTURES, self._membership) is None:  # Otherwise it has unmounted them itself.
            instance_names += storage.unmounted(view)
        return sorted({*instance_names, *storage.custom_volumes(view, node.member), *await storage.orphan_paths(view)})

    @property
    def _membership(self) -> str:
        """The cluster ID and member ID, combined as the key of the crash recovery record for leaving.

        A record left by a crash therefore does not apply to a later membership.
        """
        return f"{self._node.log.identity.cluster}-{self._node.member}"

    async def _reset(self) -> None:
        node, membership = self._node, self._membership
        await node.local_state.put(_DEPARTURES, membership, _ResetIntent())
        await self._resources.remove_all_from_host()
        fresh = await self._sessions.start_standalone(node.client_keypair, node.settings.addresses())
        await self._sessions.adopt(fresh)
        self._switch_raft_node(fresh.log, FIRST_MEMBER_ID)
        self._sessions.delete_inactive()
        await node.local_state.delete(_DEPARTURES, membership)

    async def _become_standalone(self) -> None:
        """Replace the database with that of a new cluster in which this server is the only member.

        The old database is kept, unless the daemon crashes at that moment. The new one has all records that matter
        here.
        """
        node = self._node
        disowned = await self._resources.instances.failover.disown()
        contents = await trio.to_thread.run_sync(recovery.read, node.directory / "raft")
        contents = replace(contents, identity=msgspec.structs.replace(contents.identity, cluster=new_cluster_id()))
        epoch, tx = contents.identity.epoch + 1, Tx(contents.state)
        self._resources.remove_other_members(tx, node.member, is_stale=node.watermark.is_ahead)
        for id in disowned:
            if tx.get(INSTANCES, id):
                failover_db.keep_stopped(tx, id)
        forwards.delete_external(tx)
        member_db.make_standalone(tx, node.member)
        ports.update_after_recovery(tx)
        change = tx.transaction("leave", "leave the cluster", node.member)
        fresh = await self._sessions.start_from(
            lambda target: recovery.start_new_epoch(target, contents, epoch, change)
        )
        await self._resources.instances.keep_unknown(View(fresh.log.state))
        if node.watermark.is_ahead:
            self._sessions.mark_stale()
        await self._sessions.adopt(fresh)
        self._switch_raft_node(fresh.log, node.member)
        self._sessions.keep_previous(epoch)

    def _switch_raft_node(self, fresh: RaftNode, number: int) -> None:
        node = self._node
        node.switch_raft_node(fresh, number)
        keypair.remove(node.directory, "cluster")
        self._endpoints.set_certificate(node.client_keypair)
        self._sessions.start_tasks()
