"""The layout of the test suite: shared code is in tests/harness."""

import ast
from collections.abc import Iterator
from pathlib import Path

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
