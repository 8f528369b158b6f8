"""The steps of an evacuation or restore that run on the member that has the instance: stop, move and start."""

import uuid
from collections.abc import Callable, Sequence
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.evacuation import db, policy
from lxdnode.node.instances import groups
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.lifecycle.autostart import shutdown_timeout
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action
from lxdnode.node.moves.db import MoveAborted
from lxdnode.node.moves.source import MoveSource
from lxdnode.node.operations.cancellation import OperationCancelled
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)


class Relocation(msgspec.Struct):
    """Request to move an instance for an evacuation, a restore or a stateless move.

    Attributes:
        member: ID of the member that is being evacuated or restored, or that a stateless move leaves.
        target: ID of the member to move the instance to.
        mode: `auto`, `migrate` or `live-migrate`.
        requestor: The client that asked for the evacuation or restore, for the lifecycle events.
        name: The instance's name after the move, or "" to keep it.
        others: IDs of the other instances of its group, which move with it. The mode must then be `migrate`.
        namesakes: IDs of the target's own volumes that the instances may use there (see `moves.volumes.namesakes`).
    """

    member: int
    target: int
    mode: str
    requestor: dict[str, str] = {}
    name: str = ""
    others: list[str] = []
    namesakes: list[str] = []


class Resumption(msgspec.Struct):
    """Request to start an instance after the evacuation or restore of a member has moved it.

    `requestor` is the client that asked for the evacuation or restore.
    """

    requestor: dict[str, str] = {}


