"""A saga is concluded exactly until that succeeds, and no request overtakes its recovery."""

from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.machinery.sagas import Abandoned, NotUndone, Progress, Saga, Sagas


class _Intent(msgspec.Struct):
    step: int


KIND = StateKind("work", _Intent)


class Process:
    """One daemon process. Its conclusions record their step in `log`, and first raise the `errors`."""

    def __init__(self, directory: Path, *errors: Exception) -> None:
        self.errors = list(errors)
        self.log: list[object] = []
        self.locks = Locks()
        self.ready = trio.Event()
        self.sagas = Sagas(LocalState(directory), self.locks, self.ready)
        self.saga = self.sagas.register(Saga(KIND, self._conclude, lambda _intent: (["instance"], [])))

    async def _conclude(self, progress: Progress[_Intent]) -> None:
        assert self.locks.other_holder("instance") is None
        async with self.locks.hold("instance", Action.UPDATE):
            self.log.append(progress.intent.step)
        if self.errors:
            raise self.errors.pop(0)


@pytest.mark.parametrize(("error", "attempts"), [(Unavailable("no quorum"), 2), (Abandoned("too late"), 1)])
async def test_failed_conclusion_is_retried_unless_abandoned(tmp_path: Path, error: Exception, attempts: int) -> None:
    process = Process(tmp_path, error)
    with pytest.raises(NotUndone, match=f"full. Undoing .*: {error}"):
        async with process.sagas.run(process.saga, _Intent(1)):
            await process.sagas.task.step()  # It leaves running work alone.
            raise NodeError("full")
    await process.sagas.task.step()
    await process.sagas.task.step()
    assert process.log == [1] * attempts


async def test_recovery_comes_before_a_request(tmp_path: Path) -> None:
    killed = Process(tmp_path)
    for step in (2, 3):
        with trio.CancelScope() as scope:
            async with killed.sagas.run(killed.saga, _Intent(1)) as progress:
                await progress.save(_Intent(step))
                scope.cancel()
                await trio.sleep_forever()
    assert killed.log == []
    process = Process(tmp_path)

    async def request() -> None:
        async with process.locks.hold("instance", Action.DELETE):
            process.log.append("request")

    async with trio.open_nursery() as nursery:
        await process.sagas.recover(nursery)
        nursery.start_soon(request)
        await trio.testing.wait_all_tasks_blocked()
        assert process.locks.holder("instance") is Action.RECOVER
        process.ready.set()
    assert process.log in ([2, 3, "request"], [3, 2, "request"])
    assert LocalState(tmp_path).names(KIND) == []
