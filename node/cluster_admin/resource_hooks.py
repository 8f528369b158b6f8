"""Per-resource hooks that run when cluster membership changes."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from lxdnode.node.errors import Invalid
from lxdnode.node.images.images import Images
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.members import db as member_db
from lxdnode.node.moves import db as move_db
from lxdnode.node.networks.manager import Networks
from lxdnode.node.projects import trash
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.projects import project_names
from lxdnode.node.records.storage import NOUN, POOLS, VOLUME_SNAPSHOTS, VOLUMES, Pool
from lxdnode.node.records.trash import TRASH
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View
from lxdnode.raft.node import RaftNode


class MembershipHooks(Protocol):
    """The hooks that each resource type provides for the removal of a member."""

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if removing a member would lose data."""

    def remove_member(self, tx: Tx, number: int) -> None:
        """Delete the records that belong to a removed member."""


class _TrashHooks:
    """The trash never prevents a member's removal, which empties it unless it is forced."""

    def check_removable(self, view: View, number: int) -> None:
        pass

    def remove_member(self, tx: Tx, number: int) -> None:
        for id, _entry in trash.on_member(tx.preview(), number):
            trash.delete_records(tx, id)


@dataclass(frozen=True)
class ResourceManagers:
    """The managers of all resource types, in the order in which a member removal calls them."""

    instances: InstanceManager
    images: Images
    storage: Storage
    networks: Networks

    def __iter__(self) -> Iterator[MembershipHooks]:
        return iter((_TrashHooks(), self.instances, self.images, self.storage, self.networks))

    def remove_other_members(self, tx: Tx, own: int, *, is_stale: bool) -> None:
        """Forcibly remove all members other than `own`, along with their records.

        Args:
            is_stale: The database is older than this host's state, and no member will be left to update it. This
                member's instance, volume and trash records are then deleted too.
        """
        for _id, member in list(tx.all(MEMBERS)):
            if member.number != own and member.phase != "removed":
                member_db.remove(tx, member)
                for manager in self:
                    manager.remove_member(tx, member.number)
        if is_stale:
            drop_in_progress(tx, own)
            # The files under a name may belong to another object by now, or have been shifted. They can be adopted
            # later.
            _TrashHooks().remove_member(tx, own)
            self.instances.remove_member(tx, own)
            self.storage.delete_volume_records(tx, own)

    def check_empty(self, view: View, own: int) -> None:
        """Raise Invalid if a joining server has instances, images, volumes or projects, which would be lost."""
        by_kind = {
            "instances": [record.qualified_name for _id, record in view.all(INSTANCES)],
            "images": self.images.fingerprints(view),
            "custom volumes": self.storage.custom_volumes(view, own),
            'trash entries (see "lxd-node trash empty")': [
                entry.name for project in project_names(view) for _id, entry in trash.restorable(view, project)
            ],
            "projects": [name for name in project_names(view) if name != DEFAULT_PROJECT],
        }
        if kept := [f"{kind}: {', '.join(names)}" for kind, names in by_kind.items() if names]:
            raise Invalid(f"This server still has {' and '.join(kept)}. Delete them, then join")

    async def create_all_on_host(self) -> None:
        """Create the cluster's storage pools and networks on this host as part of a join."""
        await self.storage.create_all_on_host()
        await self.networks.create_all_on_host()

    async def remove_created_by_join(self, view: View, own: int, before: RaftNode) -> None:
        """Remove the pools and networks that a failed join created.

        Pools that were in the database `before` the join are kept, because a driver adopts existing storage that is
        marked as its pool's. A pool with volumes is always kept.
        """
        former = {(pool.name, _source(pool, before.identity.member)) for _id, pool in View(before.state).all(POOLS)}
        matching_pools = {pool.name for _id, pool in view.all(POOLS) if (pool.name, _source(pool, own)) in former}
        await self.storage.remove_all_from_host(only_created_by_join=True, kept=matching_pools)
        await self.networks.remove_all_from_host(only_created_by_join=True)

    async def remove_all_from_host(self) -> None:
        """Remove all storage pools and networks from this host when it leaves the cluster."""
        await self.storage.remove_all_from_host()
        await self.networks.remove_all_from_host()


def _source(pool: Pool, member: int) -> str:
    return pool.config_for(member).get("source", "")


def drop_in_progress(tx: Tx, member: int) -> None:
    """Delete the records of partly created or deleted objects, and roll back unfinished instance moves.

    This is for a restored backup, or a database older than its host, in which `member` is the only member. Those
    operations have since ended with an unknown outcome. Crash recovery would treat them as interrupted, and delete
    whatever data has the name by now. Without a record, that data is listed as orphaned instead.
    """
    for id, entry in list(tx.all(TRASH)):
        if entry.in_transit:
            trash.delete_records(tx, id)
    _drop_instances(tx, member)
    for id, _pool in list(tx.all(POOLS)):
        _drop_volumes(tx, id)
        per_member_db.drop_member_state(NOUN, tx, id, member)


def _drop_instances(tx: Tx, member: int) -> None:
    for instance, _owner, id, _snapshot in list(snapshot_db.unfinished(tx, member)):
        snapshot_db.delete_record(tx, instance, id)
    for id, record in list(tx.all(INSTANCES)):
        if record.phase == "moving":
            move_db.roll_back(tx, id, member)
        elif record.phase != "created":
            instance_db.delete_records(tx, id)


def _drop_volumes(tx: Tx, pool: str) -> None:
    for id, volume in list(tx.all(VOLUMES, pool)):
        if volume.phase != "created":
            volumes_db.delete_records(tx, pool, id)
        for snap, snapshot in list(tx.all(VOLUME_SNAPSHOTS, id)):
            if snapshot.phase != "created":
                tx.delete(VOLUME_SNAPSHOTS, snap, id)