class EvacuationSteps:
    """Stops, moves and starts this member's instances. Each step waits for other work on its instance.

    Methods take instance IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, instances: Lifecycle, moves: MoveSource, reports: StatusWriter) -> None:
        self._node = node
        self._reports = reports
        self._instances = instances
        self._runner = instances.runner
        self._moves = moves

    async def stop(self, id: str, requestor: str, mode: str) -> None:
        """Stop an instance until this member is restored. `mode` is one of `policy.STOP_MODES`."""
        record = self._node.store.view().get(INSTANCES, id)
        if record and stacks.is_one_off(record):  # It is not started again.
            await self._runner.end_one_offs(lambda one_off: one_off.qualified_name == record.qualified_name)
            if self._runner.live(id):
                raise NodeError(
                    f'The one-off container "{record.name}" does not exit. Stop it with "lxd-node stop --force"'
                )
            return
        async with locked(self._node, id, Action.STOP):
            if live := self._runner.live(id):
                await self._stop(id, self._node.member, requestor, live, mode)

    async def finish_stop(self, id: str, requestor: str) -> None:
        """Complete a shutdown that the previous daemon process began, unless the instance has been started since.

        Raises:
            Unavailable: The database does not show the instance's last start or stop yet.
        """
        async with locked(self._node, id, Action.STOP):
            if self._reports.pending_report(id):
                raise Unavailable("an earlier start or stop of the instance has not been recorded in the database yet")
            if (live := self._runner.live(id)) and (member := self._get(id).status.stopped_for):
                await self._stop(id, member, requestor, live)

    async def _stop(self, id: str, member: int, requestor: str, live: InstanceHandle, mode: str = policy.STOP) -> None:
        """Stop a locked instance, after recording that it must run again."""
        is_stopping = bool(self._get(id).status.stopped_for)  # An interrupted attempt may have begun the shutdown.
        if live.running.alive:
            await self._transact(id, requestor, partial(db.set_stopped_for, id=id, member=member))
        if live.running.alive:
            if not (mode == policy.STATEFUL_STOP and await self._try_stateful_stop(id, live)):
                timeout = 0 if mode == policy.FORCE_STOP else shutdown_timeout(self._get(id))
                await self._instances.stop_temporarily(id, live, timeout)
        elif is_stopping:
            await live.ended.wait()
        else:
            raise NodeError("The instance has just stopped or rebooted by itself")

    async def _try_stateful_stop(self, id: str, live: InstanceHandle) -> bool:
        try:
            self._runner.require_checkpoints(live.type, "Unable to checkpoint the container.")
            await self._instances.stop_stateful(id, live, power="RUNNING")
        except (NodeError, DriverError) as error:
            logger.warning("stateful stop failed, shutting down", instance=self._reports.name(id), error=str(error))
            return False
        return True

    async def relocate(self, id: str, request: Relocation, requestor: str) -> None:
        """Move an instance to another member.

        Unless the move is live, the instance arrives stopped. After a failure, the instance runs on this member as
        before.
        """
        await self._node.wait_until_ready()
        try:
            await self._relocate(id, request, requestor)
        except (NodeError, DriverError, OSError) as error:
            group = self._existing([id, *request.others])
            stopped = [
                instance
                for instance in group
                if instance.record.member == self._node.member and instance.status.stopped_for
            ]
            try:
                await groups.start_in_order(stopped, partial(self.start, requestor=requestor))
            except (NodeError, DriverError) as second:
                raise NodeError(f"{error}. The instance could not be started again either: {second}") from None
            raise

    async def _stop_group(self, member: int, requestor: str, running: Sequence[InstanceHandle]) -> None:
        """Stop the locked instances of a move by `boot.stop.priority`."""
        handles = {live.id: live for live in running}
        ordered = groups.in_order(map(self._get, handles), groups.STOP_PRIORITY)
        for later in (
            instance for instance in ordered[1:] if handles[instance.id].running.alive
        ):  # It may exit without its peer.
            await self._transact(later.id, requestor, partial(db.set_stopped_for, id=later.id, member=member))
        for instance in ordered:
            await self._stop(instance.id, member, requestor, handles[instance.id])

    async def _relocate(self, id: str, request: Relocation, requestor: str) -> None:
        ids = [id, *request.others]
        stop = partial(self._stop_group, request.member, requestor)
        async with locked(self._node, id, Action.MOVE, others=request.others):
            for instance_id in ids:
                if reason := policy.backup_obstacle(self._node.store.view(), instance_id):
                    raise NodeError(
                        reason
                        if instance_id == id
                        else (
                            f'The instance can move only together with "{self._get(instance_id).name}", which cannot '
                            f"move. {reason}"
                        )
                    )
            for instance_id in ids:
                if self._runner.live(instance_id) is None and policy.should_run(self._get(instance_id)):
                    await self._transact(
                        instance_id, requestor, partial(db.set_stopped_for, id=instance_id, member=request.member)
                    )
            running = [live for live in map(self._runner.live, ids) if live]
            instance = self._get(id)
            is_stopping = any(self._get(live.id).status.stopped_for for live in running)
            if is_stopping or any(self._needs_early_stop(instance_id, request) for instance_id in ids):
                await stop(running)
            elif running and request.mode == policy.LIVE_MIGRATE:
                await self._prepare_live_move(instance, running[0], request, requestor)
        name = request.name or instance.name
        send = partial(
            self._moves.send,
            id,
            request.target,
            name,
            requestor=requestor,
            others=request.others,
            namesakes=request.namesakes,
        )
        if request.mode == policy.LIVE_MIGRATE:
            if self._runner.live(id):
                self._runner.require_checkpoints(instance.type, "Unable to perform container live migration.")
            await send(operation=str(uuid.uuid4()), live_migration=True)
            return
        if request.mode == policy.AUTO and (live := self._runner.live(id)) and self._may_checkpoint(live):
            try:
                await send(operation=str(uuid.uuid4()), live_migration=True, stop=stop)
                return
            except (OperationCancelled, MoveAborted):
                raise
            except (NodeError, DriverError) as error:
                # The target may lack CRIU or have another ID map, or the restore may have failed there.
                if self._runner.live(id) is None or request.target not in self._node.members.reachable():
                    raise
                logger.info("live move failed, restarting instead", instance=instance.qualified_name, error=str(error))
        await send(operation=str(uuid.uuid4()), stop=stop)

    async def _prepare_live_move(
        self, instance: Expanded, live: InstanceHandle, request: Relocation, requestor: str
    ) -> None:
        """Check that a virtual machine can move live. On a shared pool, stop it with its state saved."""
        id = instance.id
        if reason := policy.live_obstacle(instance):
            raise NodeError(reason)
        if policy.moves_saved_state(self._node.store.view(), instance):
            await self._instances.stop_stateful(id, live, power="RUNNING")
            # Only now, because the next daemon process would shut down a guest that still runs.
            await self._transact(id, requestor, partial(db.set_stopped_for, id=id, member=request.member))

    def _needs_early_stop(self, id: str, request: Relocation) -> bool:
        """Return whether nothing can be copied while an instance runs: it is on a shared pool."""
        return request.mode != policy.LIVE_MIGRATE and self._moves.is_shared(id)

    def _may_checkpoint(self, live: InstanceHandle) -> bool:
        return self._runner.can_checkpoint(live.type) and not live.is_frozen

    async def start(self, id: str, requestor: str) -> bool:
        """Start an instance if it was running before the evacuation or restore, and return whether it was due."""
        await self._node.wait_until_ready()
        async with locked(self._node, id, Action.START):
            if self._runner.live(id) is not None:
                await self._transact(id, requestor, partial(db.set_stopped_for, id=id, member=0))
            elif policy.should_run(self._get(id)):
                await self._runner.start(id, stateful=self._get(id).status.stateful)
                return True
        return False

    async def _transact(self, id: str, requestor: str, func: Callable[[Tx], None]) -> None:
        request = f"evacuate instance {self._reports.name(id)}"
        await self._node.store.transact(func, requestor=requestor, request=request)

    def _existing(self, ids: Sequence[str]) -> list[Expanded]:
        return [self._get(id) for id in ids if self._node.store.view().get(INSTANCES, id)]

    def _get(self, id: str) -> Expanded:
        return expand(self._node.store.view(), id)
