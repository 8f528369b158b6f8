"""On the leader, raise the cluster schema version once every member supports the new version."""

import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.state import Node
from lxdnode.node.store.schema_version import common_schema_version, raise_schema_version
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_RETRY_INTERVAL = 0.5
"""Seconds to wait after a failed attempt."""


async def run(node: Node, raft: RaftNode) -> None:
    """Raise the cluster schema version whenever possible while this member is the leader, until cancelled."""
    async with raft.watch(MEMBERS.name) as changes:
        while True:
            await raft.wait_until_leader()
            if common_schema_version(View(raft.state)) <= raft.state.level:
                await anext(changes)
                continue
            try:
                await node.store.transact(raise_schema_version, requestor="leader", request="raise schema version")
            except NodeError as error:
                # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to raise the cluster schema version", error=str(error))
                await trio.sleep(_RETRY_INTERVAL)
            else:
                logger.info(
                    "raised the cluster schema version: older members must now be upgraded", level=raft.state.level
                )
