"""Build the command line of `criu dump` and `criu pre-dump` for a container.

`lxc-checkpoint` is not used for dumps, because on pure cgroup v2 it rejects a previously restored container (liblxc
5.0, "Failed getting freezer path").
"""

import os
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.linux.cgroup import ContainerCgroups
from lxdnode.drivers.linux.mountinfo import mounts
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.lxc.criu import external_mounts

PARENT_DIRECTORY = "parent"
"""Subdirectory of a checkpoint with the previous pre-dump, from which CRIU takes unchanged pages."""
TERMINAL_FILE = "terminal"
"""File in a checkpoint that identifies the device that was /dev/console."""
_COMMON_OPTIONS = (
    *("--tcp-established", "--skip-in-flight", "--file-locks", "--link-remap", "--force-irmap"),
    *("--enable-external-sharing", "--enable-external-masters"),
    *("--enable-fs", "hugetlbfs", "--enable-fs", "tracefs", "--manage-cgroups=full", "-v4"),
    *("--ghost-limit", "256M"),  # Maximum size of a deleted-but-open file, as in LXD. CRIU's default is 1 MiB.
)
_BIND = re.compile(r"^lxc\.mount\.entry = \S+ (\S+) \S+ (?:\S+,)?r?bind\b", re.MULTILINE)


class DumpTarget(NamedTuple):
    """A running container to checkpoint: its init, cgroups, LXC configuration file and hotplugged mount points."""

    init: Process
    groups: ContainerCgroups
    configuration: Path
    added: Collection[str]


def dump_arguments(action: str, subject: DumpTarget, state: Path) -> list[str]:
    """Create the checkpoint directory `state` and return CRIU's arguments for `dump` or `pre-dump`. Blocks.

    Raises:
        OSError: The container has stopped.
    """
    subject.init.check()
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    freezer, root = subject.groups.freezer
    known = ["--prev-images-dir", PARENT_DIRECTORY, "--track-mem"] if (state / PARENT_DIRECTORY).exists() else []
    return [
        *(
            action,
            *_COMMON_OPTIONS,
            *known,
            "-t",
            str(subject.init.pid),
            "-D",
            str(state),
            "-o",
            str(state / f"{action}.log"),
        ),
        *("--freeze-cgroup", str(freezer), "--cgroup-root", root),
        # CRIU would also look for the container in v1 hierarchies that only other mount namespaces have mounted.
        *(() if subject.groups.v1_paths else ("--cgroup-dump-controller", "")),
        *(arg for name in sorted(set(_external_mounts(subject))) for arg in ("--ext-mount-map", f"/{name}:{name}")),
        *_console(subject.init.pid, state),
    ]


def _external_mounts(subject: DumpTarget) -> Iterator[str]:
    """Yield the mount points of the container's external (host) mounts.

    `--ext-mount-map auto` is avoided, because it also matches the container's bind mounts of its own files or of a
    read-only disk.
    """
    for target in _BIND.findall(subject.configuration.read_text()):
        yield re.sub(r"\\(\d{3})", lambda match: chr(int(match[1], 8)), target)
    yield from (path.strip("/") for path in subject.added)
    yield from external_mounts.NODES
    yield from filter(
        external_mounts.is_same_on_host, (str(point).strip("/") for point, _source in mounts(subject.init.pid))
    )


def _console(pid: int, state: Path) -> list[str]:
    """Record the console's device in the checkpoint and return the CRIU options that mark it as external."""
    try:
        status = os.lstat(f"/proc/{pid}/root/dev/console")
    except FileNotFoundError:  # With `lxc.console.path=none`, which Incus needs for a live migration.
        return []
    if not stat.S_ISCHR(status.st_mode):
        return []
    terminal = f"tty[{status.st_rdev:x}:{status.st_dev:x}]"
    (state / TERMINAL_FILE).write_text(terminal)
    return ["--ext-mount-map", "/dev/console:console", "--external", terminal]
