"""What CRIU is told to write the state of a container.

liblxc's own program for it is not asked: where control groups have version 2 alone, it refuses a container that was
restored before (liblxc 5.0, "Failed getting freezer path")."""

import os
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.host.cgroup import Groups
from lxdnode.drivers.host.mountinfo import mounts
from lxdnode.drivers.runtime import outside
from lxdnode.drivers.runtime.process import Process

PARENT = "parent"
"""The directory in a state with what was written of the memory before (precopy.py); CRIU takes from there what has not
changed since."""
TERMINAL = "terminal"
"""The file in a state that says which device /dev/console was."""
_ALWAYS = (
    *("--tcp-established", "--skip-in-flight", "--file-locks", "--link-remap", "--force-irmap"),
    *("--enable-external-sharing", "--enable-external-masters"),
    *("--enable-fs", "hugetlbfs", "--enable-fs", "tracefs", "--manage-cgroups=full", "-v4"),
    *("--ghost-limit", "256M"),  # Most of a file that is deleted but open, as with LXD; CRIU's own is 1 MiB.
)
_BIND = re.compile(r"^lxc\.mount\.entry = \S+ (\S+) \S+ (?:\S+,)?r?bind\b", re.MULTILINE)


class Subject(NamedTuple):
    """A container that runs: its init, its control groups, the file with which it was started, and where
    something of the host was mounted since."""

    init: Process
    groups: Groups
    configuration: Path
    added: Collection[str]


def options(action: str, subject: Subject, state: Path) -> list[str]:
    """The words after `criu`, to `dump` or `pre-dump` a container into `state`, a directory that is made if need be.
    Blocks. OSError when it has ended."""
    subject.init.check()
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    freezer, root = subject.groups.freezer
    known = ["--prev-images-dir", PARENT, "--track-mem"] if (state / PARENT).exists() else []
    return [
        *(action, *_ALWAYS, *known, "-t", str(subject.init.pid), "-D", str(state), "-o", str(state / f"{action}.log")),
        *("--freeze-cgroup", str(freezer), "--cgroup-root", root),
        # CRIU would also look for the container in v1 hierarchies that only other mount namespaces have mounted.
        *(() if subject.groups.first_version else ("--cgroup-dump-controller", "")),
        *(word for name in sorted(set(_names(subject))) for word in ("--ext-mount-map", f"/{name}:{name}")),
        *_console(subject.init.pid, state),
    ]


def _names(subject: Subject) -> Iterator[str]:
    """The mounts that are the host's, by their places. CRIU is not to guess them (`--ext-mount-map auto`): it takes
    those for the host's that the container has made of its own files, or of a read-only disk."""
    for target in _BIND.findall(subject.configuration.read_text()):
        yield re.sub(r"\\(\d{3})", lambda found: chr(int(found[1], 8)), target)
    yield from (path.strip("/") for path in subject.added)
    yield from outside.NODES
    yield from filter(outside.is_alike, (str(point).strip("/") for point, _source in mounts(subject.init.pid)))


def _console(pid: int, state: Path) -> list[str]:
    """Its terminal is the host's."""
    status = os.lstat(f"/proc/{pid}/root/dev/console")
    if not stat.S_ISCHR(status.st_mode):
        return []
    terminal = f"tty[{status.st_rdev:x}:{status.st_dev:x}]"
    (state / TERMINAL).write_text(terminal)
    return ["--ext-mount-map", "/dev/console:console", "--external", terminal]
