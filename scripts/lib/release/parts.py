"""The parts of the release check, and the code that each is about."""

import re
from dataclasses import dataclass
from typing import Literal

from tests.harness.results import ROOT

# These are Git pathspecs. tests/unit/project/test_release_check.py finds those that match nothing.
PRODUCT = ("api", "node", "drivers", "raft", "constraints.txt", ":!api/web")
"""All of the daemon's code."""
LEFT_TO_CI = ("node/metrics", "node/notifications", "node/diagnostics", "api/debug", "drivers/hardware")
"""Code that no part is about. A change to it repeats only the tests that cover the whole product."""

_API = (":(glob)api/*.py", "api/routes", "api/server", "api/types")
_CLUSTER = (
    "raft",
    "constraints.txt",
    ":(glob)node/*.py",
    "node/cluster_admin",
    "node/history",
    "node/http",
    "node/machinery",
    "node/members",
    "node/operations",
    "node/reconcile",
    "node/records",
    "node/store",
    "node/tls",
    "drivers/fence",
)
_CONTAINERS = (
    ":(glob)drivers/*.py",
    "drivers/linux",
    "drivers/lxc",
    "node/instances/driver",
    "node/instances/lxc",
    "node/instances/running",
)
_VMS = ("drivers/qemu", "drivers/devices/vm_disk.py", "drivers/devices/tpm.py", "node/instances/qemu")
_APPLICATIONS = (
    "drivers/oci",
    "node/images/oci.py",
    "node/images/registries.py",
    "node/instances/lxc/application.py",
    "node/healthchecks",
    "node/application_updates",
)
_NETWORKS = (
    "drivers/network",
    "drivers/devices/nic",
    "drivers/devices/nftables.py",
    "node/networks",
    "node/instances/addresses",
)
_MOVES = (
    "node/moves",
    "node/evacuation",
    "node/failover",
    "node/instances/fencing",
    "node/instances/failover_policy.py",
    "node/instances/groups.py",
)
_LIFECYCLE = ("node/instances", "node/copies", "node/exports", "node/snapshots")
_MIGRATION = ("node/migration_protocol", "node/copies", "node/instances/volumes/migration_sink.py")
_STORAGE = (
    ":(glob)drivers/storage/*.py",
    "node/storage",
    "node/copies/refresh.py",
    "node/instances/config/vm_disks.py",
    "node/instances/volumes/quota_repair.py",
    "node/instances/volumes/root_volume.py",
    "node/instances/volumes/volume_layout.py",
)
"""The code between the features and any storage driver."""
_REPLICATION = (
    "node/moves/replicator.py",
    "node/failover/planned_moves.py",
    "node/failover/replication.py",
    "node/failover/standby.py",
    "node/failover/takeover.py",
)
"""The code that uses the replicas of ZFS or the shared volumes of Ceph."""
_PROJECT_QUOTAS = ("drivers/storage/dir", "drivers/linux/project_quota.py")

_PASSING_SUITES = (ROOT / "tests/compat/passing-suites.txt").read_text().split()
"""The functions of LXD's suite that must pass. tests/bench/results says why each of the others cannot."""
_PASSING_INCUS_SUITES = (ROOT / "tests/compat/passing-incus-suites.txt").read_text().splitlines()
"""The functions of Incus's suite that must pass, each as `DRIVER FUNCTION`."""
_LONG = "release and not lab"
_HOST = (".venv/bin/pytest", "--timeout=1800")
_LAB = ("scripts/lab",)
_UML = ("scripts/checks/uml",)

Lane = Literal["lab", "host", "alone"]


