"""A cancelled wait must leave nothing in the event loop that wakes the next user of its descriptor number."""

import os
import subprocess
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from lxdnode.drivers.linux.process import Process
from tests.harness.epoll import stale_registrations


@pytest.fixture
def child() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "infinity"]) as started:
        yield started
        started.kill()


async def cancel_a_wait(process: Process) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.wait)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


async def test_cancelled_wait_leaves_no_epoll_registration(child: subprocess.Popen[bytes]) -> None:
    process = Process.open(child.pid)
    assert process is not None
    before = stale_registrations(os.getpid())
    await cancel_a_wait(process)
    assert stale_registrations(os.getpid()) == before


async def test_exit_after_cancelled_wait_does_not_wake_another_task(child: subprocess.Popen[bytes]) -> None:
    """The sequence that froze the daemon. It needs Linux 6.9, where a pidfd reports EPOLLHUP once it is reaped."""
    process = Process.open(child.pid)
    assert process is not None
    await cancel_a_wait(process)
    reused = os.eventfd(0)  # Gets the lowest free number, which the wait has just closed.
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.lowlevel.wait_readable, reused)
            await trio.testing.wait_all_tasks_blocked()
            child.kill()
            child.wait()
            await trio.testing.wait_all_tasks_blocked()
            still_waiting = len(nursery.child_tasks)
            nursery.cancel_scope.cancel()
    finally:
        os.close(reused)
    assert still_waiting == 1
