"""Directories are looked at now and then where the kernel does not tell of changes."""

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.host import inotify


@contextmanager
def used_up() -> Iterator[None]:
    """No more descriptors, as if a container had taken all that root may have of inotify."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_a_watch_that_cannot_be_had_ends_nobody(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(inotify, "_PAUSE", 0.01)
    with trio.fail_after(5), used_up(), inotify.Watch() as watch:
        watch.add([tmp_path / "node"])
        await watch.wait()


_ONE_WATCH = """
import pathlib, sys, trio
from lxdnode.drivers.host import inotify
pathlib.Path("/proc/sys/user/max_inotify_watches").write_text("1")
inotify._PAUSE, top = 0.01, pathlib.Path(sys.argv[1])
with inotify.Watch() as watch:
    watch.add([top / "bus", top / "001" / "device"])
    (top / "001" / "device").touch()
    trio.run(watch.wait)
"""


def test_a_directory_above_does_not_stand_in_for_one_that_gets_no_watch(tmp_path: Path) -> None:
    """Root in a container can leave the host as many as it likes. One that is watched already takes none."""
    (tmp_path / "001").mkdir()
    subprocess.run(["unshare", "--map-root-user", sys.executable, "-c", _ONE_WATCH, tmp_path], check=True, timeout=10)
