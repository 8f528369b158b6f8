"""Per-resource hooks that run when cluster membership changes."""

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
    """The hooks that each resource type provides for the removal of a member."""

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if removing a member would lose data."""

    def remove_member(self, draft: Draft, number: int) -> None:
        """Delete the records that belong to a removed member."""


@dataclass(frozen=True)
class Nouns:
    """The managers of all resource types, in the order in which a member removal calls them."""

    containers: Containers
    images: Images
    storage: Storage
    networks: Networks

    def __iter__(self) -> Iterator[Noun]:
        return iter((self.containers, self.images, self.storage, self.networks))

    def remove_others(self, draft: Draft, own: int, *, is_old: bool) -> None:
        """Forcibly remove all members other than `own`, along with their records.

        Args:
            is_old: The database is older than this host's state, and no member will be left to update it. This member's
                container and volume records are then deleted too.
        """
        for _id, member in list(draft.all(MEMBERS)):
            if member.number != own and member.phase != "removed":
                rules.remove(draft, member)
                for noun in self:
                    noun.remove_member(draft, member.number)
        if is_old:
            unfinished.drop(draft, own)
            # The files under a name may belong to another object by now, or have been shifted. They can be adopted
            # later.
            self.containers.remove_member(draft, own)
            self.storage.forget_volumes(draft, own)

    def check_empty(self, view: View, own: int) -> None:
        """Raise Invalid if a joining server has containers, images or custom volumes, whose records would be lost."""
        found = {
            "containers": [record.name for _id, record in view.all(CONTAINERS)],
            "images": self.images.fingerprints(view),
            "custom volumes": self.storage.custom_volumes(view, own),
        }
        if kept := [f"{kind}: {', '.join(names)}" for kind, names in found.items() if names]:
            raise Invalid(f"This server still has {' and '.join(kept)}. Delete them, then join")

    async def settle_own(self) -> None:
        """Create the cluster's storage pools and networks on this host as part of a join."""
        await self.storage.settle_own()
        await self.networks.settle_own()

    async def remove_settled(self, view: View, own: int, before: Log) -> None:
        """Remove the pools and networks that a failed join created.

        Pools that were in the database `before` the join are kept, because a driver adopts existing storage that is
        marked as its pool's. A pool with volumes is always kept.
        """
        former = {(pool.name, _source(pool, before.identity.member)) for _id, pool in View(before.state).all(POOLS)}
        found = {pool.name for _id, pool in view.all(POOLS) if (pool.name, _source(pool, own)) in former}
        await self.storage.remove_own(only_settled=True, kept=found)
        await self.networks.remove_own(only_settled=True)

    async def remove_own(self) -> None:
        """Remove all storage pools and networks from this host when it leaves the cluster."""
        await self.storage.remove_own()
        await self.networks.remove_own()


def _source(pool: Pool, member: int) -> str:
    return pool.whole(member).get("source", "")
