"""What is wrong with members, told by the one that leads: one is offline, or its clock is wrong. Of a full disk each
tells itself.

Owns the bound for clocks, and that each change is told once; refuses to act upon it. Raft measures, and nothing in the
cluster is decided by a clock of the wall."""

from collections.abc import Mapping

import structlog
import trio

from lxdnode.node.members.rules import name_of
from lxdnode.node.node import Node
from lxdnode.node.store.documents import View
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
LIMIT = 1.0
"""Seconds that two clocks may differ: certificates, expiry and what people read of times go by them."""
LOOK = 1.0
"""Seconds between two looks: neither silence nor a clock that goes wrong makes an event."""


async def watch_presence(node: Node, own: Log) -> None:
    """Says when a member goes offline and when it is back, until cancelled. A new leader says once more who is
    offline: its log is another one."""
    known: set[int] = set()
    while True:
        await own.leading()
        await trio.sleep(LOOK)
        threshold, ages = node.settings.number("cluster.offline_threshold"), own.liveness()
        offline = {number for number, age in ages.items() if age > threshold}
        for number in offline - known:
            logger.warning("a member is offline", member=name_of(node.store.view(), number))
        for number in (known - offline) & ages.keys():
            logger.warning("a member is online again", member=name_of(node.store.view(), number))
        known = offline


async def watch_room(own: Log) -> None:
    """Warns once each time that this member's own store finds no room, until cancelled."""
    was_full = False
    while True:
        await trio.sleep(LOOK)
        is_full = own.status().disk_full
        if is_full and not was_full:
            logger.warning("the disk has no room for the store: make some below the state directory")
        was_full = is_full


async def watch_clocks(own: Log) -> None:
    """Warns once each time that a clock goes wrong, until cancelled."""
    known: set[int] = set()
    while True:
        await own.leading()
        await trio.sleep(LOOK)
        found = wrong_clocks(own.skews())
        for number in found.keys() - known:
            name = name_of(View(own.state), number)
            logger.warning("a member's clock is wrong", member=name, clock=f"{found[number]} the leader's")
        known = set(found)


def wrong_clocks(skews: Mapping[int, float]) -> dict[int, str]:
    """The members whose clocks differ too much from the leader's, with how far, in words."""
    beyond = {number: skew for number, skew in skews.items() if abs(skew) > LIMIT}
    return {number: f"{abs(skew):.1f} s {'ahead of' if skew > 0 else 'behind'}" for number, skew in beyond.items()}
