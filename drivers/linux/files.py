"""Access files in an untrusted tree, such as a container's root or a volume, without escaping it.

Paths are resolved with openat2 (RESOLVE_IN_ROOT, no magic links). Kernel file systems are never written, and devices,
FIFOs and sockets are never opened. Ownership is shown as the container sees it. Host files that are shared with the
container are accessed with only container root's privileges.

Parent directories are not created. All calls block, so use a worker thread. For entire trees, run a command in the
sandbox.
"""

import ctypes
import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from lxdnode.drivers.linux import capabilities, mountinfo
from lxdnode.drivers.linux.idmap import IdMap, contains_uid, to_container, to_host

FILE_MODE = 0o640
DIRECTORY_MODE = 0o750
TEMP_NAME = ".lxd-node.new"
"""Temporary file name used for atomic replacement."""
_MAX_ENTRIES = 100_000
"""Maximum directory entries to read into memory."""
_OPENAT2 = 437
_RESOLVE_IN_ROOT, _RESOLVE_BENEATH, _RESOLVE_NO_MAGICLINKS = 0x10, 0x08, 0x02
_RETRIES = 100
"""openat2 returns EAGAIN on a concurrent rename: 2 of 3,000 opens under constant renames."""
_PR_SET_SECUREBITS, _NO_SETUID_FIXUP = 28, 1 << 2
_STATFS_SIZE = 256
KERNEL_FILE_SYSTEMS = {
    0x9FA0,  # proc
    0x62656572,  # sysfs
    0x27E0EB,  # cgroup
    0x63677270,  # cgroup2
    0x64626720,  # debugfs
    0x74726163,  # tracefs
    0x73636673,  # securityfs
    0xF97CFF8C,  # selinuxfs
    0x5A3C69F0,  # apparmorfs
    0x42494E4D,  # binfmt_misc
    0xCAFE4A11,  # bpf
    0x62656570,  # configfs
    0xDE5E81E4,  # efivarfs
    0x6165676C,  # pstore
    0x65735543,  # fusectl
    0x6E736673,  # nsfs
    0x7655821,  # resctrl
    0x958458F6,  # hugetlbfs
    0x19800202,  # mqueue
    0x1CD1,  # devpts
}
"""statfs magic numbers of file systems that are kernel interfaces."""
TMPFS = 0x01021994
RAMFS = 0x858458F6
_OVERLAY = 0x794C7630
_libc = ctypes.CDLL(None, use_errno=True)


