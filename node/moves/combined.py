"""Undo a move that changes several of an instance's pool, project, name, settings and member, if a step fails."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import msgspec

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.config import cloud_init
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.records import STATUS, Devices, Expanded, expand
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

T = TypeVar("T")
_FIRST_BOOT_KEYS = (cloud_init.INSTANCE_ID, "volatile.apply_template")
"""A rename sets these keys, which make the guest configure itself again."""


class CombinedMove:
    """Remembers an instance as it was before the first step of a move, in order to return it to that state."""

    def __init__(
        self, node: Node, lifecycle: Lifecycle, source: MoveSource, planned: Expanded, operation: str, requestor: str
    ) -> None:
        """Begin a move, after which the instance would have the settings of `planned`."""
        self._node = node
        self._lifecycle = lifecycle
        self._source = source
        self._id = planned.id
        self._planned = planned
        self._operation = operation
        self._requestor = requestor
        self._old = self._current()
        self._snapshots = lifecycle.root_volumes.snapshot_names(planned.id)
        self._has_changed = False

    @asynccontextmanager
    async def step(self) -> AsyncIterator[None]:
        """Run one atomic step of the move in the block.

        Raises:
            NodeError: A step after the first failed. The message says whether the earlier ones were undone, and where
                the instance is.
        """
        try:
            yield
        except (NodeError, DriverError, OSError) as error:
            if not self._has_changed:
                raise
            try:
                await self._undo()
                outcome = "The move was undone"
            except (NodeError, DriverError, OSError) as second:
                outcome = f"The move could not be undone ({error_message(second)})"
            raise NodeError(f"{error_message(error)}. {outcome}: {self._describe()}") from error
        self._has_changed = True

    async def _undo(self) -> None:
        id = self._id
        old = self._old
        now = self._current()
        if now.record.member != self._node.member:
            raise NodeError("the instance has left its member")
        if now.qualified_name != old.qualified_name:
            await self._lifecycle.rename(id, old.name, self._requestor, old.project, self._restore_settings)
        if now.record.pool != old.record.pool:
            await self._source.change_pool(id, old.record.pool, self._operation, self._requestor)
        await self._lifecycle.update(id, self._requestor, lambda _now: None, self._old_settings)
        await self._node.store.transact(
            self._restore_first_boot_keys, requestor=self._requestor, request=f"undo move of {old.qualified_name}"
        )

    def _old_settings(self, now: Expanded) -> dict[str, Any]:
        """Return the settings without the move's changes. Other requests may have made edits between its steps."""
        old = self._old
        planned = self._planned
        pool = now.record.pool
        devices = _revert(*(_in_pool(instance.record.devices, pool) for instance in (old, planned, now)))
        for name, device in _in_pool(old.devices, pool).items():
            if is_root(device) and name not in old.record.devices and devices.get(name) == device:
                del devices[name]  # The change of the pool has copied it from a profile.
        return {
            "config": _revert(old.local, planned.local, now.local) | now.status.volatile,
            "devices": snapshot_db.with_root_pool(devices, old.devices | devices, pool),
            "profiles": old.profiles if now.profiles == planned.profiles else now.profiles,
        }

    def _restore_settings(self, tx: Tx) -> None:
        db.update(tx, self._id, self._lifecycle.host, **self._old_settings(expand(tx, self._id)))

    def _restore_first_boot_keys(self, tx: Tx) -> None:
        status = expand(tx, self._id).status
        kept = {key: value for key, value in status.volatile.items() if key not in _FIRST_BOOT_KEYS}
        restored = without_empty({key: self._old.status.volatile.get(key, "") for key in _FIRST_BOOT_KEYS})
        tx.put(STATUS, self._id, msgspec.structs.replace(status, volatile=kept | restored))

    def _describe(self) -> str:
        view = self._node.store.view()
        now = self._current()
        text = f'instance "{now.name}" is in project "{now.project}" and pool "{now.record.pool}"'
        if is_clustered(view):
            text += f" on {name_of(view, now.record.member)}"
        if self._old_settings(now) != {"config": now.local, "devices": now.record.devices, "profiles": now.profiles}:
            text += ", with the new settings"
        if self._snapshots and not self._lifecycle.root_volumes.snapshot_names(self._id):
            text += ". Its snapshots were deleted as requested"
        return text

    def _current(self) -> Expanded:
        return expand(self._node.store.view(), self._id)


def _revert(old: Mapping[str, T], planned: Mapping[str, T], now: Mapping[str, T]) -> dict[str, T]:
    """Return `now` with the old value of each key that has its planned value."""
    sources = {key: old if now.get(key) == planned.get(key) else now for key in {**old, **now}}
    return {key: source[key] for key, source in sources.items() if key in source}


def _in_pool(devices: Devices, pool: str) -> Devices:
    return {name: device | {"pool": pool} if is_root(device) else device for name, device in devices.items()}
