"""Trees of files in memory, which the fakes of btrfs, rsync, tar, cp and restic read and write."""

import errno
import os
import shutil
import stat
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from lxdnode.drivers.storage.base import is_directory
from tests.harness.chaos.simulation.world import pause, world

SUBVOLUME = "trusted.subvolume"
"""The extended attribute that makes a directory a fake subvolume. Like the real property, no copy has it."""
Extents = tuple[tuple[int, bytes], ...]
"""The parts of a file that are no holes, as (offset, data)."""


@dataclass(slots=True)
class Node:
    """A file, link or directory. Times do not count in a comparison, because they come from the real clock.

    Attributes:
        size: Bytes of a regular file.
        target: That of a symbolic link.
        hard_link: Is equal for the names of one file, and 0 for a file with a single name.
    """

    mode: int
    uid: int = 0
    gid: int = 0
    children: dict[str, "Node"] = field(default_factory=dict)
    size: int = 0
    extents: Extents = ()
    target: str = ""
    attributes: dict[str, bytes] = field(default_factory=dict)
    hard_link: int = field(default=0, compare=False)
    modified: int = field(default=0, compare=False)

    @property
    def content(self) -> bytes:
        """The bytes of a regular file, with zeros for its holes."""
        content = bytearray(self.size)
        for offset, data in self.extents:
            content[offset : offset + len(data)] = data
        return bytes(content)

    def find(self, path: str) -> "Node | None":
        """Return the node at a path below this one."""
        node: Node | None = self
        for name in filter(None, path.split("/")):
            node = node and node.children.get(name)
        return node

    def bytes_beyond(self, base: "Node | None") -> int:
        """Return the size of the files that are new or changed since an earlier version of the tree."""
        own = 0 if base and base.extents == self.extents else sum(len(data) for _offset, data in self.extents)
        return own + sum(child.bytes_beyond(base and base.children.get(name)) for name, child in self.children.items())


def directory(children: Mapping[str, Node] | None = None) -> Node:
    """Return a directory of root."""
    return Node(stat.S_IFDIR | 0o755, children=dict(children or {}))


def regular_file(content: bytes) -> Node:
    """Return a file of root."""
    return Node(stat.S_IFREG | 0o600, size=len(content), extents=((0, content),))


def read_extents(path: str, status: os.stat_result) -> Extents:
    """Return the data of a regular file, without reading its holes."""
    extents = []
    descriptor = os.open(path, os.O_RDONLY)
    try:
        end = 0
        while end < status.st_size:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            extents.append((start, os.pread(descriptor, end - start, start)))
    except OSError as error:
        if error.errno != errno.ENXIO:  # The file ends with a hole.
            raise
    finally:
        os.close(descriptor)
    return tuple(extents)


def read(
    path: Path | str,
    ignored: Collection[str] = (),
    *,
    keeps_subvolumes: bool = False,
    read_file: Callable[[str, os.stat_result], Extents] = read_extents,
) -> Node:
    """Return the tree at a path, without the names `ignored` in its top directory. Raises OSError."""
    status = os.lstat(path)
    node = Node(status.st_mode, status.st_uid, status.st_gid, modified=status.st_mtime_ns)
    for name in os.listxattr(path, follow_symlinks=False):
        if keeps_subvolumes or name != SUBVOLUME:
            node.attributes[name] = os.getxattr(path, name, follow_symlinks=False)
    if stat.S_ISDIR(node.mode):
        for name in sorted(os.listdir(path)):
            if name not in ignored:
                node.children[name] = read(f"{path}/{name}", keeps_subvolumes=keeps_subvolumes, read_file=read_file)
    elif stat.S_ISLNK(node.mode):
        node.target = str(Path(path).readlink())
    elif stat.S_ISREG(node.mode):
        node.size = status.st_size
        node.extents = read_file(str(path), status)
        node.hard_link = status.st_ino if status.st_nlink > 1 else 0
    return node


def write(node: Node, path: Path | str, links: dict[int, str] | None = None) -> None:
    """Create a tree at a path, or copy it over what is there. Other files are kept. Raises OSError."""
    links = {} if links is None else links
    if stat.S_ISDIR(node.mode):
        with suppress(FileExistsError):
            os.mkdir(path, 0o700)
        for name, child in node.children.items():
            write(child, f"{path}/{name}", links)
    else:
        with suppress(FileNotFoundError):
            os.unlink(path)
        if node.hard_link in links:
            os.link(links[node.hard_link], path)
            return
        _create_file(node, path)
        if node.hard_link:
            links[node.hard_link] = str(path)
    os.chown(path, node.uid, node.gid, follow_symlinks=False)
    if not stat.S_ISLNK(node.mode):
        os.chmod(path, stat.S_IMODE(node.mode))
    for name, value in node.attributes.items():
        os.setxattr(path, name, value, follow_symlinks=False)
    os.utime(path, ns=(node.modified, node.modified), follow_symlinks=False)


def _create_file(node: Node, path: Path | str) -> None:
    if stat.S_ISLNK(node.mode):
        Path(path).symlink_to(node.target)
    elif stat.S_ISREG(node.mode):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.ftruncate(descriptor, node.size)
            for offset, data in node.extents:
                if os.pwrite(descriptor, data, offset) < len(data):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)
    else:
        os.mknod(path, node.mode)


def remove(path: Path) -> None:
    """Delete a tree or a file for the product. Raises OSError."""
    with world.deleting(path):
        if is_directory(path):
            shutil.rmtree(path)
        else:
            path.unlink()


def remove_others(node: Node, path: Path, ignored: Collection[str] = ()) -> None:
    """Delete what a directory has beyond a tree, except the names `ignored` in its top. Raises OSError."""
    for name in sorted(child.name for child in path.iterdir() if child.name not in ignored):
        child = node.children.get(name)
        if child is None or stat.S_ISDIR(child.mode) != is_directory(path / name):
            remove(path / name)
        elif stat.S_ISDIR(child.mode):
            remove_others(child, path / name)


async def copy(node: Node, path: Path) -> None:
    """Like `write`, but in two steps, so that a kill or another task can find half of a directory."""
    if stat.S_ISDIR(node.mode):
        first_half = dict(list(node.children.items())[: len(node.children) // 2])
        write(Node(node.mode, node.uid, node.gid, first_half), path)
    await pause(0.002, 0.03)
    write(node, path)


async def mirror(node: Node, path: Path, ignored: Collection[str] = ()) -> None:
    """Make a directory equal to a tree, as `rsync --delete` does. Raises OSError."""
    if path.exists():
        remove_others(node, path, ignored)
    await copy(node, path)
