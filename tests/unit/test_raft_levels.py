"""Mixed schema versions: entries and snapshots from a newer member must not harm an older one."""

from typing import Any

import pytest

from lxdnode.raft.proposals import Refused
from lxdnode.raft.snapshot import SnapshotHead
from lxdnode.raft.snapshot import encode as encode_snapshot
from lxdnode.raft.state import State
from lxdnode.raft.transaction import LEVEL, Conflict, Expect, Transaction, level_of, pack
from tests.harness.changes import transaction
from tests.harness.lone import Lone, entry


def test_entry_of_newer_version_is_stored_but_not_applied() -> None:
    lone = Lone()
    command = pack([], LEVEL + 1)
    lone.append(2, 2, [(command, 3, 3), entry(4, 3)], term=3, commit_index=4)
    assert lone.driver.halt.needs_level == LEVEL + 1
    assert lone.driver.state.index == 2
    assert lone.sent("next_node_idx")[-1]["next_node_idx"] == 5
    lone.wait(5)
    assert not lone.sent("prevote"), "it could not serve as leader"


def test_outdated_leader_steps_down() -> None:
    lone = Lone()
    lone.append(2, 2, [(pack([], LEVEL + 1), 3, 3)], term=3)
    lone.elect()
    lone.answer_all()
    lone.settle()
    assert (lone.driver.halt.needs_level, lone.driver.core.is_leader) == (LEVEL + 1, False)
    lone.wait(5)
    assert not lone.driver.core.is_leader


def raising(lone: Lone, **fields: Any) -> Transaction:
    """Return a transaction that raises the schema version."""
    return transaction(lone.driver.state, 1, level=LEVEL + 1, **fields)


def test_version_is_raised_in_separate_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.proposals.LEVEL", LEVEL + 1)
    lone = Lone()
    lone.lead()
    lone.propose()
    lone.propose(change=raising(lone))
    lone.propose()
    last = lone.driver.journal.last
    for _ in range(2):
        lone.answer_all()
    levels = [level_of(command) for command, *_ in lone.driver.journal.entries(last, last + 1)]
    assert levels == [LEVEL, LEVEL + 1], "it waits until what is before it is applied"


def test_conflicting_version_raise_halts_no_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.raft.proposals.LEVEL", LEVEL + 1)
    lone = Lone()
    lone.lead()
    change = raising(lone, expects=(Expect("t", "", "n", 0),))
    lone.propose()
    lone.propose(change=change)
    lone.answer_all()
    lone.answer_all()
    assert isinstance(lone.results[0], Conflict)
    assert (lone.driver.halt.needs_level, lone.driver.state.level) == (None, LEVEL)


def test_leader_rejects_unknown_version() -> None:
    lone = Lone()
    lone.lead()
    lone.propose(change=raising(lone))
    assert lone.results == [Refused(f"this member supports schema version {LEVEL}, not {LEVEL + 1}")]


def test_snapshot_of_newer_version_is_not_installed_or_refetched() -> None:
    lone = Lone()
    head = SnapshotHead(lone.driver.identity, 9, 3, lone.members, LEVEL + 1)
    data = b"".join(encode_snapshot(head, State(index=9, level=LEVEL + 1)))
    lone.append(2, 2, term=3)
    for _ in range(2):
        lone.hear(2, "snapshot", index=9, offset=0, size=len(data), data=data)
    assert (lone.driver.halt.needs_level, lone.driver.state.index) == (LEVEL + 1, 1)
    assert not lone.sent("snapshot_damaged")
