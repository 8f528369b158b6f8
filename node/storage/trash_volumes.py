"""Rename volumes into and out of the trash, and delete those of expired and discarded entries."""

import math
import time
from contextlib import suppress
from functools import partial

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.projects import trash
from lxdnode.node.projects.trash import volumes_of
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.storage import POOLS
from lxdnode.node.records.trash import TRASH, TrashedObject
from lxdnode.node.settings.keys import TRASH_RETENTION
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.deletions import Expired, Requested
from lxdnode.node.storage.pools import Pools, recover_volume_rename
from lxdnode.node.storage.volume_snapshots import SHIFTS, ShiftIntent
from lxdnode.node.store.tables import Tx

TABLES = (TRASH.name, PROJECTS.name, POOLS.name)
"""The tables whose changes can make a trash entry due for deletion."""
_LONGEST_WAIT = 3600.0
"""Seconds between two checks while there are entries. The wait does not follow changes of the wall clock."""


class TrashVolumes:
    """The data of this member's trash entries. Methods raise NodeError, or DriverError if a host operation fails.

    In a shared pool, the volumes are not active on any member, so that each can restore them.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self.kept_intents: list[StateKind[ShiftIntent]] = [SHIFTS]
        """The kinds of intent records that stay with an entry, so that a restored object completes their work."""

    async def move_in(self, id: str, entry: TrashedObject, name: str) -> None:
        """Rename the volumes of a locked object, whose name on the host is `name`, into the trash. Safe to repeat."""
        await self._node.watermark.advance()
        view = self._node.store.view()
        driver = self._pools.driver(trash.pool_name(view, entry))
        try:
            for live, stored in zip(volumes_of(view, id, entry, name), volumes_of(view, id, entry), strict=True):
                await recover_volume_rename(driver, stored, live)
                if driver.is_shared:
                    await driver.release(live)  # A daemon start may have created its mount point again.
                    await driver.release(stored)
        except (DriverError, OSError) as error:
            project = trash.project_name(view, entry)
            command = shell_command("lxd-node trash delete", id, project=project)
            raise NodeError(
                f'Failed to move "{entry.name}" to the trash: {error_message(error)}. lxd-node keeps trying. To '
                f'delete it permanently instead, run "{command}"'
            ) from error

    async def check_exists(self, id: str, entry: TrashedObject) -> None:
        """Raise NodeError if the volume of a trash entry is missing from its pool."""
        view = self._node.store.view()
        driver = self._pools.driver(trash.pool_name(view, entry))
        if not await driver.has_volume(volume := volumes_of(view, id, entry)[-1]):
            raise NodeError(f'Cannot restore "{entry.name}": its data is missing from {driver.location(volume)}')

    async def move_out(self, id: str, entry: TrashedObject, name: str) -> None:
        """Rename a trash entry's volumes back to the on-host name `name`.

        The object that is being restored must be locked and in the phase `pending`.
        """
        await self._node.watermark.advance()
        view = self._node.store.view()
        driver = self._pools.driver(trash.pool_name(view, entry))
        for live, stored in zip(volumes_of(view, id, entry, name), volumes_of(view, id, entry), strict=True):
            if live != stored and await driver.has_volume(live):
                raise NodeError(
                    f'Cannot restore "{entry.name}": an orphaned volume exists at {driver.location(live)}. Restore '
                    'under another name, or see "lxd-node adopt" for how to recover the orphaned volume'
                )
            if live == stored:  # The snapshot of a custom volume is named by its ID.
                await driver.activate(live)
            elif await driver.has_volume(stored):
                await driver.rename_volume(stored, live.name)

    async def wait_for_deletions(self, project: str) -> None:
        """Delete the due trash entries of a project with limits, before another of its objects goes to the trash.

        A client could otherwise fill the trash faster than the background task empties it. Failed deletions are left to
        that task.
        """
        view = self._node.store.view()
        async for id, entry in Sliced(trash.in_project(view, project) if trash.has_bounds(view, project) else ()):
            if entry.member == self._node.member and trash.due_time(view, entry) <= time.time():
                with suppress(DriverError, NodeError, OSError):
                    await self._delete(id)

    async def delete_due(self) -> float | None:
        """Delete the entries that are due, and return the seconds until the next one is."""
        view = self._node.store.view()
        earliest = math.inf
        failures = []
        async for id, entry in Sliced(view.all(TRASH)):
            if entry.member != self._node.member:
                continue
            if (due := trash.due_time(view, entry)) > time.time():
                earliest = min(earliest, due)
                continue
            try:
                await self._delete(id)
            except (DriverError, NodeError, OSError) as error:  # One entry must not block the others.
                failures.append(error)
        if failures:
            raise failures[0]
        return None if earliest == math.inf else min(earliest - time.time(), _LONGEST_WAIT)

    async def _delete(self, id: str) -> None:
        async with self._node.locks.hold_briefly(f"trash:{id}"):
            await self._delete_locked(id)

    async def _delete_locked(self, id: str) -> None:
        def discard(tx: Tx) -> TrashedObject | None:
            entry = tx.get(TRASH, id)
            if entry is None or entry.member != self._node.member or trash.due_time(tx, entry) > time.time():
                return None
            if entry.expires_at <= time.time():
                trash.discard(tx, [id], "expired", Expired(TRASH_RETENTION))
            else:  # A user has deleted its pool or its project.
                trash.discard(tx, [id], "pool deleted", Requested())
            return tx.get(TRASH, id)

        node = self._node
        commit = partial(node.store.transact, requestor=f"member:{node.member}", pure=True)
        if (entry := await commit(discard, request="discard trash entry")) is None:
            return
        assert entry.deletion is not None, "the entry has been discarded"
        pool = node.store.view().get(POOLS, entry.pool)
        if pool and pool.phase != "deleting":
            async with self._pools.mount_lock(pool.name):
                if trash.pool_name(node.store.view(), entry):
                    volumes = volumes_of(node.store.view(), id, entry)
                    await deletions.delete_volumes(self._pools.driver(pool.name), volumes, entry.deletion)
        pool = node.store.view().get(POOLS, entry.pool)
        if pool and pool.phase == "deleting" and str(node.member) in pool.parts:
            return  # The pool's removal deletes the volumes, and needs the records.
        for kind in self.kept_intents:
            await node.local_state.delete(kind, id)
        for step in list(trash.batched_deletions(node.store.view(), id, entry)):
            await commit(step, request=f"delete trash entry {entry.name}")
