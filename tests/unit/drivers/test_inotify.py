"""Directory watches fall back to polling when inotify is unavailable."""

import os
import resource
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.linux import inotify
from tests.harness.daemons import scaled_timeout
from tests.harness.programs import isolated, python_call


@contextmanager
def used_up() -> Iterator[None]:
    """Exhaust file descriptors, as if a container had used up root's inotify instances."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_watch_polls_when_inotify_instance_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(inotify, "_POLL_INTERVAL", 0.01)
    with trio.fail_after(5), used_up(), inotify.DirectoryWatch() as watch:
        watch.add([tmp_path / "node"])
        await watch.wait()


def test_watch_polls_when_watch_limit_is_reached(tmp_path: Path) -> None:
    """Container root can exhaust the host's watches. An already watched parent needs none, but is no substitute."""
    (tmp_path / "001").mkdir()
    program = python_call(isolated.watch_beyond_limit, str(tmp_path))
    subprocess.run(["unshare", "--map-root-user", *program], check=True, timeout=scaled_timeout(20))
