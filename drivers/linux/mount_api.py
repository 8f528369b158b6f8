"""Wrappers for the Linux mount API: open_tree, fsopen, fsmount, move_mount and mount_setattr.

A detached mount is represented by a file descriptor. Failures raise `OSError`.
"""

import ctypes
import errno
import os

_OPEN_TREE, _MOVE_MOUNT, _FSOPEN, _FSCONFIG, _FSMOUNT, _MOUNT_SETATTR = 428, 429, 430, 431, 432, 442
_CLOSE_ON_EXEC, _CREATE = 1, 6
_SET_STRING = 1
_CWD, _CLONE, _RECURSIVE, _EMPTY_PATH = -100, 1, 0x8000, 0x1000
_FROM_EMPTY, _TO_EMPTY = 0x4, 0x40
_DETACH, _NO_FOLLOW = 2, 8
_READ_ONLY, _NO_SET_ID, _NO_DEVICES, _IDMAP, _NO_LINKS = 0x1, 0x2, 0x4, 0x00100000, 0x00200000
_NO_EXECUTION = 0x8
PROPAGATION: dict[str, int] = {"unbindable": 1 << 17, "private": 1 << 18, "slave": 1 << 19, "shared": 1 << 20}
"""Mount propagation flags by name."""
_libc = ctypes.CDLL(None, use_errno=True)


class _Attributes(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_uint64) for name in ("set", "clear", "propagation", "namespace"))


def open_tree(source: str | os.PathLike[str], *, recursive: bool = False) -> int:
    """Return a detached bind mount of a path, including its submounts if `recursive` is set."""
    flags = _CLONE | os.O_CLOEXEC | (_RECURSIVE if recursive else 0)
    return _syscall(_OPEN_TREE, _CWD, os.fsencode(source), flags)


def new_mount(kind: str, **options: str) -> int:
    """Return a detached mount of a new file system that needs no source, such as `tmpfs`."""
    context = _syscall(_FSOPEN, kind.encode(), _CLOSE_ON_EXEC)
    try:
        for name, value in options.items():
            _syscall(_FSCONFIG, context, _SET_STRING, name.encode(), value.encode(), 0)
        _syscall(_FSCONFIG, context, _CREATE, None, None, 0)
        return _syscall(_FSMOUNT, context, _CLOSE_ON_EXEC, 0)
    finally:
        os.close(context)


def move_mount(tree: int, target: int | str | os.PathLike[str]) -> None:
    """Attach a detached mount at a path or file descriptor."""
    if isinstance(target, int):
        _syscall(_MOVE_MOUNT, tree, b"", target, b"", _FROM_EMPTY | _TO_EMPTY)
    else:
        _syscall(_MOVE_MOUNT, tree, b"", _CWD, os.fsencode(target), _FROM_EMPTY)


def unmount_all(target: str | os.PathLike[str]) -> None:
    """Lazily unmount everything mounted at a path. Errors are ignored."""
    while not _libc.umount2(os.fsencode(target), _DETACH | _NO_FOLLOW):
        continue


def set_propagation(tree: int, kind: str, *, recursive: bool = False) -> None:
    """Set a mount's propagation type to one of the keys of `PROPAGATION`."""
    _mount_setattr(tree, recursive, _Attributes(propagation=PROPAGATION[kind]))


def set_read_only(tree: int, *, recursive: bool = False) -> None:
    """Make a mount read-only."""
    _mount_setattr(tree, recursive, _Attributes(set=_READ_ONLY))


def set_nosuid(tree: int, *, recursive: bool = False) -> None:
    """Set `nosuid` on a mount, which disables setuid bits and file capabilities."""
    _mount_setattr(tree, recursive, _Attributes(set=_NO_SET_ID))


def set_nodev(tree: int, *, recursive: bool = False) -> None:
    """Set `nodev` on a mount, which disables its device nodes."""
    _mount_setattr(tree, recursive, _Attributes(set=_NO_DEVICES))


def set_noexec(tree: int) -> None:
    """Set `noexec` on a mount, so that its files cannot be executed."""
    _mount_setattr(tree, False, _Attributes(set=_NO_EXECUTION))


def set_nosymfollow(tree: int, *, recursive: bool = False) -> None:
    """Set `nosymfollow` on a mount, so that its symlinks are not followed."""
    _mount_setattr(tree, recursive, _Attributes(set=_NO_LINKS))


def set_idmap(tree: int, namespace: int, *, recursive: bool = False) -> None:
    """Make a mount ID-mapped, using the user namespace descriptor `namespace`."""
    _mount_setattr(tree, recursive, _Attributes(set=_IDMAP, namespace=namespace))


def has_mount_setattr() -> bool:
    """Return whether the kernel has mount_setattr(2), which came with ID-mapped mounts in Linux 5.12."""
    try:
        _mount_setattr(-1, False, _Attributes(set=_READ_ONLY))
    except OSError as error:
        return error.errno != errno.ENOSYS
    return True


def _mount_setattr(tree: int, recursive: bool, attributes: _Attributes) -> None:
    flags = _EMPTY_PATH | (_RECURSIVE if recursive else 0)
    _syscall(_MOUNT_SETATTR, tree, b"", flags, ctypes.byref(attributes), ctypes.sizeof(attributes))


def _syscall(number: int, *arguments: object) -> int:
    """Invoke a system call by number and return its result, or raise `OSError`."""
    result = _libc.syscall(number, *arguments)
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return int(result)
