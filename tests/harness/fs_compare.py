"""Create file trees with unusual metadata and compare copies exactly, as seen from inside a container."""

import hashlib
import os
import stat
import struct
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lxdnode.drivers.linux.idmap import IdMap, IdMapEntry, mount, unmount

Tree = dict[str, dict[str, object]]
"""The properties of each file, by relative path."""
_CAPABILITY, _ACL, _DEFAULT_ACL = "security.capability", "system.posix_acl_access", "system.posix_acl_default"
_MTIME_NS = 1_234_567_890_123_456_789
"""A fixed mtime in nanoseconds."""
_NOBODY = 0xFFFFFFFF


@contextmanager
def container_view(path: Path, idmap: IdMap) -> Iterator[Path]:
    """Mount a shifted tree with the inverse of `idmap`, to show the ownership that the container sees.

    The kernel also translates the IDs in capabilities and ACLs.
    """
    inward = tuple(IdMapEntry(entry.Isuid, entry.Isgid, entry.Nsid, entry.Hostid, entry.Maprange) for entry in idmap)
    target = Path(tempfile.mkdtemp(prefix="lxd-node-seen-"))
    mount(path, target, inward)
    try:
        yield target
    finally:
        unmount(target)


def create_sample_tree(folder: Path) -> None:
    """Create files of every kind that a container may have."""
    folder.mkdir()
    for name, owner, mode in [("own", 1000, 0o640), ("setuid", 0, 0o4755), ("setgid", 7, 0o2755), ("raw", 65533, 0)]:
        (folder / name).write_text(name)
        os.chown(folder / name, owner, owner + 1)
        (folder / name).chmod(mode)
    os.setxattr(folder / "own", "user.note", b"\0a")
    os.setxattr(folder / "setuid", _CAPABILITY, struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0))
    (folder / "shared").mkdir()
    (folder / "shared").chmod(0o1777)
    for name, attribute in [("own", _ACL), ("shared", _DEFAULT_ACL)]:
        os.setxattr(folder / name, attribute, sample_acl())
    with open(folder / "sparse", "wb") as file:
        file.seek(1 << 20)
        file.write(b"x" * 4096)
        file.truncate(8 << 20)
    (folder / "away").symlink_to("/no/such\nplace")
    os.lchown(folder / "away", 1000, 5)
    os.mkfifo(folder / "fifo")
    Path(os.fsdecode(os.fsencode(folder) + b"/\xff\n name")).write_text("")
    for path in (*folder.iterdir(), folder):
        os.utime(path, ns=(_MTIME_NS, _MTIME_NS), follow_symlinks=False)


def sample_acl() -> bytes:
    """Return an ACL that lets user 1234 and the owning group read, but not others."""
    entries = ((1, 6, _NOBODY), (2, 4, 1234), (4, 4, _NOBODY), (16, 4, _NOBODY), (32, 0, _NOBODY))
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def describe(root: Path) -> Tree:
    """Describe `root` and every file below it. Hard links are not tracked: LXD's migration breaks them."""
    result = {".": _facts(str(root))}
    for directory, directories, files in os.walk(root):
        paths = [f"{directory}/{name}" for name in (*directories, *files)]
        result |= {os.path.relpath(path, root): _facts(path) for path in paths}
    return result


def _facts(path: str) -> dict[str, object]:
    status = os.lstat(path)
    # A file with an unmapped owner may be unreadable.
    is_readable = not stat.S_ISLNK(status.st_mode) and os.access(path, os.R_OK)
    names = os.listxattr(path) if is_readable else []
    attributes = {name: os.getxattr(path, name) for name in names}
    return {
        "kinds": stat.S_IFMT(status.st_mode),
        "owners": (status.st_uid, status.st_gid),
        "modes": stat.S_IMODE(status.st_mode),
        "times": status.st_mtime_ns,
        "capabilities": attributes.pop(_CAPABILITY, None),
        "ACLs": (attributes.pop(_ACL, None), attributes.pop(_DEFAULT_ACL, None)),
        "attributes": attributes,
        "contents": _content(path, status),
        "holes": _data(path, status.st_size) if is_readable and stat.S_ISREG(status.st_mode) else None,
    }


def _content(path: str, status: os.stat_result) -> object:
    if stat.S_ISLNK(status.st_mode):
        return str(Path(path).readlink())
    if not stat.S_ISREG(status.st_mode) or not os.access(path, os.R_OK):
        return status.st_rdev
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _data(path: str, size: int) -> list[tuple[int, int]]:
    """Return the data extents of a possibly sparse file."""
    result, end = [], 0
    with open(path, "rb") as file:
        while end < size:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError:  # ENXIO: only a hole remains.
                break
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            result.append((start, end))
    return result


def differences(first: Tree, other: Tree) -> str:
    """Return the properties in which two trees differ, each with an example path, or "" if they are equal."""
    odd = {f"{len(first.keys() ^ other.keys())} files": min(first.keys() ^ other.keys(), default="")}
    for name in first.keys() & other.keys():
        odd |= {fact: name for fact, value in first[name].items() if value != other[name][fact]}
    return ", ".join(f"{fact} ({name!r})" for fact, name in sorted(odd.items()) if name)
