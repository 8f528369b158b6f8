"""The kinds of objects that a cluster has, as members that come and go concern them."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from lxdnode.node.cluster import unfinished
from lxdnode.node.containers.containers import Containers
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.errors import Invalid
from lxdnode.node.images.images import Images
from lxdnode.node.members import rules
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.networks.networks import Networks
from lxdnode.node.storage.records import POOLS, Pool
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft, View
from lxdnode.raft.log import Log


class Noun(Protocol):
    """What each kind does when a member leaves."""

    def check_removable(self, view: View, number: int) -> None:
        """NodeError with LXD's words when something would be lost with a member."""

    def remove_member(self, draft: Draft, number: int) -> None:
        """Drops what the documents say of a member."""


@dataclass(frozen=True)
class Nouns:
    """All of them, in the order in which a removal asks."""

    containers: Containers
    images: Images
    storage: Storage
    networks: Networks

    def __iter__(self) -> Iterator[Noun]:
        return iter((self.containers, self.images, self.storage, self.networks))

    def remove_others(self, draft: Draft, own: int, *, is_old: bool) -> None:
        """Drops all other members and what the documents say of them, as if they were removed by force. Nobody is
        left then who could tell this one what its documents lack, if they are older than its host (`is_old`)."""
        for _id, member in list(draft.all(MEMBERS)):
            if member.number != own and member.phase != "removed":
                rules.remove(draft, member)
                for noun in self:
                    noun.remove_member(draft, member.number)
        if is_old:
            unfinished.drop(draft, own)
            # The files of a name may be another object's by now, or have other owners. They can be adopted.
            self.containers.remove_member(draft, own)
            self.storage.forget_volumes(draft, own)

    def check_empty(self, view: View, own: int) -> None:
        """Invalid for a server that has what would be lost with its documents, when it joins."""
        found = {
            "containers": [record.name for _id, record in view.all(CONTAINERS)],
            "images": self.images.fingerprints(view),
            "custom volumes": self.storage.custom_volumes(view, own),
        }
        if kept := [f"{kind}: {', '.join(names)}" for kind, names in found.items() if names]:
            raise Invalid(f"This server still has {' and '.join(kept)}. Delete them, then join")

    async def settle_own(self) -> None:
        """Makes this member's part of what all members have, as a part of its join."""
        await self.storage.settle_own()
        await self.networks.settle_own()

    async def remove_settled(self, view: View, own: int, before: Log) -> None:
        """Removes what `settle_own` has made, but no pool of the store `before` the join: drivers take over what bears
        the mark of their pool. One with volumes stays in any case (`Pools.unmake`)."""
        former = {(pool.name, _source(pool, before.identity.member)) for _id, pool in View(before.state).all(POOLS)}
        found = {pool.name for _id, pool in view.all(POOLS) if (pool.name, _source(pool, own)) in former}
        await self.storage.remove_own(only_settled=True, kept=found)
        await self.networks.remove_own(only_settled=True)

    async def remove_own(self) -> None:
        """Removes this member's part of everything, when it leaves."""
        await self.storage.remove_own()
        await self.networks.remove_own()


def _source(pool: Pool, member: int) -> str:
    return pool.whole(member).get("source", "")
