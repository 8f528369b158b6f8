"""Mixed schema versions: entries and snapshots from a newer member must not harm an older one."""

from typing import Any

import pytest

from lxdnode.raft.consensus.proposals import Refused
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Conflict, Expect, Transaction, pack, required_schema_version
from lxdnode.raft.storage.snapshot_file import SnapshotHeader
from lxdnode.raft.storage.snapshot_file import encode as encode_snapshot
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.transactions import transaction


def test_entry_of_newer_version_is_stored_but_not_applied() -> None:
    lone = ScriptedMember()
    command = pack([], SCHEMA_VERSION + 1)
    lone.append(2, 2, [(command, 3, 3), entry(4, 3)], term=3, commit_index=4)
    assert lone.driver.halt.needs_level == SCHEMA_VERSION + 1
    assert lone.driver.state.index == 2
    assert lone.sent("next_node_idx")[-1]["next_node_idx"] == 5
    lone.wait(5)
    assert not lone.sent("prevote"), "an outdated member must not start an election"


def test_outdated_leader_steps_down() -> None:
    lone = ScriptedMember()
    lone.append(2, 2, [(pack([], SCHEMA_VERSION + 1), 3, 3)], term=3)
    lone.elect()
    lone.acknowledge_all()
    lone.settle()
    assert (lone.driver.halt.needs_level, lone.driver.core.is_leader) == (SCHEMA_VERSION + 1, False)
    lone.wait(5)
    assert not lone.driver.core.is_leader


def raising(lone: ScriptedMember, **fields: Any) -> Transaction:
    """Return a transaction that raises the schema version."""
    return transaction(lone.driver.state, 1, level=SCHEMA_VERSION + 1, **fields)


def test_version_is_raised_in_separate_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.consensus.proposals.SCHEMA_VERSION", SCHEMA_VERSION + 1)
    lone = ScriptedMember()
    lone.lead()
    lone.propose()
    lone.propose(change=raising(lone))
    lone.propose()
    last = lone.driver.journal.last
    for _ in range(2):
        lone.acknowledge_all()
    levels = [required_schema_version(command) for command, *_ in lone.driver.journal.entries(last, last + 1)]
    assert levels == [SCHEMA_VERSION, SCHEMA_VERSION + 1], (
        "the version must be raised after earlier entries are applied"
    )


def test_conflicting_version_raise_halts_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.consensus.proposals.SCHEMA_VERSION", SCHEMA_VERSION + 1)
    lone = ScriptedMember()
    lone.lead()
    change = raising(lone, expects=(Expect("t", "", "n", 0),))
    lone.propose()
    lone.propose(change=change)
    lone.acknowledge_all()
    lone.acknowledge_all()
    assert isinstance(lone.results[0], Conflict)
    assert (lone.driver.halt.needs_level, lone.driver.state.level) == (None, SCHEMA_VERSION)


def test_leader_rejects_unknown_version() -> None:
    lone = ScriptedMember()
    lone.lead()
    lone.propose(change=raising(lone))
    assert lone.results == [Refused(f"this member supports schema version {SCHEMA_VERSION}, not {SCHEMA_VERSION + 1}")]


def test_snapshot_of_newer_version_is_not_installed_or_refetched() -> None:
    lone = ScriptedMember()
    head = SnapshotHeader(lone.driver.identity, 9, 3, lone.members, SCHEMA_VERSION + 1)
    data = b"".join(encode_snapshot(head, State(index=9, level=SCHEMA_VERSION + 1)))
    lone.append(2, 2, term=3)
    for _ in range(2):
        lone.receive(2, "snapshot", index=9, offset=0, size=len(data), data=data)
    assert (lone.driver.halt.needs_level, lone.driver.state.index) == (SCHEMA_VERSION + 1, 1)
    assert not lone.sent("snapshot_damaged")
