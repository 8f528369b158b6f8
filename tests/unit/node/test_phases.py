"""The transitions of instances, custom volumes and snapshots that a member's transaction may make."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import pytest
from msgspec.structs import replace

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NotFound, Superseded
from lxdnode.node.records import phases
from lxdnode.node.records.failover import FAILING_OVER, TAKEOVERS, Takeover, VolumeRef
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, Snapshot
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES, Pool, Volume, VolumeSnapshot
from lxdnode.node.store.tables import Table, Tx
from lxdnode.raft.fsm.transaction import Expect
from tests.harness.records import committed

OWNER, OTHER = 1, 2
Row = tuple[Table[Any], str, Any, str]
"""A table, an ID, the record or None, and its group."""
REMOVED: Row = (MEMBERS, str(OWNER), Member(number=OWNER, name="m1", phase="removed"), "")
TAKEOVER = Takeover(member=OWNER, source=3, instances=("i",), volumes=(VolumeRef("v", "fast", Kind.CUSTOM, "data"),))


def instance(phase: Any, member: int = OWNER, name: str = "web") -> Row:
    operation = {"moving": "move", "failing over": FAILING_OVER}.get(phase, "")
    stored: Any = "moving" if operation else phase
    return INSTANCES, "i", phase and Instance(name=name, member=member, phase=stored, operation=operation), ""


def volume(phase: Any, member: int = OWNER, **fields: Any) -> Row:
    return VOLUMES, "v", phase and replace(Volume(name="data", member=member, phase=phase), **fields), "pool"


def snapshot(phase: Any, **fields: Any) -> Row:
    return SNAPSHOTS, "s", phase and replace(Snapshot(name="s0", phase=phase), **fields), "i"


def volume_snapshot(phase: Any, **fields: Any) -> Row:
    return VOLUME_SNAPSHOTS, "s", phase and replace(VolumeSnapshot(name="s0", phase=phase), **fields), "v"


def write(tx: Tx, rows: list[Row]) -> None:
    for table, id, record, group in rows:
        if record:
            tx.put(table, id, record, group)
        else:
            tx.delete(table, id, group)


def change(member: int, before: list[Row], after: list[Row]) -> Tx:
    """Return a member's transaction that writes `after` to a database with the records `before`."""
    tx = Tx(committed(lambda tx: write(tx, [(POOLS, "pool", Pool(name="fast", driver="btrfs"), ""), *before])))
    tx.member = member
    write(tx, after)
    return tx


def outcome(is_allowed: bool) -> AbstractContextManager[object]:
    return nullcontext() if is_allowed else pytest.raises(Superseded)


@pytest.mark.parametrize(
    ("before", "after", "members"),
    [
        (instance(None), instance("pending"), {OWNER}),
        (instance("pending"), instance("created"), {OWNER}),
        (instance("pending"), instance("moving"), set()),
        (instance("created"), instance("moving"), {OWNER}),
        (instance("created"), instance("created", name="new"), {OWNER}),
        (instance("created"), instance("created", OTHER), set()),
        (instance("created"), instance("deleting"), {OWNER}),
        (instance("created"), instance(None), set()),
        (instance("moving"), instance("created"), {OWNER, OTHER}),
        (instance("moving"), instance("created", OTHER), {OTHER}),
        (instance("moving"), instance("deleting"), set()),
        (instance("created"), instance("failing over", OTHER), {OTHER}),
        (instance("moving"), instance("failing over", OTHER), {OTHER}),
        (instance("failing over"), instance("failing over", OTHER), {OTHER}),
        (instance("failing over"), instance("created"), {OWNER}),
        (instance("deleting"), instance("failing over", OTHER), set()),
        (instance("deleting"), instance("created"), set()),
        (instance("deleting"), instance(None), {OWNER}),
        (volume("created"), volume("created", description="edited"), {OWNER, OTHER}),
        (volume("created"), volume("created", name="new"), {OWNER}),
        (volume("created"), volume("created", OTHER), {OTHER}),
        (volume("created"), volume("deleting"), {OWNER}),
        (volume("created"), volume(None), set()),
        (volume("deleting"), volume("deleting", OTHER), set()),
        (volume("created", kind="image"), volume(None), {OWNER, OTHER}),
    ],
)
@pytest.mark.parametrize("member", [OWNER, OTHER])
def test_who_may_make_a_transition(before: Row, after: Row, members: set[int], member: int) -> None:
    with outcome(member in members):
        phases.check_transaction(change(member, [before], [after]))


