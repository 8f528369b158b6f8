"""What every test finds on this host, whatever its administrator has set up."""

import ctypes
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.host import cgroup
from tests.harness.namespaces import run

IDS = "root:100000:1000000000\n"
"""What /etc/subuid and /etc/subgid grant to root. Tests name ids of this range; which one a fresh machine has depends
on the order in which packages were installed."""
_CLONE_NEWNS = 0x20000

# The CRIU of the tests lies beside Python (scripts/environment), also for who calls pytest by its path.
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def pytest_sessionstart(session: pytest.Session) -> None:
    """Gives this process, and so all daemons and containers of the tests, a mount namespace in which these files say
    `IDS`. The host's own stay as they are."""
    if session.config.pluginmanager.has_plugin("dsession"):
        return  # This process only hands tests to others, each of which gets a namespace.
    if os.geteuid() != 0 or Path("/etc/subuid").read_text() == IDS:
        return  # No test with a container runs, or one of the tests has started us.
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


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """A state directory with a short path (sockets allow 108 bytes) that the root users of containers may enter.
    They may not enter `tmp_path`: each pytest that starts on this machine closes what lies above it again."""
    path = Path(tempfile.mkdtemp(prefix="lxdn-", dir="/tmp"))
    path.chmod(0o711)
    yield path
    shutil.rmtree(path, ignore_errors=True)
