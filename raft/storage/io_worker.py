"""Worker thread for blocking disk I/O, fed by a queue and signalling completion through an eventfd.

trio's thread pool would cost as much as the sync itself (0.25 ms, against 0.01 to 0.09 ms).
"""

import errno
import os
import queue
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

Job = Callable[[], None]
Done = Callable[[BaseException | None], None]


class Worker(Protocol):
    """Runs disk jobs in order. `collect` runs the callbacks of finished jobs in the caller's thread."""

    def submit(self, job: Job, done: Done) -> None: ...
    def collect(self) -> None: ...


class ThreadWorker:
    """`Worker` backed by a thread. `descriptor` becomes readable when finished jobs can be collected."""

    def __init__(self, name: str) -> None:
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._jobs: queue.SimpleQueue[tuple[Job, Done] | None] = queue.SimpleQueue()
        self._finished: deque[tuple[Done, BaseException | None]] = deque()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Job, done: Done) -> None:
        if not self._thread.is_alive():
            raise OSError(errno.ESHUTDOWN, "the Raft node has stopped")
        self._jobs.put((job, done))

    def collect(self) -> None:
        while self._finished:
            done, failure = self._finished.popleft()
            done(failure)

    def clear_wakeup(self) -> None:
        """Reset the eventfd that signals finished jobs. Tolerates spurious wakeups."""
        with suppress(BlockingIOError):
            os.eventfd_read(self.descriptor)

    def collect_all(self) -> None:
        """Block until all submitted jobs have finished, then run their callbacks."""
        reached = threading.Event()
        self.submit(reached.set, lambda _failure: None)
        reached.wait()
        self.collect()

    def close(self) -> None:
        """Finish the submitted jobs and stop the thread."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join()
            os.close(self.descriptor)

    def _run(self) -> None:
        while (work := self._jobs.get()) is not None:
            job, done = work
            failure: BaseException | None = None
            try:
                job()
            except Exception as error:  # Passed to the event loop, where it can stop the daemon.
                failure = error
            self._finished.append((done, failure))
            os.eventfd_write(self.descriptor, 1)
