"""Run the tests and commands of the release check, and record their results."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from scripts.lib.release.parts import Lane
from scripts.lib.release.progress import Progress
from tests.harness.results import STDOUT_PREFIX, Result

STAGES: tuple[tuple[Lane, ...], ...] = (("lab", "host"), ("alone",))
"""The stages run one after the other, and the lanes of a stage side by side. Each lane keeps about one CPU busy."""


def _show(record: Progress, text: str) -> None:
    """Print lines with the name of their part. A single write keeps them apart from those of the other lane."""
    sys.stdout.write("".join(f"[{record.name}] {line}\n" for line in text.splitlines()))
    sys.stdout.flush()


class Runner:
    """Runs parts on one commit, and records each result at once. `logs` gets a file with the output of each part."""

    def __init__(self, commit: str, logs: Path) -> None:
        self._commit = commit
        self._logs = logs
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

        def run_lane(lane: Lane) -> list[bool]:
            try:
                return [self._run_part(record, tests) for record, tests in pending.items() if record.part.lane == lane]
            except BaseException:
                self.interrupt()  # The error would otherwise show only when the other lane ends, hours later.
                raise

        self._logs.mkdir(parents=True, exist_ok=True)
        with ThreadPoolExecutor() as threads:
            outcomes = [outcome for lanes in STAGES for lane in threads.map(run_lane, lanes) for outcome in lane]
        return all(outcomes) and not self._is_interrupted

    def _run_part(self, record: Progress, pending: Sequence[str]) -> bool:
        if self._is_interrupted:
            return False
        _show(record, f"running {len(pending)} of {len(record.results)}")
        statuses = []
        tests = [test for test in pending if test not in record.part.commands]
        if tests:
            try:
                statuses.append(self._run_tests(record, tests))
            finally:
                if record.part.runner[0] == "scripts/lab":  # An interrupted test would continue in the guest.
                    subprocess.run(["scripts/lab", "vm", "down"], check=True, start_new_session=True)
        for command in pending:
            if command in record.part.commands and not self._is_interrupted:
                statuses.append(self._run_command(record, command))
        return not any(statuses)

    def _run_tests(self, record: Progress, tests: Sequence[str]) -> int:
        command = [*record.part.runner, "--quiet", "--tb=short", "--no-skips", "--results=-", *tests]
        started = time.monotonic()
        with self._start(record, command, subprocess.PIPE) as process:
            for line in process.stdout or ():
                if line.startswith(STDOUT_PREFIX):
                    result = msgspec.json.decode(line.removeprefix(STDOUT_PREFIX), type=Result)
                    result.seconds = time.monotonic() - started  # The lab's own clock is slower.
                    started += result.seconds
                    self._record(record, result)
                elif line.strip(".sFE\n"):  # Pytest's progress.
                    _show(record, line)
        return process.returncode

    def _run_command(self, record: Progress, command: str) -> int:
        started = time.monotonic()
        with self._start(record, ["bash", "-c", command], None) as process:
            status = process.wait()
        self._record(record, Result(command, "failed" if status else "passed", seconds=time.monotonic() - started))
        return status

    @contextmanager
    def _start(self, record: Progress, command: Sequence[str], stdout: int | None) -> Iterator[subprocess.Popen[str]]:
        """Run a command whose other output goes to the part's log, and show the end of that output if it fails."""
        path = self._logs / f"{record.name}.log"
        with path.open("ab") as log:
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
            lines = path.read_bytes()[start:].decode(errors="replace").splitlines()
            _show(record, "\n".join([*lines[-30:], f"exit status {process.returncode}; see {path}"]))

    def _record(self, record: Progress, result: Result) -> None:
        if not self._is_interrupted:  # The signal may have caused the outcome.
            record.add(msgspec.structs.replace(result, commit=self._commit, seconds=round(result.seconds)))
            _show(record, f"{result.outcome} in {result.seconds:.0f} s: {result.test}")
