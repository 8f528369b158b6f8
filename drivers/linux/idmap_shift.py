"""Shift file ownership between ID maps, for file systems without ID-mapped mounts.

Setuid bits and file capabilities, which chown clears, are preserved, and the IDs in ACLs and capabilities are
translated (acl(5), linux/capability.h). Call from a worker thread.
"""

import errno
import os
import stat
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

from lxdnode.drivers.linux import inode_flags
from lxdnode.drivers.linux.idmap import IdMap, Translate, contains_uid, translator
from lxdnode.drivers.linux.walk import walk_bottom_up

_ACLS = ("system.posix_acl_access", "system.posix_acl_default")
_ENTRY = struct.Struct("<HHI")  # tag, permissions, ID
_USER, _GROUP = 2, 8
_CAPABILITIES = "security.capability"
_ID_XATTRS = (*_ACLS, _CAPABILITIES)
_REVISION, _REVISION_2, _REVISION_3 = 0xFF000000, 0x02000000, 0x03000000
_V2_SIZE = 20
"""Size of a v2 capability xattr, which applies to host root. v3 appends the UID of the namespace's root."""


def shift(root: Path, old: IdMap, new: IdMap, *, resumed: bool = False) -> None:
    """Change the ownership of a directory tree from the ID map `old` to `new`.

    Args:
        resumed: Continue an interrupted shift. One map must be empty, so that finished files can be recognized by their
            owner. The file that was in progress may lose its capabilities or keep old IDs in its ACLs.

    Raises:
        OSError: A file could not be changed.
    """
    linked: set[tuple[int, int]] = set()
    translate = translator(old, new)
    for name, directory in _walk(root):
        stat_result = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if stat_result.st_nlink > 1 and not stat.S_ISDIR(stat_result.st_mode):
            # Already shifted through another hard link. Inode numbers are per subvolume.
            if (stat_result.st_dev, stat_result.st_ino) in linked:
                continue
            linked.add((stat_result.st_dev, stat_result.st_ino))
        if not resumed or not _is_done(stat_result.st_uid, old, new):
            with inode_flags.suspended(name, directory):
                _shift_file(name, directory, stat_result, translate)


def _walk(root: Path) -> Iterator[tuple[str, int]]:
    """Yield (name, parent directory descriptor) for every file in a tree, ending with the root."""
    for entry in walk_bottom_up(root):
        for name in entry.names():
            yield name, entry.descriptor
    parent = os.open(root.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield root.name, parent
    finally:
        os.close(parent)


def _is_done(uid: int, old: IdMap, new: IdMap) -> bool:
    return contains_uid(new, uid) if new else not contains_uid(old, uid)


def _shift_file(name: str, directory: int, stat_result: os.stat_result, translate: Translate) -> None:
    """Shift one file. Symlinks are never followed, because the file may be replaced concurrently."""
    path = f"/proc/self/fd/{directory}/{name}"
    attributes = {} if stat.S_ISLNK(stat_result.st_mode) else _shifted_attributes(path, translate)
    os.chown(name, *translate(stat_result.st_uid, stat_result.st_gid), dir_fd=directory, follow_symlinks=False)
    if stat_result.st_mode & (stat.S_ISUID | stat.S_ISGID) and stat.S_ISREG(stat_result.st_mode):
        _set_mode(name, directory, stat.S_IMODE(stat_result.st_mode))
    for attribute, value in attributes.items():
        os.setxattr(path, attribute, value, follow_symlinks=False)


def _set_mode(name: str, directory: int, mode: int) -> None:
    """Set the mode of a regular file, without following a symlink that may have replaced it."""
    file = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        if stat.S_ISREG(os.fstat(file).st_mode):
            Path(f"/proc/self/fd/{file}").chmod(mode)
    finally:
        os.close(file)


def _shifted_attributes(path: str, translate: Translate) -> dict[str, bytes]:
    """Return a file's ACL and capability xattrs with their IDs translated."""
    return {name: translate_xattr(name, value, translate) for name in _names(path) if (value := _read(path, name))}


def translate_xattr(name: str, value: bytes, translate: Translate) -> bytes:
    """Return an extended attribute's value with its IDs translated. Only ACLs and capabilities contain any."""
    if name in _ACLS:
        return value[:4] + b"".join(_entries(value[4:], translate))
    return _capabilities(value, translate) if name == _CAPABILITIES else value


def _names(path: str) -> Sequence[str]:
    """Return the names of a file's ACL and capability xattrs, which contain UIDs or GIDs.

    If the file's xattrs cannot be listed, all such names are returned.
    """
    try:
        return [name for name in os.listxattr(path, follow_symlinks=False) if name in _ID_XATTRS]
    except OSError as error:
        if error.errno in (errno.E2BIG, errno.EOPNOTSUPP):
            return _ID_XATTRS
        raise


def _read(path: str, name: str) -> bytes:
    """Return an xattr's value, or b"" if it is missing or invalid. Older kernels let anyone set empty capabilities."""
    try:
        return os.getxattr(path, name, follow_symlinks=False)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.EINVAL):
            return b""
        raise


def _entries(acl: bytes, translate: Translate) -> Iterator[bytes]:
    for tag, permissions, id in _ENTRY.iter_unpack(acl):
        if tag in (_USER, _GROUP):
            by_map = translate(id, id)[tag == _GROUP]
            id = id if by_map == -1 else by_map
        yield _ENTRY.pack(tag, permissions, id)


def _capabilities(value: bytes, translate: Translate) -> bytes:
    """Translate the root UID in a capability xattr. Host root is stored in the v2 format, which has no UID."""
    (head,) = struct.unpack_from("<I", value)
    root = struct.unpack_from("<I", value, _V2_SIZE)[0] if head & _REVISION == _REVISION_3 else 0
    by_map = translate(root, root)[0]
    root = root if by_map == -1 else by_map
    head = head & ~_REVISION | (_REVISION_3 if root else _REVISION_2)
    return struct.pack("<I", head) + value[4:_V2_SIZE] + (struct.pack("<I", root) if root else b"")
