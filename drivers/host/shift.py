"""Changes the owners of a whole tree from one id map to another, where the kernel cannot map them by the mount.

Owns what a change of owner would lose (set-user-id, capabilities), and the ids in ACLs and capabilities (acl(5),
linux/capability.h); refuses to run in the daemon's loop: call it from a worker thread."""

import errno
import os
import stat
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

from lxdnode.drivers.host import inode_flags
from lxdnode.drivers.host.idmap import IdMap, Translate, holds, translator
from lxdnode.drivers.host.walk import upwards

_ACLS = ("system.posix_acl_access", "system.posix_acl_default")
_ENTRY = struct.Struct("<HHI")  # tag, rights, id
_USER, _GROUP = 2, 8
_CAPABILITIES = "security.capability"
_WITH_IDS = (*_ACLS, _CAPABILITIES)
_REVISION, _TWO, _THREE = 0xFF000000, 0x02000000, 0x03000000
_WITHOUT_ROOT = 20
"""Bytes of capabilities that count below the host's root user; those of another one have its id behind them."""


def shift(root: Path, old: IdMap, new: IdMap, *, resumed: bool = False) -> None:
    """Gives every file below `root` (and `root`) the host ids that `new` has for what `old` shows. OSError.

    `resumed`: it was begun before and broken off. Then one of the maps must be the empty one: what was done is told by
    its ids. The file at which it broke off may lack its capabilities, or have ACLs with the ids of before."""
    linked: set[tuple[int, int]] = set()
    translate = translator(old, new)
    for name, directory in _below(root):
        found = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode):
            if (found.st_dev, found.st_ino) in linked:  # By another of its names. Each subvolume has its own numbers.
                continue
            linked.add((found.st_dev, found.st_ino))
        if not resumed or not _is_done(found.st_uid, old, new):
            with inode_flags.suspended(name, directory):
                _move(name, directory, found, translate)


def _below(root: Path) -> Iterator[tuple[str, int]]:
    """(name, descriptor of its directory) of everything, the root last."""
    for found in upwards(root):
        for name in found.names():
            yield name, found.descriptor
    parent = os.open(root.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield root.name, parent
    finally:
        os.close(parent)


def _is_done(uid: int, old: IdMap, new: IdMap) -> bool:
    return holds(new, uid) if new else not holds(old, uid)


def _move(name: str, directory: int, found: os.stat_result, translate: Translate) -> None:
    """No link is followed: another file may take the name meanwhile."""
    path = f"/proc/self/fd/{directory}/{name}"
    attributes = {} if stat.S_ISLNK(found.st_mode) else _shifted_attributes(path, translate)
    os.chown(name, *translate(found.st_uid, found.st_gid), dir_fd=directory, follow_symlinks=False)
    if found.st_mode & (stat.S_ISUID | stat.S_ISGID) and stat.S_ISREG(found.st_mode):
        _set_mode(name, directory, stat.S_IMODE(found.st_mode))
    for attribute, value in attributes.items():
        os.setxattr(path, attribute, value, follow_symlinks=False)


def _set_mode(name: str, directory: int, mode: int) -> None:
    """Of a file itself: `os.chmod` would follow a link that has taken its place."""
    file = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        if stat.S_ISREG(os.fstat(file).st_mode):
            Path(f"/proc/self/fd/{file}").chmod(mode)
    finally:
        os.close(file)


def _shifted_attributes(path: str, translate: Translate) -> dict[str, bytes]:
    """The attributes of a file that hold ids, or go with a change of its owner, as they are by another map."""
    found = {name: value for name in _names(path) if (value := _read(path, name))}
    kept = {name: acl[:4] + b"".join(_entries(acl[4:], translate)) for name, acl in found.items() if name in _ACLS}
    if _CAPABILITIES in found:
        kept[_CAPABILITIES] = _capabilities(found[_CAPABILITIES], translate)
    return kept


def _names(path: str) -> Sequence[str]:
    """Those with ids that a file may have. Its owner can give it more attributes than the kernel lists."""
    try:
        return [name for name in os.listxattr(path, follow_symlinks=False) if name in _WITH_IDS]
    except OSError as error:
        if error.errno in (errno.E2BIG, errno.EOPNOTSUPP):
            return _WITH_IDS
        raise


def _read(path: str, name: str) -> bytes:
    """Empty for an attribute that is not there, or means nothing: older kernels let anybody set empty capabilities."""
    try:
        return os.getxattr(path, name, follow_symlinks=False)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, errno.EINVAL):
            return b""
        raise


def _entries(acl: bytes, translate: Translate) -> Iterator[bytes]:
    for tag, rights, id in _ENTRY.iter_unpack(acl):
        if tag in (_USER, _GROUP):
            by_map = translate(id, id)[tag == _GROUP]
            id = id if by_map == -1 else by_map
        yield _ENTRY.pack(tag, rights, id)


def _capabilities(value: bytes, translate: Translate) -> bytes:
    """The host's root user has no id in them, which is the older form."""
    (head,) = struct.unpack_from("<I", value)
    root = struct.unpack_from("<I", value, _WITHOUT_ROOT)[0] if head & _REVISION == _THREE else 0
    by_map = translate(root, root)[0]
    root = root if by_map == -1 else by_map
    head = head & ~_REVISION | (_THREE if root else _TWO)
    return struct.pack("<I", head) + value[4:_WITHOUT_ROOT] + (struct.pack("<I", root) if root else b"")
