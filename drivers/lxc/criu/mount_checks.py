"""Prevent symlinks in a container's files from leading CRIU to host files during a restore.

CRIU resolves container paths on the host and follows symlinks. Anyone who holds a descriptor of a container directory
can plant one, even while the container is checkpointed. So the restored mounts are verified before any process runs,
and symlinks are disabled where CRIU creates and deletes files.
"""

import ctypes
import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path, PurePosixPath

from lxdnode.drivers.linux import mount_api
from lxdnode.drivers.linux.mountinfo import MountEntry, table

_CLONE_NEWNS = 0x20000


def follow_no_links(init: int) -> None:
    """Set `nosymfollow` on the mounts where CRIU recreates and later unlinks deleted-but-open files.

    These are the mounts in init's temporary mount namespace, under the host's root. The calling process stays in that
    namespace.

    Args:
        init: PID of the container's init, which does not have its own mounts yet.

    Raises:
        OSError: The namespace could not be entered or changed.
    """
    namespace = os.open(f"/proc/{init}/ns/mnt", os.O_RDONLY)
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), f"cannot enter the mount namespace of process {init}")
    mount_api.set_nosymfollow(os.open("/", os.O_PATH), recursive=True)


def check(criu: int, init: int) -> None:
    """Exit with an error message if a restored container has a host mount that it was not given.

    Args:
        criu: PID of the restoring CRIU, whose options list the allowed mounts.
        init: PID of the container's init.
    """
    root, host = next(table(init)), {mount.device for mount in table()}
    given = set[tuple[str, str]]()
    for path in (arg.partition(":")[2] for arg in _options(criu, "--ext-mount-map") if ":" in arg):
        with suppress(OSError):  # A missing source, such as lxcfs, was not mounted.
            given.add(_locate(path))
    # liblxc omits the leading slash with cgroup v2.
    groups = [f"/{name.lstrip('/')}" for name in _options(criu, "--cgroup-root")]

    def is_own(mount: MountEntry) -> bool:
        tops = [root.root, *groups] if mount.device == root.device else groups
        return mount.device not in host or any(PurePosixPath(mount.root).is_relative_to(top) for top in tops)

    for mount_entry in (mount for process in _process_tree(init) for mount in _mounts(process)):
        if not is_own(mount_entry) and (mount_entry.device, mount_entry.root) not in given:
            raise SystemExit(
                f"Error: a symlink in the container's files would expose the host's {mount_entry.root} "
                f"at {mount_entry.point} in the container. Start it without its checkpoint (--stateless)"
            )


def _mounts(process: int) -> Iterator[MountEntry]:
    """Yield the mounts that a process sees."""
    try:
        yield from table(process)
    except OSError as error:
        if error.errno != errno.EINVAL:  # A zombie has no mount namespace.
            raise


def _options(process: int, name: str) -> Iterator[str]:
    """Yield the values of an option in a process's command line."""
    argv = os.fsdecode(Path(f"/proc/{process}/cmdline").read_bytes()).split("\0")
    return (value for option, value in pairwise(argv) if option == name)


def _locate(path: str) -> tuple[str, str]:
    """Return the device number of the file system that contains a path, and the path within that file system."""
    opened = os.open(path, os.O_PATH)
    try:
        lines = Path(f"/proc/self/fdinfo/{opened}").read_text().splitlines()
        number = next(line.split()[1] for line in lines if line.startswith("mnt_id:"))
        real = Path(f"/proc/self/fd/{opened}").readlink()
    finally:
        os.close(opened)
    mount = next(mount for mount in table() if mount.number == number)
    return mount.device, str(PurePosixPath(mount.root, real.relative_to(mount.point)))


def _process_tree(process: int) -> Iterator[int]:
    """Yield the PID of a process and those of all its descendants."""
    yield process
    for children in Path(f"/proc/{process}/task").glob("*/children"):
        for child in children.read_text().split():
            yield from _process_tree(int(child))