@pytest.mark.parametrize(
    ("before", "after", "role"),
    [
        (instance("created"), instance("moving"), phases.Role.RESCUER),
        (volume("created"), volume("deleting"), phases.Role.COPY_HOLDER),
    ],
)
@pytest.mark.parametrize("is_same_object", [False, True])
def test_declared_role_applies_to_its_object(before: Row, after: Row, role: phases.Role, is_same_object: bool) -> None:
    tx = change(OTHER, [before], [after])
    phases.act_as(tx, before[1] if is_same_object else "another", role)
    with outcome(is_same_object):
        phases.check_transaction(tx)


@pytest.mark.parametrize(("parent", "child"), [(instance, snapshot), (volume, volume_snapshot)])
class TestSnapshots:
    @pytest.mark.parametrize(
        ("old", "new"), [(None, "pending"), ("pending", "created"), ("created", "deleting"), ("deleting", None)]
    )
    @pytest.mark.parametrize("member", [OWNER, OTHER])
    def test_only_the_owner_changes_them(
        self, parent: Callable[..., Row], child: Callable[..., Row], old: str, new: str, member: int
    ) -> None:
        with outcome(member == OWNER):
            phases.check_transaction(change(member, [parent("created"), child(old)], [child(new)]))

    def test_any_member_edits_their_expiry(self, parent: Callable[..., Row], child: Callable[..., Row]) -> None:
        before = [parent("created"), child("created")]
        phases.check_transaction(change(OTHER, before, [child("created", expires_at=1.0)]))

    @pytest.mark.parametrize(("old", "new"), [(None, "pending"), ("created", "deleting"), ("created", None)])
    def test_they_only_disappear_with_a_deleted_parent(
        self, parent: Callable[..., Row], child: Callable[..., Row], old: str, new: str | None
    ) -> None:
        with outcome(new is None):
            phases.check_transaction(change(OWNER, [parent("deleting"), child(old)], [child(new)]))

    def test_the_trash_loses_them_but_gains_none(self, parent: Callable[..., Row], child: Callable[..., Row]) -> None:
        phases.check_transaction(change(OTHER, [parent(None), child("created")], [child(None)]))
        with pytest.raises(NotFound):
            phases.check_transaction(change(OWNER, [parent(None)], [child("pending")]))

    def test_their_change_conflicts_with_a_move(self, parent: Callable[..., Row], child: Callable[..., Row]) -> None:
        tx = change(OWNER, [parent("created")], [child("pending")])
        phases.check_transaction(tx)
        table, id, _record, group = parent("created")
        assert Expect(table.name, group, id, tx.peek.revision(table, id, group)) in tx.transaction("", "", 1).expects

    def test_forced_removal_deletes_them(self, parent: Callable[..., Row], child: Callable[..., Row]) -> None:
        before = [parent("created"), child("created")]
        phases.check_transaction(change(OTHER, before, [REMOVED, child(None), parent(None)]))
        phases.check_transaction(change(OTHER, [*before, REMOVED], [child(None)]))


def test_takeover_deletes_the_snapshots_that_its_replica_lacks() -> None:
    before = [instance("created"), snapshot("created"), volume("created"), volume_snapshot("pending")]
    after = [instance("failing over", OTHER), snapshot(None), volume("created", OTHER), volume_snapshot(None)]
    phases.check_transaction(change(OTHER, before, after))


@pytest.mark.parametrize(
    ("member", "after", "is_allowed"),
    [
        (OWNER, [volume("deleting")], False),
        (OWNER, [volume("created", description="edited")], False),
        (OWNER, [volume_snapshot("deleting")], False),
        (OTHER, [volume("created", OTHER)], False),
        (OWNER, [volume("created", description="edited"), volume_snapshot(None), (TAKEOVERS, "t", None, "")], True),
        (OTHER, [volume("created", OTHER), (TAKEOVERS, "t", replace(TAKEOVER, member=OTHER), "")], True),
        (OTHER, [REMOVED, volume(None), volume_snapshot(None)], True),
    ],
)
def test_volume_in_a_takeover_changes_only_by_a_takeover_or_removal(
    member: int, after: list[Row], is_allowed: bool
) -> None:
    before = [volume("created"), volume_snapshot("created"), (TAKEOVERS, "t", TAKEOVER, "")]
    with outcome(is_allowed):
        phases.check_transaction(change(member, before, after))
