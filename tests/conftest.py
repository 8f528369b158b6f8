"""Give every test the same environment, however the host is configured."""

import ctypes
import gc
import os
import shutil
import sys
import tempfile
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest

from lxdnode.drivers.linux import cgroup
from tests.harness import failure_causes
from tests.harness.daemons import Daemon, lock_order_errors
from tests.harness.fork_server import ForkServers
from tests.harness.lab_cases import without_other_lab_cases
from tests.harness.namespaces import run
from tests.harness.results import ResultRecorder
from tests.harness.skips import StrictSkips, is_expected, is_not_applicable

IDS = "root:100000:1000000000\n"
"""The ID range that /etc/subuid and /etc/subgid grant to root during the tests.

Tests use IDs from this range. On a new machine, the real range depends on the order in which packages were installed.
"""
_CLONE_NEWNS = 0x20000

# scripts/lib/environment installs CRIU next to Python. Find it even if pytest is run by its full path.
# The PATH of an ordinary user lacks the directory of apparmor_parser.
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"

_TESTS = Path(__file__).parent
_LONGEST_FIRST = (
    "integration/vms",
    "integration/faults",
    "integration/cluster",
    "integration",
    "security",
    "compat",
    "drivers",
    "unit",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips", action="store_true", help="fail tests that are skipped unexpectedly on this host"
    )
    parser.addoption("--no-skips", action="store_true", help="fail tests that are skipped for what this host lacks")
    parser.addoption("--results", metavar="FILE", help="write each outcome and duration to FILE, or with - to stdout")


def pytest_configure(config: pytest.Config) -> None:
    """Enable the harness's plugins, and leave the slow tests out of a plain `pytest tests/unit`."""
    config.pluginmanager.register(failure_causes)
    if config.option.no_skips or config.option.strict_skips:
        config.pluginmanager.register(StrictSkips(is_not_applicable if config.option.no_skips else is_expected))
    if config.option.results:
        config.pluginmanager.register(ResultRecorder(config))
    if not config.option.markexpr and [Path(arg).resolve() for arg in config.args] == [_TESTS / "unit"]:
        config.option.markexpr = "not slow and not release"


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Set up fresh servers and clusters of a module for a test marked `own_cluster`, and again after it.

    They all depend on `directory`, and pytest tears a fixture down with its dependents when its parameter changes.
    """
    if metafunc.definition.get_closest_marker("own_cluster"):
        metafunc.parametrize("directory", [metafunc.definition.name], indirect=True, ids=[pytest.HIDDEN_PARAM])


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Drop the `lab` cases of a parametrized test that its `lab_cases` does not name."""
    collected = yield
    return without_other_lab_cases(collected) if isinstance(collected, list) else collected


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave the cases that a test's `ci_cases` does not name to the release check."""
    if (cases := item.get_closest_marker("ci_cases")) and item.name.partition("[")[2][:-1] not in cases.args:
        item.add_marker(pytest.mark.release)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """In a parallel run, start the files that are likely to take longest first, so that the workers finish together."""

    @cache
    def rank(path: Path) -> tuple[int, int, Path]:
        matches = (number for number, name in enumerate(_LONGEST_FIRST) if path.is_relative_to(_TESTS / name))
        return next(matches, 0), -path.stat().st_size, path

    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: rank(item.path))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    """Restore the reason of a skip in a trio test or fixture, which pytest-trio replaces with a skip without one."""
    try:
        yield
    except pytest.skip.Exception as skip:
        cause = skip.__context__
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        if not skip.msg and isinstance(cause, pytest.skip.Exception):
            raise cause from None
        raise


def pytest_sessionstart(session: pytest.Session) -> None:
    """Enter a mount namespace in which /etc/subuid and /etc/subgid contain `IDS`.

    All daemons and containers of the tests inherit the namespace. The host's files are not changed.
    """
    if session.config.pluginmanager.has_plugin("dsession"):
        return  # The xdist controller runs no tests; each worker gets its own namespace.
    if os.geteuid() != 0 or Path("/etc/subuid").read_text() == IDS:
        return  # Either no container test can run, or a test started this session.
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "no mount namespace for the tests")
    run("mount", "--make-rslave", "/")
    run("mount", "--make-rshared", "/")
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(IDS)
        file.flush()
        Path(file.name).chmod(0o644)
        for name in ("subuid", "subgid"):
            run("mount", "--bind", file.name, f"/etc/{name}")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test marked `cgroup` unless the host has its controllers, in either cgroup version."""
    for marker in item.iter_markers("cgroup"):
        layout = cgroup.detect()
        for controller in marker.args:
            if not layout.version(controller) and not (controller == "io" and layout.version("blkio")):
                pytest.skip(f"this host has no {controller} cgroup controller")


@pytest.fixture(scope="session")
def fork_servers() -> Iterator[ForkServers | None]:
    """The fork servers of this pytest process, unless TEST_EXEC=1 asks to execute every daemon and command."""
    with closing(ForkServers()) as servers:
        yield servers if os.geteuid() == 0 and not os.environ.get("TEST_EXEC") else None


@pytest.fixture(scope="module", autouse=True)
def _fork_daemons(request: pytest.FixtureRequest, fork_servers: ForkServers | None) -> None:
    """Fork the daemons and admin commands of every module that is not marked `real_exec`."""
    Daemon.fork_servers = None if request.node.get_closest_marker("real_exec") else fork_servers


@pytest.fixture(scope="module", autouse=True)
def _check_lock_order() -> Iterator[None]:
    """Fail a module in which a daemon has taken a lock out of order, even though no deadlock came of it."""
    lock_order_errors.clear()
    yield
    if lock_order_errors:
        pytest.fail("\n".join(lock_order_errors.values()), pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def _short_gc_pauses() -> None:
    """Exempt pytest's large heap from collections, which would make a test miss a time limit or a short-lived state."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """A state directory that container root can enter, with a path short enough for sockets (108 bytes).

    Container root cannot enter `tmp_path`: every pytest run on this machine resets the mode of its parent directories.
    """
    path = Path(tempfile.mkdtemp(prefix="lxdn-", dir="/tmp"))
    path.chmod(0o711)
    yield path
    shutil.rmtree(path, ignore_errors=True)
