"""During key rotation, the key that a member uses must always be one that the cluster trusts."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
import trio

from lxdnode.node.daemon import _Daemon
from lxdnode.node.errors import Unavailable
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.members import db as member_db
from lxdnode.node.operations.events import Events
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.server.tls_endpoints import Endpoints, Listener
from lxdnode.node.state import Node
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls import keypair
from lxdnode.raft.errors import NotProposed
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Outcome, Transaction
from lxdnode.raft.node import RaftNode


async def _alone(tmp_path: Path, nursery: trio.Nursery) -> tuple[SimpleNamespace, Endpoints]:
    own = keypair.load_or_generate(tmp_path, "server")
    tx = Tx(State())
    document = Member(number=1, voter=True, fingerprint=own.fingerprint, certificate=own.certificate)
    tx.put(MEMBERS, "1", document)
    log = RaftNode.create(tmp_path / "raft", cluster="c", initial=tx.transaction("test", "test", 1))
    await nursery.start(log.run)
    store, listener = Store(log, 1, SCHEMA), SimpleNamespace(set_certificates=lambda *_: None)
    members = SimpleNamespace(reachable=lambda: {1})
    node = SimpleNamespace(
        directory=tmp_path,
        store=store,
        log=log,
        member=1,
        client_keypair=own,
        server_keypair=own,
        locks=Locks(),
        members=members,
    )
    return node, Endpoints(cast(Node, node), cast(Listener, listener))


async def test_key_stays_trusted_when_failed_rotation_is_retried(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a retry locked the member out if quorum had been lost after the new key was installed."""
    node, endpoints = await _alone(tmp_path, nursery)
    own, store, log = node.client_keypair, node.store, cast(RaftNode, node.store.log)
    commit = log.commit

    async def lose_quorum(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        if node.client_keypair is not own:
            raise NotProposed((2, 3))
        return await commit(transaction, timeout)

    async def look() -> None:
        result = member_db.find_member(store.view(), 1)
        assert result is not None
        assert node.client_keypair.fingerprint in member_db.pins(result)

    with monkeypatch.context() as patch, pytest.raises(Unavailable):
        patch.setattr(log, "commit", lose_quorum)
        await endpoints.replace_member_keypair(keypair.generate(), "test", "test")
    assert node.client_keypair is not own
    monkeypatch.setattr(endpoints, "_await_others", look)
    await endpoints.replace_member_keypair(keypair.generate(), "test", "test")


@pytest.mark.parametrize("fitting", [0, 1, 2])
def test_saving_key_pair_on_full_disk_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fitting: int
) -> None:
    """Regression: the new key was left with the old certificate, and the daemon could not start until
    space was freed.
    """
    old, left, opened = keypair.load_or_generate(tmp_path, "server"), iter(range(fitting)), os.open

    def open_while_it_fits(path: Path, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_CREAT and next(left, None) is None:
            raise OSError(errno.ENOSPC, "No space left on device")
        return opened(path, flags, mode)

    monkeypatch.setattr(os, "open", open_while_it_fits)
    with pytest.raises(OSError, match="No space"):
        keypair.save(tmp_path, "server", keypair.generate())
    assert keypair.load(tmp_path, "server") == old
    assert sorted(path.name for path in tmp_path.iterdir()) == ["server.crt", "server.key"]


async def test_late_startup_record_keeps_announced_key(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the member switched to an untrusted key, so a crash at that moment would have locked it out."""
    node, endpoints = await _alone(tmp_path, nursery)
    node.operations, recorded = SimpleNamespace(set_identity=lambda *_: None), trio.Event()

    async def start_meanwhile() -> None:
        nursery.start_soon(_Daemon(tmp_path, None, Events())._record_start, cast(Node, node), recorded)
        with trio.move_on_after(0.5):
            await recorded.wait()

    def look(_pair: object) -> None:
        view = node.store.view()
        assert node.client_keypair.fingerprint in member_db.pins(member_db.members(view)[0])

    monkeypatch.setattr(endpoints, "_await_others", start_meanwhile)
    monkeypatch.setattr(endpoints, "set_certificate", look)
    await endpoints.replace_member_keypair(keypair.generate(), "test", "test")
    await recorded.wait()


@pytest.mark.parametrize(("obstacle", "is_begun"), [("server.new.new", False), ("server.crt", True)])
async def test_unsaved_key_stays_trusted_only_if_next_start_installs_it(
    tmp_path: Path, nursery: trio.Nursery, obstacle: str, is_begun: bool
) -> None:
    """Regression: the holder of a key that was never installed could authenticate as this member."""
    (node, endpoints), pair = await _alone(tmp_path, nursery), keypair.generate()
    (tmp_path / obstacle).unlink(missing_ok=True)
    (tmp_path / obstacle).mkdir()
    with pytest.raises(IsADirectoryError):
        await endpoints.replace_member_keypair(pair, "test", "test")
    assert member_db.members(node.store.view())[0].next_fingerprint == (pair.fingerprint if is_begun else "")
