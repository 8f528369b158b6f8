"""A pytest plugin that ends a run with one line per failure: the test, the place and the message.

scripts/lib/steps repeats these lines at the end of CI. Pytest's own summary cuts a message at the terminal's width, and
of an exception in a trio nursery it shows only the group.
"""

import traceback
from collections.abc import Generator
from pathlib import Path

import pytest

_TESTS = Path(__file__).parents[1]
_WIDTH = 400


def describe(error: BaseException) -> str:
    """Return the last line of the tests' code that an exception passed, and its message. Of a group, take the first."""
    frames = traceback.extract_tb(error.__traceback__)
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
        frames.extend(traceback.extract_tb(error.__traceback__))
    # The harness's own line, such as the `raise` in `within`, would not tell which step failed.
    own = [frame for frame in frames if not Path(frame.filename).is_relative_to(_TESTS / "harness")]
    in_tests = [frame for frame in own if Path(frame.filename).is_relative_to(_TESTS)]
    frame = (in_tests or frames)[-1]
    return f"{Path(frame.filename).name}:{frame.lineno}: {type(error).__name__}: {error}"


def _one_line(text: str) -> str:
    """Keep both ends of a long text, because a message that quotes a log has the cause last."""
    line = " ".join(text.split())
    return line if len(line) <= _WIDTH else f"{line[: _WIDTH // 2]} [...] {line[-_WIDTH // 2 :]}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and call.excinfo:
        report.cause = describe(call.excinfo.value)  # type: ignore[attr-defined]  # xdist sends it along.
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> Generator[None, None, None]:
    yield
    for report in (*terminalreporter.stats.get("failed", ()), *terminalreporter.stats.get("error", ())):
        # An unexpected skip, a crashed worker and a failed import have no exception here.
        cause = getattr(report, "cause", report.longreprtext)
        terminalreporter.write_line(f"CAUSE {report.nodeid}: {_one_line(cause)}")
