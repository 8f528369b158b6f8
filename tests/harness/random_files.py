"""Change a tree of files at random, and describe it exactly, to compare a volume with its copies."""

import hashlib
import os
import random
import stat
import subprocess
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from tests.harness.fs_compare import sample_acl

MIB = 1 << 20
Contents = dict[tuple[str, str], object]
"""The properties of files, by relative path and the name of the property."""


def contents(root: Path) -> Contents:
    """Describe all files below `root`: type, mode, owner, time, attributes, checksum and the names of hard links."""
    paths = sorted(root.rglob("*"))
    names_by_inode = defaultdict(list)
    for path in paths:
        names_by_inode[path.lstat().st_ino].append(str(path.relative_to(root)))
    result: Contents = {}
    # XFS shows each ACL a second time under another name.
    is_xfs = subprocess.check_output(["stat", "--file-system", "--format=%T", root]).strip() == b"xfs"
    aliases = {"trusted.SGI_ACL_FILE", "trusted.SGI_ACL_DEFAULT"} if is_xfs else set()
    for path in paths:
        status = path.lstat()
        facts: dict[str, object] = {"mode": status.st_mode, "owner": (status.st_uid, status.st_gid)}
        facts["time"] = status.st_mtime_ns
        if stat.S_ISLNK(status.st_mode):
            facts["target"] = path.readlink()
        else:
            facts |= {name: os.getxattr(path, name) for name in os.listxattr(path) if name not in aliases}
        if stat.S_ISREG(status.st_mode):
            facts["checksum"] = hashlib.sha256(path.read_bytes()).hexdigest()
            facts["links"] = names_by_inode[status.st_ino]
        result |= {(str(path.relative_to(root)), name): value for name, value in facts.items()}
    return result


def write_at(file: Path, offset: int, data: bytes) -> None:
    """Write into a file, which may be new, and sync it."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        os.pwrite(descriptor, data, offset)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class RandomChanges:
    """Makes the changes of a busy guest. The same seed gives the same changes."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def fill(self, root: Path) -> None:
        """Create the first files. One has several of the largest blocks that ZFS uses, and is never changed."""
        write_at(root / "untouched", 0, self._random.randbytes(4 * MIB))
        (root / "files").mkdir()
        for size in (0, 100, 5000, 200_000, 2 * MIB + 1):
            write_at(self._new_path(root), 0, self._random.randbytes(size))
        self.change(root)

    def change(self, root: Path) -> None:
        """Make each kind of change twice, in random order and to random files."""
        kinds: list[Callable[[Path, Path], None]] = [self._overwrite, self._append_text, self._truncate]
        kinds += [self._punch_hole, self._rename, self._replace]
        kinds += [self._link, self._symlink, self._clone, self._set_attributes, self._make_directory]
        for make_change in self._random.sample(kinds * 2, k=2 * len(kinds)):
            files = sorted(path for path in (root / "files").rglob("*") if path.is_file() and not path.is_symlink())
            make_change(root, self._random.choice(files))

    def change_disk(self, disk: Path) -> None:
        """Write small blocks into a virtual machine's disk, and discard a range of it."""
        blocks = disk.stat().st_size // 4096
        for _write in range(20):
            write_at(disk, self._random.randrange(blocks) * 4096, self._random.randbytes(4096))
        self._punch_hole(disk.parent, disk)

    def _new_path(self, root: Path) -> Path:
        below = sorted(path for path in (root / "files").rglob("*") if path.is_dir() and not path.is_symlink())
        return self._random.choice([root / "files", *below]) / self._random.randbytes(4).hex()

    def _offset(self, file: Path) -> int:
        return self._random.randrange(file.stat().st_size + 1)

    def _overwrite(self, _root: Path, file: Path) -> None:
        write_at(file, self._offset(file), self._random.randbytes(self._random.choice((1, 4096, 150_000))))

    def _append_text(self, _root: Path, file: Path) -> None:
        """Append data that compresses well, after a hole."""
        write_at(file, file.stat().st_size + 300_000, b"a line of a log\n" * 10_000)

    def _truncate(self, _root: Path, file: Path) -> None:
        os.truncate(file, self._offset(file))

    def _punch_hole(self, _root: Path, file: Path) -> None:
        place = (f"--offset={self._offset(file)}", f"--length={self._random.choice((4096, MIB))}")
        subprocess.run(["fallocate", "--punch-hole", *place, file], check=True)

    def _rename(self, root: Path, file: Path) -> None:
        file.rename(self._new_path(root))

    def _replace(self, _root: Path, file: Path) -> None:
        """Delete a file and create another with its name, which may get the same inode number."""
        file.unlink()
        write_at(file, 0, self._random.randbytes(self._random.choice((10, MIB + 5))))

    def _link(self, root: Path, file: Path) -> None:
        os.link(file, self._new_path(root))

    def _symlink(self, root: Path, file: Path) -> None:
        self._new_path(root).symlink_to(file.name)

    def _clone(self, root: Path, file: Path) -> None:
        subprocess.run(["cp", "--reflink=auto", file, self._new_path(root)], check=True)

    def _set_attributes(self, _root: Path, file: Path) -> None:
        os.chown(file, self._random.randrange(2_000_000), self._random.randrange(2_000_000))
        file.chmod(self._random.choice((0o600, 0o4755, 0o644)))
        os.setxattr(file, "user.note", self._random.randbytes(self._random.choice((1, 500))))
        os.setxattr(file, "system.posix_acl_access", sample_acl())

    def _make_directory(self, root: Path, _file: Path) -> None:
        self._new_path(root).mkdir()
