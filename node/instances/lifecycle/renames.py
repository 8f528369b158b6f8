"""Rename instances on this member.

A rename reserves the new name, renames the volumes and then updates the record. The reservation is always released
eventually. The caller must hold the instance's lock.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial

import msgspec

from lxdnode.drivers.instance_type import lxd_message
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.instances import db, name_reservations
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.intents import VOLUMES, check_name_unused
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Expanded, expand, instances_with_reservations
from lxdnode.node.records.projects import qualify
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx


class Renames:
    """Renames instances and recovers interrupted renames.

    Methods raise NodeError with LXD's messages, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, runner: Runner, data: RootVolumes, maas: Registration) -> None:
        self._node = node
        self._maas = maas
        self._runner = runner
        self._root_volumes = data
        self._in_progress: set[str] = set()
        """IDs of the instances that are being renamed."""

    def check_stopped(self, instance: Expanded) -> None:
        """Raise NodeError if an instance is running, even if its start is not recorded in the database yet."""
        if self._runner.live(instance.id) is not None:
            raise NodeError(lxd_message(db.RENAME_RUNNING_ERROR, instance.type))

    async def rename(
        self, instance: Expanded, new: str, requestor: str, project: str = "", reconfigure: db.Reconfigure | None = None
    ) -> None:
        """Rename a stopped instance, along with its volume and logs, and move it to `project` if one is given."""
        self.check_stopped(instance)
        await self._node.store.dry_run_pure(lambda tx: db.rename(tx, instance.id, new, project, reconfigure))
        for snapshot in list(self._node.store.view().raw_records(SNAPSHOTS.name, instance.id)):
            await self._root_volumes.recover_snapshot_rename(snapshot)  # Otherwise its volume would be left behind.
        self._in_progress.add(instance.id)
        try:
            await self._rename(instance, project or instance.project, new, requestor, reconfigure)
        # Not on cancellation: the volume may keep the new name until the next daemon process recovers it.
        except Exception:
            self._in_progress.discard(instance.id)
            with suppress(Unavailable):
                await self._node.deletion_retries.run_or_enqueue(self._release, instance.id)
            raise
        finally:
            self._in_progress.discard(instance.id)

    async def _rename(
        self, instance: Expanded, project: str, name: str, requestor: str, reconfigure: db.Reconfigure | None
    ) -> None:
        id, old, new, pool = instance.id, instance.qualified_name, qualify(project, name), instance.record.pool
        write = partial(self._node.store.transact, requestor=requestor, request=f"rename instance {old}")
        await write(
            partial(name_reservations.reserve, id=id, name=new), undo=Rollback()
        )  # The client waits for the outcome.
        await self._root_volumes.remove_stale_logs(new)
        check_name_unused(self._node.local_state, id, pool, new)
        async with Rollback() as undo:
            if project != instance.project:
                db.rename(preview := Tx(self._node.log.state), id, name, project, reconfigure)
                undo.add("restore the quota", self._root_volumes.apply_quota, instance)
                await self._root_volumes.prepare_project_move(instance, expand(preview, id))
            undo.add(f"rename the volume back to {old}", self._root_volumes.recover_rename, id)
            await self._root_volumes.rename(id, pool, old, new)
            renamed = replace(instance, record=msgspec.structs.replace(instance.record, name=name, project=project))
            async with self._maas.changing(instance, renamed):
                await write(
                    partial(db.rename, id=id, new=name, project=project, reconfigure=reconfigure),
                    undo=undo,
                    pure=bool(reconfigure),
                )
        await self._root_volumes.clear_intent(id)
        if reconfigure:
            await self._root_volumes.apply_quota(expand(self._node.store.view(), id))

    async def retry_rollback(self, id: str) -> None:
        """Retry the rollback of a failed rename. The caller must hold the instance's lock."""
        if self._node.ready.is_set() and self._runner.live(id) is None and self._root_volumes.has_pending_rename(id):
            await self._root_volumes.recover_rename(id)
            with suppress(Unavailable):
                await self._node.deletion_retries.run_or_enqueue(self._release, id)

    async def recover(self) -> None:
        """Release name reservations left by a previous daemon process, once their volumes have been recovered."""
        for id in instances_with_reservations(self._node.store.view()) - {*self._node.local_state.names(VOLUMES)}:
            with log_recovery_errors(instance=id):
                await self._node.deletion_retries.run_or_enqueue(self._release, id)

    async def _release(self, id: str) -> None:
        """Release an instance's name reservation, unless a move, a later rename or a volume still needs it."""

        def release(tx: Tx) -> None:
            record = tx.get(INSTANCES, id)
            is_needed = id in self._in_progress or self._root_volumes.has_pending_rename(id)
            if record and record.member == self._node.member and record.phase != "moving" and not is_needed:
                name_reservations.release(tx, id)

        await self._node.store.transact(
            release, requestor=f"member:{self._node.member}", request="release name reservation"
        )
