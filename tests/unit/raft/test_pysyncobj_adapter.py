"""Assumptions about pysyncobj: the reviewed source, the private names used and the code never reached."""

import hashlib
import re
from pathlib import Path
from typing import Any, NoReturn

import pysyncobj.transport
import pytest
from pysyncobj import journal as library_journal
from pysyncobj import serializer, syncobj
from pysyncobj.version import VERSION

from lxdnode.raft.consensus import pysyncobj_adapter
from lxdnode.raft.fsm.transaction import Put
from tests.harness.raft.nemesis import Nemesis
from tests.harness.raft.scripted_peers import ScriptedMember
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import transaction

SOURCE = Path(syncobj.__file__)


def test_pysyncobj_source_matches_reviewed_version() -> None:
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()
    assert (VERSION, digest) == ("0.3.17", "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4")


def test_private_names_exist_and_are_used_only_in_adapter() -> None:
    directory = Path(pysyncobj_adapter.__file__).parent
    users = {path.name for path in directory.glob("*.py") if "_SyncObj__" in path.read_text()}
    assert users == {"pysyncobj_adapter.py"}
    names = set(re.findall(r"_SyncObj__(\w+)", Path(pysyncobj_adapter.__file__).read_text())) - {"raft"}
    source = SOURCE.read_text()
    assert {name for name in names if f"self.__{name}" not in source} == set()
    for name in ("NextIndex", "MatchIndex"):
        assert f"self.__raft{name}" in source


def _forbid(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> None:
    def reached(*arguments: Any, **named: Any) -> NoReturn:
        raise RuntimeError(f"{owner}.{name} was reached")

    monkeypatch.setattr(owner, name, reached)


def test_untrusted_pysyncobj_code_is_never_called(monkeypatch: pytest.MonkeyPatch) -> None:
    """This covers its snapshots, callbacks, transport, membership changes, files and clock."""
    for name in ("serialize", "deserialize", "getTransmissionData", "setTransmissionData"):
        _forbid(monkeypatch, serializer.Serializer, name)
    mangled = ("doApplyCommand", "loadDumpFile", "doChangeCluster", "changeCluster", "updateClusterConfiguration")
    for name in mangled:
        _forbid(monkeypatch, syncobj.SyncObj, f"_SyncObj__{name}")
    for owner in (library_journal.FileJournal, library_journal.MemoryJournal, pysyncobj.transport.TCPTransport):
        _forbid(monkeypatch, owner, "__init__")
    _forbid(monkeypatch, syncobj.time, "sleep")
    world = Simulation(seed=4713)
    world.bootstrap(3)
    Nemesis(world).run(6)
    world.settle()
    assert world.snapshots or len(world.acknowledged) > 100


def test_pickle_is_disabled() -> None:
    for name in ("loads", "dumps", "load"):
        with pytest.raises(RuntimeError, match="pickle"):
            getattr(syncobj.pickle, name)(b"")


def test_clock_is_frozen_during_step() -> None:
    standalone = ScriptedMember()
    standalone.step(1.0)
    assert syncobj.monotonicTime() == standalone.now


def test_failed_apply_stops_member_without_skipping_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    standalone = ScriptedMember(voters=(1,))
    applied = standalone.driver.core.applied

    def fail(index: int, command: bytes) -> NoReturn:
        raise MemoryError

    with monkeypatch.context() as patch:
        patch.setattr(standalone.driver.core, "_apply_entry", fail)
        with pytest.raises(MemoryError):
            standalone.propose()
    assert standalone.driver.core.applied == applied
    standalone.lose_power()
    standalone.wait(0.1)
    assert standalone.driver.state.get("t", "", "n") is not None


def test_large_entries_are_replicated_intact() -> None:

    world = Simulation(seed=3)
    world.bootstrap(3)
    value = bytes(range(256)) * 1900
    for number in range(3):
        state = world.members[1].running.state
        world.commit(1, transaction(state, 1, writes=(Put("t", "", str(number), value),)))
    world.run(2.0)
    for member in world.members.values():
        for number in range(3):
            document = member.running.state.get("t", "", str(number))
            assert document is not None
            assert document.value == value


def test_snapshot_is_sent_in_few_messages() -> None:
    world = Simulation(seed=5)
    world.bootstrap(3)
    world.run(2.0)
    storm = Nemesis(world)
    world.kill(3)
    storm.run(4, faults=False)
    sent: list[str] = []
    transmit = world.transmit

    def counted(sender: int, to: int, message: dict[str, Any]) -> None:
        if to == 3:
            sent.append(message["type"])
        transmit(sender, to, message)

    world.transmit = counted  # type: ignore[method-assign]
    world.start(3)
    world.run(3.0)
    assert world.snapshots == 1
    assert sent.count("snapshot") <= 3
    assert len(sent) < 200
