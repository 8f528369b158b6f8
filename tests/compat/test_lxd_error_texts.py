"""Common errors have the same text as in LXD. This runs the area `errors` of scripts/compare."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.lxd import find_lxd

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_lxd() is None, reason="LXD is not installed")]


def test_common_errors_have_the_texts_of_lxd(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.compat.oracle", "^errors", "--out", str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
