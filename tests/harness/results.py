"""Record the results of the tests that are marked `extension`, from which scripts/check derives its report."""

import subprocess
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Literal

import msgspec
import pytest

ROOT = Path(__file__).resolve().parents[2]


class Result(msgspec.Struct, frozen=True, omit_defaults=True):
    """The outcome of one test. `stand_in` names the service or hardware that the test replaces with a fake."""

    outcome: Literal["passed", "failed", "skipped"]
    extensions: list[str]
    stand_in: str = ""


class Run(msgspec.Struct, frozen=True):
    """The results of one pytest run, by test ID. `commit` is None outside a Git repository."""

    commit: str | None
    tests: dict[str, Result]


def current_commit() -> str | None:
    """Return the ID of the checked-out commit, or None if Git cannot tell."""
    try:
        done = subprocess.run(["git", "-C", ROOT, "rev-parse", "HEAD"], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return None
    return done.stdout.strip()


def extension_state(name: str, here: Iterable[Result], lab: Run | None) -> str:
    """Describe the strongest evidence that an extension works, given the results of this host and of the lab."""
    local = [result for result in here if name in result.extensions]
    remote = [result for result in lab.tests.values() if name in result.extensions] if lab else []
    for results, place in ((local, "here"), (remote, f"in the lab at {lab.commit if lab else '':.8}")):
        if any(result.outcome == "failed" for result in results):
            return f"failed {place}"
        if any(result.outcome == "passed" and not result.stand_in for result in results):
            return f"passed {place}"
    for result in (*local, *remote):
        if result.outcome == "passed":
            return f"tested against a stand-in only ({result.stand_in})"
    return "not verified: skipped here" if local else "not verified: not run here"


class ResultRecorder:
    """Pytest plugin that writes a `Run` to `path`. An xdist worker passes None and only annotates its reports."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._run = Run(current_commit(), {})
        if path and path.exists():  # A retry runs only some files, so the other results are kept.
            earlier = msgspec.json.decode(path.read_bytes(), type=Run)
            if earlier.commit == self._run.commit:
                self._run.tests.update(earlier.tests)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        extensions = [name for marker in item.iter_markers("extension") for name in marker.args]
        stand_in = ", ".join(marker.args[0] for marker in item.iter_markers("stand_in"))
        report.user_properties += [("extensions", extensions), ("stand_in", stand_in)]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        properties = dict(report.user_properties)
        is_decisive = report.failed or report.skipped or (report.passed and report.when == "call")
        if properties.get("extensions") and is_decisive:
            self._run.tests[report.nodeid] = msgspec.convert({**properties, "outcome": report.outcome}, Result)

    def pytest_sessionfinish(self) -> None:
        if self._path:
            self._path.parent.mkdir(exist_ok=True)
            self._path.write_bytes(msgspec.json.format(msgspec.json.encode(self._run, order="deterministic")) + b"\n")
