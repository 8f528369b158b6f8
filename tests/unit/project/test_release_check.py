"""The records of scripts/release-check: what they keep, and when they are out of date."""

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.lib.release.__main__ import Runner
from scripts.lib.release.parts import Part
from scripts.lib.release.records import Record
from tests.harness.results import ROOT, Result, current_commit


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    (tmp_path / "tests").mkdir()
    for name in ("code", "manual", "tests/a.py", "tests/b.py"):
        (tmp_path / name).touch()
    commands = "git init -q && git add . && git -c user.name=a -c user.email=a@example.org commit -qm first"
    subprocess.run(["sh", "-c", commands], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "is_current"), [("code", False), ("tests/a.py", False), ("manual", True), ("tests/b.py", True)]
)
def test_result_is_outdated_by_its_code_and_its_test(repository: Path, changed: str, is_current: bool) -> None:
    (repository / changed).write_text("changed")
    result = Result("tests/a.py::test", "passed", current_commit(repository))
    assert Record("part", ("code",), repository).is_current(result) == is_current


def test_report_counts_new_tests_and_unknown_commits(repository: Path) -> None:
    record = Record("part", ("code",), repository)
    record.add(Result("kept", "passed", "0123456789ab"))
    record.add(Result("deleted", "failed", "0123456789ab"))
    record.set_tests(["kept", "new"])
    expected = "1 passed, 1 not run; 1 older than the code, from 01234567 (unknown commit)"
    assert Record("part", ("code",), repository).describe() == expected


def test_killed_run_keeps_its_results_and_a_skip_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    outcomes = {
        "passes": "passed",
        "lacks_zfs": "failed",
        "is_not_applicable": "skipped",
        "fails_in_teardown": "failed",
        "is_killed": "not run",
    }
    expected = {f"tests/harness/sample_outcomes.py::test_{name}": outcome for name, outcome in outcomes.items()}
    expected |= {"true": "passed", "false": "failed"}
    part = Part("sample", runner=(sys.executable, "-m", "pytest"), commands=("true", "false"))
    record = Record("part", (), tmp_path)
    record.set_tests(expected)
    assert not Runner("0123456789ab").run(part, record, list(expected))
    saved = Record("part", (), tmp_path).results
    assert {test: result.outcome for test, result in saved.items()} == expected
    assert {result.commit for result in saved.values() if result.outcome != "not run"} == {"0123456789ab"}
