"""Local state files are written atomically."""

import os
import threading
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from lxdnode.node.machinery.local_state import LocalState, StateKind


class _Note(msgspec.Struct):
    text: str


KIND = StateKind("kind", _Note)


def test_partial_file_is_removed_at_startup(tmp_path: Path) -> None:
    trio.run(LocalState(tmp_path).put, KIND, "whole", _Note("kept"))
    (tmp_path / "kind" / ".whole").write_bytes(b"half a no")
    notes = LocalState(tmp_path)
    assert [path.name for path in (tmp_path / "kind").iterdir()] == ["whole"]
    assert list(notes.all(KIND)) == [("whole", _Note("kept"))]


async def test_slow_disk_blocks_no_task_and_keeps_the_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_synced = threading.Event()

    def sync(_file: int) -> None:
        assert threading.current_thread() is not threading.main_thread()
        is_synced.wait(60)

    monkeypatch.setattr(os, "fdatasync", sync)
    notes = LocalState(tmp_path)
    async with trio.open_nursery() as nursery:
        for name in ("deleted", "kept"):
            nursery.start_soon(notes.put, KIND, name, _Note("first"))
        await trio.testing.wait_all_tasks_blocked()
        assert notes.names(KIND) == ["deleted", "kept"]
        nursery.start_soon(notes.delete, KIND, "deleted")
        nursery.start_soon(notes.put, KIND, "kept", _Note("second"))
        await trio.testing.wait_all_tasks_blocked()
        assert list(notes.all(KIND)) == [("kept", _Note("second"))]
        nursery.cancel_scope.cancel()
        is_synced.set()
    assert list(LocalState(tmp_path).all(KIND)) == [("kept", _Note("second"))]
