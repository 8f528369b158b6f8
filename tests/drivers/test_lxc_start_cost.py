"""Starts, stops and commands run no avoidable programs, and leave nothing avoidable behind."""

# ruff: noqa: ASYNC240

import os
import shutil
import signal
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.cgroup import MOUNTS
from lxdnode.drivers.linux.idmap import Range, of_process
from lxdnode.drivers.linux.process import parent
from lxdnode.drivers.lxc.config_file import PIVOT
from tests.harness.lxc_runtime import RuntimeHost


@pytest.fixture(autouse=True)
def executed(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that lists the helper programs that were run."""
    directory = tmp_path_factory.mktemp("programs")
    (log := directory / "log").touch()
    for name in ("newuidmap", "newgidmap", "unshare"):
        (directory / name).write_text(f'#!/bin/sh\necho {name} >> {log}\nexec {shutil.which(name)} "$@"\n')
        (directory / name).chmod(0o4755)  # liblxc ignores a newuidmap that is not privileged.
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
    return log


async def test_repeated_start_and_stop_run_no_helper_program(runtime: RuntimeHost, executed: Path) -> None:
    await runtime.start(runtime.configure("first"))
    executed.write_text("")
    running = await runtime.start(configuration := runtime.configure())
    assert set(of_process(running.init.pid)) == set(configuration.idmap)
    await running.kill()
    assert not list(MOUNTS.glob(f"*/{PIVOT}.{configuration.group}"))
    assert (configuration.stopped.read_text(), executed.read_text()) == ("stop 9\n", "")


async def test_ids_outside_the_subordinate_range_are_still_refused(runtime: RuntimeHost, executed: Path) -> None:
    with pytest.raises(DriverError, match="newuidmap"):
        await runtime.start(replace(runtime.configure(), idmap=Range(4_000_000_000, 65536).full_map()))
    assert "newuidmap" in executed.read_text()


async def test_commands_leave_no_descriptors_in_the_reused_worker(runtime: RuntimeHost) -> None:
    await runtime.start(runtime.configure())
    for _ in range(6):
        null = os.open(os.devnull, os.O_RDWR)
        with await runtime.attach("c1", "sleep", "60", streams=(null, null, null)) as command:
            os.close(null)
            worker = parent(command.pid) or 0
            assert os.getsid(command.pid) != os.getsid(worker)
            links = []
            for path in Path(f"/proc/{worker}/fd").iterdir():
                with suppress(FileNotFoundError):
                    links.append(os.path.realpath(path))
            assert not [link for link in links if link.startswith(str(MOUNTS)) or link.endswith("lxc_log")]
            assert sum("pidfd" in link for link in links) <= 1  # The command's may not be closed yet.
            command.signal(signal.SIGKILL)
            await command.wait()
