"""The retry of failed test files by scripts/test."""

import subprocess
import sys
from pathlib import Path

from tests.harness.results import ROOT

_FLAKY = """
from pathlib import Path

def test_fails_once():
    marker = Path(__file__).with_suffix(".ran")
    first = not marker.exists()
    marker.touch()
    assert not first
"""
_BROKEN = "def test_always_fails(): assert False"
_COUNTED = "def test_passes(): open(__file__ + '.runs', 'a').write('x')"


def _run(directory: Path, **files: str) -> subprocess.CompletedProcess[str]:
    (directory / "pytest.ini").write_text("[pytest]")
    for name, source in files.items():
        (directory / f"test_{name}.py").write_text(source)
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "tests.harness.retry"]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def test_only_the_failed_file_is_retried_and_reported(tmp_path: Path) -> None:
    result = _run(tmp_path, flaky=_FLAKY, counted=_COUNTED)
    assert result.returncode == 0
    assert "FLAKY test_flaky.py::test_fails_once" in result.stdout
    assert (tmp_path / "test_counted.py.runs").read_text() == "x"


def test_second_failure_fails_the_run(tmp_path: Path) -> None:
    assert _run(tmp_path, flaky=_FLAKY, broken=_BROKEN).returncode == 1


def test_failures_in_many_files_are_not_retried(tmp_path: Path) -> None:
    assert _run(tmp_path, a=_FLAKY, b=_FLAKY, c=_FLAKY, d=_FLAKY).returncode == 1
