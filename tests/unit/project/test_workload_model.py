"""The model of `scripts/chaos workload` accepts what the manual allows, and nothing else."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.harness.chaos.random_workload.backup_operations import Restore, saved_contents
from tests.harness.chaos.random_workload.generator import Backup
from tests.harness.chaos.random_workload.instance_operations import change_state
from tests.harness.chaos.random_workload.model import (
    Disk,
    Diverged,
    Effect,
    Item,
    Limits,
    Model,
    Snapshot,
    Tree,
    separated,
    undecided,
)
from tests.harness.chaos.random_workload.operation import Operation, applied, outcomes
from tests.harness.chaos.random_workload.storage_operations import trash_restore
from tests.harness.chaos.simulation.moments import Moments
from tests.harness.daemons import ApiError

OLD = frozenset({"m1"})
NEW = frozenset({"m2"})
DISKS = {"d0": Disk("fast", "data")}
WEB = Item("instance", "default", "web", "fast", "m1", NEW, id=1, disks=DISKS)
DATA = Item("volume", "default", "data", "fast", "m1", NEW, id=2)
OTHER = replace(WEB, name="other", id=3)
NAMESAKE = replace(DATA, member="m2", id=4)
FAILURE = ApiError("failed", 500)


def allows(before: Model, group: Sequence[Operation], seen: Sequence[Item], *, is_killed: bool = False) -> bool:
    return any(model.completed(seen) for model in outcomes(before, group, is_unsure=is_killed))


@pytest.mark.parametrize(
    ("seen", "is_right"),
    [
        ([WEB], True),
        ([replace(WEB, snapshots={"auto-0": Snapshot(OLD)})], True),
        ([replace(WEB, snapshots={"s1": Snapshot(NEW)})], False),
        ([replace(WEB, data=OLD)], False),
        ([replace(WEB, member="m2")], False),
        ([replace(WEB, is_running=True)], False),
        ([replace(WEB, is_trashed=True)], False),
        ([WEB, DATA], False),
        ([], False),
    ],
)
def test_only_scheduled_snapshots_may_appear_by_themselves(seen: list[Item], is_right: bool) -> None:
    assert bool(Model([WEB]).completed(seen)) == is_right


@pytest.mark.parametrize(
    ("unmodelled", "found", "lost", "leaked"),
    [((), "m2", 0, 0), ((), "", 1, 0), ((), "m2 m2", 0, 1), (("auto-0",), "m2 m1", 0, 0), (("auto-0",), "m2", 1, 0)],
)
def test_pools_must_have_exactly_the_listed_trees(unmodelled: list[str], found: str, lost: int, leaked: int) -> None:
    trees = Counter(Tree("m1", "fast", "volume", (marker,)) for marker in found.split())
    faults = Model([replace(DATA, unmodelled=frozenset(unmodelled))]).tree_faults(trees)
    assert [len(lines) for lines in faults] == [lost, leaked]


def test_order_of_snapshot_and_write_stays_open_while_scheduled_snapshots_hide_it() -> None:
    orders = [Model([replace(DATA, snapshots={"s1": Snapshot(data)})]) for data in (OLD, NEW, NEW)]

    def fitting(models: Sequence[Model], snapshots: str, found: str) -> list[Model]:
        seen = replace(DATA, snapshots=dict.fromkeys(snapshots.split(), Snapshot()))
        trees = Counter(Tree("m1", "fast", "volume", (marker,)) for marker in found.split())
        completed = (model.completed([seen]) for model in models)
        return undecided(model for model in completed if model and not any(model.tree_faults(trees)))

    both = fitting(orders, "s1 auto-0", "m2 m2 m1")
    assert len(both) == 2
    assert fitting(both, "s1", "m2 m2") == [orders[1]]
    assert fitting(both, "s1", "m2") == []


@pytest.mark.parametrize(
    ("stop_began", "error", "is_killed", "may_run"),
    [(1, None, False, True), (3, None, False, False), (3, FAILURE, False, True), (3, FAILURE, True, True)],
)
def test_only_overlapping_operations_may_be_reordered(
    stop_began: float, error: ApiError | None, is_killed: bool, may_run: bool
) -> None:
    start = replace(change_state(WEB, "start", False), ended=2)
    stop = replace(change_state(WEB, "stop", True), began=stop_began, ended=4, error=error)
    assert allows(Model([WEB]), [start, stop], [replace(WEB, is_running=True)], is_killed=is_killed) == may_run
    assert allows(Model([WEB]), [start, stop], [WEB], is_killed=is_killed) == (error is None or is_killed)


BOTH = OLD | NEW
WRITTEN = replace(WEB, config={"cluster.failover": "true"}, data=BOTH, snapshots={"s1": Snapshot(NEW)})


@pytest.mark.parametrize(
    ("seen", "set_aside", "removed", "is_right"),
    [
        ([replace(WRITTEN, member="m2")], "", "", True),
        ([replace(WEB, member="m2", data=OLD)], "m2", "", True),
        ([replace(WEB, member="m2", data=OLD)], "", "", False),
        ([replace(WRITTEN, member="m2", data=OLD)], "", "", False),
        ([replace(WEB, member="m2", data=frozenset({"NO-FILES"}))], "m1 m2", "", False),
        ([replace(WEB, member="m2", data=frozenset({"m1!"}))], "m1 m2", "", False),
        ([replace(WEB, member="m2", data=OLD)], "", "m1", True),
        ([], "", "m1", True),
        ([], "m1 m2", "m2", False),
        ([replace(WRITTEN, snapshots={})], "", "", False),
        ([replace(WRITTEN, member="m2", data=BOTH | {"m77"})], "m1 m2", "", False),
    ],
    ids=[
        *("complete", "rest is diverged", "rest is gone", "rest is only in a snapshot", "no files", "damaged"),
        *("rest was on a removed member", "dropped with its member", "dropped with another member"),
        *("snapshot is gone", "foreign marker"),
    ],
)
def test_failover_may_lose_only_what_diverged_data_has(
    seen: list[Item], set_aside: str, removed: str, is_right: bool
) -> None:
    model = Model([WRITTEN], removed=removed).in_outage(is_lossy=True)
    trees = [frozenset(set_aside.split())] if set_aside else []
    assert bool(model.completed(seen, set_aside=trees)) == is_right


@pytest.mark.parametrize("seen", [replace(WEB, member="m2"), replace(WEB, data=frozenset())], ids=["moved", "older"])
def test_outage_changes_no_unprotected_instance(seen: Item) -> None:
    assert not Model([WEB]).in_outage(is_lossy=True).completed([seen], set_aside=[BOTH])


def test_failover_that_loses_nothing_must_have_all_data() -> None:
    older = [replace(WEB, member="m2", data=OLD)]
    assert not Model([WRITTEN]).in_outage(is_lossy=False).completed(older, set_aside=[BOTH])


def test_diverged_data_neither_vanishes_nor_appears_by_itself() -> None:
    entry = Diverged("default", "web-diverged-1", "m2", (), OLD)
    model = Model([WEB], diverged=(entry,))
    assert model.with_diverged([entry._replace(data=BOTH)]) == model
    assert not model.with_diverged([])
    assert not model.with_diverged([entry._replace(data=NEW)])
    assert not Model([WEB]).with_diverged([entry])
    assert Model([WEB]).in_outage(is_lossy=False).with_diverged([entry]) == model


def restored(item: Item) -> Item:
    return replace(item, data=OLD, snapshots={"before-restore-1": Snapshot(NEW)})


def restore(*, names_volumes: bool = False, error: ApiError | None = None) -> Operation:
    backup = Backup("id", [[replace(WEB, data=OLD), replace(DATA, data=OLD)]], {("fast", "data"): "volume-id"})
    request = Restore("default", "web", "m1", {("fast", "data"): "data"}, 9, True, names_volumes)
    return replace(request.operation(backup), error=error)


@pytest.mark.parametrize(
    ("seen", "after_success", "after_kill"),
    [
        ([restored(WEB), restored(DATA)], True, True),
        ([WEB, DATA], False, True),
        ([restored(WEB), DATA], False, False),
        ([restored(WEB), replace(DATA, data=OLD)], False, False),
    ],
    ids=["complete", "rolled back", "half", "without a snapshot"],
)
def test_restore_is_all_or_nothing(seen: list[Item], after_success: bool, after_kill: bool) -> None:
    assert allows(Model([WEB, DATA]), [restore()], seen) == after_success
    assert allows(Model([WEB, DATA]), [restore(error=FAILURE)], seen, is_killed=True) == after_kill


@pytest.mark.parametrize(("data", "is_right"), [(frozenset(), True), (NEW, False)])
def test_restore_creates_an_empty_volume_for_a_disk_that_had_none(data: frozenset[str], is_right: bool) -> None:
    backup = Backup("id", [saved_contents(Model([WEB]), WEB)], {})
    operation = Restore("default", "web", "m1", {}, 9, replaces=True).operation(backup)
    assert allows(Model(), [operation], [WEB, replace(DATA, data=data)]) == is_right


@pytest.mark.parametrize(("moves", "name"), [(0, "copy-renamed"), (1, "copy-data")])
def test_left_out_volume_has_its_present_name_unless_it_was_moved(moves: int, name: str) -> None:
    now = replace(DATA, name="renamed", moves=moves)
    operation = Restore("default", "copy", "m1", {}, 9).operation(Backup("id", [[WEB, replace(DATA, data=None)]], {}))
    seen = [now, replace(WEB, name="copy"), replace(DATA, name=name, data=frozenset())]
    assert allows(Model([now]), [operation], seen)


@pytest.mark.parametrize("names_volumes", [False, True])
@pytest.mark.parametrize("rest", [[DATA, OTHER], [replace(DATA, id=4)]], ids=["serves another", "only has the name"])
def test_restore_overwrites_a_foreign_volume_only_if_it_is_named(rest: list[Item], names_volumes: bool) -> None:
    before = Model([replace(WEB, disks={}), *rest])
    seen = [restored(WEB), restored(rest[0]), *rest[1:]]
    assert allows(before, [restore(names_volumes=names_volumes)], seen) == names_volumes


@pytest.mark.parametrize(
    ("rest", "is_possible"), [([], True), ([OTHER], False), ([NAMESAKE], False), ([OTHER, NAMESAKE], True)]
)
def test_move_leaves_no_instance_without_its_volume(rest: list[Item], is_possible: bool) -> None:
    before = Model([WEB, DATA, *rest])
    after = applied(before, lambda model: model.move(model.find(WEB), "default", "m2"))
    assert (after is not None) == is_possible
    assert after is None or bool(separated(before, after)) == (NAMESAKE in rest)
    assert separated(before, Model([replace(WEB, member="m2"), DATA]))


@pytest.mark.parametrize(
    ("error", "left", "is_right"),
    [
        (None, "newer data", True),
        (None, "older data", False),
        (FAILURE, "older newer", True),
        (FAILURE, "newer", False),
    ],
)
def test_only_a_success_takes_room_from_the_trash(error: ApiError | None, left: str, is_right: bool) -> None:
    new = replace(DATA, project="p2")
    trash = [replace(new, name=name, is_trashed=True) for name in ("older", "newer")]
    create = Operation("create", print, [lambda model: model.add(new)], error=error)
    seen = [item for item in (*trash, new) if item.name in left.split()]
    assert allows(Model(trash, Limits(objects=2)), [create], seen) == is_right


def test_instances_that_share_a_volume_fail_over_together() -> None:
    model = Model([WEB, DATA, OTHER, replace(WEB, name="apart", id=5, disks={})]).copy()
    model.move_service(model.find(WEB), "m3")
    assert [item.member for item in model.items] == ["m3", "m3", "m3", "m1"]


@pytest.mark.parametrize("is_deleted", [True, False])
def test_instance_brings_back_a_volume_that_was_deleted_just_before(is_deleted: bool) -> None:
    entry = replace(WEB, is_trashed=True, entry="e1")
    before = Model([entry, DATA])
    restore = trash_restore(before, entry, "web")
    restore.result = {"volumes": ["data"]}
    delete = Operation("delete", print, [lambda model: setattr(model.find(DATA), "is_trashed", True)])
    assert allows(before, [restore, delete] if is_deleted else [restore], [WEB, DATA]) == is_deleted


@pytest.mark.parametrize("has_steps", [True, False])
def test_copy_may_see_an_instance_between_the_steps_of_its_move(has_steps: bool) -> None:
    def change(**values: str) -> Effect:
        return lambda model: vars(model.find(WEB)).update(values)

    halfway = (change(pool="slow"), change(pool="fast")) if has_steps else None
    move = Operation("move", print, [change(pool="slow", project="p2")], halfway=halfway)
    copy = Operation("copy", print, [lambda model: model.add(replace(model.find(WEB), name="copy"))])
    seen = [replace(WEB, pool="slow", project="p2"), replace(WEB, pool="slow", name="copy")]
    assert allows(Model([WEB]), [move, copy], seen) == has_steps


@pytest.mark.parametrize(
    ("seen", "is_right"),
    [
        (replace(WEB, stack="shop", aliases=frozenset({"db"})), True),
        (replace(WEB, stack="shop"), True),
        (replace(WEB, stack="shop", aliases=frozenset({"www"})), False),
        (WEB, False),
    ],
)
def test_instance_has_its_stack_and_no_alias_of_another(seen: Item, is_right: bool) -> None:
    assert bool(Model([replace(WEB, stack="shop", aliases=frozenset({"db"}))]).completed([seen])) == is_right


@pytest.mark.parametrize(
    ("has_file", "has_row", "is_right"),
    [(True, True, True), (True, False, True), (False, False, True), (False, True, False)],
)
def test_failover_of_a_stack_cannot_keep_a_write_and_lose_an_earlier_one(
    has_file: bool, has_row: bool, is_right: bool
) -> None:
    def shop(has_file: bool, has_row: bool) -> Model:
        service = replace(WEB, stack="shop", disks={}, data=frozenset(), config={"cluster.failover": "true"})
        web = replace(service, data=OLD if has_file else frozenset())
        return Model([web, replace(service, name="db", id=3, data=NEW if has_row else frozenset())])

    moments = Moments()
    moments.note(shop(False, False), shop(True, False))
    moments.note(shop(True, False), shop(True, True))
    before = shop(True, True)
    assert (not list(moments.problems(before, [before], shop(has_file, has_row)))) == is_right
