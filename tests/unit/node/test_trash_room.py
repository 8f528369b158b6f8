"""Which objects take room from the trash of a project with limits."""

import math
from collections.abc import Callable
from functools import partial

import pytest

from lxdnode.node.projects import db as project_db
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES, STATUS, Instance, Status
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.projects import project_id
from lxdnode.node.records.storage import VOLUMES, Volume, VolumePhase, name_index
from lxdnode.node.records.trash import TrashedObject
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.container_db import ContainerDatabase


def with_entries(count: int, limit: str) -> ContainerDatabase:
    """Return a database whose project `p` has a disk limit, and entries of 1 MB each."""

    def prepare(tx: Tx) -> None:
        tx.put(MEMBERS, "1", Member(number=1, name="m1"))
        project_db.create(tx, "p", "", {"limits.disk": limit})
        for id in map(str, range(count)):
            owner = str(project_id(tx, "p"))
            entry = TrashedObject("volume", id, owner, "p1", 1, id, int(id), "", math.inf, 10**6, in_transit=False)
            trash.insert(tx, id, entry)

    database = ContainerDatabase()
    database.transact(prepare)
    return database


@pytest.mark.parametrize(
    ("name", "phase", "left"),
    [
        ("data", "created", 0),
        ("restore-test-other-0", "created", 0),
        ("data", "pending", 1),
        ("data", "deleting", 1),
        ("restore-test-1a2b3c4d-0", "created", 1),
    ],
)
def test_work_in_progress_takes_no_room(name: str, phase: VolumePhase, left: int) -> None:
    volume = Volume(name=name, member=1, project="p", phase=phase, config={"size": "1MB"})
    database = with_entries(1, "1MB")
    database.transact(lambda tx: tx.put(VOLUMES, "v", volume, "p1"))
    database.transact(lambda tx: tx.register_name(name_index("p1", volume), name, "v", project="p"))
    copy = Instance(name="restore-test-1a2b3c4d", member=1, project="p", is_temporary=True)
    database.transact(lambda tx: tx.put(INSTANCES, "i", copy))
    database.transact(lambda tx: tx.put(STATUS, "i", Status()))
    database.transact(lambda tx: tx.register_name(INSTANCES.kind, copy.name, "i", project="p"))
    database.transact(partial(trash.make_room, project="p"))
    assert len(trash.restorable(database.view, "p")) == left


def test_many_entries_are_discarded_in_rounds() -> None:
    database = with_entries(450, "2MB")
    pending: list[Callable[[Tx], object]] = [partial(trash.make_room, project="p")]

    def run(tx: Tx) -> None:
        pending.pop()(tx)
        pending.extend(tx.follow_ups.values())

    while pending:
        database.transact(run)
    assert [id for id, _entry in trash.restorable(database.view, "p")] == ["449", "448"]
