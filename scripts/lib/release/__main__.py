"""Run parts of the release check. The header of scripts/release-check describes the options."""

import argparse
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from functools import cache

from scripts.lib.release.parts import PARTS, Part, part_of
from scripts.lib.release.progress import DIRECTORY, Progress
from scripts.lib.release.runner import STAGES, Runner
from tests.harness.results import ROOT, Result, current_commit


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


def sync(records: Collection[Progress], tests_of: Callable[[Part], list[str]] = _tests_of) -> None:
    """Make the records list exactly the tests that exist. A test that has changed its part keeps its result."""
    known = {test: result for record in records for test, result in record.results.items()}
    wanted = {record: tests_of(record.part) for record in records}  # A failure here must leave all records alone.
    for record, tests in wanted.items():
        record.set_tests(tests, known)


def report(records: Collection[Progress]) -> Iterator[str]:
    """Yield a line for each part, and the time that the parts take by their recorded durations."""
    total, outdated, unknown = Counter[str](), Counter[str](), Counter[str]()
    for record in records:
        lane = record.part.lane
        results = record.results.values()
        seconds = round(sum(result.seconds for result in results))
        total[lane] += seconds
        outdated[lane] += round(sum(result.seconds for result in results if not record.is_current(result)))
        unknown[lane] += sum(result.outcome == "not run" for result in results)
        yield f"{record.name:13}{lane:6}{seconds / 60:4.0f} min  {record.part.summary}: {record.describe()}"
    for name, seconds in total.items():
        yield f"Lane {name}: {seconds / 60:.0f} min, and {unknown[name]} tests without a recorded duration"
    yield f"Expected wall time: {_hours(total):.1f} hours in all, {_hours(outdated):.1f} for what is out of date"


def _hours(seconds_by_lane: Counter[str]) -> float:
    return sum(max(seconds_by_lane[lane] for lane in lanes) for lanes in STAGES) / 3600


def _selected(record: Progress, options: argparse.Namespace) -> list[Result]:
    results = [result for result in record.results.values() if re.search(options.only, result.test)]
    return [result for result in results if not options.missing or result.outcome in ("failed", "not run")]


def _check(records: Collection[Progress], options: argparse.Namespace) -> bool:
    """Run the pending tests of some parts. Return whether the selected tests have now all succeeded."""
    runner = Runner(current_commit(), ROOT / ".test-results/release")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, runner.interrupt)
    signal.alarm(options.minutes * 60)
    pending = {
        record: [result.test for result in _selected(record, options) if options.again or not record.is_current(result)]
        for record in records
    }
    succeeded = runner.run(pending)
    outcomes = {result.outcome for record in records for result in _selected(record, options)}
    return succeeded and outcomes <= {"passed", "skipped"}


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), metavar="PART", help=", ".join(PARTS))
    for flag in ("--list", "--sync", "--missing", "--again"):
        parser.add_argument(flag, action="store_true")
    parser.add_argument("--only", default="", metavar="REGEX")
    parser.add_argument("--minutes", type=int, default=0)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {', '.join(sorted(unknown))}: choose from {', '.join(PARTS)}")
    return options


def main() -> int:
    options = _parse_arguments()
    runs = not options.list and not options.sync
    if runs and subprocess.check_output(["git", "status", "--porcelain", "--", f":!{DIRECTORY}"]):
        sys.exit("Cannot record results for a commit: the working tree has changes. Commit them first")
    records = {name: Progress(name, part) for name, part in PARTS.items()}
    if runs or options.sync:
        sync(records.values())
    chosen = [records[name] for name in options.parts]
    succeeded = _check(chosen, options) if runs else True
    print(*report(chosen), sep="\n")
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
