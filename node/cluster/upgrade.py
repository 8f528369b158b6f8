"""On the leader, raise the cluster schema version once every member supports the new version."""

import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View
from lxdnode.node.store.levels import common_level, raise_level
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

_AGAIN = 0.5
"""Seconds to wait after a failed attempt."""


async def keep(node: Node, own: Log) -> None:
    """Raise the cluster schema version whenever possible while this member is the leader, until cancelled."""
    async with own.watch(MEMBERS.name) as changes:
        while True:
            await own.leading()
            if common_level(View(own.state)) <= own.state.level:
                await anext(changes)
                continue
            try:
                await node.store.transact(raise_level, author="leader", request="raise schema version")
            except NodeError as error:
                # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to raise the cluster schema version", error=str(error))
                await trio.sleep(_AGAIN)
            else:
                logger.info(
                    "raised the cluster schema version: older members must now be upgraded", level=own.state.level
                )
