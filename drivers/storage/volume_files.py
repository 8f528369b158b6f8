"""Read and change single files of a custom volume, which containers may be using at the same time.

No symlink is followed. A container that mounts one directory of a volume could otherwise redirect a write to another
directory. Content is received into an unnamed file first, so an interrupted upload leaves no trace. All calls block,
and raise OSError.
"""

import errno
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.devices.source_path import open_in_pool
from lxdnode.drivers.linux import capabilities, fsync
from lxdnode.drivers.linux.files import TEMP_NAME, Attributes, Root
from lxdnode.drivers.linux.idmap import IdMap, to_container, to_host

ABSENT = "none"
"""The version of a path at which there is nothing."""
_TYPES = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}
_CHUNK = 2**20


@dataclass(frozen=True)
class Status:
    """A file, with its owner as containers see it. `version` changes whenever the file does."""

    type: str
    uid: int
    gid: int
    mode: int
    size: int
    target: str
    version: str


class VolumeFile:
    """A path in a volume, whose parent directory is open. Use `located` to get one."""

    def __init__(self, parent: int, name: str, disk_map: IdMap) -> None:
        self._parent = parent
        self._directory = Path(f"/proc/self/fd/{parent}")
        self._name = name
        self._disk_map = disk_map

    def status(self) -> Status:
        """Return the metadata. A device, socket or FIFO has the type `special`."""
        found = os.lstat(self._name, dir_fd=self._parent)
        kind = _TYPES.get(stat.S_IFMT(found.st_mode), "special")
        uid, gid = to_container(self._disk_map, found.st_uid, found.st_gid)
        target = os.readlink(self._name, dir_fd=self._parent) if kind == "symlink" else ""
        version = f"{found.st_ino}-{found.st_ctime_ns}-{found.st_size}"
        return Status(kind, uid, gid, found.st_mode & 0o777, found.st_size, target, version)

    def names(self) -> list[str]:
        """Return the entries of a directory."""
        with Root(os.dup(self._parent), ()) as root:
            return root.list(self._name)

    def open_content(self) -> int:
        """Return a descriptor from which a regular file can be read. The caller closes it."""
        with Root(os.dup(self._parent), ()) as root:
            return root.open(self._name)[0]

    def open_upload(self) -> int:
        """Return the descriptor of a new, unnamed file for `replace` or `overwrite`. The caller closes it."""
        return os.open(self._directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)

    def replace(self, upload: int, attributes: Attributes, version: str) -> None:
        """Put an uploaded file at the path in one step.

        Args:
            version: The version that the path must have, or "" for any. Otherwise the error is ESTALE.
        """
        self._set(Path(f"/proc/self/fd/{upload}"), attributes)
        os.fsync(upload)
        with self._staged(version) as name:
            os.link(f"/proc/self/fd/{upload}", name, dst_dir_fd=self._parent, follow_symlinks=True)

    def overwrite(self, upload: int, attributes: Attributes, version: str) -> None:
        """Like `replace`, but keep the inode of a regular file, which a running container may have mounted."""
        with ExitStack() as opened:
            try:
                pinned = opened.enter_context(self._pinned(stat.S_IFREG))
                descriptor = os.open(pinned, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ELOOP, errno.EINVAL, errno.ETXTBSY):
                    raise
                self.replace(upload, attributes, version)
                return
            opened.callback(os.close, descriptor)
            self._check(version)
            self._set(pinned, attributes)  # First, so that the new content never has a set-user-ID bit.
            offset = 0
            with capabilities.suspended(capabilities.SYS_RESOURCE):
                while data := os.pread(upload, _CHUNK, offset):
                    offset += os.pwrite(descriptor, data, offset)
            os.ftruncate(descriptor, offset)
            os.fsync(descriptor)

    def set_attributes(self, attributes: Attributes, version: str) -> None:
        """Set the owner and the mode of a regular file or a directory."""
        self._check(version)
        with self._pinned(stat.S_IFREG, stat.S_IFDIR) as pinned:
            self._set(pinned, attributes)

    def make_directory(self, attributes: Attributes) -> None:
        """Create a directory, or fail if the path is taken."""
        with self._staged(ABSENT) as name:
            os.mkdir(name, 0o700, dir_fd=self._parent)
            VolumeFile(self._parent, name, self._disk_map).set_attributes(attributes, "")

    def make_symlink(self, target: bytes, attributes: Attributes, version: str) -> None:
        """Put a symlink at the path in one step."""
        owner = self._owner(attributes)
        with self._staged(version) as name, Root(os.dup(self._parent), ()) as root:
            root.make_symlink(name, os.fsdecode(target), Attributes(*owner))

    def delete(self, version: str) -> None:
        """Delete anything but a directory that has entries."""
        self._check(version)
        (os.rmdir if self.status().type == "directory" else os.unlink)(self._name, dir_fd=self._parent)
        fsync.sync_directory(self._directory)

    def _check(self, version: str) -> None:
        present = ABSENT
        with suppress(FileNotFoundError):
            present = self.status().version
        if version not in ("", present):
            raise OSError(errno.ESTALE, "It has changed in the meantime")

    @contextmanager
    def _staged(self, version: str) -> Iterator[str]:
        """Yield a name beside the path, and rename what the block has created there to the path."""
        name = f"{TEMP_NAME}-{secrets.token_hex(8)}"
        try:
            yield name
            self._check(version)
            os.rename(name, self._name, src_dir_fd=self._parent, dst_dir_fd=self._parent)
        except BaseException:
            with suppress(OSError):
                VolumeFile(self._parent, name, self._disk_map).delete("")
            raise
        fsync.sync_directory(self._directory)

    @contextmanager
    def _pinned(self, *types: int) -> Iterator[Path]:
        """Yield a path that a container cannot redirect to another file, if the file has one of some types."""
        with open_in_pool(self._directory, [self._name]) as descriptor:
            if stat.S_IFMT(os.fstat(descriptor).st_mode) not in types:
                raise OSError(errno.EINVAL, "It has the wrong type")
            yield Path(f"/proc/self/fd/{descriptor}")

    def _owner(self, attributes: Attributes) -> tuple[int, int]:
        owner = to_host(self._disk_map, attributes.uid or 0, attributes.gid or 0)
        if max(owner) >= 2**32 - 1:
            raise OSError(errno.EINVAL, "The UID or GID is out of range")
        return owner

    def _set(self, pinned: Path, attributes: Attributes) -> None:
        found = pinned.stat()
        is_directory = stat.S_ISDIR(found.st_mode)
        mode = (0o755 if is_directory else 0o644) if attributes.mode is None else attributes.mode
        os.chown(pinned, *self._owner(attributes))
        pinned.chmod(mode & 0o777 | (found.st_mode & 0o7000 if is_directory else 0))


@contextmanager
def located(volume: Path, names: list[str], disk_map: IdMap) -> Iterator[VolumeFile]:
    """Yield the file that some names lead to from the top of a volume. None of the names may be `.` or `..`.

    Args:
        disk_map: The ID map by which the volume's files are shifted on disk.
    """
    with open_in_pool(volume, names[:-1]) as parent:
        yield VolumeFile(parent, names[-1], disk_map)
