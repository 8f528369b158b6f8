"""The harness's handling of skips, and the extension states that scripts/check derives from test results."""

import subprocess
import sys
from pathlib import Path

from tests.harness.results import ROOT, Result, extension_state, load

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
