"""Run external commands on untrusted files in a bubblewrap sandbox.

Use this for files from containers, images, backups and other servers. The command sees only the host's programs and the
directories that it is given, so symlinks, `..` and swapped directories cannot lead elsewhere. It has no device access,
no network access unless it is given `Network`, and only file-related privileges. For a single file, use `Root` instead.

`--die-with-parent` is not used, because the parent is the starting thread and idle threads exit. Nor is `--as-pid-1`:
process 1 ignores SIGXFSZ, and its exit kills the helper that is still relaying rsync's last bytes.

/proc describes the host, mostly in files of size zero. tar and rsync treat those as empty, but cp reads them and so
gets an empty /proc. Rejected: no /proc at all, which leaves read-only directories to rsync. Rejected: trusting a frozen
container, because cgroup v2 reports it frozen while a rename in a child cgroup may still wait for a lock.
"""

import ctypes
import errno
import os
import struct
import sys
import termios
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import trio

from lxdnode.drivers import command, syscalls
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import acl_aliases, apparmor

Mounts = Mapping[str, Path]
"""Maps paths inside the sandbox, such as `/source`, to host files or directories, which must not be symlinks."""
DESCRIPTORS = Path("/proc/self/fd")
"""In `Mounts`, a path in this directory stands for a file that the caller has opened safely."""
PATH = "/usr/bin"
"""PATH inside the sandbox."""
_ENVIRONMENT = {"PATH": PATH, "XZ_DEFAULTS": "--memlimit-decompress=256MiB"}
"""An xz or lzma file can demand up to 4 GiB for decompression. The highest preset needs 65 MiB."""
_MEMORY_LIMIT = max(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4, 1 << 30)
"""Memory limit in bytes per process. tar buffers names of any length, and rsync keeps all names that it receives."""
TAR_MEMORY = (512 + 8 * (os.cpu_count() or 1)) << 20
"""The lower limit for reading a tarball, in which a huge name takes a few bytes. A decompressor has a stack per CPU."""
_CAPABILITIES = ("CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "MKNOD", "SETFCAP", "SYS_ADMIN")
"""CAP_SYS_ADMIN is only for the `trusted.*` xattrs of nested Docker. seccomp blocks its other uses."""
_PROC = (
    # Commands need /proc/self/fd. In a private PID namespace, /proc exposes no other process's root. It is read-only so
    # that the host's core_pattern cannot be set.
    *("--proc", "/proc", "--remount-ro", "/proc"),
    # Hide bubblewrap's process: its `exe` and `map_files` lead to files on the host's own mounts.
    *("--tmpfs", "/proc/1", "--remount-ro", "/proc/1"),
)
_EMPTY_PROC = (
    *("--size", "4096", "--tmpfs", "/proc"),
    *(arg for descriptor in range(3, 10) for arg in ("--dir", f"/proc/self/fd/{descriptor}")),
)
"""A fake /proc. libc implements `lchmod` through these paths, so that call succeeds without effect."""
_BWRAP = (
    *("bwrap", "--unshare-pid", "--unshare-ipc", "--cap-drop", "ALL"),
    *(arg for right in _CAPABILITIES for arg in ("--cap-add", f"CAP_{right}")),
    *(arg for directory in ("/usr/bin", "/usr/lib", "/usr/lib64") for arg in ("--ro-bind-try", directory, directory)),
    *(arg for link in ("bin", "lib", "lib64") for arg in ("--symlink", f"usr/{link}", f"/{link}")),
)
_DENIED = """
    mount umount2 pivot_root chroot open_tree move_mount mount_setattr fsopen fsconfig fsmount fspick setns unshare
    open_by_handle_at io_uring_setup ptrace process_vm_readv process_vm_writev pidfd_getfd bpf perf_event_open
    keyctl add_key request_key quotactl quotactl_fd swapon swapoff sethostname setdomainname syslog fanotify_init
""".split()
_SOCKET_CALLS = ("socket", "bind", "connect", "sendto", "sendmsg", "sendmmsg")
_NETWORK_FILES = ("/etc/hosts", "/etc/nsswitch.conf", "/etc/resolv.conf", "/etc/ssl/certs/ca-certificates.crt")
_NEW_SYSCALLS = range(467, 512)
"""System calls from Linux 6.15 on, which libseccomp may not know by name. They fail with ENOSYS. The first can create a
writable copy of a mount.
"""
_CLONE, _CLONE_RANGE = 0x40049409, 0x4020940D
_IOCTLS = (_CLONE, _CLONE_RANGE, termios.FIONREAD, termios.FIONBIO)
"""Allowed ioctls, which affect only one file. Others can freeze, resize or shut down a file system."""
_ALLOW, _FAIL = 0x7FFF0000, 0x00050000
_LOAD, _IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_SYSCALL_OFFSET, _REQUEST_OFFSET = 0, 24 if sys.byteorder == "little" else 28
"""Offsets in `seccomp_data` of the system call number and of the low half of ioctl's request argument."""


@dataclass(frozen=True)
class Network:
    """Gives a command the host's network, resolver and trusted certificates.

    Attributes:
        hostname: The host name that the command sees.
        environment: Additional variables. Unlike arguments, only root can read them.
        namespace: A network namespace to use instead of the host's.
    """

    hostname: str
    environment: Mapping[str, str]
    namespace: Path | None = None


async def run(
    *argv: str,
    reads: Mounts | None = None,
    writes: Mounts | None = None,
    stdin: int | None = None,
    stdout: int | None = None,
    has_proc: bool = True,
    memory: int | None = None,
) -> None:
    """Run a command in the sandbox and wait for it to exit.

    Args:
        reads: Paths to mount read-only.
        writes: Paths to mount read-write.
        stdin: File descriptor for input.
        stdout: File descriptor for output.
        has_proc: Mount /proc, which reveals facts about the host. Without it, glibc cannot `lchmod`.
        memory: Bytes that each process may allocate, instead of the default.

    Raises:
        DriverError: The command failed.
    """
    name = " ".join(argv[:4])
    async with running(
        *argv, name=name, reads=reads, writes=writes, stdin=stdin, stdout=stdout, has_proc=has_proc, memory=memory
    ):
        pass


@asynccontextmanager
async def running(
    *argv: str,
    name: str,
    reads: Mounts | None = None,
    writes: Mounts | None = None,
    stdin: int | None = None,
    stdout: int | None = None,
    stderr: int | None = None,
    allowed: Collection[int] = (0,),
    pass_fds: Sequence[int] = (),
    ioctls: Sequence[int] = (),
    denied: tuple[str, ...] = (),
    has_proc: bool = True,
    memory: int | None = None,
    network: Network | None = None,
) -> AsyncIterator[trio.Process]:
    """Run a command in the sandbox while the `async with` block streams its input and output.

    See `run` and `command.running` for the other arguments.

    Args:
        ioctls: Additional ioctl requests to allow.
        denied: Additional system calls to block.
    """
    command.require((reads or {}).get(argv[0], argv[0]))
    bpf_filter = _only_ioctls([*_IOCTLS, *ioctls]) + _seccomp_filter(denied if network else denied + _SOCKET_CALLS)
    with ExitStack() as opened:
        # Use a thread: a container can hold the lock of a directory on the path.
        built = _sandbox_command(reads or {}, writes or {}, bpf_filter, has_proc, memory, network)
        prefix, descriptors = await trio.to_thread.run_sync(lambda: opened.enter_context(built))
        fds = (*descriptors, *pass_fds)
        async with command.running(
            *prefix,
            *argv,
            name=name,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            env={**_ENVIRONMENT, **(network.environment if network else {})},
            allowed=allowed,
            pass_fds=fds,
        ) as process:
            yield process


@contextmanager
def _sandbox_command(
    reads: Mounts,
    writes: Mounts,
    bpf_filter: bytes,
    has_proc: bool,
    memory: int | None = None,
    network: Network | None = None,
) -> Iterator[tuple[list[str], list[int]]]:
    """Yield the bubblewrap command prefix and the descriptors that it needs. `bpf_filter` is the seccomp filter."""
    command.require(_BWRAP[0])
    descriptors: list[int] = []
    # Ubuntu's profile for bwrap denies all capabilities to its children, also root's: tar could not set owners.
    unconfined = apparmor.without_profile("bwrap")
    # If many commands together exhaust the host's memory, the kernel must kill them, and not a container.
    limits = ("choom", "-n", "1000", "--", "prlimit", f"--data={memory or _MEMORY_LIMIT}")
    enter = ("nsenter", f"--net={network.namespace}") if network and network.namespace else ()
    args = [*limits, *enter, *unconfined, *_BWRAP, *(_PROC if has_proc else _EMPTY_PROC)]
    if network:
        args += ["--unshare-uts", "--hostname", network.hostname]
        args += [arg for file in _NETWORK_FILES for arg in ("--ro-bind-try", file, file)]
    with ExitStack() as opened:

        def add(descriptor: int) -> str:
            descriptors.append(descriptor)
            opened.callback(os.close, descriptor)
            # Occupy the next number. If it passes adjacent ones, Python 3.11's subprocess cannot use close_range(2),
            # and lists all descriptors in /proc instead. That takes 20 ms on a host with 300 containers.
            opened.callback(os.close, _open(Path("/")))
            return str(descriptor)

        for option, trees in (("--ro-bind-fd", reads), ("--bind-fd", writes)):
            for name, path in trees.items():
                args += [option, add(_open(path)), name]
        args += ["--file", add(os.memfd_create("xattr.conf")), "/etc/xattr.conf"]
        os.pwrite(descriptors[-1], acl_aliases.XATTR_CONF, 0)
        args += ["--remount-ro", "/"]  # The root is a tmpfs that uses host memory.
        args += ["--seccomp", add(os.memfd_create("filter")), "--"]
        os.pwrite(descriptors[-1], bpf_filter, 0)
        yield args, descriptors


def _open(path: Path) -> int:
    """Open a path for bind-mounting, so that a later rename cannot change what is mounted."""
    try:
        return os.open(path, os.O_PATH | os.O_CLOEXEC | (0 if path.parent == DESCRIPTORS else os.O_NOFOLLOW))
    except OSError as error:
        raise DriverError(f"Failed to open {path}: {error.strerror}") from None


def _only_ioctls(requests: Sequence[int]) -> bytes:
    """Return a seccomp filter prefix that rejects all ioctls except `requests`. libseccomp cannot express that."""
    program = [
        (_LOAD, 0, 0, _SYSCALL_OFFSET),
        (_IF_EQUAL, 0, len(requests) + 2, syscalls.number("ioctl")),
        (_LOAD, 0, 0, _REQUEST_OFFSET),
        *((_IF_EQUAL, len(requests) - index, 0, request) for index, request in enumerate(requests)),
        (_RETURN, 0, 0, _FAIL | errno.ENOTTY),
    ]
    return b"".join(struct.pack("HBBI", *instruction) for instruction in program)


@cache
def _seccomp_filter(denied: tuple[str, ...]) -> bytes:
    """Return a compiled seccomp filter that blocks system calls unrelated to file operations, and those in `denied`."""
    library = syscalls.libseccomp
    library.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(library.seccomp_init(ctypes.c_uint32(_ALLOW)))
    file = os.memfd_create("filter")
    try:
        errors = {library.seccomp_syscall_resolve_name(name.encode()): errno.EPERM for name in (*_DENIED, *denied)}
        for number, error in (errors | dict.fromkeys(_NEW_SYSCALLS, errno.ENOSYS)).items():
            if library.seccomp_rule_add(rules, ctypes.c_uint32(_FAIL | error), number, 0):
                raise DriverError(f"Failed to add system call {number} to the sandbox's seccomp filter")
        if library.seccomp_export_bpf(rules, file):
            raise DriverError("Failed to export the sandbox's seccomp filter")
        return os.pread(file, 1 << 16, 0)
    finally:
        os.close(file)
        library.seccomp_release(rules)
