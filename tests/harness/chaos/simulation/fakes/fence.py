"""The fence process, as a timer. The real `Fence` and `fence_all` manage its files."""

import itertools
from functools import partial
from pathlib import Path

from lxdnode.drivers.fence import control, process
from lxdnode.drivers.instance_exit import Exit
from tests.harness.chaos.simulation.fakes.patches import Patches
from tests.harness.chaos.simulation.host import Host, current_host
from tests.harness.chaos.simulation.world import pause, world

_hosts: dict[Path, Host] = {}
"""The host of each fence's directory."""
_numbers = itertools.count(1)


async def _start(fence: control.Fence, _watchdog: str) -> None:
    _hosts[fence.directory] = current_host()
    for name in (process.ARMED, process.FENCED, process.ADDRESSES):
        (fence.directory / name).mkdir(parents=True, exist_ok=True)
    await pause(0.02, 0.06)
    number = str(next(_numbers))
    (fence.directory / process.PROCESS).write_text(number)
    world.after(0, partial(_make_pass, fence.directory, number))


def _make_pass(directory: Path, number: str) -> None:
    """Do what the real process does in one pass of its loop, unless it has been stopped or replaced."""
    own_file = directory / process.PROCESS
    if not own_file.exists() or own_file.read_text() != number:
        return
    left = _hosts[directory].clock.deadline_to_sleep_time(process.read_deadline(directory))
    if left <= 0:
        process.fence_all(directory)
    _kill_fenced(directory)
    delay = min(process._TICK, left + 1e-6) if left > 0 else process._TICK
    world.after(delay, partial(_make_pass, directory, number))


def _kill_fenced(directory: Path) -> set[int]:
    cgroups = {file.read_text() for file in process._files(directory / process.FENCED)}
    for container in list(_hosts[directory].containers.values()) if cgroups else ():
        if container.cgroup in cgroups:
            world.note(_hosts[directory].name, f"the fence kills {container.name}")
            container.end(Exit("crash"))
    return set()


def _running(fence: control.Fence) -> control.Watchdog | None:
    return control.Watchdog("", 0) if (fence.directory / process.PROCESS).exists() else None


def install(patches: Patches) -> None:
    patches.set(control.Fence, "start", _start)
    patches.set(control.Fence, "running", _running)
    patches.replace(process._kill_fenced, _kill_fenced)
