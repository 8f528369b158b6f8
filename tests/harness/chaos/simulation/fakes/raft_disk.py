"""Raft's disk threads, and the lock on its directory."""

import errno
from collections import deque
from pathlib import Path

from lxdnode.raft import node
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.io_worker import Done, Job
from tests.harness.chaos.simulation.fakes.patches import Patches
from tests.harness.chaos.simulation.host import Process
from tests.harness.chaos.simulation.world import Signal, world


class _Worker:
    """Stands in for `ThreadWorker`. Each job runs atomically, after a delay."""

    def __init__(self, _name: str) -> None:
        self.finished = Signal()
        self._loop = Process.current.loop
        self._jobs: deque[tuple[Job, Done]] = deque()
        self._results: deque[tuple[Done, Exception | None]] = deque()
        self._is_closed = False

    def submit(self, job: Job, done: Done) -> None:
        if self._is_closed:
            raise OSError(errno.ESHUTDOWN, "the Raft node has stopped")
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._schedule()

    def collect(self) -> None:
        while self._results:
            done, failure = self._results.popleft()
            done(failure)

    def collect_all(self) -> None:
        self._run_all()
        self.collect()

    def close(self) -> None:
        self._run_all()
        self._is_closed = True

    def _schedule(self) -> None:
        world.after(world.latency(0.0002, 0.003), self._work)

    def _work(self) -> None:
        if self._jobs and self._loop.is_alive:
            self._run_next()
            if self._jobs:
                self._schedule()

    def _run_all(self) -> None:
        while self._jobs:
            self._run_next()

    def _run_next(self) -> None:
        job, done = self._jobs.popleft()
        try:
            job()
        except OSError as error:
            self._results.append((done, error))
        else:
            self._results.append((done, None))
        self.finished.notify()


async def _collect(raft: node.RaftNode, worker: _Worker) -> None:
    while True:
        await worker.finished.wait()
        raft._step_soon()


class _Directory(Directory):
    """A directory whose lock is released when its daemon is killed."""

    def __init__(self, path: Path, *, sync: bool = True) -> None:
        super().__init__(path, sync=sync)
        self._resources = Process.current.resources
        self._resources[self.close] = None

    def close(self) -> None:
        del self._resources[self.close]
        super().close()


def install(patches: Patches) -> None:
    patches.set(node, "ThreadWorker", _Worker)
    patches.set(node, "Directory", _Directory)
    patches.set(node.RaftNode, "_collect", _collect)
