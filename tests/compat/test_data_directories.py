"""The data directories of all supported versions can be opened, fully read and written to.

Each version has a directory with the `raft/` of the first of three members, a `backup` from the same moment,
and their digests.
"""

import importlib
import json
import pkgutil
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

import lxdnode.node
from lxdnode.drivers.config import HIDDEN
from lxdnode.node.cluster_admin.recovery import _read as read_backup
from lxdnode.node.errors import Invalid
from lxdnode.node.history.queries import find, parse_query
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.store.tables import COMMIT_MARKERS, Table, Tx, View
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from lxdnode.raft.history import files as history_files
from lxdnode.raft.node import RaftNode
from tests.harness.daemons import Daemon

VERSIONS = sorted(path for path in Path(__file__).parent.iterdir() if (path / "expected.json").exists())
TOO_OLD = Path(__file__).parent / "schema-1"


def tables() -> dict[str, Table[Any]]:
    """Return every database table that the daemon declares."""
    result: dict[str, Table[Any]] = {}
    for module in pkgutil.walk_packages(lxdnode.node.__path__, "lxdnode.node."):
        if module.name.startswith(("lxdnode.node.records.", "lxdnode.node.store.tables")):
            values = vars(importlib.import_module(module.name)).values()
            result |= {value.name: value for value in values if isinstance(value, Table)}
    return result


def contains(new: object, old: object) -> bool:
    """Return whether a decoded record has all that an older one has. It may have further fields, at any depth."""
    if isinstance(new, dict) and isinstance(old, dict):
        return all(key in new and contains(new[key], value) for key, value in old.items())
    return new == old


def read_all(state: State) -> set[str]:
    """Decode and re-encode every record, and return the names of the tables in the state."""
    known = tables()
    view = View(state)
    for name in state.tables:
        for group in state.groups(name):
            for id, record in view.all(known[name], group):
                old = state.get(name, group, id)
                assert old is not None
                kept = msgspec.msgpack.decode(known[name].encode(record, old))
                assert contains(kept, msgspec.msgpack.decode(old.value))
    return set(state.tables)


@pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)
def test_every_record_round_trips_without_loss(version: Path) -> None:
    expected = json.loads((version / "expected.json").read_text())
    contents = recovery.read(version / "raft")
    assert (contents.state.digest(), contents.position.index) == (expected["digest"], expected["index"])
    backup = recovery.read_backup((version / "backup").read_bytes())
    assert backup.state.digest() == expected["backup_digest"]
    assert {"members", "profiles", "containers", "pools", "networks", "volumes", "names"} <= read_all(contents.state)


@pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)
def test_history_is_complete(version: Path) -> None:
    contents = recovery.read(version / "raft")
    assert contents.disk is not None and next(history_files.read_oldest_first(contents.disk, 0))
    wanted = parse_query({"since": "0"}, View(contents.state))
    result = find(contents.disk, wanted, [list(contents.tail)])
    assert result.gaps == []
    assert (result.entries[0].index, result.entries[-1].index) == (2, contents.position.index)
    last = {change.key: change.after for row in result.entries for change in row.changes}
    for table in set(contents.state.tables) - {COMMIT_MARKERS.name}:
        for group in contents.state.groups(table):
            for name, document in contents.state.group(table, group).items():
                info = last[f"{table}/{group}/{name}"]
                assert info in (HIDDEN, msgspec.msgpack.decode(document.value))


@pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)
async def test_old_raft_log_accepts_new_commits(version: Path, tmp_path: Path) -> None:
    shutil.copytree(version / "raft", tmp_path / "raft")
    contents = recovery.read(tmp_path / "raft")
    tx = Tx(contents.state)
    for _id, member in list(tx.all(MEMBERS)):
        alone = msgspec.structs.replace(member, voter=member.number == contents.identity.member)
        tx.put(MEMBERS, str(member.number), alone)
    change = tx.transaction("test", "alone", contents.identity.member)
    recovery.start_new_epoch(tmp_path / "new", contents, contents.identity.epoch + 1, change)
    async with trio.open_nursery() as nursery:
        log = RaftNode.open(tmp_path / "new")
        await nursery.start(log.run)
        tx = Tx(log.state)
        profile_db.replace(tx, "default", "web", "changed by this version", {"user.b": "2"}, {})
        await log.commit(tx.transaction("test", "change", 1))
        assert View(log.state).get_by_name(PROFILES, "web")[1].description == "changed by this version"
        nursery.cancel_scope.cancel()


def test_database_before_the_baseline_is_refused(directory: Path) -> None:
    daemon = Daemon(directory / "old")
    shutil.copytree(TOO_OLD / "raft", daemon.directory / "raft")
    message = b"has schema version 1, but this version of lxd-node needs at least 4"
    assert message in daemon.command("daemon", check=False).stderr
    assert recovery.read(daemon.directory / "raft").state.digest() == recovery.read(TOO_OLD / "raft").state.digest()
    with pytest.raises(Invalid, match=message.decode()):
        read_backup((TOO_OLD / "backup").read_bytes())
