"""Killing all processes in real cgroups."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from lxdnode.drivers.linux import cgroup
from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout, detect, freeze_setting, remove


@contextmanager
def made(layout: Layout) -> Iterator[ContainerCgroups]:
    name = f"lxdn-kill-{os.getpid()}"
    directory = freeze_setting(layout, name)[0].parent
    directory.mkdir()
    held = os.open(directory, os.O_PATH)
    try:
        yield ContainerCgroups(layout, os.getpid(), name)
    finally:
        os.close(held)
        remove(layout, [name])


def test_kill_ignores_removed_cgroups() -> None:
    """The monitor removes the cgroups when a slow init finally exits."""
    with made(detect()) as groups:
        groups.remove([groups.name])
        groups.kill()


def test_process_missed_by_cgroup_kill_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """On most kernels `cgroup.kill` misses a process whose main thread has exited. Here it misses all."""
    if (unified := detect().unified) is None:
        pytest.skip("this host has no cgroup v2 hierarchy")
    write = cgroup._write
    monkeypatch.setattr(cgroup, "_write", lambda path, value: path.name == "cgroup.kill" or write(path, value))
    with made(Layout({}, unified, frozenset())) as groups, subprocess.Popen(["sleep", "5"]) as process:
        below = unified / groups.name / "below"
        below.mkdir()
        (below / "cgroup.type").write_text("threaded")
        (below / "cgroup.procs").write_text(str(process.pid))
        groups.kill()
        assert process.wait() == -signal.SIGKILL
