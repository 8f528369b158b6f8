"""All processes of real control groups are killed."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from lxdnode.drivers.host import cgroup
from lxdnode.drivers.host.cgroup import Groups, Layout, detect, freezing, remove


@contextmanager
def made(layout: Layout) -> Iterator[Groups]:
    name = f"lxdn-kill-{os.getpid()}"
    folder = freezing(layout, name)[0].parent
    folder.mkdir()
    held = os.open(folder, os.O_PATH)
    try:
        yield Groups(layout, os.getpid(), name)
    finally:
        os.close(held)
        remove(layout, [name])


def test_groups_that_have_gone_have_nothing_to_kill() -> None:
    """The monitor removes them when an init that was slow has ended after all."""
    with made(detect()) as groups:
        groups.remove([groups.name])
        groups.kill()


def test_a_process_that_the_kernel_misses_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    """In most kernels `cgroup.kill` misses one whose first thread has ended. Here it misses all."""
    if (unified := detect().unified) is None:
        pytest.skip("needs version 2 of control groups")
    write = cgroup._write
    monkeypatch.setattr(cgroup, "_write", lambda path, value: path.name == "cgroup.kill" or write(path, value))
    with made(Layout({}, unified, frozenset())) as groups, subprocess.Popen(["sleep", "5"]) as process:
        below = unified / groups.name / "below"
        below.mkdir()
        (below / "cgroup.type").write_text("threaded")
        (below / "cgroup.procs").write_text(str(process.pid))
        groups.kill()
        assert process.wait() == -signal.SIGKILL
