"""A cluster's database with groups of instances, for unit tests of their replicas and failovers."""

from collections.abc import Callable, Mapping
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import msgspec

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.failover import replica_db, takeover_db
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, stack_rules
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.records.failover import LEASES, REPLICAS, TAKEOVERS, Copy, Lease, Replica
from lxdnode.node.records.instances import INSTANCES, Expanded, Instance, expand
from lxdnode.node.records.members import CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, Volume
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.storage.retirement import volume_ref
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State, apply

PROTECTED = {"cluster.failover": "true"}


class Database:
    """Three members. The first has the instances of `disks`, oldest first, each with a volume for each letter."""

    def __init__(self, disks: Mapping[str, str], protected: str = "") -> None:
        tx = Tx(State())
        tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
        tx.put(SETTINGS, HEALING_THRESHOLD, Setting("10"), CLUSTER_EXTRA)
        for number in (1, 2, 3):
            tx.put(MEMBERS, str(number), Member(number=number, name=f"m{number}"))
        tx.put(POOLS, "pool", Pool(name="pool", driver="btrfs"))
        tx.register_name(KIND, "pool", "pool")
        for letter in set("".join(disks.values())):
            tx.put(VOLUMES, letter, Volume(name=letter, member=1), "pool")
        for age, (name, letters) in enumerate(disks.items()):
            config = PROTECTED if name in protected else {}
            record = Instance(name, 1, pool="pool", devices=devices(letters), config=config, created_at=age)
            tx.put(INSTANCES, name, record)
        self._apply(tx)

    def _apply(self, tx: Tx) -> None:
        self.view = View(apply(tx.state, tx.state.index + 1, [tx.transaction("test", "test", 1)]).state)

    def commit(self, func: Callable[[Tx], object]) -> None:
        tx = Tx(self.view.state)
        func(tx)
        stack_rules.check_transaction(tx)
        failover_policy.check_transaction(tx)
        self._apply(tx)

    def change(self, name: str, **fields: object) -> None:
        self.commit(lambda tx: tx.put(INSTANCES, name, msgspec.structs.replace(self[name].record, **fields)))

    def configure(self, names: str, keys: Mapping[str, str]) -> None:
        """Set keys of some instances in one transaction, as an update does. An empty value unsets a key."""

        def put_all(tx: Tx) -> None:
            for name in names:
                old = self[name].record
                instance_db.put(
                    tx, name, old, msgspec.structs.replace(old, config=without_empty(old.config | dict(keys)))
                )

        self.commit(put_all)

    def __getitem__(self, name: str) -> Expanded:
        return expand(self.view, name)

    def replicate(self, names: str, member: int, taken_at: float = 1) -> None:
        """Give a member replicas of the volumes of some instances. Each copy is named after its volume."""
        for id in replica_db.replicated_ids(self.view, map(self.__getitem__, names)):
            replica = Replica((Copy(volume_ref(self.view, id), id),), taken_at)
            self.commit(partial(Tx.put, table=REPLICAS, id=str(member), record=replica, group=id))

    def expire(self, member: int, targets: dict[str, int]) -> None:
        lease = Lease("token", 10, 2, ("a", "b"), "expired", 300.0, targets)
        self.commit(lambda tx: tx.put(LEASES, str(member), lease))

    def take_over(self, member: int) -> None:
        self.commit(lambda tx: takeover_db.take_over(tx, "b", instance_db.Host(member, 1, Range(10**5, 65536))))

    def finish(self, member: int) -> None:
        [(key, takeover)] = (pair for pair in self.view.all(TAKEOVERS) if pair[1].member == member)
        self.commit(lambda tx: takeover_db.finish(tx, key, takeover, {}))

    def node(self, member: int) -> MagicMock:
        """Return a member's `Node` with this database and real locks."""

        async def transact(func: Callable[[Tx], object], **_details: object) -> None:
            self.commit(func)

        store = AsyncMock(view=lambda: self.view, transact=transact)
        return MagicMock(member=member, store=store, locks=Locks(), watermark=AsyncMock())


def devices(letters: str) -> dict[str, dict[str, str]]:
    return {letter: {"type": "disk", "pool": "pool", "source": letter, "path": f"/{letter}"} for letter in letters}
