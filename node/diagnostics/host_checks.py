"""Diagnostic checks of the kernel and of the software on this host. They all block."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from lxdnode.drivers.command import install_advice
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.hardware.sysfs import number, text
from lxdnode.drivers.linux import cgroup, idmap, lxcfs
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.records.instances import INSTANCES, STATUS, STOPPED

_PROGRAMS = ("nft", "dnsmasq", "bwrap", "rsync", "tar", "xz", "unsquashfs")
"""The programs that launching and copying containers need."""
_APPARMOR_ENABLED = Path("/sys/module/apparmor/parameters/enabled")
_NAMESPACES = {"user": "user", "mnt": "mount", "pid": "pid", "net": "net", "ipc": "ipc", "uts": "uts"}
"""The namespaces of a container, as the kernel and unshare(1) name them."""
_CONTROLLERS = {
    "cpu": ("CPU", "limits.cpu.allowance"),
    "cpuset": ("CPUset", "limits.cpu"),
    "memory": ("memory", "limits.memory"),
    "pids": ("pids", "limits.processes"),
}
"""For each cgroup controller, its name in LXD's warning and the key that depends on it."""
_SYSCTL = Path("/proc/sys")
_COUNTERS = {
    "kernel.pty.max": "kernel.pty.nr",
    "fs.aio-max-nr": "fs.aio-nr",
    "net.netfilter.nf_conntrack_max": "net.netfilter.nf_conntrack_count",
}
"""Limits that all containers share, each with the sysctl that counts its use."""
_NEARLY_EXHAUSTED = 0.9
_INOTIFY_PER_CONTAINER = 8
"""The inotify instances that a container with systemd uses. Containers with the same ID map share one limit."""


def check_lxcfs(_context: Context) -> Iterator[Finding]:
    """Check that lxcfs is mounted and responds."""
    try:
        lxcfs.find()
    except OSError as error:
        yield Finding(
            FindingType.LXCFS_UNAVAILABLE,
            "moderate",
            f"lxcfs is not running at {lxcfs.ROOT} ({error.strerror}), so containers see the host's memory and CPUs",
            "Install lxcfs, or run: systemctl restart lxcfs",
        )


def check_subordinate_ids(context: Context) -> Iterator[Finding]:
    """Check that root has subordinate IDs, and that the daemon uses the current ones."""
    current = idmap.host_range()
    if current is None:
        yield Finding(
            FindingType.SUBORDINATE_IDS_MISSING,
            "high",
            f"/etc/subuid and /etc/subgid do not give root a common range of at least {idmap.MIN_RANGE_SIZE} IDs, so "
            "unprivileged containers cannot start",
            "Make root:1000000:1000000000 the only line for root in both files, and restart lxd-node",
        )
    elif context.daemon and context.daemon.id_range != current:
        yield Finding(
            FindingType.SUBORDINATE_IDS_CHANGED,
            "moderate",
            "Root's range in /etc/subuid and /etc/subgid has changed since the daemon started",
            "Restore the previous range, or restart lxd-node to use the new one",
        )


def check_programs(_context: Context) -> Iterator[Finding]:
    """Check that the required programs are installed."""
    apparmor = ["apparmor_parser"] if text(_APPARMOR_ENABLED) == "Y" else []
    for program in (*_PROGRAMS, *apparmor):
        if shutil.which(program) is None:
            message = f"{program} is not installed, or not in PATH"
            yield Finding(FindingType.PROGRAM_MISSING, "high", message, install_advice(program), program)


def check_kernel(_context: Context) -> Iterator[Finding]:
    """Check that namespaces can be created and that the cgroup controllers for limits exist."""
    if _unshare(*_NAMESPACES.values()):
        for name, option in _NAMESPACES.items():
            if error := _unshare(option):
                yield Finding(
                    FindingType.NAMESPACES_UNAVAILABLE,
                    "high",
                    f"Cannot create {option} namespaces, so containers cannot start ({error})",
                    f"Raise the sysctl user.max_{name}_namespaces. Inside a container, enable nesting for it",
                    name,
                )
    try:
        layout = cgroup.detect()
    except DriverError:
        message = f"No cgroups are mounted at {cgroup.MOUNTS}, so containers cannot start"
        yield Finding(FindingType.CGROUPS_MISSING, "high", message, f"Run: mount -t cgroup2 cgroup2 {cgroup.MOUNTS}")
        return
    for controller, (name, key) in _CONTROLLERS.items():
        if layout.version(controller) is None:
            yield Finding(
                f"Couldn't find the CGroup {name} controller",
                "low",
                f"The {controller} cgroup controller is missing, so {key} cannot be enforced",
                f"Boot with cgroup_enable={controller}. Inside a container, have the controller delegated to it",
                code="cgroup_controller_missing",  # LXD has a title for each controller.
            )


def _unshare(*namespaces: str) -> str:
    """Try to create namespaces, and return the error message or ""."""
    command = ["unshare", "--propagation=unchanged", *(f"--{name}" for name in namespaces), "true"]
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    return (done.stderr.strip() or "unshare failed") if done.returncode else ""


def check_limits(context: Context) -> Iterator[Finding]:
    """Check that the kernel limits which all containers share leave room to start another container."""
    usage = {limit: (_sysctl(counter), _sysctl(limit)) for limit, counter in _COUNTERS.items()} | _key_usage()
    for name, (used, limit) in usage.items():
        if used and used >= _NEARLY_EXHAUSTED * limit:
            yield _low_limit(name, f"{used} of the {limit} that {name} allows are in use", 4 * used)
    running = sum(
        instance.member == context.member and status is not None and status.state != STOPPED
        for id, instance in context.view.all(INSTANCES)
        for status in [context.view.get(STATUS, id)]
    )
    # On the host, this sysctl is an alias of fs.inotify.max_user_instances. In a user namespace, the lower one applies.
    name = min("fs.inotify.max_user_instances", "user.max_inotify_instances", key=_sysctl)
    if (limit := _sysctl(name)) < (needed := _INOTIFY_PER_CONTAINER * (running + 1)):
        message = f"{name} is {limit}, but {running} running containers and one more need about {needed}"
        yield _low_limit(name, message, max(4 * needed, 1024))


def _key_usage() -> dict[str, tuple[int, int]]:
    """Return the highest use of the keyring quotas by any user but root. Each container holds keys."""
    rows = re.findall(r"^ *[1-9]\d*: .* (\d+)/(\d+) (\d+)/(\d+)$", text(Path("/proc/key-users")), re.MULTILINE)
    return {
        name: max(((int(row[column]), int(row[column + 1])) for row in rows), default=(0, 0))
        for name, column in (("kernel.keys.maxkeys", 0), ("kernel.keys.maxbytes", 2))
    }


def _low_limit(name: str, message: str, value: int) -> Finding:
    remedy = f"Run: sysctl -w {name}={value}, and add the setting to a file in /etc/sysctl.d"
    return Finding(FindingType.KERNEL_LIMIT_TOO_LOW, "moderate", message, remedy, name)


def _sysctl(name: str) -> int:
    return number(_SYSCTL / name.replace(".", os.sep))
