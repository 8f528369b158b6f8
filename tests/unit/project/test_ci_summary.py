"""The last lines of CI's output name each failure and its cause."""

import shlex
import subprocess
import sys
from pathlib import Path

from tests.harness.results import ROOT

_SAMPLE = """
import pytest
import trio

def test_passes(): pass

def test_skips(): pytest.skip("this host has no ZFS")

def test_unexpected_skip(): pytest.skip("needs root")

def test_assertion(): assert "Stopped" == "Running"

async def test_nursery():
    async with trio.open_nursery():
        raise OSError("the disk is full")

@pytest.fixture
def cluster(): raise RuntimeError("m1 ended: " + "log\\n" * 1000 + "address in use")

def test_setup(cluster): pass
"""


def run_steps(directory: Path, *commands: str) -> tuple[int, list[str]]:
    """Run shell commands as concurrent steps of CI, and return the exit status and the lines of the summary."""
    steps = [f"step bash -c {shlex.quote(command)} &" for command in commands]
    script = "\n".join(["set -euo pipefail", f"source {shlex.quote(f'{ROOT}/scripts/lib/steps')}", *steps, "wait"])
    done = subprocess.run(["bash", "-c", script], cwd=directory, capture_output=True, text=True)
    return done.returncode, done.stdout.rpartition("== Summary")[2].splitlines()


def test_summary_has_the_message_of_each_failed_test(tmp_path: Path) -> None:
    sample = tmp_path / "test_sample.py"
    sample.write_text(_SAMPLE)
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "-n", "1", "--strict-skips"]
    pytest = shlex.join(["env", "-C", str(ROOT), sys.executable, "-m", "pytest", *options, str(sample)])
    status, summary = run_steps(tmp_path, f"{pytest}; status=$?; seq 100; exit $status", "seq 100")
    causes = {line.partition("::")[2].partition(":")[0]: line for line in summary}
    assert "Unexpected skip: needs root" in causes["test_unexpected_skip"]
    assert "AssertionError: assert 'Stopped' == 'Running'" in causes["test_assertion"]
    assert causes["test_nursery"].endswith("OSError: the disk is full")
    assert "RuntimeError: m1 ended" in causes["test_setup"] and causes["test_setup"].endswith("address in use")
    assert (status, summary[-1]) == (1, "1 passed, 4 failed, 1 skipped")


def test_summary_of_other_failures_is_the_end_of_their_output(tmp_path: Path) -> None:
    many = "seq -f 'CAUSE test_%g: failed' 500; exit 1"
    status, summary = run_steps(tmp_path, "seq 100; echo 'a.py:1: error' >&2; exit 2", many, many, "exit 3", "true")
    assert status == 1 and len(summary) <= 40
    assert {"    a.py:1: error", "    test_1: failed", "FAILED: bash -c exit 3 (exit 3)"} <= set(summary)


def test_summary_of_a_success_adds_up_the_runs(tmp_path: Path) -> None:
    ends = ["=== 7 passed, 2 skipped, 9 deselected in 61.20s (0:01:01) ===", "=== 1 passed in 0.10s ===\r"]
    status, summary = run_steps(tmp_path, *(f"echo '{end}'" for end in ends))
    assert (status, summary[-1]) == (0, "8 passed, 0 failed, 2 skipped")
