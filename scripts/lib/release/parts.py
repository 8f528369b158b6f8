"""The parts of the release check."""

import re
from dataclasses import dataclass

from tests.harness.results import ROOT

PRODUCT = ("api", "node", "drivers", "raft", "constraints.txt", ":!*.md", ":!api/web")
"""Git pathspecs of the daemon's code."""
_PASSING_SUITES = (ROOT / "tests/compat/passing-suites.txt").read_text().split()
"""The functions of LXD's suite that must pass. tests/bench/results says why each of the others cannot."""
_LONG = "release and not lab"
_HOST = (".venv/bin/pytest", "--timeout=1800")
_LAB = ("scripts/lab",)
_UML = ("scripts/checks/uml",)


@dataclass(frozen=True)
class Part:
    """A group of checks with one record.

    Attributes:
        summary: What the part checks.
        marker: Pytest marker expression for its tests, if it has any.
        pattern: Regular expression that the IDs of those tests contain. Without one, the part has the marker's
            tests that no other part has.
        runner: Command that takes pytest's arguments.
        commands: Shell commands, each of which counts as one test.
        covers: Git pathspecs. A change to them, or to the test's own file, makes a result out of date.
    """

    summary: str
    marker: str = ""
    pattern: str = ""
    runner: tuple[str, ...] = _HOST
    commands: tuple[str, ...] = ()
    covers: tuple[str, ...] = PRODUCT


def _without_drivers(*names: str) -> tuple[str, ...]:
    return (*PRODUCT, *(f":!drivers/storage/{name}" for name in names))


PARTS = {
    "lab": Part("AppArmor, cgroup v2, VLANs and devices", "lab", runner=_LAB),
    "zfs": Part("ZFS pools", "lab", "zfs", _LAB, covers=_without_drivers("lvm", "ceph")),
    # User-mode Linux is several times faster, but has no managed bridges. Tests that need one are left to the lab.
    "lvm": Part(
        "LVM pools",
        "lab",
        "^(?!.*(projects/|applications/|pool_recovery)).*lvm",
        _UML,
        covers=_without_drivers("zfs", "ceph"),
    ),
    "ceph": Part("Ceph pools", "lab", "ceph", _UML, covers=_without_drivers("zfs", "lvm")),
    "quotas": Part(
        "copies on `dir` pools with project quotas",
        "lab",
        r"round_trip.*\[prjquota",
        _UML,
        covers=_without_drivers("zfs", "lvm", "ceph"),
    ),
    # Pre-copy needs a kernel that tracks dirty pages, so it is left to the lab.
    "criu": Part("checkpoints and live migration", "lab", r"(checkpoint|test_live_)\w*\.py::(?!test_pre_copy)"),
    "docker": Part("Docker in a container", _LONG, r"test_docker\.py"),
    "maintenance": Part("a rolling upgrade under database load", _LONG, r"test_rolling_maintenance\.py"),
    "offsite": Part("backups to S3, and with Debian 13's restic", _LONG, "integration/offsite/"),
    "applications": Part("application containers, and Incus 7's client", _LONG, "integration/applications/"),
    "identity": Part("single sign-on, roles and ACME", _LONG, "integration/identity/"),
    "vms": Part("virtual machines, under emulation where KVM does not work", _LONG, "integration/vms/"),
    "vm-kernel": Part("a virtual machine with KVM, kernel vsock and AppArmor", "lab", "vms/test_stock_kernel", _LAB),
    "debian-13": Part(
        "virtual machines and applications with Debian 13's programs",
        commands=("scripts/checks/test-debian-13 --optional",),
    ),
    "endurance": Part("fault sweeps, chaos and long simulations", _LONG),
    "sanitizers": Part(
        "the C code under AddressSanitizer and UndefinedBehaviorSanitizer",
        commands=(
            "scripts/checks/sanitize relay",
            "scripts/checks/sanitize interposer",
            "scripts/checks/sanitize confine",
        ),
        covers=("drivers/*.c", "scripts/checks/sanitize", "tests/harness/sanitizer_reports.c"),
    ),
    "coverage": Part("which lines the fast tests run, daemons included", commands=("scripts/checks/coverage",)),
    "package": Part(
        "the Debian packages under systemd",
        commands=("scripts/checks/test-package bookworm", "scripts/checks/test-package trixie"),
        covers=(
            "api",
            "node",
            "drivers",
            "raft",
            "debian",
            "constraints.txt",
            "setup.*",
            "scripts/package",
            "scripts/checks/test-package",
            "doc/tutorial.md",
            "tests/harness/*tutorial.py",
        ),
    ),
    "peers": Part(
        "LXD's responses, and the suites of LXD and its clients",
        commands=(
            "scripts/checks/clients pylxd",
            "scripts/checks/clients ansible",
            "scripts/checks/clients incus",
            "scripts/compare",
            "scripts/compare migration",
            *(f"scripts/checks/suites --debian {function}" for function in _PASSING_SUITES),
        ),
        covers=(*PRODUCT, "tests/clients", "tests/compat"),
    ),
}


def part_of(marker: str, test: str) -> Part:
    """Return the one part that runs a test with the given marker and node ID."""
    candidates = sorted((part for part in PARTS.values() if part.marker == marker), key=lambda part: not part.pattern)
    return next(part for part in candidates if re.search(part.pattern, test))
