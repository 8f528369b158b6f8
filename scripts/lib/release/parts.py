"""The parts of the release check, and the lanes in which they run."""

import re
from dataclasses import dataclass
from typing import Literal

from tests.harness.results import ROOT

_PASSING_SUITES = (ROOT / "tests/compat/passing-suites.txt").read_text().split()
"""The functions of LXD's suite that must pass. tests/bench/results/2026-12-suites.md says why the others cannot."""
_PASSING_INCUS_SUITES = (ROOT / "tests/compat/passing-incus-suites.txt").read_text().splitlines()
"""The functions of Incus's suite that must pass, each as `DRIVER FUNCTION`."""
_LONG = "release and not lab"
_HOST = (".venv/bin/pytest", "--timeout=1800")
_LAB = ("scripts/lab",)
_UML = ("scripts/checks/uml",)

Lane = Literal["lab", "host", "alone"]
"""`lab` and `host` run side by side, and each keeps about one CPU busy. `alone` runs when both have finished.

When `lab` has no part of its own left, it takes parts from `host`.
"""


@dataclass(frozen=True)
class Part:
    """A group of checks with one row in the summary.

    Attributes:
        summary: What the part checks.
        marker: Pytest marker expression for its tests, if it has any.
        pattern: Regular expression that the IDs of those tests contain. The first part that matches has the test.
            Without a pattern, the part has the marker's tests that no other part has.
        runner: Command that takes pytest's arguments.
        commands: Shell commands, each of which counts as one test.
        needs_idle_host: The part measures latency, so nothing may run beside it.
    """

    summary: str
    marker: str = ""
    pattern: str = ""
    runner: tuple[str, ...] = _HOST
    commands: tuple[str, ...] = ()
    needs_idle_host: bool = False

    @property
    def lane(self) -> Lane:
        """The queue in which the part runs."""
        if self.needs_idle_host:
            return "alone"
        return "lab" if self.runner in (_LAB, _UML) else "host"


PARTS = {
    # ZFS takes hours under emulation. The summary records only complete parts, so it is divided into three.
    "zfs-driver": Part("the ZFS driver, and its exchange with LXD", "lab", "^tests/(drivers|compat)/.*zfs", _LAB),
    "zfs-copies": Part("copies and refreshes on ZFS", "lab", "(round_trip|refresh_streams|/vms/).*zfs", _LAB),
    "zfs": Part("daemons on ZFS pools", "lab", "zfs", _LAB),
    # User-mode Linux is several times faster, but has no managed bridges. Tests that need one are in `lab-pools`.
    "lvm": Part("LVM pools", "lab", "^(?!.*(projects/|pool_recovery)).*lvm", _UML),
    "lvm-space": Part("shrunk volumes and full thin pools", "lab", "test_storage_(block_replacement|full)", _UML),
    "ceph": Part("Ceph pools", "lab", "ceph", _UML),
    "quotas": Part("copies on `dir` pools with project quotas", "lab", r"round_trip.*\[prjquota", _UML),
    "lab-pools": Part(
        "disk limits and recovery on LVM and project quotas",
        "lab",
        "lvm|/storage/|test_storage|test_disk_enforcement",
        _LAB,
    ),
    "lab-networks": Part(
        "VLANs, Open vSwitch, overlays and fixed addresses", "lab", "/networks/|openvswitch|test_nic_|sriov", _LAB
    ),
    "vm-kernel": Part("a virtual machine with KVM, kernel vsock and AppArmor", "lab", "vms/test_stock_kernel", _LAB),
    # Pre-copy needs a kernel that tracks dirty pages, so it is left to the lab.
    "criu": Part("checkpoints and live migration", "lab", r"(checkpoint|test_live_)\w*\.py::(?!test_pre_copy)"),
    "lab": Part("AppArmor, cgroup v2 and devices", "lab", runner=_LAB),
    "docker": Part("Docker in a container", _LONG, r"test_docker\.py"),
    "maintenance": Part("a rolling upgrade under database load", _LONG, r"test_rolling_maintenance\.py"),
    "offsite": Part("backups to S3, and with Debian 13's restic", _LONG, "integration/offsite/"),
    "applications": Part(
        "application containers, Incus 7's client, and the recording of Docker's behaviour",
        _LONG,
        "integration/applications/",
        commands=("scripts/checks/docker-reference",),
    ),
    "identity": Part("single sign-on, roles and ACME", _LONG, "integration/identity/"),
    "vms": Part("virtual machines, under emulation where KVM does not work", _LONG, "integration/vms/"),
    "copies": Part(
        "copies, moves and migrations on `dir` and btrfs",
        _LONG,
        "integration/(storage|migration)/|drivers/test_storage",
    ),
    "networks": Part("bridges, overlays and ACLs", _LONG, "integration/networks/"),
    "ui": Part(
        "the web UI in a browser",
        _LONG,
        "integration/ui/",
        commands=("scripts/checks/screenshots .test-results/screenshots",),
    ),
    "raft": Part(
        "long simulations of Raft",
        _LONG,
        "unit/raft/",
        commands=("scripts/checks/simulate --first 1000 --seeds 100",),
    ),
    "endurance": Part(
        "faults, chaos and changes of membership",
        _LONG,
        "integration/(faults|cluster)/",
        commands=("scripts/chaos workload --operations 1000",),
    ),
    "variations": Part("the other variations of tests in CI", _LONG),
    # All lines would take more than a day. The steps are primes, so that they do not fall in with repeated code.
    "every-line": Part(
        "a sample of crashes before source lines, and power cuts",
        commands=(
            "scripts/checks/every-line joins --step 23",
            "scripts/checks/every-line containers --step 149",
            "scripts/checks/every-line containers --power",
            "scripts/checks/every-line moves --step 31",
            "scripts/checks/every-line running-moves --driver btrfs --step 53",
        ),
    ),
    "debian-13": Part(
        "virtual machines and applications with Debian 13's programs",
        commands=("scripts/checks/test-debian-13 --optional",),
    ),
    "sanitizers": Part(
        "the C code under AddressSanitizer and UndefinedBehaviorSanitizer",
        commands=(
            "scripts/checks/sanitize relay",
            "scripts/checks/sanitize interposer",
            "scripts/checks/sanitize confine",
        ),
    ),
    "package": Part(
        "the Debian packages under systemd",
        commands=("scripts/checks/test-package bookworm", "scripts/checks/test-package trixie"),
    ),
    "peers": Part(
        "LXD's responses, and the suites of LXD, Incus and other clients",
        commands=(
            "scripts/checks/clients pylxd",
            "scripts/checks/clients ansible",
            "scripts/checks/clients incus",
            "scripts/compare",
            "scripts/compare migration",
            *(f"scripts/checks/suites --debian {function}" for function in _PASSING_SUITES),
            *(
                f"env LXD_BACKEND={driver} scripts/checks/suites --incus {function}"
                for driver, function in map(str.split, _PASSING_INCUS_SUITES)
            ),
        ),
    ),
    "load": Part(
        "three members under concurrent writes, connections and an upload",
        commands=("scripts/checks/load",),
        needs_idle_host=True,
    ),
}


def part_of(marker: str, test: str) -> Part:
    """Return the one part that runs a test with the given marker and node ID."""
    candidates = sorted((part for part in PARTS.values() if part.marker == marker), key=lambda part: not part.pattern)
    return next(part for part in candidates if re.search(part.pattern, test))
