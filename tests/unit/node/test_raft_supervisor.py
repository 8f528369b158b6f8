"""Replacing a member's Raft store, and what happens to the previous store after a crash."""

import errno
from pathlib import Path

import pytest
import trio

from lxdnode.node.cluster_admin.raft_supervisor import KEPT_PREFIX, STALE_MARKER, RaftSupervisor
from lxdnode.node.tls import keypair
from lxdnode.raft import recovery
from lxdnode.raft.fsm.transaction import Put
from tests.harness.raft.transactions import transaction


async def _dial(_member: int) -> trio.abc.Stream:
    raise OSError("there is nobody else")


@pytest.mark.parametrize("is_recovery", [True, False])
async def test_pre_recovery_store_is_kept_after_crash(tmp_path: Path, is_recovery: bool) -> None:
    """The crash precedes the renaming of the previous store. A store replaced by a join is deleted instead."""
    own = keypair.generate()
    async with trio.open_nursery() as nursery:
        sessions = RaftSupervisor(tmp_path, nursery, _dial)
        await sessions.open(own, first=True)
        contents = recovery.read(tmp_path / "raft")
        change = transaction(contents.state, 1, writes=(Put("things", "", "renewed", b"yes"),))
        if is_recovery:
            session = await sessions.start_from(lambda target: recovery.start_new_epoch(target, contents, 2, change))
        else:
            session = await sessions.start_standalone(own, {})
        await sessions.adopt(session)
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        await RaftSupervisor(tmp_path, nursery, _dial).open(own, first=False)
        nursery.cancel_scope.cancel()
    assert (tmp_path / f"{KEPT_PREFIX}2").exists() is is_recovery
    assert not (tmp_path / "raft.new").exists()


async def test_failure_to_archive_previous_store_does_not_prevent_startup(tmp_path: Path) -> None:
    own = keypair.generate()
    (tmp_path / f"{KEPT_PREFIX}2").touch()  # A file blocks the archive directory.
    async with trio.open_nursery() as nursery:
        sessions = RaftSupervisor(tmp_path, nursery, _dial)
        await sessions.open(own, first=True)
        contents = recovery.read(tmp_path / "raft")
        change = transaction(contents.state, 1, writes=(Put("things", "", "renewed", b"yes"),))
        await sessions.adopt(
            await sessions.start_from(lambda target: recovery.start_new_epoch(target, contents, 2, change))
        )
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        log = await RaftSupervisor(tmp_path, nursery, _dial).open(own, first=False)
        nursery.cancel_scope.cancel()
    assert (log.identity.epoch, recovery.read(tmp_path / "raft.new").identity.epoch) == (2, 1)


async def test_outdated_store_is_kept_after_crash_during_leave(tmp_path: Path) -> None:
    """It is the only record of the containers' configuration."""
    own = keypair.generate()
    async with trio.open_nursery() as nursery:
        sessions = RaftSupervisor(tmp_path, nursery, _dial)
        await sessions.open(own, first=True)
        sessions.mark_stale()
        await sessions.adopt(await sessions.start_standalone(own, {}))
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        await RaftSupervisor(tmp_path, nursery, _dial).open(own, first=False)
        nursery.cancel_scope.cancel()
    assert (tmp_path / f"{KEPT_PREFIX}1" / STALE_MARKER).exists()


async def test_partial_store_is_removed_on_full_disk(tmp_path: Path, nursery: trio.Nursery) -> None:
    def make(target: Path) -> None:
        target.mkdir()
        (target / "snapshot.new").write_bytes(b"a part")
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        await RaftSupervisor(tmp_path, nursery, _dial).start_from(make)
    assert not (tmp_path / "raft.new").exists()
