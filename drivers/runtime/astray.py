"""Where links among a container's files may not lead CRIU when it makes the processes again: to files of the host.

CRIU finds a part of the container's own files by its path on this host, and follows links. Whoever was handed a
directory by one of the processes can put a link there, also while they are stored. So what it has mounted is looked at
when nothing runs yet, and where it makes files and removes them it follows none. Refuses to mount anything."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path, PurePosixPath

from lxdnode.drivers.host import detached
from lxdnode.drivers.host.mountinfo import Mounted, table

_CLONE_NEWNS = 0x20000


def follow_no_links(init: int) -> None:
    """Has CRIU follow no links where it makes files that were removed but are open, and removes them at the end: all is
    mounted there once more, below the host's own root. `init`: the pid of the container's, which is there until it has
    its own mounts. This process stays there. OSError."""
    namespace = os.open(f"/proc/{init}/ns/mnt", os.O_RDONLY)
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), f"the mounts of process {init} cannot be reached")
    detached.follow_no_links(os.open("/", os.O_PATH), recursive=True)


def check(criu: int, init: int) -> None:
    """SystemExit with words for people when a container has what it was not given. `criu`: the pid of the CRIU that
    restores it, whose options say that."""
    root, host = next(table(init)), {one.device for one in table()}
    given = set[tuple[str, str]]()
    for path in (word.partition(":")[2] for word in _options(criu, "--ext-mount-map") if ":" in word):
        with suppress(OSError):  # What is gone, such as lxcfs, was not mounted.
            given.add(_shown(path))
    groups = [f"/{name.lstrip('/')}" for name in _options(criu, "--cgroup-root")]  # liblxc has no slash in version 2.

    def is_own(one: Mounted) -> bool:
        tops = [root.root, *groups] if one.device == root.device else groups
        return one.device not in host or any(PurePosixPath(one.root).is_relative_to(top) for top in tops)

    for one in (one for process in _family(init) for one in table(process)):
        if not is_own(one) and (one.device, one.root) not in given:
            raise SystemExit(
                f"Error: {one.point} in the container would show {one.root} of the host, as a link among its files "
                "leads there: start it without its state (--stateless)"
            )


def _options(process: int, name: str) -> Iterator[str]:
    """What follows an option among the words with which a process was started."""
    words = os.fsdecode(Path(f"/proc/{process}/cmdline").read_bytes()).split("\0")
    return (value for option, value in pairwise(words) if option == name)


def _shown(path: str) -> tuple[str, str]:
    """The file system on which a path lies, and where in it."""
    opened = os.open(path, os.O_PATH)
    try:
        lines = Path(f"/proc/self/fdinfo/{opened}").read_text().splitlines()
        number = next(line.split()[1] for line in lines if line.startswith("mnt_id:"))
        real = Path(f"/proc/self/fd/{opened}").readlink()
    finally:
        os.close(opened)
    mount = next(one for one in table() if one.number == number)
    return mount.device, str(PurePosixPath(mount.root, real.relative_to(mount.point)))


def _family(process: int) -> Iterator[int]:
    """A process, and all that come from it."""
    yield process
    for children in Path(f"/proc/{process}/task").glob("*/children"):
        for child in children.read_text().split():
            yield from _family(int(child))
