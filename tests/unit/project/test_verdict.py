"""The last lines of scripts/test say how many tests ran, and whether everything passed."""

import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from tests.harness.results import ROOT, Result

_TOOLS = ("ruff", "mypy", "lint-imports", "python", "pytest")
_SCRIPTS = ("lib/check-host", "build-ui", "check")
_ENVIRONMENT = """
ROOT=$PWD VENV=$PWD/.venv
install_environment() { :; }
install_packages() { :; }
install_python() { :; }
"""
_PYTEST = "cp sample.jsonl .test-results/fast.jsonl; echo '=== 2 passed, 1 skipped in 0.10s ==='"
_RAN = "Tests run: 2 (passed: 2, failed: 0). Skipped: 1."
_NOTHING_RAN = "Tests run: 0 (passed: 0, failed: 0). Skipped: 0."


def write_program(path: Path, body: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A directory with the real scripts/test, in which everything that the script calls succeeds at once."""
    for program in (*(f".venv/bin/{name}" for name in _TOOLS), *(f"scripts/{name}" for name in _SCRIPTS)):
        write_program(tmp_path / program, _PYTEST if program.endswith("pytest") else "")
    (tmp_path / "scripts/lib/environment").write_text(_ENVIRONMENT)
    shutil.copy(ROOT / "scripts/test", tmp_path / "scripts")
    results = [Result("a", "passed"), Result("b", "passed"), Result("c", "skipped")]
    (tmp_path / "sample.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(results))
    return tmp_path


def run(clone: Path, command: str = "scripts/test") -> tuple[int, list[str]]:
    """Return the exit status of a shell command and its last two lines."""
    done = subprocess.run(["bash", "-c", command], cwd=clone, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return done.returncode, done.stdout.decode().splitlines()[-2:]


@pytest.mark.parametrize(
    ("program", "body", "counts", "cause"),
    [
        (".venv/bin/mypy", "echo error; exit 1", _NOTHING_RAN, "The linters or mypy found errors."),
        ("scripts/build-ui", "exit 1", _NOTHING_RAN, "The web UI failed its build or its checks."),
        (".venv/bin/python", "exit 1", _NOTHING_RAN, "The set-up did not finish."),
        (".venv/bin/pytest", "kill $PPID", _NOTHING_RAN, "It was interrupted."),
        ("scripts/check", "exit 1", _RAN, "scripts/check found errors."),
        (
            ".venv/bin/pytest",
            "sed s/skipped/failed/ sample.jsonl > .test-results/fast.jsonl; exit 1",
            "Tests run: 3 (passed: 2, failed: 1). Skipped: 0.",
            "pytest exited with status 1.",
        ),
    ],
    ids=["linters", "web-ui", "set-up", "signal", "extensions", "tests"],
)
def test_failure_after_a_successful_run(clone: Path, program: str, body: str, counts: str, cause: str) -> None:
    assert run(clone) == (0, [_RAN, "scripts/test PASSED."])
    write_program(clone / program, body)
    assert run(clone) == (1, [counts, f"scripts/test FAILED: {cause}"])


def test_verdict_says_that_only_the_unit_tests_ran(clone: Path) -> None:
    write_program(clone / "scripts/lib/check-host", "exit 1")
    assert run(clone) == (0, [_RAN, "scripts/test PASSED, but only with the unit tests."])


def test_ci_counts_each_test_once(clone: Path) -> None:
    status, lines = run(clone, f"set -euo pipefail; source '{ROOT}/scripts/lib/steps'; step scripts/test")
    assert (status, lines[-1]) == (0, "2 passed, 0 failed, 1 skipped")
