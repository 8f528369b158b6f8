"""An index of the instances gives the result of a scan, in whatever order views use it."""

import random
from collections import Counter

import pytest

from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, InstanceIndex, Snapshot
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm import state
from lxdnode.raft.fsm.state import State, apply


def entries(view: View, id: str, instance: Instance) -> list[tuple[str, int, int]]:
    return [(instance.project, instance.member, 1 + len(view.raw_records(SNAPSHOTS.name, id)))]


def scan(view: View, wanted: str) -> dict[int, int]:
    totals = Counter[int]()
    for id, instance in view.all(INSTANCES):
        totals.update({member: amount for project, member, amount in entries(view, id, instance) if project == wanted})
    return totals


@pytest.mark.parametrize("trail_limit", [1, 7, state.TRAIL_LIMIT])
def test_index_equals_scan_of_old_forked_and_uncommitted_views(
    monkeypatch: pytest.MonkeyPatch, trail_limit: int
) -> None:
    monkeypatch.setattr(state, "TRAIL_LIMIT", trail_limit)
    choose = random.Random(1).choice
    index = InstanceIndex(entries)
    states = [State()]
    for step in range(1, 300):
        tx = Tx(states[-1] if step % 10 else choose(states))
        tx.delete(INSTANCES, choose("abcdef"))
        tx.put(INSTANCES, choose("abcdef"), Instance(name="n", member=choose([1, 2]), project=choose("pq")))
        tx.delete(SNAPSHOTS, choose("st"), choose("abcdef"))
        tx.put(SNAPSHOTS, choose("st"), Snapshot(name="n"), choose("abcdef"))
        states.append(apply(tx.state, step, [tx.transaction("test", "change", 1)]).state)
        for view in (tx, tx.preview(), View(states[-1]), View(choose(states))):
            assert dict(index.get(view, "p")) == scan(view, "p")


def test_aborted_lookup_leaves_the_index_intact() -> None:
    tx = Tx(State())
    for id in "abc":
        tx.put(INSTANCES, id, Instance(name=id, member=1))
    after = apply(tx.state, 1, [tx.transaction("test", "change", 1)]).state
    index = InstanceIndex(entries)
    reads = [None] * 3
    with pytest.raises(IndexError):
        index.get(View(after, reads.pop), "default")
    assert dict(index.get(View(after), "default")) == {1: 3}
