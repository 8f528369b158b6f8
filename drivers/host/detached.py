"""Mounts that are in no place yet: the kernel's calls that copy one, change it, and put it in its place.

Owns their numbers; refuses to know what is mounted, and for whom. All raise OSError."""

import ctypes
import os

_OPEN_TREE, _MOVE_MOUNT, _FSOPEN, _FSCONFIG, _FSMOUNT, _MOUNT_SETATTR = 428, 429, 430, 431, 432, 442
_CLOSE_ON_EXEC, _CREATE = 1, 6
_CWD, _CLONE, _RECURSIVE, _EMPTY_PATH = -100, 1, 0x8000, 0x1000
_FROM_EMPTY, _TO_EMPTY = 0x4, 0x40
_DETACH, _NO_FOLLOW = 2, 8
_READ_ONLY, _NO_SET_ID, _NO_DEVICES, _IDMAP, _NO_LINKS = 0x1, 0x2, 0x4, 0x00100000, 0x00200000
PROPAGATION: dict[str, int] = {"unbindable": 1 << 17, "private": 1 << 18, "slave": 1 << 19, "shared": 1 << 20}
"""How mounts below one, and below its source, tell each other of changes."""
_libc = ctypes.CDLL(None, use_errno=True)


class _Attributes(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_uint64) for name in ("set", "clear", "propagation", "namespace"))


def copy(source: str | os.PathLike[str], *, recursive: bool = False) -> int:
    """A detached copy of the mount that shows a path, from there on; `recursive`: with those below."""
    flags = _CLONE | os.O_CLOEXEC | (_RECURSIVE if recursive else 0)
    return _call(_OPEN_TREE, _CWD, os.fsencode(source), flags)


def new(kind: str) -> int:
    """A detached mount of a new file system that needs no source, such as `tmpfs`."""
    context = _call(_FSOPEN, kind.encode(), _CLOSE_ON_EXEC)
    try:
        _call(_FSCONFIG, context, _CREATE, None, None, 0)
        return _call(_FSMOUNT, context, _CLOSE_ON_EXEC, 0)
    finally:
        os.close(context)


def place(tree: int, target: int | str | os.PathLike[str]) -> None:
    """Mounts a detached copy on a path, or on what a descriptor names."""
    if isinstance(target, int):
        _call(_MOVE_MOUNT, tree, b"", target, b"", _FROM_EMPTY | _TO_EMPTY)
    else:
        _call(_MOVE_MOUNT, tree, b"", _CWD, os.fsencode(target), _FROM_EMPTY)


def take_away(target: str | os.PathLike[str]) -> None:
    """Takes all mounts from a path, also while they are in use; nothing where the kernel takes none."""
    while not _libc.umount2(os.fsencode(target), _DETACH | _NO_FOLLOW):
        continue


def propagate(tree: int, kind: str, *, recursive: bool = False) -> None:
    """Sets one of PROPAGATION."""
    _change(tree, recursive, _Attributes(propagation=PROPAGATION[kind]))


def make_read_only(tree: int, *, recursive: bool = False) -> None:
    """Has nobody write through it."""
    _change(tree, recursive, _Attributes(set=_READ_ONLY))


def ignore_set_ids(tree: int, *, recursive: bool = False) -> None:
    """Has no program there give its owner's ids, or capabilities, to who runs it."""
    _change(tree, recursive, _Attributes(set=_NO_SET_ID))


def ignore_nodes(tree: int, *, recursive: bool = False) -> None:
    """Has no node there open a device."""
    _change(tree, recursive, _Attributes(set=_NO_DEVICES))


def follow_no_links(tree: int, *, recursive: bool = False) -> None:
    """Has nobody who takes a way through it follow a link there."""
    _change(tree, recursive, _Attributes(set=_NO_LINKS))


def map_owners(tree: int, namespace: int, *, recursive: bool = False) -> None:
    """Shows owners as the user namespace of a descriptor has them."""
    _change(tree, recursive, _Attributes(set=_IDMAP, namespace=namespace))


def _change(tree: int, recursive: bool, attributes: _Attributes) -> None:
    flags = _EMPTY_PATH | (_RECURSIVE if recursive else 0)
    _call(_MOUNT_SETATTR, tree, b"", flags, ctypes.byref(attributes), ctypes.sizeof(attributes))


def _call(number: int, *arguments: object) -> int:
    """What the call of a number returns, for which Python has no function."""
    found = _libc.syscall(number, *arguments)
    if found < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return int(found)
