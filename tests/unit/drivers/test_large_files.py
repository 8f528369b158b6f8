"""Large files are freed outside the calling thread, which is the event loop's."""

import os
import queue
import threading
from pathlib import Path

import pytest

from lxdnode.drivers.linux import large_files


@pytest.mark.parametrize(("size", "in_caller"), [(1, True), (1 << 30, False)])
def test_last_reference_to_a_large_file_is_dropped_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, in_caller: bool
) -> None:
    path, close, closers = tmp_path / "file", os.close, queue.Queue[threading.Thread]()
    path.touch()
    os.truncate(path, size)
    inode = path.stat().st_ino

    def observed_close(descriptor: int) -> None:
        status = os.fstat(descriptor)
        close(descriptor)
        if (status.st_ino, status.st_nlink) == (inode, 0):
            closers.put(threading.current_thread())

    monkeypatch.setattr(os, "close", observed_close)
    large_files.unlink(path)
    assert not path.exists()
    assert (closers.get(timeout=60) is threading.current_thread()) == in_caller


def test_symlink_is_not_followed_and_missing_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "target").touch()
    (tmp_path / "link").symlink_to("target")
    large_files.unlink(tmp_path / "link")
    large_files.unlink(tmp_path / "link")
    assert [path.name for path in tmp_path.iterdir()] == ["target"]
