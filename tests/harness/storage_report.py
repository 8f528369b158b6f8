"""A pytest plugin for `scripts/lab storage` that prints capabilities and test results per pool type."""

from collections import defaultdict
from dataclasses import asdict

import pytest

from lxdnode.drivers.storage.base import Driver

_rows: defaultdict[str, dict[str, str]] = defaultdict(dict)
_OUTCOMES = {"passed": "passed", "skipped": "-", "failed": "FAILED", "error": "FAILED"}
"""Later entries take precedence: a test that passed can still fail in teardown."""


def record_capabilities(kind: str, pool: Driver) -> None:
    """Add a column with the capabilities of a pool type."""
    output = asdict(pool.capabilities) | {"shared": pool.is_shared, "streams": bool(pool.stream_format)}
    for name, value in output.items():
        _rows[f"`{name}`"][kind] = "yes" if value else "no"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    kinds = list(_rows["`shared`"])
    for outcome, word in _OUTCOMES.items():
        for report in terminalreporter.stats.get(outcome, []):
            test, _, kind = report.head_line.removesuffix("]").partition("[")
            if kind in kinds:
                _rows[test.removeprefix("test_").replace("_", " ")][kind] = word
    rows = ([name, *(row.get(kind, "") for kind in kinds)] for name, row in _rows.items())
    for cells in (["", *kinds], ["---"] * (len(kinds) + 1), *rows):
        terminalreporter.write_line(f"| {' | '.join(cells)} |")
