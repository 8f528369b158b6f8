"""List the directories of a backup and read its files, without restoring anything. Paths are as in a file restore."""

import os
import posixpath
from collections.abc import Iterable, Iterator
from contextlib import suppress
from urllib.parse import unquote_to_bytes

import trio

from lxdnode.drivers.restic import sparse_files
from lxdnode.drivers.restic.repository import DirectoryNode
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.offsite_backups.manifest import FILES_PART, SavedBackup, sparse_part, tags
from lxdnode.node.offsite_backups.restore_files import locate_saved, mount_points
from lxdnode.node.offsite_backups.restore_plan import RestoreOptions
from lxdnode.node.operations.cancellation import interruptible


def children(directory: str, paths: Iterable[str], kind: str) -> Iterator[DirectoryNode]:
    """Yield the entries that a listing of `directory` needs so that a user can navigate to the absolute `paths`.

    `kind` is the restic file type of those paths.
    """
    prefix = directory.rstrip("/") + "/"
    for path in paths:
        name, _, rest = path.removeprefix(prefix).partition("/")
        if path.startswith(prefix) and name:
            yield DirectoryNode(name=os.fsencode(name).decode(errors="replace"), type="dir" if rest else kind)


def _sparse_paths(backup: SavedBackup, tree: str) -> list[str]:
    return ["/" + os.fsdecode(unquote_to_bytes(name)) for name in backup.manifest.sparse.get(tree, ())]


async def list_directory(backup: SavedBackup, options: RestoreOptions, limit: int) -> tuple[list[DirectoryNode], int]:
    """List the directory `options.path` in a backup. Return its first `limit` entries by name, and the total count.

    Raises:
        NodeError: The backup has no such directory, or the client may not read it.
    """
    source = locate_saved(backup, options, options.path)
    path = posixpath.join("/", source.tree, source.path).rstrip("/")
    own, nodes, total = await backup.repository.list_directory(tags(backup.id, FILES_PART), path, limit)
    # Sparse files are in an archive, and a mount point exists only if the instance has been started with its disk.
    sparse = children(f"/{source.path}", _sparse_paths(backup, source.tree), "file")
    mounts = children(options.path, mount_points(backup, options), "dir")
    unlisted = {node.name: node for node in (*sparse, *mounts)}
    if not unlisted and (own is None or own.type != "dir"):
        raise NotFound(f"Backup {backup.id} has no directory {options.path}. Symbolic links are not followed")
    merged = unlisted | {node.name: node for node in nodes}
    return [merged[name] for name in sorted(merged)[:limit]], total + len(merged) - len(nodes)


async def write_file(backup: SavedBackup, options: RestoreOptions, descriptor: int) -> None:
    """Write the regular file `options.path` to a pipe. An operation's cancellation may interrupt this.

    Raises:
        NodeError: The backup has no such file, or the client may not read it.
    """
    source = locate_saved(backup, options, options.path)
    path = f"/{source.tree}/{source.path}".rstrip("/")
    async with trio.lowlevel.FdStream(os.dup(descriptor)) as pipe:
        with interruptible(), suppress(trio.BrokenResourceError):  # The reader reports why it has left.
            if f"/{source.path}" in _sparse_paths(backup, source.tree):
                archive = tags(backup.id, sparse_part(source.tree))
                await sparse_files.stream(backup.repository, archive, source.path, pipe.send_all)
                return
            own, _nodes, _total = await backup.repository.list_directory(tags(backup.id, FILES_PART), path, 0)
            if own is None:
                raise NotFound(
                    f"Backup {backup.id} has no {options.path}. Check the path, which must not lead through a "
                    "symbolic link"
                )
            if own.type != "file":
                raise Invalid(f"{options.path} is not a regular file, so it cannot be downloaded. Restore it instead")
            await backup.repository.stream(tags(backup.id, FILES_PART), path, pipe.send_all)
