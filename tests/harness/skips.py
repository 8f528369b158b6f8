"""Decide which skips are expected on this host, for `pytest --strict-skips`.

A skip is expected if the host lacks a kernel feature, hardware or a program that scripts/test does not install. Being
root and having the installed packages is required. Where a test asks lxd-node's own code about the host, the answer is
checked here independently, so that a bug in that code cannot silently disable tests.
"""

import re
from collections.abc import Callable, Generator
from pathlib import Path

import pytest

_CGROUPS = Path("/sys/fs/cgroup")


def _v2_controllers() -> list[str]:
    file = _CGROUPS / "cgroup.controllers"
    return file.read_text().split() if file.exists() else []


def _lacks_controller(name: str) -> bool:
    return name not in _v2_controllers() and not (_CGROUPS / {"io": "blkio"}.get(name, name) / "tasks").exists()


def _lacks_apparmor() -> bool:
    current = Path("/proc/self/attr/current")
    return not Path("/sys/kernel/security/apparmor/.replace").exists() or "unconfined" not in current.read_text()


def _always() -> bool:
    return True


_EXPECTED: dict[str, Callable[..., bool]] = {
    r"this host has no (\w+) cgroup controller$": _lacks_controller,
    r"this host has no cgroup v1 hierarchy": lambda: not (_CGROUPS / "memory/tasks").exists(),
    r"this host has no cgroup v2 hierarchy": lambda: not (_CGROUPS / "unified/cgroup.controllers").exists(),
    r"this host has no cgroup v2 controllers": lambda: "memory" not in _v2_controllers(),
    r"this kernel has no AppArmor": _lacks_apparmor,
    r"LXD is not installed": lambda: "ubuntu" in Path("/etc/os-release").read_text(),
    r"this distribution has no docker-compose 1": lambda: "bookworm" not in Path("/etc/os-release").read_text(),
    # These tests probe the host directly.
    r"this kernel ": _always,
    r"this host has no (?:ZFS|Ceph|graphics card|SR-IOV network card)$": _always,
    r"CRIU is missing or fails": _always,
    r"LXC's hook for NVIDIA is not installed": _always,
    r"No time zone database": _always,
    r"needs at least two CPUs": _always,
    r"the attack lost every race": _always,
    r"not applicable: ": _always,
}
"""Patterns for the start of a reason, each with a check that receives its groups. The first match decides."""


def is_expected(reason: str) -> bool:
    """Return whether this host explains a skip with the given reason."""
    for pattern, check in _EXPECTED.items():
        if match := re.match(pattern, reason):
            return check(*match.groups())
    return False


def is_not_applicable(reason: str) -> bool:
    """Return whether a test was skipped because its case does not exist, and not for something that the host lacks."""
    return reason.startswith("not applicable: ")


class StrictSkips:
    """Pytest plugin that turns a skip into a failure, unless `allows` accepts its reason."""

    def __init__(self, allows: Callable[[str], bool]) -> None:
        self._allows = allows

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not self._allows(reason):
                report.outcome = "failed"
                report.longrepr = f"Unexpected skip: {reason}. Install what is missing, or see tests/harness/skips.py"
        return report
