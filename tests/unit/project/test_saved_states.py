"""The archives in tests/saved_states: which tables they cover, and whether their records still decode."""

import importlib
import json
import pkgutil
import tarfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lxdnode.node import records
from lxdnode.node.store import tables
from lxdnode.node.version import VERSION
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from tests.harness.saved_states import SAVED_STATES, SUFFIX, VERSIONS, differences

NOT_SAVED = {
    "only while work is unfinished": {
        "backup-jobs",
        "backup-recovery",
        "divergences",
        "handovers",
        "held-allocations",
        "move-copies",
        "network_port_backlog",
        "takeovers",
    },
    "needs a schedule, which would become due": {"backup-waits", "volume-cursors"},
    "needs an instance that runs, has crashed or was updated": {
        "instance_failures",
        "instance_health",
        "instance_updates",
    },
    "needs a certificate authority": {"acme-accounts", "acme-certificates"},
    "needs a fan network": {"fan_leases"},
    "needs a dynamic address on an overlay": {"network_port_cursors"},
    "needs a member that runs virtual machines": {"vm-features"},
}
"""The tables of which no archive has a record, by the reason. No test notices a change of their formats."""


def all_tables() -> dict[str, tables.Table[Any]]:
    found = pkgutil.iter_modules(records.__path__, f"{records.__name__}.")
    modules = [tables, *(importlib.import_module(module.name) for module in found)]
    values = [value for module in modules for value in vars(module).values()]
    return {value.name: value for value in values if isinstance(value, tables.Table)}


def read_database(version: str, directory: Path) -> State:
    with tarfile.open(SAVED_STATES / f"{version}{SUFFIX}") as archive:
        for member in archive:
            if member.name.startswith("./m1/raft/") and (file := archive.extractfile(member)):
                (directory / Path(member.name).name).write_bytes(file.read())
    return recovery.read(directory).state


@pytest.fixture(scope="module")
def databases(tmp_path_factory: pytest.TempPathFactory) -> dict[str, State]:
    return {version: read_database(version, tmp_path_factory.mktemp("raft")) for version in VERSIONS}


def test_current_version_has_an_archive() -> None:
    assert VERSION in VERSIONS, "run scripts/save-state"


def test_tables_without_saved_records_are_listed(databases: dict[str, State]) -> None:
    lacking = {name for name in all_tables() if not any(state.groups(name) for state in databases.values())}
    assert lacking == set().union(*NOT_SAVED.values()), "add records in tests/saved_states/generate.py, or a reason"


@pytest.mark.parametrize("version", VERSIONS)
def test_every_saved_field_is_still_read(databases: dict[str, State], version: str) -> None:
    """Decoding ignores unknown fields, so a renamed field would silently get its default."""
    state = databases[version]
    known = all_tables()
    assert set(state.tables) - set(known) == set()
    lost: list[str] = []
    for table in state.tables:
        for group in state.groups(table):
            for name, stored in state.group(table, group).items():
                record = known[table].decode(state, group, name, stored)
                rewritten = msgspec.msgpack.decode(known[table].encode(record))
                lost += differences(msgspec.msgpack.decode(stored.value), rewritten, f"{table}/{group}/{name}")
    assert lost == []


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ('{"a": [{"b": 1, "new": 2}], "new": 3}', []),
        ('{"a": [{"b": 2}]}', ["x.a[0].b was 1, and is 2"]),
        ('{"a": [{"c": 1}]}', ["x.a[0].b is missing"]),
        ('{"a": []}', ["x.a was [{'b': 1}], and is []"]),
    ],
)
def test_only_new_fields_are_no_difference(current: str, expected: list[str]) -> None:
    assert list(differences({"a": [{"b": 1}]}, json.loads(current), "x")) == expected
