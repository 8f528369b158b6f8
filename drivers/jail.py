"""Runs a tool on files that somebody else has made: those of containers, images, backups and other servers.

Owns the walls around it. A tool sees the programs of this host and the trees that it is given, under names of its own;
whatever link, `..` or swapped directory it meets there leads to nothing else. It opens no device, reaches no network
and has no rights but over files. Refuses to know tools and their options. A single file needs no tool:
`runtime/files.py`."""

import ctypes
import errno
import os
import struct
import sys
import termios
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import cache
from pathlib import Path

import trio

from lxdnode.drivers import command, syscalls
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import apparmor

Trees = Mapping[str, Path]
"""Directories, or files, by the names that a tool has for them (`/source`). None may be a link itself."""
PATH = "/usr/bin"
"""Where a tool finds others."""
_ENVIRONMENT = {"PATH": PATH, "XZ_DEFAULTS": "--memlimit-decompress=256MiB"}
"""A file of xz or lzma says itself how much memory its reader takes: up to 4 GiB. The highest level takes 65 MiB."""
_MEMORY = max(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4, 1 << 30)
"""Bytes for each process. tar keeps a name in memory however long it is, and rsync all names that it is sent."""
_RIGHTS = ("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "MKNOD", "SETFCAP", "SYS_ADMIN")
"""SYS_ADMIN is for attributes `trusted.*` alone, which a Docker in a container keeps: what else it allows is denied."""
_PROC = (
    # Programs go by /proc/self/fd; in a process namespace of its own /proc shows them alone, and no other's root. Who
    # could write it would set the host's core_pattern.
    *("--proc", "/proc", "--remount-ro", "/proc"),
    # That process is bubblewrap's. Its `exe` and `map_files` lead to programs and libraries by the host's own mounts.
    *("--tmpfs", "/proc/1", "--remount-ro", "/proc/1"),
)
_EMPTY_PROC = (
    *("--size", "4096", "--tmpfs", "/proc"),
    *(word for descriptor in range(3, 10) for word in ("--dir", f"/proc/self/fd/{descriptor}")),
)
"""The C library does `lchmod` by these names. Here that succeeds, and changes nothing."""
_WALLS = (
    *("bwrap", "--unshare-pid", "--unshare-ipc", "--cap-drop", "ALL"),
    *(word for right in _RIGHTS for word in ("--cap-add", f"CAP_{right}")),
    *(word for folder in ("/usr/bin", "/usr/lib", "/usr/lib64") for word in ("--ro-bind-try", folder, folder)),
    *(word for link in ("bin", "lib", "lib64") for word in ("--symlink", f"usr/{link}", f"/{link}")),
)
_DENIED = """
    mount umount2 pivot_root chroot open_tree move_mount mount_setattr fsopen fsconfig fsmount fspick setns unshare
    open_by_handle_at socket io_uring_setup ptrace process_vm_readv process_vm_writev pidfd_getfd bpf perf_event_open
    keyctl add_key request_key quotactl quotactl_fd swapon swapoff sethostname setdomainname syslog fanotify_init
    bind connect sendto sendmsg sendmmsg
""".split()
_NEWER = range(467, 512)
"""The calls from Linux 6.15 on, which libseccomp may not know by name: the first one makes a writable copy of a mount.
A tool is told that the kernel lacks them."""
_CLONE, _CLONE_RANGE = 0x40049409, 0x4020940D
_IOCTLS = (_CLONE, _CLONE_RANGE, termios.FIONREAD, termios.FIONBIO)
"""These act on one file. Others freeze, resize or shut down its whole file system."""
_ALLOW, _FAIL = 0x7FFF0000, 0x00050000
_LOAD, _IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_CALL_AT, _REQUEST_AT = 0, 24 if sys.byteorder == "little" else 28
"""Where a filter finds the number of a call, and the half of its second argument that counts for `ioctl`."""


async def run(
    *argv: str,
    reads: Trees | None = None,
    writes: Trees | None = None,
    stdin: int | None = None,
    stdout: int | None = None,
    has_proc: bool = True,
) -> None:
    """Runs `argv` to its end. It may read the trees of `reads` and change those of `writes`. `stdin`, `stdout`: file
    descriptors. Without `has_proc` its /proc tells nothing of the host, and `lchmod` has no effect. DriverError."""
    name = " ".join(argv[:4])
    async with running(*argv, name=name, reads=reads, writes=writes, stdin=stdin, stdout=stdout, has_proc=has_proc):
        pass


@asynccontextmanager
async def running(
    *argv: str,
    name: str,
    reads: Trees | None = None,
    writes: Trees | None = None,
    stdin: int | None = None,
    stdout: int | None = None,
    allowed: Collection[int] = (0,),
    pass_fds: Sequence[int] = (),
    ioctls: Sequence[int] = (),
    denied: tuple[str, ...] = (),
    has_proc: bool = True,
) -> AsyncIterator[trio.Process]:
    """As `run`, for a tool whose input or output the block moves: see `command.running`. `ioctls`: the requests that
    it needs besides those that all may make. `denied`: more calls that fail for it."""
    command.require(argv[0])
    calls = _only_ioctls([*_IOCTLS, *ioctls]) + _filter(denied)
    with ExitStack() as opened:
        # In a thread: a container can keep a directory on the way to a tree locked.
        built = _walls(reads or {}, writes or {}, calls, has_proc)
        walls, descriptors = await trio.to_thread.run_sync(lambda: opened.enter_context(built))
        fds = (*descriptors, *pass_fds)
        async with command.running(
            *walls, *argv, name=name, stdin=stdin, stdout=stdout, env=_ENVIRONMENT, allowed=allowed, pass_fds=fds
        ) as process:
            yield process


@contextmanager
def _walls(reads: Trees, writes: Trees, calls: bytes, has_proc: bool) -> Iterator[tuple[list[str], list[int]]]:
    """The words that come before a tool's own, and the descriptors that go with them. `calls`: its filter."""
    command.require(_WALLS[0])
    descriptors: list[int] = []
    # Ubuntu's profile for bwrap denies all capabilities to its children, also root's: tar could not set owners.
    unconfined = apparmor.without_profile("bwrap")
    words = ["prlimit", f"--data={_MEMORY}", *unconfined, *_WALLS, *(_PROC if has_proc else _EMPTY_PROC)]
    try:
        for option, trees in (("--ro-bind-fd", reads), ("--bind-fd", writes)):
            for name, path in trees.items():
                descriptors.append(_open(path))
                words += [option, str(descriptors[-1]), name]
        descriptors.append(os.memfd_create("filter"))
        os.pwrite(descriptors[-1], calls, 0)
        words += ["--remount-ro", "/"]  # It lies in the host's memory.
        yield [*words, "--seccomp", str(descriptors[-1]), "--"], descriptors
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _open(path: Path) -> int:
    """What is bound is what was opened, whatever becomes of its name."""
    try:
        return os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        raise DriverError(f"{path} cannot be opened: {error.strerror}") from None


def _only_ioctls(requests: Sequence[int]) -> bytes:
    """The beginning of a filter, which denies all other requests. libseccomp cannot say "none of these"."""
    program = [
        (_LOAD, 0, 0, _CALL_AT),
        (_IF_EQUAL, 0, len(requests) + 2, syscalls.number("ioctl")),
        (_LOAD, 0, 0, _REQUEST_AT),
        *((_IF_EQUAL, len(requests) - index, 0, request) for index, request in enumerate(requests)),
        (_RETURN, 0, 0, _FAIL | errno.ENOTTY),
    ]
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)


@cache
def _filter(denied: tuple[str, ...]) -> bytes:
    """The filter that denies a tool what is no work on files, as the kernel takes it."""
    library = syscalls.libseccomp
    library.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.seccomp_init(ctypes.c_uint32(_ALLOW)))
    file = os.memfd_create("filter")
    try:
        errors = {library.seccomp_syscall_resolve_name(name.encode()): errno.EPERM for name in (*_DENIED, *denied)}
        for number, error in (errors | dict.fromkeys(_NEWER, errno.ENOSYS)).items():
            if library.seccomp_rule_add(rules, ctypes.c_uint32(_FAIL | error), number, 0):
                raise DriverError(f"system call {number} cannot be denied to the tools of this host")
        if library.seccomp_export_bpf(rules, file):
            raise DriverError("the filter for the tools of this host cannot be written")
        return os.pread(file, 1 << 16, 0)
    finally:
        os.close(file)
        library.seccomp_release(rules)
