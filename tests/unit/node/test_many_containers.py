"""Work that must not grow with the number of containers, or must not hold up the event loop that also runs Raft."""

import gc
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from lxdnode.api.instance_json import InstanceJsonCache, LiveState, render_instance
from lxdnode.api.responses import sync_list
from lxdnode.node.auth.grants import ADMIN
from lxdnode.node.exports.recovery_writer import RecoveryWriter
from lxdnode.node.instances.config import cloud_init
from lxdnode.node.instances.placement import placement
from lxdnode.node.machinery import trio_util
from lxdnode.node.machinery.trio_util import SLICE_SIZE
from lxdnode.node.networks.manager import Networks
from lxdnode.node.networks.static_leases import StaticLeases
from lxdnode.node.offsite_backups.coverage import Coverages
from lxdnode.node.projects import limits, record_budget
from lxdnode.node.reconcile.schedules import Job, JobScheduler
from lxdnode.node.records.instances import (
    INSTANCES,
    KIND,
    SNAPSHOTS,
    STATUS,
    ChangedInstances,
    Instance,
    Snapshot,
    Status,
    expand,
    local_instances,
)
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.offsite_backups import TARGETS, Target
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.storage import POOLS, Pool
from lxdnode.node.snapshots.scheduler import Scheduler
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import R, Table, Tx
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import change
from tests.harness.raft.transactions import member_put

IDS = [f"c{number}" for number in range(3 * SLICE_SIZE)]
UNUSED = cast(Any, None)


