"""The results of single tests, which let an interrupted release check continue. They are not committed."""

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import msgspec

from scripts.lib.release.parts import Part
from tests.harness.results import ROOT, Result, load

DIRECTORY = ROOT / ".test-results/release"


class Progress:
    """The latest result of each test of a part, saved in a file with one line per test."""

    def __init__(self, name: str, part: Part, directory: Path = DIRECTORY) -> None:
        self.name = name
        self.part = part
        self.log = directory / f"{name}.log"
        self._path = directory / f"{name}.jsonl"
        self.results = {result.test: result for result in load(self._path)}

    def set_tests(self, tests: Iterable[str]) -> None:
        """Replace the list of tests. A test that was listed before keeps its result."""
        self.results = {test: self.results.get(test, Result(test, "not run")) for test in tests}
        self._save()

    def add(self, result: Result) -> None:
        """Replace the result of a test."""
        self.results[result.test] = result
        self._save()

    def forget(self, tests: Iterable[str]) -> None:
        """Discard the results of some tests, so that they stay pending until they have run again."""
        self.results |= {test: Result(test, "not run") for test in tests}
        self._save()

    def is_pending(self, test: str, commit: str) -> bool:
        """Return whether a run on the given commit includes a test.

        A failed test waits for another commit, because a second attempt on the same code could hide a rare fault.
        """
        result = self.results[test]
        return result.outcome == "not run" or (result.outcome == "failed" and result.commit != commit)

    def is_complete(self) -> bool:
        """Return whether every test of the part has run."""
        return bool(self.results) and all(result.outcome != "not run" for result in self.results.values())

    def describe(self) -> str:
        """Count the outcomes, as in "7 passed, 2 not run"."""
        counts = Counter(result.outcome for result in self.results.values())
        return ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()) or "not started"

    def _save(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        new = self._path.with_suffix(".new")
        new.write_bytes(msgspec.json.Encoder().encode_lines(self.results[test] for test in sorted(self.results)))
        new.replace(self._path)
