"""Mounts in running containers: made in and taken from their own mount namespaces.

Owns the thread that enters a namespace; refuses to know what is mounted.
What root inside may not take back (`ro`, `nodev` of the source) is locked by the kernel: in a mount that is copied into
the mount namespace of a lesser user namespace. liblxc's start makes such copies of the host's mounts, which is why a
read-only one must be there before (`hold`), and a directory without what is mounted below it: the kernel does not bare
what another mount has covered there. For a container that runs, a child of the spawner makes the copy
(`locking.py`)."""

import ctypes
import errno
import os
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path, PurePosixPath

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import detached
from lxdnode.drivers.host.idmap import to_host
from lxdnode.drivers.runtime.configure import Mount
from lxdnode.drivers.runtime.files import Attributes, Root
from lxdnode.drivers.runtime.inside import idmap_of, namespace_of, root_of
from lxdnode.drivers.runtime.process import Process
from lxdnode.drivers.runtime.reach import reach
from lxdnode.drivers.runtime.spawning import Spawner

_CLONE_FS, _CLONE_NEWNS = 0x200, 0x20000
_DETACH, _NO_FOLLOW = 2, 8
_libc = ctypes.CDLL(None, use_errno=True)


async def attach(spawner: Spawner, init: Process, mount: Mount) -> None:
    """Mounts into the container of an `init`; a mount point that is missing is made, or, for one that is `optional`,
    nothing is mounted. DriverError."""
    pid = init.pid
    with _refused(mount), ExitStack() as opened:
        tree = await trio.to_thread.run_sync(_tree, mount, init)
        opened.callback(os.close, tree)
        if await reach(pid, idmap_of, init):
            tree = await _lock(spawner, tree, pid)
            opened.callback(os.close, tree)
        await reach(pid, _place, init, tree, mount)


@contextmanager
def _refused(mount: Mount) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DriverError(f"{mount.source} cannot be mounted on {mount.path}: {error.strerror}") from None


async def _lock(spawner: Spawner, tree: int, pid: int) -> int:
    """A copy of a detached mount whose flags the container's root cannot change."""
    channel, _ = await spawner.open("lock", tree, pid=pid)
    locked = channel.take_descriptor()
    channel.close()
    return locked


def _place(init: Process, tree: int, mount: Mount) -> None:
    own = os.dup(tree)  # Who called us may have lost patience, and closed it.
    try:
        with root_of(init, idmap_of(init)) as root:
            if "optional" not in mount.options:
                _make_target(root, mount)
            elif not root.exists(mount.path):
                return
            with root.at(mount.path) as target:
                _inside(init, lambda: _put(own, target, mount))
    finally:
        os.close(own)


def hold(
    source: Path, target: Path, recursive: bool, read_only: bool, *, set_ids: bool = True, nodes: bool = True
) -> None:
    """Mounts a tree or a file of the host at the new path `target` of the host, for a container that is about to start.
    `set_ids`: whether set-user-id programs there work; `nodes`: whether device nodes do. DriverError."""
    options = ("rbind" if recursive else "bind", *(["ro"] if read_only else []), "shared")
    mount = Mount(source, str(target), options)
    with _refused(mount):
        target.mkdir(exist_ok=True) if source.is_dir() else target.touch()
        tree = _tree(mount, None)
        try:
            if not set_ids:
                detached.ignore_set_ids(tree, recursive=True)
            if not nodes:
                detached.ignore_nodes(tree, recursive=True)
            # It hears of the source's mounts and tells nothing back: else its end would unmount them on the host.
            for propagation in ("slave", "shared"):
                detached.propagate(tree, propagation, recursive=True)
            detached.place(tree, target)
        finally:
            os.close(tree)


async def detach(init: Process, mount: Mount) -> None:
    """Takes a mount away, also while it is in use; nothing when it has gone already. DriverError."""
    try:
        await reach(init.pid, _take, init, mount)
    except (FileNotFoundError, ProcessLookupError):
        return
    except OSError as error:
        raise DriverError(f"{mount.path} cannot be unmounted: {error.strerror}") from None


