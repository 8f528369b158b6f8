"""The committed results of the release check: one file per part, with one line per test."""

import subprocess
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

import msgspec

from scripts.lib.release.parts import PRODUCT, Part
from tests.harness.results import ROOT, Result, load

DIRECTORY = "tests/records"


@cache
def _changes(root: Path, commit: str, *pathspecs: str) -> list[str] | None:
    """List the files that differ between a commit and the working tree. Return None for an unknown commit."""
    command = ["git", "diff", "--name-only", "--no-renames", commit, "--", *pathspecs, ":!*DESIGN.md"]
    try:
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return None
    return done.stdout.splitlines()


class Progress:
    """The latest result of each test of a part."""

    def __init__(self, name: str, part: Part, root: Path = ROOT) -> None:
        self.name = name
        self.part = part
        self._root = root
        self._path = root / DIRECTORY / f"{name}.jsonl"
        self.results = {result.test: result for result in load(self._path)}

    def set_tests(self, tests: Iterable[str], known: Mapping[str, Result]) -> None:
        """Replace the list of tests. One without a `known` result has not run, so a partial record looks partial."""
        self.results = {test: known.get(test, Result(test, "not run")) for test in tests}
        self._save()

    def add(self, result: Result) -> None:
        """Replace the result of a test, and save the record."""
        self.results[result.test] = result
        self._save()

    def is_current(self, result: Result) -> bool:
        """Return whether a test and the code that it covers are as they were in its run.

        A commit that this clone lacks, for example after a rebase, counts as different code.
        """
        if not result.commit or _changes(self._root, result.commit, *self.part.covers) != []:
            return False
        if self.part.is_in_short_set(result.test) and _changes(self._root, result.commit, *PRODUCT):
            return False
        return result.test.partition("::")[0] not in (_changes(self._root, result.commit, "tests") or [])

    def describe(self) -> str:
        """Count the outcomes, and the results that are out of date."""
        counts = Counter(result.outcome for result in self.results.values())
        text = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()) or "never run"
        old = [result.commit for result in self.results.values() if result.commit and not self.is_current(result)]
        if old:
            commits = (
                commit[:8] + (" (unknown commit)" if _changes(self._root, commit, *self.part.covers) is None else "")
                for commit in sorted(set(old))
            )
            text += f"; {len(old)} older than the code, from {', '.join(commits)}"
        return text

    def _save(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        new = self._path.with_suffix(".new")
        new.write_bytes(msgspec.json.Encoder().encode_lines(self.results[test] for test in sorted(self.results)))
        new.replace(self._path)