@dataclass(frozen=True)
class Part:
    """A group of checks with one record.

    Attributes:
        summary: What the part checks.
        covers: Git pathspecs. A change to them, or to the test's own file, makes a result out of date.
        marker: Pytest marker expression for its tests, if it has any.
        pattern: Regular expression that the IDs of those tests contain. The first part that matches has the test.
            Without a pattern, the part has the marker's tests that no other part has.
        runner: Command that takes pytest's arguments.
        commands: Shell commands, each of which counts as one test.
        short_set: Regular expression for the few tests that also cover the whole product.
        needs_idle_host: The part measures latency, so nothing may run beside it.
    """

    summary: str
    covers: tuple[str, ...]
    marker: str = ""
    pattern: str = ""
    runner: tuple[str, ...] = _HOST
    commands: tuple[str, ...] = ()
    short_set: str = ""
    needs_idle_host: bool = False

    @property
    def lane(self) -> Lane:
        """The queue in which the part runs."""
        if self.needs_idle_host:
            return "alone"
        return "lab" if self.runner in (_LAB, _UML) else "host"

    def is_in_short_set(self, test: str) -> bool:
        """Return whether any change of the product makes the result of a test out of date."""
        return bool(self.short_set and re.search(self.short_set, test))


PARTS = {
    "zfs": Part(
        "ZFS pools",
        (*_STORAGE, *_REPLICATION, "drivers/storage/zfs"),
        "lab",
        "zfs",
        _LAB,
        short_set=r"test_zfs\.py::test_(snapshot_restore_after|member_move)",
    ),
    # User-mode Linux is several times faster, but has no managed bridges. Tests that need one are in `lab-pools`.
    "lvm": Part(
        "LVM pools",
        (*_STORAGE, "drivers/storage/lvm"),
        "lab",
        "^(?!.*(projects/|pool_recovery)).*lvm",
        _UML,
        short_set="test_snapshot_restore_after|test_container_is_evacuated",
    ),
    "ceph": Part(
        "Ceph pools",
        (*_STORAGE, *_REPLICATION, "drivers/storage/ceph"),
        "lab",
        "ceph",
        _UML,
        short_set="test_snapshot_restore_after|test_container_is_evacuated|test_failover_blocklists",
    ),
    "quotas": Part(
        "copies on `dir` pools with project quotas",
        (*_STORAGE, *_PROJECT_QUOTAS),
        "lab",
        r"round_trip.*\[prjquota",
        _UML,
        short_set=r"storage/test_round_trip.*-instance-copy\]",
    ),
    "lab-pools": Part(
        "disk limits, full pools and recovery on LVM and project quotas",
        (*_STORAGE, *_PROJECT_QUOTAS, "drivers/storage/lvm", "node/projects/limits.py"),
        "lab",
        "lvm|/storage/|test_storage|test_disk_enforcement",
        _LAB,
        short_set="test_root_disk_and_volume_are_limited",
    ),
    "lab-networks": Part(
        "VLANs, Open vSwitch, overlays and external addresses",
        _NETWORKS,
        "lab",
        "/networks/|openvswitch|test_nic_|sriov",
        _LAB,
        short_set="test_guests_reach_each_other_and_the_outside",
    ),
    "vm-kernel": Part(
        "a virtual machine with KVM, kernel vsock and AppArmor",
        (*_VMS, "drivers/linux/apparmor.py", "drivers/linux/cgroup.py"),
        "lab",
        "vms/test_stock_kernel",
        _LAB,
        short_set="test_stock_kernel",
    ),
    # Pre-copy needs a kernel that tracks dirty pages, so it is left to the lab.
    "criu": Part(
        "checkpoints and live migration",
        (*_CONTAINERS, *_MIGRATION, "node/moves", "node/instances/driver/checkpoint_store.py"),
        "lab",
        r"(checkpoint|test_live_)\w*\.py::(?!test_pre_copy)",
    ),
    "lab": Part(
        "AppArmor, cgroup v2 and devices",
        (*_CONTAINERS, "drivers/devices", "drivers/fence", "drivers/sftp", "node/instances/sessions/files.py"),
        "lab",
        runner=_LAB,
        short_set="instances/test_stock_kernel",
    ),
    "docker": Part("Docker in a container", _CONTAINERS, _LONG, r"test_docker\.py"),
    "maintenance": Part(
        "a rolling upgrade under database load", (*_CLUSTER, *_MOVES), _LONG, r"test_rolling_maintenance\.py"
    ),
    "offsite": Part(
        "backups to S3, and with Debian 13's restic",
        (*_STORAGE, "node/offsite_backups", "drivers/restic", "node/cli/backup_recovery.py", "node/cli/backups.py"),
        _LONG,
        "integration/offsite/",
    ),
    "applications": Part(
        "application containers, and Incus 7's client",
        (*_APPLICATIONS, *_CONTAINERS),
        _LONG,
        "integration/applications/",
    ),
    "identity": Part(
        "single sign-on, roles and ACME",
        (*_API, "api/web", "node/acme", "node/auth", "node/certificates", "node/settings"),
        _LONG,
        "integration/identity/",
    ),
    "vms": Part(
        "virtual machines, under emulation where KVM does not work",
        (
            *_VMS,
            *_STORAGE,
            "drivers/restic",
            "node/offsite_backups",
            "node/instances/driver",
            "node/moves",
            "node/instances/running",
        ),
        _LONG,
        "integration/vms/",
    ),
    "copies": Part(
        "copies, moves and migrations on `dir` and btrfs",
        (
            *_STORAGE,
            *_MOVES,
            *_MIGRATION,
            "drivers/storage/btrfs",
            "drivers/storage/dir",
            "node/exports",
            "node/snapshots",
        ),
        _LONG,
        "integration/(storage|migration)/|drivers/test_storage",
    ),
    "networks": Part("bridges, overlays and ACLs", _NETWORKS, _LONG, "integration/networks/"),
    "ui": Part(
        "the web UI in a browser",
        (*_API, "api/web"),
        _LONG,
        "integration/ui/",
        commands=("scripts/checks/screenshots .test-results/screenshots",),
    ),
    "raft": Part(
        "long simulations of Raft",
        ("raft", "constraints.txt", "tests/harness/raft"),
        _LONG,
        "unit/raft/",
        commands=("scripts/checks/simulate --first 1000 --seeds 100",),
    ),
    "endurance": Part(
        "faults, chaos and changes of membership",
        (*_CLUSTER, *_MOVES, *_STORAGE, *_LIFECYCLE, "node/offsite_backups", "node/projects"),
        _LONG,
        "integration/(faults|cluster)/",
        commands=("scripts/chaos workload --operations 3000",),
    ),
    "variations": Part("the other variations of tests in CI", PRODUCT, _LONG),
    # All lines would take more than a day. The steps are primes, so that they do not fall in with repeated code.
    "every-line": Part(
        "a sample of crashes before source lines, and power cuts",
        (*_CLUSTER, *_MOVES, *_STORAGE, *_LIFECYCLE, "tests/harness/crash"),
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
        (*_VMS, *_APPLICATIONS, "drivers/lxc", "scripts/checks/test-debian-13"),
        commands=("scripts/checks/test-debian-13 --optional",),
    ),
    "sanitizers": Part(
        "the C code under AddressSanitizer and UndefinedBehaviorSanitizer",
        ("drivers/*.c", "scripts/checks/sanitize", "tests/harness/sanitizer_reports.c"),
        commands=(
            "scripts/checks/sanitize relay",
            "scripts/checks/sanitize interposer",
            "scripts/checks/sanitize confine",
        ),
    ),
    "package": Part(
        "the Debian packages under systemd",
        (
            "debian",
            "constraints.txt",
            "setup.*",
            "node/cli",
            "node/daemon.py",
            "node/machinery/systemd.py",
            "scripts/package",
            "scripts/checks/test-package",
            "README.md",
            "doc/tutorial.md",
            "tests/harness/*tutorial.py",
        ),
        commands=("scripts/checks/test-package bookworm", "scripts/checks/test-package trixie"),
        short_set="bookworm",
    ),
    "peers": Part(
        "LXD's responses, and the suites of LXD, Incus and other clients",
        (
            *_API,
            *_MIGRATION,
            "drivers/images",
            "node/images",
            "node/exports",
            "node/profiles",
            "node/projects",
            "node/server",
            "tests/clients",
            "tests/compat",
        ),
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
        short_set="clients pylxd|compare$",
    ),
    "load": Part(
        "three members under concurrent writes, connections and an upload",
        (*_CLUSTER, "api/server"),
        commands=("scripts/checks/load",),
        needs_idle_host=True,
    ),
}


def part_of(marker: str, test: str) -> Part:
    """Return the one part that runs a test with the given marker and node ID."""
    candidates = sorted((part for part in PARTS.values() if part.marker == marker), key=lambda part: not part.pattern)
    return next(part for part in candidates if re.search(part.pattern, test))
