"""Closing host-side pipe and terminal descriptors that abandoned worker threads may still use."""

import fcntl
import os
import termios
from collections.abc import Callable
from contextlib import suppress
from threading import Event

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import blocking_io
from lxdnode.drivers.linux.pipes import HostEnd


def is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(10):
        while not condition():  # noqa: ASYNC110 - descriptors have no event
            await trio.sleep(0.001)


async def test_pipe_is_closed_after_last_reader_thread_exits() -> None:
    """Otherwise the descriptor number could be reused, and the thread would read another file."""
    reading, writing = os.pipe()
    end = HostEnd("c1", reading)
    os.set_blocking(reading, True)  # Block as if a container process held the pipe.
    os.write(writing, b"x")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(end.receive_some)
        # The thread has read the byte.
        await until(lambda: fcntl.ioctl(reading, termios.FIONREAD, bytes(4)) == bytes(4))
        nursery.cancel_scope.cancel()
    await end.aclose()
    assert is_open(reading)
    os.close(writing)
    await until(lambda: not is_open(reading))


async def test_close_is_deferred_while_all_threads_are_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the descriptor leaked, and the command that had received it was no longer tracked."""
    monkeypatch.setattr(blocking_io, "_TIMEOUT", 0.1)
    response, (reading, writing) = Event(), os.pipe()

    async def wait() -> None:
        with suppress(DriverError):
            await blocking_io.run_blocking("c1", response.wait)

    async with trio.open_nursery() as nursery:
        for _ in range(int(blocking_io.thread_limiter("c1").total_tokens)):
            nursery.start_soon(wait)
    try:
        await blocking_io.close("c1", reading)
        await HostEnd("c1", writing).aclose()
        assert is_open(reading) and is_open(writing)
    finally:
        response.set()
    await until(lambda: not is_open(reading) and not is_open(writing))


async def test_terminal_is_closed_if_client_cancels_during_open() -> None:
    response, ends = Event(), list[int]()

    def open_slowly() -> list[int]:
        ends.extend(os.openpty())
        assert response.wait(10)
        return ends

    async with trio.open_nursery() as client:
        client.start_soon(lambda: blocking_io.open_files("c1", open_slowly, list))
        await until(lambda: bool(ends))
        client.cancel_scope.cancel()
    response.set()
    await until(lambda: not any(map(is_open, ends)))
