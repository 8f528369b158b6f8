"""The rollback stack for work on the host, and errors from external commands."""

import pytest
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback


async def test_success_discards_rollback_steps() -> None:
    done: list[str] = []
    async with Rollback() as undo:
        undo.add("a", done.append, "a")
    assert done == []


async def test_failure_runs_steps_in_reverse_and_reraises() -> None:
    done: list[str] = []

    async def slow(word: str) -> None:
        await trio.lowlevel.checkpoint()
        done.append(word)

    with pytest.raises(DriverError, match="disk is full"):
        async with Rollback() as undo:
            undo.add("a", done.append, "a")
            undo.add("b", slow, "b")
            raise DriverError("disk is full")
    assert done == ["b", "a"]


async def test_failing_step_is_noted_and_rollback_continues() -> None:
    done: list[str] = []

    def broken() -> None:
        raise OSError("device is busy")

    with pytest.raises(DriverError) as caught:
        async with Rollback() as undo:
            undo.add("a", done.append, "a")
            undo.add("unmount b", broken)
            raise DriverError("disk is full")
    assert done == ["a"]
    assert caught.value.__notes__ == ["could not undo: unmount b: device is busy"]


async def test_cancellation_triggers_rollback() -> None:
    done: list[str] = []

    async def slow() -> None:
        await trio.lowlevel.checkpoint()
        done.append("undone")

    with trio.move_on_after(5) as scope:
        async with Rollback() as undo:
            undo.add("slow", slow)
            scope.cancel()
            await trio.sleep_forever()
    assert done == ["undone"]


async def test_command_returns_stdout_or_raises_with_stderr() -> None:
    assert await run("cat", stdin=b"hello") == b"hello"
    with pytest.raises(DriverError, match=r"ls /no/such failed: .*No such file"):
        await run("ls", "/no/such")
    with pytest.raises(DriverError, match="no-such-tool is not installed"):
        await run("no-such-tool")
    with pytest.raises(DriverError, match=r"took more than 0\.1 seconds"):
        await run("sleep", "30", timeout=0.1)
