"""Resolve the symlinks in an application's mount points, because liblxc does not mount through any.

The image and the volumes are untrusted. Their symlinks are only read, and are interpreted as the container would.
The functions block, and raise InvalidSetting.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.files import Root

ReadLink = Callable[[str], str]
"""Returns the target of the symlink at an absolute path in one file system. Raises OSError for anything else."""
_RUNTIME_DIRECTORIES = ("dev", "proc", "sys")
"""liblxc mounts these itself, and relies on them while it still has privileges."""
_MAX_STEPS = 256
_MAX_ROUNDS = 8
_MAX_TARGET_BYTES = 512
"""liblxc cuts a mount entry at 4096 bytes, and so loses its options. Escaping can make a path four times as long."""


def normalize(path: str) -> str:
    """Return a disk's `path` as an absolute one without `.` and `..`."""
    return os.path.normpath("/" + path.lstrip("/"))


def no_links(path: str) -> str:
    """The `ReadLink` of a file system that is not searched."""
    raise FileNotFoundError(path)


def resolve_in(root: Root, path: str) -> str:
    """Return the path without symlinks that a mount point has in one tree. It need not exist."""
    return _checked(path, _resolve(path, {"/": root.read_link}))


def resolve_all(image: ReadLink, mounts: Mapping[str, ReadLink]) -> dict[str, str]:
    """Return the path without symlinks for each mount point. One may lead through the files of the others."""
    targets: dict[str, str] = {}
    for _ in range(_MAX_ROUNDS):
        before = dict(targets)
        for path in sorted(mounts, key=normalize):
            others = {target: mounts[other] for other, target in targets.items() if other != path}
            targets[path] = _resolve(path, others | {"/": image})
        if targets == before:
            return {path: _checked(path, target) for path, target in targets.items()}
    raise InvalidSetting("The paths of the disks lead through each other's symlinks. Use paths without symlinks")


def _resolve(path: str, trees: Mapping[str, ReadLink]) -> str:
    remaining = normalize(path).split("/")[::-1]
    names: list[str] = []
    for _ in range(_MAX_STEPS):
        if not remaining:
            return "/" + "/".join(names)
        name = remaining.pop()
        if name == "..":
            del names[-1:]
        elif name not in ("", "."):
            names.append(name)
            if link := _link_at(names, trees):
                del names[0 if link.startswith("/") else -1 :]
                remaining += link.split("/")[::-1]
    raise InvalidSetting(f'The path "{path[:200]}" has a loop of symlinks, or too many names. Use another path')


def _link_at(names: list[str], trees: Mapping[str, ReadLink]) -> str:
    if names[0] in _RUNTIME_DIRECTORIES:
        return ""
    depth = next(count for count in range(len(names), -1, -1) if "/" + "/".join(names[:count]) in trees)
    with suppress(OSError):
        if depth < len(names):
            return trees["/" + "/".join(names[:depth])]("/" + "/".join(names[depth:]))
    return ""


def _checked(path: str, target: str) -> str:
    if target == normalize(path):
        return target
    if not target.isprintable() or len(target.encode()) > _MAX_TARGET_BYTES:
        raise InvalidSetting(
            f'A symlink leads from "{path}" to a path that is too long or unprintable. Use another path'
        )
    names = target.split("/")[1:]
    is_reserved = target == "/" or (names[0] in _RUNTIME_DIRECTORIES and names[:2] != ["dev", "shm"])
    if is_reserved:
        raise InvalidSetting(
            f'A symlink leads from "{path}" to "{target}", where no disk may be mounted. Use another path'
        )
    return target
