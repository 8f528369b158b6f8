"""Run the tests and commands of the release check, and record their results."""

import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import msgspec

from scripts.lib.release.parts import Lane
from scripts.lib.release.progress import Progress
from tests.harness.results import STDOUT_PREFIX, Result


def _show(progress: Progress, text: str) -> None:
    """Print lines with the name of their part. A single write keeps them apart from those of the other lane."""
    sys.stdout.write("".join(f"[{progress.name}] {line}\n" for line in text.splitlines()))
    sys.stdout.flush()


def _drain(queue: deque[Progress]) -> Iterator[Progress]:
    """Take parts from a queue until it is empty. Another thread may take from the same queue."""
    with suppress(IndexError):
        while True:
            yield queue.popleft()


class Runner:
    """Runs parts on one commit, and records each result at once."""

    def __init__(self, commit: str) -> None:
        self.commit = commit
        self._processes: set[subprocess.Popen[str]] = set()
        self._is_interrupted = False

    def interrupt(self, *_: object) -> None:
        """Start nothing more, and make the running commands clean up and exit."""
        self._is_interrupted = True
        for process in self._processes.copy():
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)

    def run(self, pending: Mapping[Progress, Sequence[str]]) -> bool:
        """Run the given tests and commands of each part in its lane. Return whether all ran and succeeded."""
        queues: dict[Lane, deque[Progress]] = {"lab": deque(), "host": deque(), "alone": deque()}
        for progress in pending:
            queues[progress.part.lane].append(progress)
        outcomes = []

        def run_queues(*lanes: Lane) -> None:
            try:
                for lane in lanes:
                    for progress in _drain(queues[lane]):
                        outcomes.append(self._run_part(progress, pending[progress]))
            except BaseException:
                self.interrupt()  # The error would otherwise show only when the other lane ends, hours later.
                raise

        with ThreadPoolExecutor() as threads:
            for future in (threads.submit(run_queues, "lab", "host"), threads.submit(run_queues, "host")):
                future.result()
            threads.submit(run_queues, "alone").result()
        return all(outcomes) and not self._is_interrupted

    def _run_part(self, progress: Progress, pending: Sequence[str]) -> bool:
        if self._is_interrupted:
            return False
        _show(progress, f"running {len(pending)} of {len(progress.results)}")
        statuses = []
        tests = [test for test in pending if test not in progress.part.commands]
        if tests:
            try:
                statuses.append(self._run_tests(progress, tests))
            finally:
                if progress.part.runner[0] == "scripts/lab":  # An interrupted test would continue in the guest.
                    subprocess.run(["scripts/lab", "vm", "down"], check=True, start_new_session=True)
        for command in pending:
            if command in progress.part.commands and not self._is_interrupted:
                statuses.append(self._run_command(progress, command))
        return not any(statuses)

    def _run_tests(self, progress: Progress, tests: Sequence[str]) -> int:
        command = [*progress.part.runner, "--quiet", "--tb=short", "--no-skips", "--results=-", *tests]
        started = time.monotonic()
        with self._start(progress, command, subprocess.PIPE) as process:
            for line in process.stdout or ():
                if line.startswith(STDOUT_PREFIX):
                    result = msgspec.json.decode(line.removeprefix(STDOUT_PREFIX), type=Result)
                    result.seconds = time.monotonic() - started  # The lab's own clock is slower.
                    started += result.seconds
                    self._record(progress, result)
                elif line.strip(".sFE\n"):  # Pytest's progress.
                    _show(progress, line)
        return process.returncode

    def _run_command(self, progress: Progress, command: str) -> int:
        started = time.monotonic()
        with self._start(progress, ["bash", "-c", command], None) as process:
            status = process.wait()
        self._record(progress, Result(command, "failed" if status else "passed", seconds=time.monotonic() - started))
        return status

    @contextmanager
    def _start(self, progress: Progress, command: Sequence[str], stdout: int | None) -> Iterator[subprocess.Popen[str]]:
        """Run a command whose other output goes to the part's log, and show the end of that output if it fails."""
        progress.log.parent.mkdir(parents=True, exist_ok=True)
        with progress.log.open("ab") as log:
            start = log.tell()
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        self._processes.add(process)
        if self._is_interrupted:  # The signal came while the process was starting.
            os.killpg(process.pid, signal.SIGINT)
        with process:
            yield process
        self._processes.remove(process)
        if process.returncode and not self._is_interrupted:
            lines = progress.log.read_bytes()[start:].decode(errors="replace").splitlines()
            _show(progress, "\n".join([*lines[-30:], f"exit status {process.returncode}; see {progress.log}"]))

    def _record(self, progress: Progress, result: Result) -> None:
        if not self._is_interrupted:  # The signal may have caused the outcome.
            progress.add(msgspec.structs.replace(result, commit=self.commit, seconds=round(result.seconds)))
            _show(progress, f"{result.outcome} in {result.seconds:.0f} s: {result.test}")
