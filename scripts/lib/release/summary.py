"""The committed summary of the release check: a Markdown table with one row for each part."""

import re
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from scripts.lib.release.parts import PARTS
from tests.harness.results import ROOT, Result

SUMMARY = ROOT / "tests/release-summary.md"

_HEAD = """\
# The latest release check

[`scripts/release-check`](../doc/development/release-check.md) writes this page, and `scripts/check` reads it.
Do not edit it.

A row says nothing about code that is newer than its commit. If the tests of a part ran on several commits, the row
gives the number of tests for each commit. A command, such as a run of the random workload, counts as one test. The
last column has the API extensions whose tests passed with real components.

Divided evenly between the two lanes, these durations add up to {hours:.1f} hours.

| Part | Passed | Failed | Skipped | Minutes | Commit | Verified extensions |
|---|--:|--:|--:|--:|---|---|
"""


@dataclass(frozen=True)
class Row:
    """What the latest complete run of a part found.

    Attributes:
        minutes: The sum of the durations of the part's tests.
        commits: The tested commit, or several in the form "0123abcd (20), 4567cdef (1)".
        extensions: The API extensions that the part verified.
    """

    passed: int
    failed: int
    skipped: int
    minutes: int
    commits: str
    extensions: tuple[str, ...]


def summarize(results: Collection[Result]) -> Row:
    """Return the row for a part's results. One failed test is enough to leave its extensions unverified."""
    outcomes = Counter(result.outcome for result in results)
    commits = Counter(result.commit[:8] for result in results).most_common()
    real = [result for result in results if result.outcome == "passed" and not result.stand_in]
    working = {name for result in real for name in result.extensions}
    broken = {name for result in results if result.outcome == "failed" for name in result.extensions}
    return Row(
        passed=outcomes["passed"],
        failed=outcomes["failed"],
        skipped=outcomes["skipped"],
        minutes=round(sum(result.seconds for result in results) / 60),
        commits=", ".join(f"{commit} ({count})" if len(commits) > 1 else commit for commit, count in commits),
        extensions=tuple(sorted(working - broken)),
    )


def read_summary(path: Path = SUMMARY) -> dict[str, Row]:
    """Return the rows of the summary by the names of their parts."""
    rows = {}
    for line in path.read_text().splitlines():
        if line.startswith("| `"):
            name, passed, failed, skipped, minutes, commits, extensions = map(str.strip, line.split("|")[1:-1])
            names = tuple(re.findall(r"\w+", extensions))
            rows[name.strip("`")] = Row(int(passed), int(failed), int(skipped), int(minutes), commits, names)
    return rows


def write_summary(rows: Mapping[str, Row], path: Path = SUMMARY) -> None:
    """Replace the summary. The row of a part that no longer exists is left out."""
    minutes_by_lane = Counter[str]()
    table = ""
    for name in sorted(rows.keys() & PARTS.keys()):
        row = rows[name]
        minutes_by_lane[PARTS[name].lane] += row.minutes
        extensions = ", ".join(f"`{extension}`" for extension in row.extensions)
        cells = (f"`{name}`", row.passed, row.failed, row.skipped, row.minutes, row.commits, extensions)
        table += f"| {' | '.join(map(str, cells))} |\n"
    lab = minutes_by_lane["lab"]
    minutes = max(lab, (lab + minutes_by_lane["host"]) / 2) + minutes_by_lane["alone"]
    path.write_text(_HEAD.format(hours=minutes / 60) + table)
