"""An in-memory database for tests of container transactions."""

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.instances import db as instance_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import INSTANCES, KIND, STATUS, expand
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import KIND as POOL
from lxdnode.node.records.storage import POOLS, Pool
from lxdnode.node.store.tables import CLAIMS, REFS, Tx
from tests.harness.fakes.db import FakeDatabase

ROOT = {"root": {"type": "disk", "path": "/", "pool": "default"}}
NIC = {"eth0": {"type": "nic", "nictype": "p2p"}}
HOST = instance_db.Host(1, 7, Range(100_000, 10 * 65_536))


class ContainerDatabase(FakeDatabase):
    """An in-memory database with two pools and the default profile."""

    def __init__(self) -> None:
        super().__init__()
        self.transact(lambda draft: profile_db.create(draft, Profile(name="default", devices=ROOT | NIC)))
        self.transact(_make_pools)

    def create(self, id: str, name: str = "", **fields: object) -> None:
        wanted = instance_db.InstanceSpec(name=name or id, **fields)  # type: ignore[arg-type]
        self.transact(lambda draft: instance_db.reserve(draft, id, wanted, HOST, "op"))
        self.transact(lambda draft: instance_db.mark_created(draft, id))

    def update(self, id: str, **fields: object) -> None:
        old = expand(self.view, id)
        given = {"config": old.local, "devices": old.record.devices, "profiles": old.profiles} | fields
        self.transact(lambda draft: instance_db.update(draft, id, HOST, **given))  # type: ignore[arg-type]  # Accepts any field.

    def remaining_records(self) -> list[object]:
        """Return all container records with their names, references and claims."""
        view = self.view
        result: list[object] = list(view.raw_records("names", f"default/{KIND}"))
        for group in self.state.groups(REFS.name):
            result += [name for name in view.raw_records(REFS.name, group) if name.startswith("container:")]
        for group in self.state.groups(CLAIMS.name):
            result += view.raw_records(CLAIMS.name, group)
        return [*result, *view.raw_records(INSTANCES.name, ""), *view.raw_records(STATUS.name, "")]


def _make_pools(draft: Tx) -> None:
    for id, name in (("p1", "default"), ("p2", "other")):
        draft.put(POOLS, id, Pool(name=name, driver="dir"))
        draft.register_name(POOL, name, id)
