"""Run parts of the release check. The header of scripts/release-check describes the options."""

import argparse
import os
import re
import signal
import subprocess
import sys
from collections.abc import Collection
from functools import cache
from pathlib import Path

from scripts.lib.release.parts import PARTS, Part, part_of
from scripts.lib.release.progress import Progress
from scripts.lib.release.runner import Runner
from scripts.lib.release.summary import SUMMARY, read_summary, summarize, write_summary
from tests.harness.results import ROOT, current_commit


@cache
def _collect(marker: str) -> list[str]:
    """List the tests with a marker. This also writes their bytecode, which an emulated CPU needs minutes for."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-m", marker]
    done = subprocess.run(command, env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""}, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"Cannot list the tests marked {marker}:\n{done.stdout}")
    return [line for line in done.stdout.splitlines() if "::" in line]


def _tests_of(part: Part) -> list[str]:
    tests = [test for test in _collect(part.marker) if part_of(part.marker, test) is part] if part.marker else []
    return [*tests, *part.commands]


def check(chosen: Collection[Progress], runner: Runner, *, only: str = "", again: bool = False) -> bool:
    """Run the pending tests of some parts.

    Args:
        only: Regular expression that selects tests by their ID.
        again: Discard the results of the selected tests first.

    Returns:
        Whether all selected tests have succeeded, in this run or an earlier one.
    """
    selected = {progress: [test for test in progress.results if re.search(only, test)] for progress in chosen}
    if not any(selected.values()):
        sys.exit(f'No test of these parts matches "{only}". Their IDs are in .test-results/release/PART.jsonl')
    pending = {}
    for progress, tests in selected.items():
        if again:
            progress.forget(tests)
        pending[progress] = [test for test in tests if progress.is_pending(test, runner.commit)]
    succeeded = runner.run(pending)
    outcomes = {progress.results[test].outcome for progress, tests in selected.items() for test in tests}
    return succeeded and outcomes <= {"passed", "skipped"}


def update_summary(chosen: Collection[Progress], path: Path = SUMMARY) -> None:
    """Replace the rows of the complete parts. An unfinished part keeps the row of its last complete run."""
    rows = {progress.name: summarize(progress.results.values()) for progress in chosen if progress.is_complete()}
    write_summary(read_summary(path) | rows, path)


def _print_progress(chosen: Collection[Progress]) -> None:
    """Print a line for each part, with its duration according to the summary, and then the failed tests."""
    minutes = {name: row.minutes for name, row in read_summary().items()}
    for progress in chosen:
        columns = f"{progress.name:13}{progress.part.lane:6}{minutes.get(progress.name, '?'):>4} min"
        print(f"{columns}  {progress.part.summary}: {progress.describe()}")
    for progress in chosen:
        for result in progress.results.values():
            if result.outcome == "failed":
                print(f"[{progress.name}] failed at {result.commit[:8]}: {result.test}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    for flag in ("--list", "--again"):
        parser.add_argument(flag, action="store_true")
    parser.add_argument("--only", default="", metavar="REGEX")
    parser.add_argument("--minutes", type=int, default=0)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {', '.join(sorted(unknown))}: choose from {', '.join(PARTS)}")
    return options


def main() -> int:
    options = _parse_arguments()
    chosen = [Progress(name, PARTS[name]) for name in dict.fromkeys(options.parts)]
    if options.list:
        _print_progress(chosen)
        return 0
    if subprocess.check_output(["git", "status", "--porcelain", "--", f":!{SUMMARY.relative_to(ROOT)}"]):
        sys.exit("Cannot record results for a commit: the working tree has changes. Commit them first")
    for progress in chosen:
        progress.set_tests(_tests_of(progress.part))
    runner = Runner(current_commit())
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, runner.interrupt)
    signal.alarm(options.minutes * 60)
    succeeded = check(chosen, runner, only=options.only, again=options.again)
    update_summary(chosen)
    _print_progress(chosen)
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
