"""The state machine of cluster-wide networks and pools: phases, per-member state and membership changes."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, Unavailable
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.members import KIND as MEMBER
from lxdnode.node.records.members import MEMBERS, Member, Phase
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.records.storage import NOUN, POOLS, Pool
from tests.harness.fakes.db import FakeDatabase


class PoolDatabase(FakeDatabase):
    """An in-memory database with three members and helpers for the pool state machine."""

    def __init__(self) -> None:
        super().__init__()
        for number in (1, 2, 3):
            self.member(number)

    def member(self, number: int, phase: Phase = "member") -> None:
        record = Member(number=number, name=f"m{number}", phase=phase)
        self.transact(lambda draft: draft.put(MEMBERS, str(number), record))

    def begin(self, **config: str) -> str:
        return self.transact(lambda draft: per_member_db.begin(NOUN, draft, Pool(name="p", config=config), 1))

    def define(self, number: int, **config: str) -> None:
        self.transact(lambda draft: per_member_db.define(NOUN, draft, Pool(name="p"), number, config))

    def report(self, id: str, number: int, reason: str = "") -> None:
        record = self.pool(id)
        part = MemberState(state="errored" if reason else "created", reason=reason, seen=record.version)
        self.transact(lambda draft: per_member_db.report(NOUN, draft, id, number, part))

    def finish(self, id: str, *reachable: int) -> dict[str, str]:
        return self.transact(lambda draft: per_member_db.finalize(NOUN, draft, id, reachable or (1, 2, 3)))

    def condemn(self, id: str) -> None:
        self.transact(lambda draft: per_member_db.mark_deleting(NOUN, draft, id))

    def forget(self, id: str, number: int | None) -> None:
        self.transact(lambda draft: per_member_db.drop_member_state(NOUN, draft, id, number))

    def exists(self, id: str) -> bool:
        return self.view.get(POOLS, id) is not None

    def pool(self, id: str) -> Pool:
        result = self.view.get(POOLS, id)
        assert result is not None
        return result


@pytest.fixture
def world() -> PoolDatabase:
    return PoolDatabase()


def test_pool_is_created_when_reachable_members_report(world: PoolDatabase) -> None:
    id = world.begin()
    assert world.pool(id).phase == "creating" and per_member_db.status(world.pool(id)) == "Pending"
    world.report(id, 1)
    assert not per_member_db.is_reported(world.pool(id), [1, 2])
    world.report(id, 2)
    assert per_member_db.is_reported(world.pool(id), [1, 2])
    assert world.finish(id, 1, 2) == {}
    assert world.pool(id).phase == "created" and per_member_db.status(world.pool(id)) == "Created"
    assert world.pool(id).member_state(3).state == "pending"


def test_member_failure_rolls_back_creation_everywhere(world: PoolDatabase) -> None:
    id = world.begin()
    world.report(id, 1)
    world.report(id, 2, "no room")
    assert world.finish(id) == {"m2": "no room"}
    assert world.pool(id).phase == "deleting" and world.view.find(NOUN.kind, "p") is None
    again = world.begin()  # The name is free immediately.
    assert again != id
    for number in (3, 1, 2):
        assert world.exists(id)
        world.forget(id, number)
    assert not world.exists(id) and world.exists(again)


def test_late_failure_of_offline_member_affects_only_that_member(world: PoolDatabase) -> None:
    id = world.begin()
    world.report(id, 1)
    world.finish(id, 1)
    world.report(id, 3, "no room")
    assert world.pool(id).phase == "created" and per_member_db.status(world.pool(id)) == "Unknown"
    world.report(id, 3)
    assert per_member_db.status(world.pool(id)) == "Created"


def test_two_step_creation_requires_every_member(world: PoolDatabase) -> None:
    world.define(1, source="/a")
    world.define(2)
    with pytest.raises(Invalid, match='The storage pool already defined on member "m2"'):
        world.define(2)
    with pytest.raises(NodeError, match='Config key "user.x" may not be used as member-specific key'):
        world.define(3, **{"user.x": "y"})
    with pytest.raises(NodeError, match="Pool not defined on nodes: m3"):
        world.begin()
    world.define(3)
    with pytest.raises(NodeError, match="Config key 'source' is node-specific: define it for each member"):
        world.begin(source="/b")
    id = world.begin(**{"user.x": "y"})
    assert world.pool(id).config_for(1) == {"source": "/a", "user.x": "y"}
    assert world.pool(id).config_for(2) == {"user.x": "y"}
    with pytest.raises(NodeError, match="pool is not in pending state"):
        world.define(1)
    with pytest.raises(Invalid, match="The storage pool already exists"):
        world.begin()


def test_pending_pool_is_deleted_immediately(world: PoolDatabase) -> None:
    world.define(1)
    (id, _pool), *_others = world.view.all(POOLS)
    assert per_member_db.locations(world.pool(id), world.view) == ["m1"]
    world.condemn(id)
    assert not world.exists(id)


def test_single_member_accepts_member_specific_keys(world: PoolDatabase) -> None:
    for number in (2, 3):
        world.member(number, "removed")
    id = world.begin(source="/a", **{"user.x": "y"})
    assert world.pool(id).config == {"user.x": "y"} and world.pool(id).member_state(1).config == {"source": "/a"}


def test_joining_member_is_added_and_removed_member_is_not_awaited(world: PoolDatabase) -> None:
    id = world.begin()
    world.member(4, "joining")
    world.transact(
        lambda draft: per_member_db.add_member(NOUN, draft, 4, lambda name: {"source": "/d", "x": "", "user.a": "b"})
    )
    assert world.pool(id).member_state(4).config == {"source": "/d"}
    assert per_member_db.locations(world.pool(id), world.view) == ["m1", "m2", "m3"]
    world.condemn(id)
    for number in (1, 2, 4):
        world.forget(id, number)
    assert world.exists(id)
    world.member(3, "removed")
    world.forget(id, None)
    assert not world.exists(id)


def test_update_creates_version_that_members_must_report(world: PoolDatabase) -> None:
    id = world.begin()
    for number in (1, 2, 3):
        world.report(id, number)
    world.finish(id)
    world.transact(lambda draft: per_member_db.update(NOUN, draft, id, "d", {"rsync.bwlimit": "1"}, needs_apply=True))
    assert not per_member_db.is_reported(world.pool(id), [1])
    world.report(id, 2, "cannot")
    assert per_member_db.failures(world.pool(id), world.view, [1, 2, 3]) == {"m2": "cannot"}


def test_update_is_rolled_back_if_a_member_fails(world: PoolDatabase) -> None:
    id = world.begin(**{"rsync.bwlimit": "1"})
    for number in (1, 2, 3):
        world.report(id, number)
    world.finish(id)
    world.transact(lambda draft: per_member_db.update(NOUN, draft, id, "d", {"rsync.bwlimit": "2"}, needs_apply=True))
    with pytest.raises(Unavailable, match="The pool p is being updated by another request"):
        world.transact(
            lambda draft: per_member_db.update(NOUN, draft, id, "e", {"rsync.bwlimit": "3"}, needs_apply=True)
        )
    world.report(id, 2, "cannot")
    assert world.finish(id) == {"m2": "cannot"}
    pool = world.pool(id)
    assert (pool.description, pool.config, pool.version, pool.phase) == ("", {"rsync.bwlimit": "1"}, 3, "created")
    world.transact(lambda draft: per_member_db.update(NOUN, draft, id, "e", {"rsync.bwlimit": "3"}, needs_apply=True))
    assert world.finish(id) == {} and world.pool(id).config == {"rsync.bwlimit": "3"}


@given(seed=st.integers(0, 2**32))
def test_any_event_order_ends_created_or_deleted(seed: int) -> None:
    """Members may fail, be removed, or report late or twice. The pool ends up created everywhere or nowhere."""
    dice, world = random.Random(seed), PoolDatabase()
    id = world.begin()
    acting = [1, 2, 3]
    for _ in range(12):
        number = dice.choice(acting)
        step = dice.choice(["report", "report", "fail", "finish", "leave", "condemn"])
        if not world.exists(id):
            break
        if step == "leave" and len(acting) > 1 and dice.random() < 0.3:
            acting.remove(number)
            world.member(number, "removed")
            world.transact(lambda draft, number=number: per_member_db.remove_member(NOUN, draft, number))
        elif step in ("report", "fail") and world.pool(id).phase != "deleting":
            world.report(id, number, "no" if step == "fail" else "")
        elif step == "finish":
            world.finish(id, *acting)
        elif step == "condemn" and dice.random() < 0.2:
            world.condemn(id)
    _settle(world, id, acting)
    if world.exists(id):
        assert world.pool(id).phase == "created"
        assert {number for number, part in world.pool(id).parts.items() if part.state == "created"} == {
            str(number) for number in acting
        }
        assert world.view.find(NOUN.kind, "p") == id
    else:
        assert world.view.find(NOUN.kind, "p") is None


def _settle(world: PoolDatabase, id: str, acting: list[int]) -> None:
    """Run the steps of the reconcilers and the leader until no work remains."""
    for _ in range(3):
        for number in acting:
            if world.exists(id) and world.pool(id).phase == "deleting":
                world.forget(id, number)
            elif world.exists(id):
                world.report(id, number)
        if world.exists(id):
            world.finish(id, *acting)
            world.forget(id, None)


def test_names_are_unique_per_entity_type(world: PoolDatabase) -> None:
    world.transact(lambda draft: draft.register_name(MEMBER, "p", "9"))
    world.begin()
    with pytest.raises(AlreadyExists):
        world.transact(lambda draft: draft.register_name(NOUN.kind, "p", "9"))
