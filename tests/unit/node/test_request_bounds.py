"""Bounds on requests and configurations, and the work that leaves the event loop."""

import json
import threading
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
import yaml

from lxdnode.api.request import MAX_JSON_VALUES, decode
from lxdnode.api.responses import WithList, sync_list
from lxdnode.api.types.instances import InstancesPost
from lxdnode.drivers.cpu_work import Origin, compute, origin
from lxdnode.drivers.devices.nic.keys import parse_vlans
from lxdnode.drivers.devices.proxy import device as proxy
from lxdnode.drivers.images.metadata import dump_yaml
from lxdnode.drivers.storage.snapshot_keys import check_pattern
from lxdnode.node.errors import Invalid, TooLarge
from lxdnode.node.instances import snapshot_db
from lxdnode.node.profiles import bounds
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import Snapshot, expand
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.store.evaluation import Evaluator
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State
from tests.harness.fakes.container_db import ROOT, ContainerDatabase
from tests.harness.largest_requests import NOT_DECODED


def nics(count: int, prefix: str = "n") -> dict[str, dict[str, str]]:
    return {f"{prefix}{number}": {"type": "nic", "nictype": "p2p"} for number in range(count)}


def set_default_nics(db: ContainerDatabase, count: int) -> None:
    db.transact(lambda tx: profile_db.replace(tx, "default", "default", "", {}, ROOT | nics(count, "p")))


@pytest.mark.parametrize("item", [0, {}, "\\", '"'])
async def test_json_with_too_many_values_is_refused(item: object) -> None:
    with pytest.raises(TooLarge, match=NOT_DECODED):
        await decode(json.dumps({"unknown": [item] * MAX_JSON_VALUES}).encode(), InstancesPost)


async def test_punctuation_in_strings_does_not_count_as_values() -> None:
    text = '\\",[{' * MAX_JSON_VALUES
    body = await decode(json.dumps({"description": text, "name": None, "profiles": [None]}).encode(), InstancesPost)
    assert body == InstancesPost(description=text, profiles=[""])


@pytest.mark.parametrize(
    ("unit", "fields"),
    [
        (bounds.DEVICES, {"devices": nics(8000)}),
        (bounds.KEYS, {"config": {f"user.{number}": "x" for number in range(8193)}}),
        (bounds.TEXT, {"config": {"user.a": "x" * 2**20}}),
        (bounds.ID_MAPPINGS, {"config": {"raw.idmap": "both 1 1\n" * 129}}),
        (bounds.DEVICE_TEXT, {"devices": {"a": {"type": "x" * 2**16}}}),
        (bounds.LIST_ENTRIES, {"devices": {"a": {"ipv4.routes": "," * 2049}}}),
    ],
)
def test_large_configuration_is_refused_before_validation(unit: str, fields: dict[str, Any]) -> None:
    db = ContainerDatabase()
    db.create("old")
    for change in (
        partial(db.create, "new", **fields),
        partial(db.update, "old", **fields),
        partial(db.transact, lambda tx: profile_db.create(tx, Profile(name="new", **fields))),
        partial(snapshot_db.within_bounds, db.view, Snapshot(name="new", **fields)),
    ):
        with pytest.raises(Invalid, match=f"{unit}, but at most"):
            change()


def test_profile_cannot_take_a_container_over_a_bound() -> None:
    db = ContainerDatabase()
    db.create("c", devices=nics(200))
    set_default_nics(db, 55)
    with pytest.raises(Invalid, match='Instance "c" with its profiles would have 257 devices'):
        set_default_nics(db, 56)


def test_records_above_a_bound_can_change_but_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    db = ContainerDatabase()
    set_default_nics(db, 10)
    db.create("c", devices=nics(10))
    monkeypatch.setitem(bounds.MAXIMUMS, bounds.DEVICES, 5)
    db.update("c", config={"user.a": "b"})
    db.update("c", devices=nics(9))
    set_default_nics(db, 9)
    assert len(expand(db.view, "c").devices) == 19
    with pytest.raises(Invalid, match="20 devices"):
        db.update("c", devices=nics(10))
    with pytest.raises(Invalid, match="11 devices"):
        set_default_nics(db, 10)


def test_short_values_cannot_stand_for_unbounded_work() -> None:
    with pytest.raises(ValueError, match="at most 65536 ports"):
        proxy.parse("tcp:10.0.0.1:1-65535,1-65535")
    with pytest.raises(ValueError, match="Invalid snapshots.pattern"):
        check_pattern('{% for a in "abcdefghij" %}' * 3 + "{% endfor %}" * 3 + "s")
    assert parse_vlans("9,2-5,1-3,4") == (1, 2, 3, 4, 5, 9)


def test_yaml_equals_that_of_the_library() -> None:
    document = {"a": ["", "1", "true", "~", "x\ny", "ä: #", "2020-01-01T00:00:00Z", 1, True, None, {}], "1": {"b": []}}
    assert dump_yaml(document) == yaml.safe_dump(document, sort_keys=False, allow_unicode=True).encode()


async def test_nested_list_is_rendered_while_it_is_sent() -> None:
    numbers = iter(range(1000))
    response = sync_list([WithList(b'{"a":1}', "b", []), WithList(b'{"a":2}', "b", numbers)])
    skipped = next(numbers)
    expected = [{"a": 1, "b": []}, {"a": 2, "b": [number for number in range(1000) if number != skipped]}]
    assert json.loads(await response.get_data())["metadata"] == expected


async def test_slow_transaction_function_moves_to_a_thread() -> None:
    loop = threading.get_ident()
    in_loop = []

    def scan(tx: Tx) -> None:
        in_loop.append(threading.get_ident() == loop)
        for _ in range(5_000_000 if in_loop[-1] else 0):
            tx.peek.get(PROFILES, "a")

    log: Any = SimpleNamespace(state=State())
    await Evaluator().run(log, scan)
    assert in_loop == [True, False]


async def test_client_waits_only_for_its_own_work() -> None:
    release = threading.Event()
    order: list[str] = []
    async with trio.open_nursery() as nursery:
        origin.set(Origin("busy"))
        nursery.start_soon(compute, release.wait, 60)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(compute, order.append, "busy")
        await trio.testing.wait_all_tasks_blocked()
        origin.set(Origin("other"))
        await compute(order.append, "other")
        release.set()
    assert order == ["other", "busy"]


async def test_renewed_certificate_gets_no_further_thread() -> None:
    release = threading.Event()
    async with trio.open_nursery() as nursery:
        origin.set(Origin("old", account="p"))
        nursery.start_soon(compute, release.wait, 60)
        await trio.testing.wait_all_tasks_blocked()
        origin.set(Origin("renewed", account="p"))
        has_run = threading.Event()
        with trio.move_on_after(0.2):
            await compute(has_run.set)
        release.set()
    assert not has_run.is_set()
