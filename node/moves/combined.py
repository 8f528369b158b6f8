"""Undo an interrupted move that changes several things at once: pool, project, name, settings or member."""

import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec
import trio

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, Unavailable, error_message
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.config import cloud_init
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.local_state import LocalState, StateKind
from lxdnode.node.machinery.sagas import Abandoned, NotUndone, Progress, Saga
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.operations.cancellation import shielded
from lxdnode.node.records.failover import pending_handover
from lxdnode.node.records.instances import INSTANCES, STATUS, Devices, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

T = TypeVar("T")
_FIRST_BOOT_KEYS = (cloud_init.INSTANCE_ID, "volatile.apply_template")
"""A rename sets these keys, which make the guest configure itself again."""
_REFUSAL_TIMEOUT = 10.0
"""Seconds for which an undo waits until a handover has been refused. Its target may be offline."""
Step = Callable[[], Awaitable[None]]


class _Intent(msgspec.Struct, frozen=True):
    """Intent record for a combined move: the instance before it, and as it would be afterwards."""

    old: Expanded
    planned: Expanded
    has_snapshots: bool
    requestor: str


_INTENTS = StateKind("combined-moves", _Intent)


def has_combined_move(local_state: LocalState, id: str) -> bool:
    """Return whether an instance is in an unfinished move that changes several things, such as pool and project."""
    return any(intent.old.id == id for _key, intent in local_state.all(_INTENTS))


class CombinedMoves:
    """Runs moves that take several steps, and undoes the completed steps if a later step fails."""

    def __init__(self, node: Node, lifecycle: Lifecycle, source: MoveSource) -> None:
        self._node = node
        self._lifecycle = lifecycle
        self._source = source
        self._saga = node.sagas.register(Saga(_INTENTS, self._undo, lambda intent: ([intent.old.id], [])))

    async def run(self, planned: Expanded, steps: Sequence[Step], requestor: str) -> None:
        """Run the steps of a move, which give an instance the pool, project, name, settings and member of `planned`.

        Only the last step may change the instance's member.

        Raises:
            NodeError: A step has failed. If it was not the first step, the message says whether the earlier steps were
                undone, and where the instance is.
        """
        if len(steps) < 2:
            for step in steps:
                await step()
            return
        await self._node.wait_until_ready()
        self._lifecycle.check_not_failing_over(planned.id)  # The intent would make that handover fail.
        has_snapshots = bool(self._lifecycle.root_volumes.snapshot_names(planned.id))
        intent = _Intent(self._current(planned.id), planned, has_snapshots, requestor)
        has_changed = False
        try:
            async with self._node.sagas.run(self._saga, intent) as progress:
                try:
                    await steps[0]()
                except Exception:  # There is nothing to undo, and another request may be the cause.
                    await progress.end()
                    raise
                has_changed = True
                for step in steps[1:]:
                    await step()
                await progress.end()
        except NotUndone as error:
            outcome = f"The move could not be undone ({error.obstacle})"
            raise NodeError(f"{error.failure}. {outcome}: {self._describe(intent)}") from error
        except (NodeError, DriverError, OSError) as error:
            if not has_changed:
                raise
            raise NodeError(f"{error_message(error)}. The move was undone: {self._describe(intent)}") from error

    async def _undo(self, progress: Progress[_Intent]) -> None:
        intent = progress.intent
        await self._node.store.confirm()
        with trio.move_on_after(_REFUSAL_TIMEOUT):  # A pending handover rules out every change.
            await self._node.log.wait_until(lambda: not pending_handover(self._node.store.view(), intent.old.id))
        record = self._node.store.view().get(INSTANCES, intent.old.id)
        if record is None or record.phase == "deleting":
            return
        if record.member != self._node.member:
            if progress.has_failed:
                raise Abandoned("the instance is on another member now")
            return  # The last step has committed.
        if record.phase == "moving":
            raise Unavailable("the outcome of the instance's move is not known yet")
        try:
            with shielded():
                await self._restore(intent)
        except Unavailable:
            raise
        except (NodeError, DriverError, OSError) as error:
            raise Abandoned(error_message(error)) from error

    async def _restore(self, intent: _Intent) -> None:
        old = intent.old
        id = old.id
        requestor = intent.requestor
        old_settings = partial(_old_settings, intent)

        def restore_settings(tx: Tx) -> None:
            db.update(tx, id, self._lifecycle.host, **old_settings(expand(tx, id)))

        # Another request may have renamed or moved it between two steps.
        if self._current(id).qualified_name == intent.planned.qualified_name != old.qualified_name:
            await self._lifecycle.rename(id, old.name, requestor, old.project, restore_settings)
        if self._current(id).record.pool == intent.planned.record.pool != old.record.pool:
            # With the ID of the failed operation, a late commit of the move to another member would be accepted.
            await self._source.change_pool(id, old.record.pool, str(uuid.uuid4()), requestor)
        if _has_new_settings(intent, self._current(id)):
            await self._lifecycle.update(id, requestor, lambda _now: None, old_settings)
        first_boot = partial(_restore_first_boot_keys, old=old)
        await self._node.store.transact(first_boot, requestor=requestor, request=f"undo move of {old.qualified_name}")

    def _describe(self, intent: _Intent) -> str:
        view = self._node.store.view()
        now = self._current(intent.old.id)
        text = f'instance "{now.name}" is in project "{now.project}" and pool "{now.record.pool}"'
        if is_clustered(view):
            text += f" on {name_of(view, now.record.member)}"
        if _has_new_settings(intent, now):
            text += ", with the new settings"
        if intent.has_snapshots and not self._lifecycle.root_volumes.snapshot_names(now.id):
            text += ". Its snapshots were deleted as requested"
        return text

    def _current(self, id: str) -> Expanded:
        return expand(self._node.store.view(), id)


def _old_settings(intent: _Intent, now: Expanded) -> dict[str, Any]:
    """Return the settings without the move's changes. Other requests may have made edits between its steps."""
    old = intent.old
    planned = intent.planned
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


def _has_new_settings(intent: _Intent, now: Expanded) -> bool:
    return _old_settings(intent, now) != {"config": now.local, "devices": now.record.devices, "profiles": now.profiles}


def _restore_first_boot_keys(tx: Tx, old: Expanded) -> None:
    status = expand(tx, old.id).status
    kept = {key: value for key, value in status.volatile.items() if key not in _FIRST_BOOT_KEYS}
    restored = without_empty({key: old.status.volatile.get(key, "") for key in _FIRST_BOOT_KEYS})
    tx.put(STATUS, old.id, msgspec.structs.replace(status, volatile=kept | restored))


def _revert(old: Mapping[str, T], planned: Mapping[str, T], now: Mapping[str, T]) -> dict[str, T]:
    """Return `now` with the old value of each key that has its planned value."""
    sources = {key: old if now.get(key) == planned.get(key) else now for key in {**old, **now}}
    return {key: source[key] for key, source in sources.items() if key in source}


def _in_pool(devices: Devices, pool: str) -> Devices:
    return {name: device | {"pool": pool} if is_root(device) else device for name, device in devices.items()}
