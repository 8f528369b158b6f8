"""Run pytest, then run the files with failed tests once more: `python -m tests.harness.retry PYTEST ARGUMENTS`.

The unit of a retry is the file, because its tests share one cluster. A test that fails halfway can leave a member
stopped, which then fails its own retry and every later test of the file.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

_MAX_FILES = 3
"""Failures in more files than this are not retried."""
_STOP_EARLY = ("-x", "--exitfirst", "--maxfail", "--sw", "--stepwise")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only-file", action="append", default=[], help="run only the selected tests of this file")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if files := config.option.only_file:
        items[:] = [item for item in items if item.nodeid.partition("::")[0] in files]


def main(arguments: list[str]) -> int:
    """Return the exit status of the last pytest run. Tests that passed only in the retry are listed as FLAKY."""
    with tempfile.TemporaryDirectory() as cache:
        program = str(Path(sys.executable).with_name("pytest"))
        command = [program, "-p", "tests.harness.retry", "-o", f"cache_dir={cache}", *arguments]
        status = subprocess.call(command)
        if status != pytest.ExitCode.TESTS_FAILED or any(argument.startswith(_STOP_EARLY) for argument in arguments):
            return status
        record = Path(cache, "v/cache/lastfailed")
        failed: list[str] = list(json.loads(record.read_text())) if record.exists() else []
        files = sorted({test.partition("::")[0] for test in failed})
        if not 0 < len(files) <= _MAX_FILES:
            return status
        print(f"\nRetrying {', '.join(files)}", flush=True)
        status = subprocess.call([*command, *(f"--only-file={file}" for file in files)])
    if status == pytest.ExitCode.OK:
        print(*(f"FLAKY {test}" for test in failed), sep="\n")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
