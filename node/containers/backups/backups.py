"""Create, rename and delete backups of this member's containers (API extension `container_backup`).

Backup files are stored in `backups/` on this member only. They are named by record ID, so a rename does not touch them.
Leftovers from a daemon crash are cleaned up at startup. This module does not delete expired backups.
"""

import uuid
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import trio

from lxdnode.drivers.storage import archive, tree
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers.backups import format as backup_format
from lxdnode.node.containers.backups import rules as backup_rules
from lxdnode.node.containers.backups import signing
from lxdnode.node.containers.backups.files import path_of
from lxdnode.node.containers.intents import readable
from lxdnode.node.containers.records import Backup, Expanded, Snapshot, expand
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.containers.snapshots.pauses import pause
from lxdnode.node.durable import left_work
from lxdnode.node.members.rules import name_of
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.storage.records import POOLS
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

_STAGE = ".stage-"


class Backups:
    """Manager for the container backups on this member.

    Methods take container and backup IDs. They raise NodeError with LXD's messages, or DriverError if a host operation
    fails.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner
        self._unfinished = list(self.directory.glob(".*"))
        """Temporary files left by a previous daemon process. Listed now because new uploads can arrive before cleanup.
        """

    @property
    def directory(self) -> Path:
        """Directory that holds the backup files."""
        return self._node.directory / "backups"

    def path(self, id: str) -> Path:
        """Return the path of a backup's tarball."""
        return path_of(self._node.directory, id)

    async def create(self, container: str, backup: Backup, author: str, compressor: str = "") -> None:
        """Create a backup of a container.

        A running container is first copied, frozen for the last part of the copy, and keeps running while the copy is
        packed. A stopped container cannot be started during the backup.

        Args:
            compressor: Compression algorithm. Defaults to the server's `backups.compression_algorithm`.
        """
        compressor = compressor or self._node.settings.get("backups.compression_algorithm")
        await self._node.until_ready()
        self.directory.mkdir(mode=0o700, exist_ok=True)
        id = str(uuid.uuid4())
        stage = self.directory / f"{_STAGE}{id}"
        await self._write(author, "create", lambda draft: backup_rules.reserve(draft, container, id, backup))
        async with AsyncExitStack() as stack, Undo() as undo:
            # A running container is unlocked while tar packs. A snapshot deleted then would be exported empty.
            stack.enter_context(self._node.locks.pin(container, "backup"))
            undo.add("delete the backup record", self._forget, container, id)
            undo.add("remove the backup file", self.path(id).unlink, True)
            undo.add("remove the staging copy", tree.remove, stage)
            pack = self._pack_streams if self._has_streams(container, backup) else self._pack_files
            with interruptible():
                await pack(container, id, stage, backup.container_only, compressor)
            await tree.remove(stage)
            point_of_no_return()
            await self._write(author, "create", lambda draft: backup_rules.confirm(draft, container, id), undo)

    def _has_streams(self, container: str, backup: Backup) -> bool:
        """Return whether to create an optimized backup. As in LXD, pools without support get a plain backup."""
        pool = expand(self._node.store.view(), container).container.pool
        return backup.optimized_storage and self._storage.streams.are_saved(pool)

    async def _pack_files(self, container: str, id: str, stage: Path, container_only: bool, compressor: str) -> None:
        async with self._node.locks.hold(container, "backup"):
            readable(self._node, container)
            found, live = expand(self._node.store.view(), container), self._runner.live(container)
            volume = self._storage.container_path(found.container.pool, found.name)
            if live:
                await trio.Path(stage).mkdir(mode=0o700)
                await tree.fill(volume, stage, still=pause(live))
            else:
                await self._pack(id, found, volume, container_only, compressor)
        if live:
            await self._pack(id, found, stage, container_only, compressor)

    async def _pack(self, id: str, found: Expanded, volume: Path, container_only: bool, compressor: str) -> None:
        snapshots = self._snapshots(found, container_only)
        index, description = await self._describe(found, snapshots)
        texts = {archive.INDEX: index, archive.DESCRIPTION: description}
        names = [one.name for one in snapshots]
        async with self._storage.snapshots.mounted(found.container.pool, found.name, names) as paths:
            await archive.pack(self.path(id), volume, paths, texts, compressor, await self._signing_key())

    async def _pack_streams(self, container: str, id: str, stage: Path, container_only: bool, compressor: str) -> None:
        async with AsyncExitStack() as stack:
            async with self._node.locks.hold(container, "backup"):
                readable(self._node, container)
                found, live = expand(self._node.store.view(), container), self._runner.live(container)
                snapshots = self._snapshots(found, container_only)
                index, description = await self._describe(found, snapshots, optimized=True)
                pool, names = found.container.pool, [one.name for one in snapshots]
                saving = self._storage.streams.saving(pool, found.name, names, pause(live), description)
                save = await stack.enter_async_context(saving)
            await trio.Path(stage / archive.SNAPSHOTS).mkdir(mode=0o700, parents=True)
            saved = await save(stage)
        texts = {archive.INDEX: index}
        if self._storage.driver(pool).capabilities.subvolumes:
            texts[archive.HEADER] = backup_format.write_header(saved)
        targets = [archive.stream_of(one.snapshot, one.path) for one in saved]
        await archive.pack_streams(self.path(id), stage, targets, texts, compressor, await self._signing_key())

    async def _signing_key(self) -> bytes:
        store, member = self._node.store, f"member:{self._node.member}"
        if key := signing.get_key(store.view()):
            return key
        return await store.transact(signing.ensure_key, author=member, request="create backup signing key")

    def _snapshots(self, found: Expanded, container_only: bool) -> list[Snapshot]:
        view = self._node.store.view()
        return [] if container_only else [one for _, one in snapshot_rules.all_of(view, found.id)]

    async def _describe(
        self, found: Expanded, snapshots: list[Snapshot], *, optimized: bool = False
    ) -> tuple[bytes, bytes]:
        view = self._node.store.view()
        pool, location = view.named(POOLS, found.container.pool)[1], name_of(view, self._node.member)
        return await backup_format.write(view, found, snapshots, pool, location, optimized=optimized)

    async def rename(self, container: str, id: str, new: str, author: str) -> None:
        """Rename a backup."""
        await self._write(author, "rename", lambda draft: backup_rules.rename(draft, container, id, new))

    async def delete(self, container: str, id: str, author: str) -> None:
        """Delete a backup's file and database record."""
        await self._write(author, "delete", lambda draft: backup_rules.condemn(draft, container, id))
        self.path(id).unlink(missing_ok=True)
        await self._forget(container, id)

    async def finish(self) -> None:
        """Clean up backups whose creation or deletion was interrupted by a daemon crash."""
        for path in self._unfinished:
            with left_work(path=str(path)):
                await tree.remove(path)
        for container, id in list(backup_rules.unfinished(self._node.store.view(), self._node.member)):
            with left_work(backup=id):
                self.path(id).unlink(missing_ok=True)
                await self._forget(container, id)

    async def _forget(self, container: str, id: str) -> None:
        await self._node.forget(lambda draft: backup_rules.forget(draft, container, id), "delete record of backup")

    async def _write(self, author: str, what: str, rule: Callable[[Draft], None], undo: Undo | None = None) -> None:
        await self._node.store.transact(rule, author=author, request=f"{what} backup", undo=undo, waits=True)
