"""Record the outcome and duration of each test, for scripts/check and scripts/release-check.

A results file has one JSON object per line, so that it survives an interruption.
"""

import subprocess
from collections.abc import Container, Generator, Iterable
from pathlib import Path
from typing import Literal

import msgspec
import pytest

ROOT = Path(__file__).resolve().parents[2]
STDOUT_PREFIX = "RESULT "
"""Starts each result that `--results=-` prints. Output is the only channel that all virtual machines have."""


class Result(msgspec.Struct, omit_defaults=True):
    """The outcome of one test.

    Attributes:
        test: A pytest node ID, or a command line.
        commit: The tested commit; empty outside a Git repository.
        seconds: Elapsed time, including the setup and teardown of fixtures.
        extensions: The API extensions that the test verifies.
        stand_in: The service or hardware that the test replaces with a fake.
    """

    test: str
    outcome: Literal["passed", "failed", "skipped", "not run"]
    commit: str = ""
    seconds: float = 0
    extensions: list[str] = []
    stand_in: str = ""


def load(path: Path) -> list[Result]:
    """Read a results file. A missing file has no results."""
    return msgspec.json.Decoder(Result).decode_lines(path.read_bytes()) if path.exists() else []


def current_commit(root: Path = ROOT) -> str:
    """Return the abbreviated ID of the checked-out commit, or "" if Git cannot tell."""
    try:
        done = subprocess.run(["git", "-C", root, "rev-parse", "HEAD"], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return done.stdout[:12]


def extension_state(name: str, here: Iterable[Result], verified_for_release: Container[str]) -> str:
    """Describe the strongest evidence that an extension works.

    Args:
        here: The results of this host's tests.
        verified_for_release: The extensions that the summary of the release check lists.
    """
    results = [result for result in here if name in result.extensions]
    passed = [result for result in results if result.outcome == "passed"]
    if any(result.outcome == "failed" for result in results):
        return "failed here"
    if any(not result.stand_in for result in passed):
        return "passed here"
    if name in verified_for_release:
        return "passed in the release check"
    if passed:
        return f"tested against a stand-in only ({passed[0].stand_in})"
    return "not verified: skipped here" if results else "not verified: not run here"


class ResultRecorder:
    """Pytest plugin that writes each test's `Result` to the file of `--results` as soon as the test has ended."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._path = None if config.option.results == "-" else Path(config.option.results).resolve()
        self._is_worker = hasattr(config, "workerinput")  # An xdist worker only annotates its reports.
        self._commit = current_commit()
        self._running: dict[str, Result] = {}
        if self._path and not self._is_worker:
            self._path.parent.mkdir(exist_ok=True)
            self._path.write_text("")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        extensions = [name for marker in item.iter_markers("extension") for name in marker.args]
        stand_in = ", ".join(marker.args[0] for marker in item.iter_markers("stand_in"))
        report.user_properties += [("extensions", extensions), ("stand_in", stand_in)]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return
        fields = dict(report.user_properties, test=report.nodeid, outcome="passed", commit=self._commit)
        result = self._running.setdefault(report.nodeid, msgspec.convert(fields, Result))
        result.seconds = round(result.seconds + report.duration, 2)
        if not report.passed and result.outcome != "failed":
            result.outcome = report.outcome
        if report.failed and not self._path:  # The summary may be hours away, or never come.
            self._print(report.longreprtext)
        if report.when not in ("setup", "call"):  # The teardown, or the crash of a worker.
            self._write(self._running.pop(report.nodeid))

    def pytest_sessionfinish(self) -> None:
        """Keep a failure whose teardown was interrupted."""
        for result in self._running.values():
            if result.outcome == "failed":
                self._write(result)

    def _write(self, result: Result) -> None:
        line = msgspec.json.encode(result).decode()
        if self._path:
            with self._path.open("a") as file:
                print(line, file=file)
        else:
            self._print(STDOUT_PREFIX + line)

    def _print(self, text: str) -> None:
        self._config.get_terminal_writer().write(f"\n{text}\n", flush=True)