def _take(init: Process, mount: Mount) -> None:
    path = PurePosixPath("/", mount.path.lstrip("/"))
    with root_of(init) as root, root.at(str(path.parent)) as parent:
        _inside(init, lambda: _unmount(parent, path.name))
        if mount.owns_target:
            with suppress(DriverError):  # Whose it is cannot be told any more: it stays.
                _remove_target(parent, path.name, to_host(idmap_of(init), 0, 0)[0])


def _remove_target(parent: int, name: str, owner: int) -> None:
    """Removes an empty mount point that belongs to the container's root. The directory may be another one by now, such
    as one of the host's in which root inside may delete nothing."""
    found = os.stat(name, dir_fd=parent, follow_symlinks=False)
    if found.st_uid == owner:
        with suppress(OSError):  # It is not empty, or a mount again.
            if stat.S_ISDIR(found.st_mode):
                os.rmdir(name, dir_fd=parent)
            elif found.st_size == 0:
                os.unlink(name, dir_fd=parent)


def _tree(mount: Mount, init: Process | None) -> int:
    """A detached copy of the source's mount, with the options set."""
    recursive = "rbind" in mount.options
    tree = detached.copy(mount.source, recursive=recursive)
    try:
        propagation, whole = _propagation(mount)
        detached.propagate(tree, "private" if propagation == "unbindable" else propagation, recursive=whole)
        if "ro" in mount.options:
            detached.make_read_only(tree, recursive=recursive)
        if "idmap=container" in mount.options and init and idmap_of(init):
            with namespace_of(init, "user") as namespace:
                detached.map_owners(tree, namespace, recursive=recursive)
    except BaseException:
        os.close(tree)
        raise
    return tree


def _propagation(mount: Mount) -> tuple[str, bool]:
    """The kind of propagation that a mount asks for, and whether for those below it as well."""
    found = next((one for one in mount.options if one.removeprefix("r") in detached.PROPAGATION), "private")
    return found.removeprefix("r"), found.startswith("r") or "rbind" in mount.options


def _put(tree: int, target: int, mount: Mount) -> None:
    """Moves the detached mount to its place, and lets it propagate there: one that is unbindable cannot be moved, and
    one that was locked has become a slave of what was shared."""
    detached.place(tree, target)
    propagation, whole = _propagation(mount)
    detached.propagate(tree, propagation, recursive=whole)


def _make_target(root: Root, mount: Mount) -> None:
    path = PurePosixPath("/", mount.path.lstrip("/"))
    for parent in list(reversed(path.parents))[1:]:
        if not root.exists(str(parent)):
            root.make_directory(str(parent), Attributes(mode=0o755))
    if root.exists(str(path)):
        return
    if mount.source.is_dir():
        root.make_directory(str(path), Attributes(mode=0o755))
    else:
        os.close(root.create(str(path), Attributes(mode=0o644)))


def _unmount(parent: int, name: str) -> None:
    os.fchdir(parent)  # The thread's own directory: it shares none with the process any more.
    if _libc.umount2(os.fsencode(name), _DETACH | _NO_FOLLOW):
        number = ctypes.get_errno()
        if number != errno.EINVAL:  # It is no mount point: the container was first.
            raise OSError(number, os.strerror(number))


def _inside(init: Process, work: Callable[[], object]) -> None:
    """Does `work` in the mount namespace of a process, in a thread that ends with it: no other work may be done in a
    thread whose mounts have become the container's. Rejected: a child of the spawner (3 ms, and a protocol)."""
    failures: list[OSError] = []

    def enter() -> None:
        try:
            _enter(namespace)
            work()
        except OSError as error:
            failures.append(error)

    with namespace_of(init, "mnt") as namespace:
        thread = threading.Thread(target=enter, name=f"mount namespace of {init.pid}", daemon=True)
        thread.start()
        thread.join()
    if failures:
        raise failures[0]


def _enter(namespace: int) -> None:
    """Takes this thread into a mount namespace, with the root directory that it had: Python would import from the
    container's, should it have to print a warning here."""
    home = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        if _libc.unshare(_CLONE_FS) or _libc.setns(namespace, _CLONE_NEWNS):
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        os.fchdir(home)
        os.chroot(".")
    finally:
        os.close(home)
