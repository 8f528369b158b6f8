"""A plugin of pytest for `scripts/lab storage`: ends with a table of what each kind of pool says that it can do, and
of how each test went on it."""

from collections import defaultdict
from dataclasses import asdict

import pytest

from lxdnode.drivers.storage.base import Driver, Sender

_rows: defaultdict[str, dict[str, str]] = defaultdict(dict)
_OUTCOMES = {"passed": "passed", "skipped": "-", "failed": "FAILED", "error": "FAILED"}
"""The last counts: a test that has passed can fail while its pool is removed."""


def note(kind: str, pool: Driver) -> None:
    """Gives a kind of pool its column."""
    said = asdict(pool.capabilities) | {"shared": pool.is_shared, "streams": isinstance(pool, Sender)}
    for name, value in said.items():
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
