"""Run parts of the release check. The header of scripts/release-check describes the options."""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache

import msgspec

from scripts.lib.release.parts import PARTS, Part, part_of
from scripts.lib.release.records import DIRECTORY, Record
from tests.harness.results import STDOUT_PREFIX, Result, current_commit


@cache
def _collect(marker: str) -> list[str]:
    """List the tests with a marker. This also writes their bytecode, which an emulated CPU needs minutes for."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", marker]
    done = subprocess.run(command, env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""}, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"Cannot list the tests marked {marker}:\n{done.stdout}")
    return [line for line in done.stdout.splitlines() if "::" in line]


class Runner:
    """Runs tests and commands on one commit, and records each result at once."""

    def __init__(self, commit: str) -> None:
        self._commit = commit
        self._process: subprocess.Popen[str] | None = None
        self.interrupted = False

    def interrupt(self, *_: object) -> None:
        """Start nothing more, and make the running command clean up and exit."""
        self.interrupted = True
        if self._process:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGINT)

    def run(self, part: Part, record: Record, pending: Sequence[str]) -> bool:
        """Run some of a part's tests and commands. Return whether all ran and succeeded."""
        statuses = []
        tests = [test for test in pending if test not in part.commands]
        if tests and not self.interrupted:
            statuses.append(self._run_tests(part, record, tests))
        for command in pending:
            if command in part.commands and not self.interrupted:
                statuses.append(self._run_command(record, command))
        return not self.interrupted and not any(statuses)

    def _run_tests(self, part: Part, record: Record, tests: Sequence[str]) -> int:
        command = [*part.runner, "--quiet", "--tb=short", "--no-skips", "--results=-", *tests]
        started = time.monotonic()
        with self._start(command, subprocess.PIPE) as process:
            for line in process.stdout or ():
                if line.startswith(STDOUT_PREFIX):
                    result = msgspec.json.decode(line.removeprefix(STDOUT_PREFIX), type=Result)
                    result.seconds = time.monotonic() - started  # The lab's own clock is slower.
                    started += result.seconds
                    self._record(record, result)
                elif line.strip(".sFE\n"):  # Pytest's progress.
                    print(line, end="", flush=True)
        return process.returncode

    def _run_command(self, record: Record, command: str) -> int:
        started = time.monotonic()
        with self._start(["bash", "-c", command], None) as process:
            status = process.wait()
        self._record(record, Result(command, "failed" if status else "passed", seconds=time.monotonic() - started))
        return status

    @contextmanager
    def _start(self, command: Sequence[str], stdout: int | None) -> Iterator[subprocess.Popen[str]]:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=stdout, text=True, errors="replace", start_new_session=True
        ) as self._process:
            yield self._process
        self._process = None

    def _record(self, record: Record, result: Result) -> None:
        if not self.interrupted:  # The signal may have caused the outcome.
            record.add(msgspec.structs.replace(result, commit=self._commit, seconds=round(result.seconds)))
            print(f"{result.outcome} in {result.seconds:.0f} s: {result.test}", flush=True)


def _check(name: str, runner: Runner, options: argparse.Namespace) -> bool:
    """Run the pending tests of a part. Return whether the selected tests have now all succeeded."""
    part = PARTS[name]
    record = Record(name, part.covers)
    tests = [test for test in _collect(part.marker) if part_of(part.marker, test) is part] if part.marker else []
    record.set_tests([*tests, *part.commands])
    selected = [result for result in record.results.values() if re.search(options.only, result.test)]
    if options.missing:
        selected = [result for result in selected if result.outcome in ("failed", "not run")]
    pending = [result.test for result in selected if options.again or not record.is_current(result)]
    print(f"== {name}: running {len(pending)} of {len(record.results)}", flush=True)
    try:
        succeeded = runner.run(part, record, pending)
    finally:
        if pending and part.runner[0] == "scripts/lab":  # An interrupted test would continue in the guest.
            subprocess.run(["scripts/lab", "vm", "down"], check=True)
    return succeeded and all(record.results[result.test].outcome in ("passed", "skipped") for result in selected)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    for flag in ("--list", "--missing", "--again"):
        parser.add_argument(flag, action="store_true")
    parser.add_argument("--only", default="", metavar="REGEX")
    parser.add_argument("--minutes", type=int, default=0)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {', '.join(sorted(unknown))}: choose from {', '.join(PARTS)}")
    return options


def main() -> int:
    options = _parse_arguments()
    outcomes = []
    if not options.list:
        if subprocess.check_output(["git", "status", "--porcelain", "--", f":!{DIRECTORY}"]):
            sys.exit("Cannot record results for a commit: the working tree has changes. Commit them first")
        runner = Runner(current_commit())
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
            signal.signal(number, runner.interrupt)
        signal.alarm(options.minutes * 60)
        outcomes = [not runner.interrupted and _check(name, runner, options) for name in options.parts]
    for name in options.parts:
        print(f"{name} ({PARTS[name].summary}): {Record(name, PARTS[name].covers).describe()}")
    return 0 if all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
