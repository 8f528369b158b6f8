"""The stage of a start: where liblxc finds the files of an unprivileged container. It looks for them as the container's
root, who may enter no pool and no directory of the daemon.

Owns what others could get there meanwhile; refuses to start anything. The stage is a read-only file system in memory.
It belongs to ids of the container that are no account's, so the container's root may pass. Whoever else has those ids
can change nothing in it, and finds no file of the container that belongs to the host's root. Rejected: to give those
ids a directory of the daemon, in which they could put links; and to let liblxc map the owners, which shows set-user-id
programs as they are on the disk until then."""

import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import detached, idmap
from lxdnode.drivers.runtime.configure import Configuration, Mount, Part

_MAPPED = "idmap=container"
_ROOT = "rootfs"


@asynccontextmanager
async def staged(configuration: Configuration) -> AsyncIterator[Configuration]:
    """The configuration that liblxc gets in the block. DriverError. A daemon that dies leaves the stage mounted."""
    if not configuration.idmap:
        yield configuration
        return
    try:
        yield await trio.to_thread.run_sync(_build, configuration)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(clear, configuration.stage)


def clear(stage: Path) -> None:
    """Takes a stage away. Its directory stays if a recursive disk has copied the stage while that was empty. Blocks."""
    with suppress(OSError):
        idmap.unmount(stage)


def _build(configuration: Configuration) -> Configuration:
    stage, parts = configuration.stage, dict(enumerate(configuration.parts))
    shown = {number: part for number, part in parts.items() if isinstance(part, Mount) and _is_due(configuration, part)}
    try:
        _open(configuration, {_ROOT: True} | {str(number): mount.source.is_dir() for number, mount in shown.items()})
        idmap.mount(configuration.rootfs, stage / _ROOT, _map_of_root(configuration), configuration.readonly)
        parts |= {number: _show(mount, stage / str(number), configuration.idmap) for number, mount in shown.items()}
    except OSError as error:
        raise DriverError(f"Its files cannot be mounted in {stage}: {error.strerror}") from None
    return replace(configuration, rootfs=stage / _ROOT, parts=tuple(parts.values()))


def _is_due(configuration: Configuration, mount: Mount) -> bool:
    """Whether liblxc could not mount it from where it is. What liblxc makes read-only is not locked (mounts.py), and
    its recursive mounts do not leave out the stages below."""
    is_kept = mount.source.is_relative_to(configuration.stopped.parent)
    return is_kept or mount.locked or _MAPPED in mount.options or "rbind" in mount.options


def _open(configuration: Configuration, points: dict[str, bool]) -> None:
    """Mounts the stage with empty mount points: name -> whether it is a directory."""
    configuration.stage.parent.mkdir(mode=0o711, exist_ok=True)
    configuration.stage.mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as opened:
        opened.callback(os.close, tree := detached.new("tmpfs"))
        top = Path(f"/proc/self/fd/{tree}")
        for name, is_directory in points.items():
            (top / name).mkdir() if is_directory else (top / name).touch()
        top.chmod(0o100)
        os.chown(top, *idmap.unused_ids(configuration.idmap))
        detached.make_read_only(tree)
        detached.place(tree, configuration.stage)
        detached.propagate(tree, "unbindable")  # No recursive disk of another container takes it along.


def _map_of_root(configuration: Configuration) -> idmap.IdMap:
    """A root that has come shifted gets a map too, which has the container's ids alone and changes none. A backup can
    bring set-user-id programs of the host's root. And through a plain mount of btrfs, root inside could remove
    subvolumes of other volumes by their numbers."""
    if configuration.idmapped:
        return configuration.idmap
    own = tuple(msgspec.structs.replace(entry, Nsid=entry.Hostid) for entry in configuration.idmap)
    return own if idmap.can_map(configuration.rootfs) else ()


def _show(mount: Mount, target: Path, entries: idmap.IdMap) -> Part:
    if mount.locked or _MAPPED in mount.options:
        idmap.mount(mount.source, target, entries if _MAPPED in mount.options else (), mount.locked)
    else:
        with ExitStack() as opened:
            opened.callback(os.close, tree := detached.copy(mount.source, recursive=True))
            detached.propagate(tree, "slave", recursive=True)  # The container goes on hearing of the source's mounts.
            detached.place(tree, target)
    return msgspec.structs.replace(mount, source=target, options=tuple(one for one in mount.options if one != _MAPPED))