@pytest.fixture
async def node(tmp_path: Path, nursery: trio.Nursery) -> Any:
    """Member 1, with the containers `IDS`, which use the profile `p`."""
    log = RaftNode.create(tmp_path, cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store = Store(log, 1, SCHEMA)

    def fill(tx: Tx) -> None:
        tx.put(PROFILES, "p", Profile(name="p", config={"limits.memory": "1kB"}))
        for id in IDS:
            tx.put(INSTANCES, id, Instance(name=id, member=1, profiles=["p"]))
            tx.register_name(KIND, id, id)
            tx.add_reference(PROFILES.reference("p"), INSTANCES.reference(id))

    await store.transact(fill, requestor="test", request="fill")
    return SimpleNamespace(store=store, log=log, member=1, directory=tmp_path)


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The IDs of the containers whose records have been read."""
    ids, decode = set[str](), INSTANCES.decode

    def counted(state: Any, group: str, name: str, document: Any) -> Instance:
        ids.add(name)
        return decode(state, group, name, document)

    monkeypatch.setattr(INSTANCES, "decode", counted)
    return ids


async def put(node: Any, table: Table[R], id: str, record: R, group: str = "") -> None:
    await node.store.transact(lambda tx: tx.put(table, id, record, group), requestor="test", request="put")


async def test_simultaneous_lists_render_one_slice_per_pass_of_event_loop(node: Any) -> None:
    cache, rendered, passes = InstanceJsonCache(), Counter[int](), 0

    def more(id: str) -> dict[str, str]:
        if IDS.index(id) > SLICE_SIZE:  # Each list renders its first slice at once.
            rendered[passes] += 1
        return {"id": id}

    async def send() -> None:
        await sync_list(cache.render_all(node.store.view(), IDS, LiveState({1}, {}, {}), ADMIN, more)).get_data()

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(send)
        while nursery.child_tasks:
            passes += 1
            await trio.lowlevel.checkpoint()
    assert rendered.total() == 8 * (len(IDS) - SLICE_SIZE - 1)
    assert max(rendered.values()) <= 2 * SLICE_SIZE  # Within a pass, this task may run before or after the slice.


async def test_slow_items_shorten_a_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    done, turns = list[int](), list[int]()

    async def take_turn() -> None:
        turns.append(len(done))

    monkeypatch.setattr(trio_util, "time", SimpleNamespace(perf_counter=lambda: 0.002 * len(done)))
    monkeypatch.setattr(trio_util, "take_turn", take_turn)
    async for item in trio_util.Sliced(range(10)):
        done.append(item)
    assert turns == [3, 6, 9]
    assert len(trio_util.next_slice(map(done.append, range(10)))) == 3


async def test_local_containers_follow_changes_without_scan(node: Any, read: set[str]) -> None:
    assert local_instances(node.log).keys() == set(IDS)
    await put(node, INSTANCES, "c0", Instance(name="c0", member=2))
    await put(node, INSTANCES, "c1", Instance(name="renamed", member=1))
    await put(node, INSTANCES, "new", Instance(name="new", member=1))
    await put(node, PROFILES, "p", Profile(name="p"))
    await node.store.transact(lambda tx: tx.delete(INSTANCES, "c2"), requestor="test", request="delete")
    read.clear()
    local = local_instances(node.log)
    assert read == {"c0", "c1", "new"}
    assert local.keys() == {*IDS, "new"} - {"c0", "c2"}
    assert local["c1"].name == "renamed"


async def test_static_leases_ignore_profile_changes_that_keep_the_devices(node: Any, read: set[str]) -> None:
    leases = StaticLeases()
    await leases.update(node.log, {})
    await put(node, PROFILES, "p", Profile(name="p", config={"user.note": "x"}))
    read.clear()
    await leases.update(node.log, {})
    assert not read
    nic = {"type": "nic", "nictype": "bridged", "parent": "br0", "hwaddr": "00:16:3e:00:00:01"}
    await put(node, PROFILES, "p", Profile(name="p", devices={"eth0": nic}))
    await leases.update(node.log, {})
    assert leases.networks["br0"].by_hwaddr


async def test_recovery_jobs_run_in_turn_and_pass_a_blocked_one(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    writer, release, written, tasks = RecoveryWriter(UNUSED, UNUSED), trio.Event(), list[str](), set[int]()

    async def write(id: str) -> None:
        tasks.add(len(nursery.child_tasks))
        if id == "blocked":
            await release.wait()
        await trio.sleep(0.01)
        written.append(id)

    nursery.start_soon(writer._start_jobs, nursery)
    writer._schedule((write, id) for id in ("blocked", *IDS, *IDS))
    await trio.sleep(10)
    assert written == IDS
    assert max(tasks) == 3  # The task that starts the jobs, the blocked job, and one more.
    writer._schedule([(write, "blocked")])  # It may have read the database before this change.
    release.set()
    await trio.sleep(10)
    assert written == [*IDS, "blocked", "blocked"]


async def test_garbage_collector_does_not_scan_cached_records(node: Any) -> None:
    view = node.store.view()
    entry = (view.raw_record(INSTANCES.name, "", "c0"), view.get(INSTANCES, "c0"))
    gc.collect()
    assert not any(map(gc.is_tracked, (entry, *entry)))


async def test_interrupted_reader_gets_remaining_containers_again(node: Any) -> None:
    changed = ChangedInstances()
    ids = changed.take(node.log, ["deleted"])
    handled, _interrupted = next(ids), next(ids)
    assert set(changed.take(node.log, ())) == {*IDS, "deleted"} - {handled}
    await put(node, PROFILES, "unused", Profile(name="unused"))
    assert not list(changed.take(node.log, ()))


async def test_placement_reads_only_changed_containers(node: Any, read: set[str]) -> None:
    usage = placement._Usage()
    usage.update(node.log)
    await put(node, INSTANCES, "c0", Instance(name="c0", member=2))
    await put(node, SNAPSHOTS, "s", Snapshot(name="s"), "c1")
    await node.store.transact(lambda tx: tx.delete(INSTANCES, "c2"), requestor="test", request="delete")
    read.clear()
    usage.update(node.log)
    assert read == {"c0", "c1"}
    assert usage.counts == {1: len(IDS) - 1, 2: 1}
    await put(node, PROFILES, "p", Profile(name="p", config={"limits.memory": "2kB"}))
    usage.update(node.log)
    assert +usage.limits == {(1, "2kB"): len(IDS) - 2, (2, ""): 1}


async def test_scheduler_reads_only_changed_containers_and_those_with_dates(node: Any, read: set[str]) -> None:
    scheduler = Scheduler(node, UNUSED, UNUSED)
    await put(node, SNAPSHOTS, "s", Snapshot(name="s", expires_at=2e10), "c1")
    assert [job.due async for job in scheduler._list_jobs()] == [2e10]
    await put(node, INSTANCES, "c0", Instance(name="c0", member=1))
    read.clear()
    assert [job.due async for job in scheduler._list_jobs()] == [2e10]
    assert read == {"c0", "c1"}


async def test_project_usage_expands_one_of_alike_containers(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await put(node, INSTANCES, "c0", Instance(name="c0", member=1, profiles=["p"], config={"limits.memory": "5kB"}))
    calls, of_instance = count(), limits.of_instance
    monkeypatch.setattr(limits, "of_instance", lambda instance: (next(calls), of_instance(instance))[1])
    assert limits.usage(node.store.view(), "default")["limits.memory"] == (len(IDS) + 4) * 1000
    assert next(calls) == 2


async def test_project_totals_read_only_changed_containers(node: Any, read: set[str]) -> None:
    limits.usage(node.store.view(), "default")
    size = record_budget.usage(node.store.view(), "default")
    await put(node, INSTANCES, "new", Instance(name="new", member=1, profiles=["p"]))
    await put(node, PROFILES, "p", Profile(name="p", config={"limits.memory": "2kB"}))
    read.clear()
    assert limits.usage(node.store.view(), "default")["limits.memory"] == (len(IDS) + 1) * 2000
    assert record_budget.usage(node.store.view(), "default") == size + 1024
    assert record_budget.usage(node.store.view(), "default", without=["new"]) == size
    assert len(read - {"new"}) <= 1  # One stands for all that are alike.


async def test_changed_container_brings_the_scan_of_jobs_forward(node: Any) -> None:
    times = {"c0": time.time() + 3600}
    listed = list[str]()

    async def jobs_of(ids: Collection[str]) -> AsyncIterator[Job]:
        listed.extend(ids)
        for id in times.keys() & ids:
            yield Job(MagicMock(), id, "back up", times[id])

    node.ready = None
    node.jobs = MagicMock(**{"has.return_value": False})
    tables = [INSTANCES.name, PROFILES.name]
    task = JobScheduler(node, "jobs", tables, lambda: jobs_of(IDS), jobs_of_instances=jobs_of).task()

    async def step_after_change(due_in: float) -> float | None:
        times["c1"] = time.time() + due_in
        await put(node, INSTANCES, "c1", Instance(name="c1", member=1))
        listed.clear()
        return await task.step()

    await task.step()
    assert 0 < (await step_after_change(30) or 0) < 31
    assert listed == ["c1"]
    await put(node, PROFILES, "p", Profile(name="p"))
    await step_after_change(30)
    assert listed == IDS
    assert not node.jobs.request.called
    await step_after_change(0)
    assert node.jobs.request.call_args.args[1] == "c1"


@pytest.mark.parametrize(
    ("config", "devices", "affected"),
    [({"user.note": "x"}, {}, []), ({"user.user-data": "x"}, {}, IDS[1:]), ({}, {"eth0": {"type": "nic"}}, IDS)],
)
async def test_profile_change_expands_one_of_alike_containers(
    node: Any, monkeypatch: pytest.MonkeyPatch, config: dict[str, str], devices: dict[str, Any], affected: list[str]
) -> None:
    await put(node, INSTANCES, "c0", Instance(name="c0", member=1, profiles=["p"], config={"user.user-data": "own"}))
    previous, calls = node.store.view().get(PROFILES, "p"), count()
    await put(node, PROFILES, "p", Profile(name="p", config=config, devices=devices))
    monkeypatch.setattr(cloud_init, "expand", lambda view, id: (next(calls), expand(view, id))[1])
    assert cloud_init.affected_by_profile(node.store.view(), "p", previous) == sorted(affected)
    assert next(calls) <= 2


async def test_recovery_files_are_not_checked_when_another_member_sets_up_pool(node: Any) -> None:
    writer, pool = RecoveryWriter(node, UNUSED), Pool(name="default", driver="dir")

    async def jobs_after(parts: dict[str, MemberState]) -> int:
        await put(node, POOLS, "pool", replace(pool, parts=parts))
        return len(list(writer._jobs_for(POOLS.name, "", "pool")))

    assert await jobs_after({"1": MemberState(state="errored")}) > len(IDS)
    assert await jobs_after({"1": MemberState(state="errored"), "2": MemberState(state="created")}) == 0
    assert await jobs_after({"1": MemberState(state="created")}) > len(IDS)


async def test_burst_of_changes_rewrites_static_leases_once(
    node: Any, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lxdnode.drivers.network.interfaces.InterfaceCache", object)  # It opens a socket.
    networks, calls, may_finish = Networks(node), count(), trio.Event()

    async def write_hosts() -> None:
        next(calls)
        await may_finish.wait()

    monkeypatch.setattr(networks, "_write_hosts", write_hosts)
    monkeypatch.setattr("lxdnode.node.networks.manager._MIN_LEASE_WRITE_INTERVAL", 0)
    nursery.start_soon(networks.sync_static_leases, node.log)
    await trio.testing.wait_all_tasks_blocked()
    for id in IDS[:5]:
        await put(node, INSTANCES, id, Instance(name=id, member=1))
    may_finish.set()
    await trio.testing.wait_all_tasks_blocked()
    assert next(calls) == 2


async def test_cached_json_follows_everything_that_it_is_rendered_from(node: Any) -> None:
    cache = InstanceJsonCache()
    seen = set()

    def check(live: LiveState) -> None:
        view = node.store.view()
        fresh = msgspec.json.encode(render_instance(view, expand(view, "c0"), live, ADMIN))
        assert cache.render(view, "c0", live, ADMIN) == fresh and fresh not in seen
        seen.add(fresh)

    online = LiveState({1}, {}, {})
    check(online)
    changes: list[tuple[Table[Any], str, object]] = [
        (INSTANCES, "c0", Instance(name="renamed", member=1, profiles=["p"])),
        (STATUS, "c0", Status(last_used_at=1000)),
        (PROFILES, "p", Profile(name="other")),
        (MEMBERS, "1", msgspec.structs.replace(node.store.view().get(MEMBERS, "1"), name="alpha")),
    ]
    for table, id, record in changes:
        await put(node, table, id, record)
        check(online)
    check(LiveState({1}, {}, {"c0": True}))
    check(LiveState({1}, {"c0": "Running"}, {"c0": True}))
    check(LiveState(set(), {"c0": "Running"}, {"c0": True}))


async def test_backup_schedule_of_one_container_reads_no_other(node: Any, read: set[str]) -> None:
    node.members = SimpleNamespace(online=list)
    await put(node, TARGETS, "t", Target())
    await put(node, INSTANCES, "c0", Instance(name="c0", member=1, config={"backups.schedule": "@daily"}))
    read.clear()
    [coverage] = [one async for one in Coverages(node).of_local_instances(node.store.view(), ["c0", "deleted"])]
    assert coverage.due <= time.time() + 3600
    assert read == {"c0"}
