"""On the leader, raise the cluster schema version once every member supports the new version."""

import structlog

from lxdnode.node.records.schema_version import common_schema_version, raise_schema_version
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)


async def raise_version(node: Node, raft: RaftNode) -> None:
    """Wait until this member is the leader, and raise the cluster schema version if all members allow it."""
    if common_schema_version(View(raft.state)) > raft.state.level:
        await raft.wait_until_leader()
        await node.store.transact(raise_schema_version, requestor="leader", request="raise schema version")
        logger.info("raised the cluster schema version: older members must now be upgraded", level=raft.state.level)
