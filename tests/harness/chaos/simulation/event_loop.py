"""A trio event loop that the world runs step by step. Only this module uses trio's private interface.

Each daemon has a loop of its own. A shared loop with a `MockClock` would not do: cancelling a daemon runs its `finally`
blocks, which SIGKILL does not, and all members would have one clock. A kill is never stepping a loop again.
"""

import math
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import trio
from trio._core import _run

from tests.harness.chaos.simulation.world import world

_BOOT_TIME = 1000.0
_STEP_SECONDS = 2e-5
"""Virtual time that each pass of a loop takes, so that a busy loop cannot stop the clock."""
_PLUMBING = ("/trio_util.py", "/peers.py")
"""The modules whose functions say nothing about the work that a task does."""
_killed: list["EventLoop"] = []
"""Keeps the tasks of killed loops from the garbage collector, which would run their `finally` blocks."""


def seed_scheduler(seed: int) -> None:
    """Make the order in which trio runs the ready tasks depend only on a seed."""
    vars(_run)["_ALLOW_DETERMINISTIC_SCHEDULING"] = True
    _run._r.seed(seed)


def product_callers() -> list[str]:
    """Return the functions of `lxdnode.node` that the current task is in, innermost first, then those of its parent.

    The parent counts because much work is done in a short-lived task, for example to give it a deadline.
    """
    frames = [frame for frame, _line in traceback.walk_stack(None)]
    if nursery := trio.lowlevel.current_task().parent_nursery:
        frames += reversed([frame for frame, _line in nursery.parent_task.iter_await_frames()])
    codes = (frame.f_code for frame in frames if "lxdnode/node/" in frame.f_code.co_filename)
    return [code.co_qualname for code in codes if not code.co_filename.endswith(_PLUMBING)]


class Clock(trio.abc.Clock):
    """A host's monotonic clock, which runs `rate` times as fast as the world's."""

    def __init__(self, rate: float) -> None:
        self._rate = rate

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return _BOOT_TIME + world.now * self._rate

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return (deadline - self.current_time()) / self._rate


class EventLoop:
    """Runs `main` as `trio.run` would.

    Args:
        enter: Is called before the loop's code runs, if another loop has run since.
        exited: Is called when `main` has ended by itself, with its exception if it has raised one.
    """

    _latest: "EventLoop | None" = None

    def __init__(
        self,
        main: Callable[[], Awaitable[None]],
        clock: Clock,
        enter: Callable[[], None],
        exited: Callable[[BaseException | None], None],
    ) -> None:
        self.clock = clock
        self.is_alive = True
        self.is_paused = False
        self._enter = enter
        self._exited = exited
        self._due = math.inf
        self._runner = _run.setup_runner(clock, (), False, True)
        self._generator_hooks = sys.get_asyncgen_hooks()
        self._steps = _run.unrolled_run(self._runner, main, (), host_uses_signal_set_wakeup_fd=True)
        next(self._steps)
        vars(_run.GLOBAL_RUN_CONTEXT).clear()
        EventLoop._latest = None
        self._wake()

    def wake_task(self, task: trio.lowlevel.Task) -> None:
        if self.is_alive:
            self._runner.reschedule(task)
            self._wake()

    def pause(self) -> None:
        """Stop running, as after SIGSTOP."""
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self._wake()

    def kill(self) -> None:
        """Never run again, as after SIGKILL."""
        self.is_alive = False
        _killed.append(self)
        self._runner.io_manager.close()
        self._runner.entry_queue.wakeup.close()

    def stacks(self) -> Iterator[list[str]]:
        """Yield the product's functions in which each task waits, from the outermost to the innermost."""
        for task in sorted(self._runner.tasks, key=lambda task: task._counter):
            frames = ((frame.f_code, line) for frame, line in task.iter_await_frames())
            if stack := [f"{code.co_qualname}:{line}" for code, line in frames if "lxdnode" in code.co_filename]:
                yield stack

    def _wake(self, delay: float = 0) -> None:
        due = world.now + delay
        if due < self._due:
            self._due = due
            world.after(delay, partial(self._step, due))

    def _step(self, due: float) -> None:
        if due != self._due or not self.is_alive:
            return
        self._due = math.inf
        if self.is_paused:
            return
        if EventLoop._latest is not self:
            EventLoop._latest = self
            sys.set_asyncgen_hooks(*self._generator_hooks)
            self._enter()
        runner = self._runner
        context: dict[str, Any] = vars(_run.GLOBAL_RUN_CONTEXT)
        context["runner"] = runner
        world.scheduler = self
        try:
            # The only real descriptor that a task waits for is the one behind `run_sync_soon`.
            timeout = self._steps.send(runner.io_manager.get_events(0) if runner.entry_queue.queue else [])
        except StopIteration:
            self.is_alive = False
            self._exited(getattr(runner.main_task_outcome, "error", None))
        else:
            self._wake((0 if runner.entry_queue.queue else timeout) + _STEP_SECONDS)
        finally:
            world.scheduler = None
            context.clear()