class _OpenHow(ctypes.Structure):
    _fields_ = (("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64))


def _openat2(directory_fd: int, path: str, flags: int, resolve: int = _RESOLVE_IN_ROOT) -> int:
    open_how = _OpenHow(flags | os.O_CLOEXEC, 0, resolve | _RESOLVE_NO_MAGICLINKS)
    name = os.fsencode(path or "/")
    if b"\0" in name:  # The kernel would truncate the path there.
        raise OSError(errno.EINVAL, "The path contains a NUL byte", path)
    for _ in range(_RETRIES):
        descriptor = _libc.syscall(_OPENAT2, directory_fd, name, ctypes.byref(open_how), ctypes.sizeof(open_how))
        if descriptor >= 0:
            return int(descriptor)
        number = ctypes.get_errno()
        if number != errno.EAGAIN:
            break
    raise OSError(number, os.strerror(number), path)


def open_beneath(directory_fd: int, path: str) -> int:
    """Return an O_PATH descriptor for a relative path. Raise OSError with EXDEV if it leads out of the directory."""
    return _openat2(directory_fd, path, os.O_PATH, _RESOLVE_BENEATH)


@dataclass(frozen=True)
class Status:
    """Metadata of a file, with ownership as the container sees it.

    `type` is "file", "directory" or "symlink"; devices, sockets and FIFOs count as files. `mode` holds the nine
    permission bits, `size` is in bytes, and `modified` is a Unix timestamp.
    """

    type: str
    uid: int
    gid: int
    mode: int
    size: int
    modified: float = field(default=0.0, compare=False)


class ListedFile(NamedTuple):
    """A file in a directory, with the `target` of a symlink. `is_directory` is also true for a symlink to one."""

    name: str
    status: Status
    target: str
    is_directory: bool


@dataclass(frozen=True)
class Attributes:
    """Ownership and mode to set on a file. None keeps the current value, or uses the default for a new file."""

    uid: int | None = None
    gid: int | None = None
    mode: int | None = None


class Root:
    """Confined access to an untrusted file tree. Use as a context manager; methods raise `OSError`.

    Args:
        path: Root directory, such as `/proc/4711/root`. It must not be a symlink, except under /proc. Or its
            descriptor, which this object then owns.
        entries: ID map of the ownership seen at that path: the container's map if it is running, or else the on-disk
            map (empty if unshifted).
    """

    def __init__(self, path: Path | str | int, entries: IdMap) -> None:
        self._entries = entries
        if isinstance(path, int):
            self._process = "self"
            self._descriptor = path
            return
        is_process = Path(path).is_relative_to("/proc")
        self._process = Path(path).parts[2] if is_process else "self"
        follow = 0 if is_process else os.O_NOFOLLOW
        self._descriptor = os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC | follow)

    def __enter__(self) -> "Root":
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)

    def exists(self, path: str) -> bool:
        """Return whether a path exists, following symlinks."""
        try:
            with self.open_path(path):
                return True
        except OSError:
            return False

    @contextmanager
    def open_path(self, path: str) -> Iterator[int]:
        """Yield an O_PATH descriptor for a path, following symlinks within the root."""
        with self._at(path, os.O_PATH) as descriptor:
            yield descriptor

    def directory(self, path: str) -> AbstractContextManager[int]:
        """Open a directory for reading, without following a final symlink."""
        return self._at(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)

    def is_host_owned(self, descriptor: int) -> bool:
        """Return whether a file's owner is outside the container's ID map.

        Container root can make any path lead to files shared by the host, such as /sys/kernel.
        """
        return bool(self._entries) and not contains_uid(self._entries, os.fstat(descriptor).st_uid)

    def status(self, path: str) -> Status:
        """Return a file's metadata without following a final symlink, or raise `FileNotFoundError`."""
        with self._at(path, os.O_PATH | os.O_NOFOLLOW) as descriptor:
            return self._status(descriptor)

    def _status(self, descriptor: int) -> Status:
        stat_result = os.fstat(descriptor)
        kinds = {stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}
        uid, gid = to_container(self._entries, stat_result.st_uid, stat_result.st_gid)
        kind = kinds.get(stat.S_IFMT(stat_result.st_mode), "file")
        return Status(kind, uid, gid, stat_result.st_mode & 0o777, stat_result.st_size, stat_result.st_mtime)

    def read_link(self, path: str) -> str:
        """Return the target of a symlink."""
        with self._at(path, os.O_PATH | os.O_NOFOLLOW) as descriptor:
            return os.readlink("", dir_fd=descriptor)

    def entries(self, path: str, limit: int) -> tuple[list[ListedFile], int]:
        """Return a directory's first entries by name, and the number of all. This follows a final symlink."""
        directory = path.rstrip("/")
        names = self.list(f"{directory}/.")
        found = []
        for name in sorted(names)[:limit]:
            with suppress(OSError):  # It has just been deleted.
                status = self.status(f"{directory}/{name}")
                entry = ListedFile(name, status, "", status.type == "directory")
                if status.type == "symlink":
                    with suppress(OSError):  # The link is dangling, or leads to a file.
                        entry = entry._replace(target=self.read_link(f"{directory}/{name}"))
                        entry = entry._replace(is_directory=self.status(f"{directory}/{name}/.").type == "directory")
                found.append(entry)
        return found, len(names)

    def list(self, path: str) -> list[str]:
        """Return the entry names in a directory, without `.` and `..`.

        Raises:
            OSError: There are too many entries. A container's FUSE file system could list names endlessly.
        """
        with (
            self.directory(path) as descriptor,
            os.scandir(descriptor) as entries,
        ):
            names = [entry.name for entry in islice(entries, _MAX_ENTRIES + 1)]
        if len(names) > _MAX_ENTRIES:
            raise OSError(errno.EFBIG, f"The directory has more than {_MAX_ENTRIES} files", path)
        return names

    def open(self, path: str) -> tuple[int, Status]:
        """Open a regular file for reading and return its descriptor and metadata. The caller closes the descriptor."""
        with self._at(path, os.O_PATH | os.O_NOFOLLOW) as path_fd, self._as_root(path_fd):
            return self._reopen(path_fd, os.O_RDONLY, path), self._status(path_fd)

    def read(self, path: str, limit: int) -> bytes:
        """Return a file's contents, or raise `OSError` if it is larger than `limit` bytes."""
        with open(self.open(path)[0], "rb") as file:
            text = file.read(limit + 1)
        if len(text) > limit:
            raise OSError(errno.EFBIG, f"The file has more than {limit} bytes", path)
        return text

    def replace(self, path: str, text: bytes, mode: int = 0o644) -> None:
        """Atomically replace a path with a file that has the given contents."""
        with self._parent(path) as (parent, name), capabilities.suspended(capabilities.SYS_RESOURCE):
            with suppress(FileNotFoundError):
                os.unlink(TEMP_NAME, dir_fd=parent)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            with open(os.open(TEMP_NAME, flags, mode, dir_fd=parent), "wb") as file:
                file.write(text)
                file.flush()
                os.fdatasync(file.fileno())
            os.rename(TEMP_NAME, name, src_dir_fd=parent, dst_dir_fd=parent)

    def create(self, path: str, attributes: Attributes, append: bool = False) -> int:
        """Open a file for writing, following a final symlink, and return its descriptor.

        The file is truncated unless `append` is set. A new file defaults to root ownership and mode 0640. An existing
        file keeps the attributes that are not given.
        """
        flags = os.O_WRONLY | (os.O_APPEND if append else os.O_TRUNC)
        self._owner(attributes)  # Validate the IDs before creating or truncating anything.
        try:
            with self.open_path(path) as path_fd:
                _reject_kernel_file(path_fd, path)
                with self._as_root(path_fd):
                    descriptor, new = self._reopen(path_fd, flags, path), False
        except FileNotFoundError:
            try:
                with self._parent(path) as (parent, name), self._as_root(parent):
                    self._reject_container_overlay(parent, path)
                    flags |= os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
                    descriptor, new = os.open(name, flags, FILE_MODE, dir_fd=parent), True
            except FileExistsError:  # A dangling symlink, or a file that just appeared and may be a device.
                return self.create(self._follow(path), attributes, append)
        try:
            _reject_kernel_file(descriptor, path)
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise OSError(errno.EINVAL, "Not a regular file", path)
            self._set(descriptor, attributes, FILE_MODE if new else None)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _follow(self, path: str) -> str:
        """Return the path that a final symlink points to, or the path itself if it is not a symlink."""
        is_link = self.status(path).type == "symlink"
        return str(PurePosixPath(path).parent / self.read_link(path)) if is_link else path

    def make_directory(self, path: str, attributes: Attributes) -> None:
        """Create a directory (by default root-owned with mode 0750), or set the given attributes on an existing one."""
        self._owner(attributes)
        if PurePosixPath("/" + path).name in ("", ".."):
            self._require_directory(path)
            return
        with self._parent(path) as (parent, name):
            try:
                with self._as_root(parent):
                    os.mkdir(name, DIRECTORY_MODE, dir_fd=parent)
                mode: int | None = DIRECTORY_MODE
            except FileExistsError:
                mode = None
            try:
                descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            except NotADirectoryError:
                self._require_directory(path)
                return
            try:
                self._set(descriptor, attributes, mode)
            finally:
                os.close(descriptor)

    def _require_directory(self, path: str) -> None:
        """Raise `FileExistsError` unless a path resolves to a directory."""
        with self.open_path(path) as path_fd:
            if not stat.S_ISDIR(os.fstat(path_fd).st_mode):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)

    def make_symlink(self, path: str, target: str, attributes: Attributes) -> None:
        """Create a symlink, unless something already exists at the path."""
        owner = self._owner(attributes)
        with self._parent(path) as (parent, name), suppress(FileExistsError), self.acting_as(owner, parent):
            # Create it with the right owner: a later chown could hit another file.
            os.symlink(target, name, dir_fd=parent)

    def delete(self, path: str) -> None:
        """Delete a file, symlink or empty directory.

        Raises:
            OSError: The path does not exist or the directory is not empty.
        """
        directory = self.status(path).type == "directory"
        with self._parent(path) as (parent, name), self._as_root(parent):
            (os.rmdir if directory else os.unlink)(name, dir_fd=parent)

    def _owner(self, attributes: Attributes) -> tuple[int, int]:
        """Return the host UID and GID of the requested owner (root by default), or raise `DriverError` if unmapped."""
        return to_host(self._entries, attributes.uid or 0, attributes.gid or 0)

    def _set(self, descriptor: int, attributes: Attributes, default_mode: int | None) -> None:
        """Set a file's owner and mode, unless the file belongs to the host."""
        if self.is_host_owned(descriptor):
            return
        new = default_mode is not None
        uid = 0 if new and attributes.uid is None else attributes.uid
        gid = 0 if new and attributes.gid is None else attributes.gid
        mode = default_mode if attributes.mode is None else attributes.mode
        if uid is not None or gid is not None:
            host = self._owner(attributes)
            os.fchown(descriptor, -1 if uid is None else host[0], -1 if gid is None else host[1])
        if mode is not None:
            os.fchmod(descriptor, mode & 0o777)

    @contextmanager
    def _parent(self, path: str) -> Iterator[tuple[int, str]]:
        pure = PurePosixPath("/" + path)
        if pure.name in ("", ".."):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        with self._at(str(pure.parent), os.O_PATH | os.O_DIRECTORY) as parent:
            _reject_kernel_file(parent, path)
            yield parent, pure.name

    @contextmanager
    def _at(self, path: str, flags: int) -> Iterator[int]:
        descriptor = self._open(path, flags)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _open(self, path: str, flags: int) -> int:
        """Open a path. Host-owned files are looked up again as container root, so that directory permissions apply."""
        descriptor = _openat2(self._descriptor, path, flags)
        if self.is_host_owned(descriptor):
            with self._as_root(descriptor):
                os.close(descriptor)
                return _openat2(self._descriptor, path, flags)
        return descriptor

    def _reopen(self, path_fd: int, flags: int, path: str) -> int:
        """Reopen an O_PATH descriptor if it is a regular file. Opening a device has side effects, and a FIFO blocks."""
        mode = os.fstat(path_fd).st_mode
        if stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        if not stat.S_ISREG(mode):
            raise OSError(errno.EINVAL, "Not a regular file", path)
        self._reject_container_overlay(path_fd, path)
        if not mode & stat.S_IROTH and self.is_host_owned(path_fd) and file_system_type(path_fd) in KERNEL_FILE_SYSTEMS:
            # /proc/sys checks the effective UID, which is root.
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return os.open(f"/proc/self/fd/{path_fd}", flags | os.O_NONBLOCK | os.O_CLOEXEC)

    def _reject_container_overlay(self, path_fd: int, path: str) -> None:
        """Raise `PermissionError` for a file on an overlayfs that the container mounted.

        The overlay may hide a FUSE file system served by container root, which the kernel otherwise keeps us out of.
        With such a file open, starting any subprocess could hang the entire daemon, because the child's `close` waits
        for the FUSE server.
        """
        if self._process == "self" or file_system_type(path_fd) != _OVERLAY:  # A stopped container has no mounts.
            return
        status = Path(f"/proc/thread-self/fdinfo/{path_fd}").read_text().split()
        number = status[status.index("mnt_id:") + 1]
        own = {mount.device for mount in mountinfo.table()}
        if not any(mount.number == number and mount.device in own for mount in mountinfo.table(self._process)):
            message = "The file is on an overlayfs that the container mounted. Access it with lxd-node exec instead"
            raise PermissionError(errno.EPERM, message, path)

    def _as_root(self, file_fd: int) -> AbstractContextManager[None]:
        """Return a context manager that accesses the open file `file_fd` as the container's root user.

        Host root is unmapped in the container's file systems and would get EOVERFLOW.
        """
        return self.acting_as(to_host(self._entries, 0, 0), file_fd)

    @contextmanager
    def acting_as(self, owner: tuple[int, int], file_fd: int) -> Iterator[None]:
        """Switch the calling thread's file system UID and GID for the duration of the `with` block.

        Args:
            owner: Host UID and GID to switch to.
            file_fd: The file to be accessed, which decides the capabilities kept: all for the container's
                own files, no file capabilities for host-owned files, and none on kernel file systems, because /proc
                would reveal more.
        """
        _libc.prctl(_PR_SET_SECUREBITS, 0 if self.is_host_owned(file_fd) else _NO_SETUID_FIXUP, 0, 0, 0)
        _libc.setfsgid(owner[1])
        _libc.setfsuid(owner[0])
        try:
            with (
                capabilities.suspended()
                if owner[0] and file_system_type(file_fd) in KERNEL_FILE_SYSTEMS
                else nullcontext()
            ):
                yield
        finally:
            _libc.setfsuid(0)
            _libc.setfsgid(0)
            _libc.prctl(_PR_SET_SECUREBITS, 0, 0, 0, 0)


def _reject_kernel_file(descriptor: int, path: str) -> None:
    """Raise `PermissionError` if a file is on a kernel file system, such as /proc/sysrq-trigger or binfmt_misc.

    A container's symlink can lead any path there, and the write would be executed as host root.
    """
    if file_system_type(descriptor) in KERNEL_FILE_SYSTEMS:
        raise PermissionError(errno.EPERM, "Writing to kernel file systems such as /proc and /sys is not allowed", path)


def file_system_type(descriptor: int) -> int:
    """Return the statfs magic number of the file system that contains an open file."""
    buffer = ctypes.create_string_buffer(_STATFS_SIZE)
    if _libc.fstatfs(descriptor, buffer):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return int.from_bytes(buffer.raw[:8], sys.byteorder)
