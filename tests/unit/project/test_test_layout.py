"""The layout of the test suite: shared code is in tests/harness."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.harness.crash import fixture, membership, moves

TESTS = Path(__file__).parents[2]


def imported_test_modules(source: str) -> Iterator[str]:
    """Yield each import of a test module or a conftest in Python source code."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            if any(part == "conftest" or part.startswith("test_") for name in names for part in name.split(".")):
                yield ast.unparse(node)


def test_every_form_of_import_is_detected() -> None:
    imports = ["import tests.unit.test_a", "from tests.unit import test_a", "from .conftest import a"]
    assert list(imported_test_modules("\n".join([*imports, "from tests.harness import daemons"]))) == imports


def test_no_module_imports_a_test_module_or_conftest() -> None:
    result = [f"{path}: {line}" for path in TESTS.rglob("*.py") for line in imported_test_modules(path.read_text())]
    assert result == [], "Move shared code to tests/harness"


_OWN_CLUSTER_SAMPLE = """
import pytest

@pytest.fixture(scope="module")
def cluster(directory):
    return ["m1", "m2"]

def test_before(cluster): cluster.append("m3")

@pytest.mark.own_cluster
def test_own(cluster): assert cluster.pop() == "m2"

@pytest.mark.own_cluster
def test_own_too(cluster): assert cluster.pop() == "m2"

def test_after(cluster): assert cluster[:2] == ["m1", "m2"]
"""


def test_own_cluster_is_shared_with_no_other_test(tmp_path: Path) -> None:
    sample = tmp_path / "test_sample.py"
    sample.write_text(_OWN_CLUSTER_SAMPLE)
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "-p", "no:cacheprovider", "--verbose"]
    command = [sys.executable, "-m", "pytest", *options, str(sample)]
    done = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True)
    assert done.returncode == 0 and "::test_own PASSED" in done.stdout, done.stdout


def test_crash_sweeps_name_existing_files() -> None:
    """A sweep would silently leave out a module that has moved."""
    files = {*fixture.FILES, *membership.FILES, *moves.FILES}
    assert sorted(file for file in files if not (TESTS.parent / file).exists()) == []
