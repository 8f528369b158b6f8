"""The harness's handling of skips, and the extension states that scripts/check derives from test results."""

import shutil
import subprocess
import sys
from pathlib import Path

import msgspec

from lxdnode.api.extensions import ADVERTISED
from scripts.lib.release.summary import read_summary
from tests.harness.results import ROOT, Result, current_commit, extension_state, load

_SAMPLE = """
import pytest

@pytest.mark.extension("real")
def test_passes(): pass

@pytest.mark.extension("faked")
@pytest.mark.stand_in("MAAS")
def test_passes_with_fake(): pass

@pytest.mark.extension("zfs")
@pytest.mark.skip(reason="this host has no ZFS")
def test_expected_skip(): pass

@pytest.mark.extension("root")
def test_unexpected_skip(): pytest.skip("needs root")

@pytest.mark.extension("silent")
def test_skip_without_reason(): pytest.skip()
"""


def test_states_follow_the_results_of_a_strict_run(tmp_path: Path) -> None:
    sample, results = tmp_path / "test_sample.py", tmp_path / "results.json"
    sample.write_text(_SAMPLE)
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "--strict-skips"]
    command = [sys.executable, "-m", "pytest", *options, f"--results={results}", str(sample)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert "2 failed, 2 passed, 1 skipped" in done.stdout, done
    here = load(results)
    assert [extension_state(name, here, []) for name in ("real", "faked", "zfs", "root", "silent", "other")] == [
        "passed here",
        "tested against a stand-in only (MAAS)",
        "not verified: skipped here",
        "failed here",
        "failed here",
        "not verified: not run here",
    ]


def test_release_check_counts_unless_the_test_fails_here() -> None:
    skipped = Result("test", "skipped", extensions=["zfs"])
    assert extension_state("zfs", [skipped], {"zfs"}) == "passed in the release check"
    assert extension_state("zfs", [Result("test", "failed", extensions=["zfs"])], {"zfs"}) == "failed here"


def test_strict_check_fails_for_an_extension_whose_test_was_skipped(tmp_path: Path) -> None:
    for directory in ("scripts", "tests", ".test-results"):
        (tmp_path / directory).mkdir()
    (tmp_path / ".venv").symlink_to(sys.prefix)
    shutil.copy(ROOT / "scripts/check", tmp_path / "scripts")
    (tmp_path / "tests/test_all.py").write_text(f"pytest.mark.extension{tuple(ADVERTISED)}")
    in_summary = {name for row in read_summary().values() for name in row.extensions}
    last, *others = (name for name in ADVERTISED if name not in in_summary)

    def check_with(result: Result) -> subprocess.CompletedProcess[str]:
        results = [Result("others", "passed", current_commit(), extensions=others), result]
        (tmp_path / ".test-results/fast.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(results))
        command = ["env", f"PYTHONPATH={ROOT}", sys.executable, str(tmp_path / "scripts/check"), "--strict"]
        return subprocess.run(command, capture_output=True, text=True)

    done = check_with(Result("last", "passed", current_commit(), extensions=[last]))
    assert done.returncode == 0, done.stderr
    done = check_with(Result("last", "skipped", current_commit(), extensions=[last]))
    assert done.returncode == 1 and f"none of their tests has run: {last}\n" in done.stderr
