"""The fence process, with plain processes in a cgroup."""

import itertools
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.fence import process as fence_process
from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.fence.process import now
from lxdnode.drivers.linux import cgroup
from tests.harness.daemons import scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.requirements import has_module

GROUP = f"lxdn-fence-{os.getpid()}"


@pytest.fixture
def fence(tmp_path: Path) -> Iterator[Fence]:
    yield (created := Fence(tmp_path))
    created.stop()
    within(30, "the fence has exited", lambda: not pids(created))


@pytest.fixture
def guest() -> Iterator[subprocess.Popen[bytes]]:
    """A process in its own network namespace, below the cgroup `GROUP`."""
    layout = cgroup.detect()
    freezer, _frozen = cgroup.freeze_setting(layout, GROUP)
    (inner := freezer.parent / "inner").mkdir(parents=True)
    with subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "ip link set lo up; echo; exec sleep 1000"], stdout=subprocess.PIPE
    ) as process:
        assert process.stdout and process.stdout.readline()
        (inner / "cgroup.procs").write_text(str(process.pid))
        yield process
        freezer.write_text("THAWED" if layout.version("freezer") == 1 else "0")
        process.kill()
    cgroup.remove(layout, [GROUP])


def pids(fence: Fence) -> set[int]:
    result = set()
    for process in Path("/proc").glob("[0-9]*"):
        file = process / "cmdline"
        with suppress(OSError):
            if file.stat().st_uid == 0 and bytes(fence.directory) in file.read_bytes():
                result.add(int(file.parent.name))
    return result


async def test_each_process_replaces_the_other_and_kills_at_the_deadline(
    fence: Fence, guest: subprocess.Popen[bytes]
) -> None:
    await fence.start("")
    await fence.set_deadline(now() + 1000)
    permit = fence.arm("id", GROUP)
    within(30, "the fence is a pair", lambda: len(pids(fence)) == 2)
    for pid in pids(fence):
        os.kill(pid, signal.SIGKILL)
        within(30, "it is replaced", lambda pid=pid: len(pids(fence) - {pid}) == 2)
    assert guest.poll() is None and permit.exists()
    await fence.set_deadline(now() + 0.1)
    assert guest.wait(scaled_timeout(10)) == -signal.SIGKILL
    assert fence.fenced() == {"id"} and not permit.exists()


def test_containers_are_killed_before_a_withdrawal_can_block(
    fence: Fence, guest: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (fence_process.ARMED, fence_process.FENCED, fence_process.ADDRESSES):
        (fence.directory / name).mkdir(mode=0o700, parents=True)
    fence.arm("id", GROUP)
    fence.arm_address("192.0.2.1", b"")
    with monkeypatch.context() as patch:
        patch.setattr("socket.socket.send", lambda *_: guest.wait(scaled_timeout(10)))
        fence_process.fence_all(fence.directory)
    assert guest.returncode == -signal.SIGKILL


async def test_terminated_fence_kills_first(fence: Fence, guest: subprocess.Popen[bytes]) -> None:
    await fence.start("")
    await fence.set_deadline(now() + 1000)
    fence.arm("id", GROUP)
    within(30, "the fence is a pair", lambda: len(pids(fence)) == 2)
    for pid in pids(fence):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert guest.wait(scaled_timeout(10)) == -signal.SIGKILL


async def test_process_that_cannot_exit_loses_its_network(fence: Fence, guest: subprocess.Popen[bytes]) -> None:
    layout = cgroup.detect()
    if layout.version("freezer") != 1:
        pytest.skip("not applicable: cgroup v2 lets frozen processes exit")
    freezer, frozen = cgroup.freeze_setting(layout, GROUP)
    freezer.write_text(frozen)
    await fence.start("")
    fence.arm("id", GROUP)
    show = ("nsenter", f"--target={guest.pid}", "--net", "ip", "link", "show", "up")
    within(30, "its interface is down", lambda: not run(*show))


async def test_fencing_does_not_depend_on_the_scan_of_proc(
    fence: Fence, guest: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here each scan misses the guest, and finds a new process of another container, as container root can arrange."""
    unified = cgroup.detect().unified
    if unified is None:
        pytest.skip("not applicable: this host has only cgroup v1")
    (unified / GROUP / "inner").mkdir(parents=True, exist_ok=True)
    (unified / GROUP / "inner/cgroup.procs").write_text(str(guest.pid))
    scans = itertools.count()

    def scan(_files: object) -> list[int]:
        number = next(scans)
        assert number < 100, "the watchdog would starve"
        return [number]

    monkeypatch.setattr(fence_process, "_kill_members", scan)
    for name in (fence_process.ARMED, fence_process.FENCED):
        (fence.directory / name).mkdir(mode=0o700, parents=True)
    fence.arm("id", GROUP)
    fence_process.fence_all(fence.directory)
    if (unified / GROUP / "cgroup.kill").exists():
        assert guest.wait(scaled_timeout(10)) == -signal.SIGKILL


async def test_missing_watchdog_is_reported(fence: Fence) -> None:
    with pytest.raises(DriverError, match="/dev/watchdog99: No such file or directory"):
        await fence.start("/dev/watchdog99")
    assert fence.running() is None


@pytest.mark.lab
async def test_watchdog_fires_only_when_both_processes_are_gone(fence: Fence, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.drivers.fence.control._START_TIMEOUT", scaled_timeout(10))
    if not has_module("softdog"):
        pytest.skip("this kernel has no software watchdog")

    def resets() -> int:
        return run("dmesg").count("softdog: Triggered - Reboot ignored")

    others = set(await trio.Path("/dev").glob("watchdog?*"))
    run("modprobe", "softdog", "soft_noboot=1", "nowayout=0")
    (device,) = set(await trio.Path("/dev").glob("watchdog?*")) - others
    try:
        before = resets()
        await fence.start(str(device))
        assert fence.running() == (str(device), 5)
        await trio.sleep(8)
        assert resets() == before
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids(fence):
                os.kill(pid, number)
        within(20, "a reset", lambda: resets() > before)
    finally:
        await device.write_text("V")
        run("modprobe", "-r", "softdog")


def test_pass_that_began_before_a_renewal_spares_a_later_start(fence: Fence, monkeypatch: pytest.MonkeyPatch) -> None:
    """The fence reads that there is no lease. Before it acts, the daemon gets one and starts a container."""
    for name in (fence_process.ARMED, fence_process.FENCED):
        (fence.directory / name).mkdir(mode=0o700, parents=True)
    read_deadline = fence_process.read_deadline

    def read_and_stall(directory: Path) -> float:
        deadline = read_deadline(directory)
        (directory / fence_process.DEADLINE).write_text(repr(now() + 1000))
        fence.arm("id", GROUP)
        monkeypatch.setattr(fence_process, "read_deadline", read_deadline)
        return deadline

    monkeypatch.setattr(fence_process, "read_deadline", read_and_stall)
    fence_process.fence_if_expired(fence.directory)
    assert fence.registered() == {"id"} and not fence.fenced()
