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
    standalone = ScriptedMember()
    command = pack([], SCHEMA_VERSION + 1)
    standalone.append(2, 2, [(command, 3, 3), entry(4, 3)], term=3, commit_index=4)
    assert standalone.driver.halt.needs_level == SCHEMA_VERSION + 1
    assert standalone.driver.state.index == 2
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 5
    standalone.wait(5)
    assert not standalone.sent("prevote"), "an outdated member must not start an election"


def test_outdated_leader_steps_down() -> None:
    standalone = ScriptedMember()
    standalone.append(2, 2, [(pack([], SCHEMA_VERSION + 1), 3, 3)], term=3)
    standalone.elect()
    standalone.acknowledge_all()
    standalone.settle()
    assert (standalone.driver.halt.needs_level, standalone.driver.core.is_leader) == (SCHEMA_VERSION + 1, False)
    standalone.wait(5)
    assert not standalone.driver.core.is_leader


def raising(lone: ScriptedMember, **fields: Any) -> Transaction:
    """Return a transaction that raises the schema version."""
    return transaction(lone.driver.state, 1, level=SCHEMA_VERSION + 1, **fields)


def test_version_is_raised_in_separate_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.consensus.proposals.SCHEMA_VERSION", SCHEMA_VERSION + 1)
    standalone = ScriptedMember()
    standalone.lead()
    standalone.propose()
    standalone.propose(change=raising(standalone))
    standalone.propose()
    last = standalone.driver.journal.last
    for _ in range(2):
        standalone.acknowledge_all()
    levels = [required_schema_version(command) for command, *_ in standalone.driver.journal.entries(last, last + 1)]
    assert levels == [State().level, SCHEMA_VERSION + 1], "the version must be raised after earlier entries are applied"


def test_conflicting_version_raise_halts_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.consensus.proposals.SCHEMA_VERSION", SCHEMA_VERSION + 1)
    standalone = ScriptedMember()
    standalone.lead()
    change = raising(standalone, expects=(Expect("t", "", "n", 0),))
    standalone.propose()
    standalone.propose(change=change)
    standalone.acknowledge_all()
    standalone.acknowledge_all()
    assert isinstance(standalone.results[0], Conflict)
    assert (standalone.driver.halt.needs_level, standalone.driver.state.level) == (None, State().level)


def test_leader_rejects_unknown_version() -> None:
    standalone = ScriptedMember()
    standalone.lead()
    standalone.propose(change=raising(standalone))
    assert standalone.results == [
        Refused(f"this member supports schema version {SCHEMA_VERSION}, not {SCHEMA_VERSION + 1}")
    ]


def test_snapshot_of_newer_version_is_not_installed_or_refetched() -> None:
    standalone = ScriptedMember()
    head = SnapshotHeader(standalone.driver.identity, 9, 3, standalone.members, SCHEMA_VERSION + 1)
    data = b"".join(encode_snapshot(head, State(index=9, level=SCHEMA_VERSION + 1)))
    standalone.append(2, 2, term=3)
    for _ in range(2):
        standalone.receive(2, "snapshot", index=9, offset=0, size=len(data), data=data)
    assert (standalone.driver.halt.needs_level, standalone.driver.state.index) == (SCHEMA_VERSION + 1, 1)
    assert not standalone.sent("snapshot_damaged")
