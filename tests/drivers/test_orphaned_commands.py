"""A new daemon kills the external commands of a dead daemon, and no other processes."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from lxdnode.drivers import command

_SLEEP = [sys.executable, "-c", "import time; print(flush=True); time.sleep(600)"]


def wait_for_exec(process: subprocess.Popen[bytes]) -> None:
    """Wait until a process has its environment, unless a daemon that another test starts kills it as an orphan."""
    assert process.stdout is not None
    assert process.stdout.readline() or process.wait() == -9


@pytest.fixture
def ended() -> str:
    """The LXD_NODE_WAITS tag of a daemon that has exited."""
    with subprocess.Popen(["true"]) as process:
        pass
    return f"{process.pid}.1"


@pytest.fixture
def tools(ended: str) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Four running processes: tagged by a dead daemon, tagged by this process, untagged and with an invalid tag."""
    environments = {
        "of a dead one": os.environ | {"LXD_NODE_WAITS": ended},
        "ours": command.with_owner_marker(os.environ),
        "of nobody": dict(os.environ),
        "marked by somebody else": os.environ | {"LXD_NODE_WAITS": "for nothing"},
    }
    started = {
        name: subprocess.Popen(_SLEEP, env=environment, stdout=subprocess.PIPE)
        for name, environment in environments.items()
    }
    for process in started.values():
        wait_for_exec(process)
    yield dict(started)
    for process in started.values():
        process.kill()
        process.communicate()


def test_only_commands_of_dead_daemon_are_killed(tools: dict[str, subprocess.Popen[bytes]]) -> None:
    command.kill_orphans()
    assert tools.pop("of a dead one").wait(10) == -9
    assert [process.poll() for process in tools.values()] == [None, None, None]


def test_reused_pid_does_not_protect_orphaned_command(ended: str) -> None:
    environment = os.environ | {"LXD_NODE_WAITS": f"{os.getpid()}.1"}  # This PID with a different start time.
    with subprocess.Popen(_SLEEP, env=environment, stdout=subprocess.PIPE) as process:
        wait_for_exec(process)
        command.kill_orphans()
        assert process.wait(10) == -9


async def test_uninterruptible_command_runs_to_completion(tmp_path: Path) -> None:
    work = 'sleep 0.2; echo "$LXD_NODE_WAITS" > "$0"'
    with trio.move_on_after(0.05):
        await command.run_uninterruptible("sh", "-c", work, tmp_path / "done")
    assert (tmp_path / "done").read_text() == "\n"  # It is untagged, so the next daemon does not kill it.
