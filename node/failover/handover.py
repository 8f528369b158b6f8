"""Fail over one group of instances on request, while their member may still be running.

This is called a handover (node/failover/DESIGN.md).
"""

import uuid
from collections.abc import Collection
from contextlib import suppress
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.storage import fsutil
from lxdnode.node.errors import Invalid, NodeError, Unavailable, error_message, instance_busy
from lxdnode.node.evacuation import db as evacuation_db
from lxdnode.node.failover import copies, db, replica_db
from lxdnode.node.failover.replication import Replication
from lxdnode.node.failover.targets import choose_target, why_left_behind
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.instances.lifecycle.autostart import shutdown_timeout
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.members.db import name_of
from lxdnode.node.moves.combined import has_combined_move
from lxdnode.node.networks.external.moves import wait_for_members
from lxdnode.node.records.failover import HANDOVERS, Handover, handed_over_with, has_diverged, pending_handover
from lxdnode.node.records.instances import INSTANCES, Expanded, check_created, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.retirement import volume_ref

logger = structlog.get_logger(__name__)
_RELEASE = JobKind("release", INSTANCES.name)
_CLEAN_TIMEOUT = 120.0
"""Seconds for the replication in a handover that accepts a loss. After that, the target fetches the files itself."""
_START_TIMEOUT = 60.0
"""Seconds for which a client waits for the instance's start on its new member, which keeps trying afterwards."""
_LEAVE_TIMEOUT = 60.0
"""Seconds for which a host's shutdown waits for a handover."""
_CLEANUP_TIMEOUT = 15.0
"""Seconds for which it then waits for the deletion of the old volumes, which otherwise follows at boot."""


def plan(node: Node, id: str, reason: str, *, accepts_loss: bool, exclude: Collection[int] = ()) -> Handover:
    """Choose the best member to which an instance can fail over, and return the request (a handover) for that.

    The members in `exclude` are not considered.

    Raises:
        Invalid: The instance is not protected, or no member can take it over.
    """
    view = node.store.view()
    instance = expand(view, id)
    source = instance.record.member
    others = {other: handover.target for other, handover in view.all(HANDOVERS) if not handover.error}
    try:
        if obstacle := db.handover_obstacle(view, id, source):
            raise NodeError(obstacle)
        if not accepts_loss and source not in node.members.reachable():
            force = copies.command("force", instance.project, instance.name)
            raise NodeError(
                f"{name_of(view, source)} is offline. To accept the loss of the writes since the last replication, "
                f"use {force}"
            )
        return Handover(uuid.uuid4().hex, source, choose_target(node, instance, others, exclude), reason, accepts_loss)
    except NodeError as error:
        raise Invalid(f'Cannot fail over instance "{instance.name}": {error}') from None


def plan_with_copy(node: Node, id: str, reason: str, name: str) -> Handover:
    """Return a failover request that starts an instance from the old replica or diverged data called `name`.

    Raises:
        Invalid: The instance is not down for lack of a replica, or that copy cannot be started.
    """
    view = node.store.view()
    instance = expand(view, id)
    try:
        member, copy = copies.choose(view, instance, node.members, name)
    except NodeError as error:
        raise Invalid(f'Cannot fail over instance "{instance.name}": {error}') from None
    return Handover(uuid.uuid4().hex, instance.record.member, member, reason, accepts_loss=True, copy=copy)


async def request(node: Node, id: str, handover: Handover, requestor: str) -> None:
    """Store a failover request from `plan` in the database. Its target member then carries it out. Raises NodeError."""
    description = f"request the failover of instance {expand(node.store.view(), id).qualified_name}"
    write = partial(db.request_handover, id=id, handover=handover)
    await node.store.transact(write, requestor=requestor, request=description)


async def abort(node: Node, handover: Handover, error: str) -> None:
    """Abort a requested failover for the reason `error`, if it is still pending. Raises NodeError."""
    logger.warning(
        "aborting the failover of an instance", ids=handed_over_with(node.store.view(), handover), error=error
    )
    write = partial(db.abort_handover, handover=handover, error=error)
    await node.store.transact(write, requestor=f"member:{node.member}", request="abort the failover of an instance")


async def wait_until_done(node: Node, id: str, handover: Handover) -> None:
    """Wait until the requested failover of an instance's group is complete, and the instances run again.

    Instances that are meant to be stopped are not waited for.

    Raises:
        NodeError: The handover was aborted, or the instance does not start.
    """
    view = node.store.view

    def is_started() -> bool:
        group = groups.of(view(), expand(view(), id)) if view().get(INSTANCES, id) else []
        return not any(db.unstarted_on(view(), instance) for instance in group)

    await node.log.wait_until(lambda: not pending_handover(view(), id))
    name = expand(view(), id).name
    if aborted := view().get(HANDOVERS, id):
        raise NodeError(f'Failed to fail over instance "{name}": {aborted.error}')
    is_provided = partial(node.log.wait_until, lambda: not db.is_failing_over(view(), id, handover.target))
    if await run_until(is_provided, partial(node.peers.wait_offline, handover.target)):
        with trio.move_on_after(scaled_timeout(_START_TIMEOUT)):
            await node.log.wait_until(is_started)
            return
    raise NodeError(f'Instance "{name}" has failed over, but has not started yet. See "lxd-node warning list"')


async def leave(node: Node, id: str) -> None:
    """Fail over a stopped instance to another member, because this host is shutting down.

    An instance that is not protected, or that is configured to stay on its member, is left alone.

    Raises:
        NodeError: The instance stays here, or its handover is still pending. A pending handover is concluded when the
            cluster has a quorum again.
    """
    view = node.store.view
    if db.handover_obstacle(view(), id, node.member) or why_left_behind(view(), expand(view(), id)):
        return
    await wait_for_members(node)
    if not node.members.is_dispensable():
        raise NodeError(
            "Cannot move protected instances to another member: the cluster has no quorum without this member"
        )
    handover = pending_handover(view(), id)
    if handover is None:
        handover = plan(node, id, "its host was shut down", accepts_loss=False)
        await request(node, id, handover, f"member:{node.member}")
    ids = handed_over_with(view(), handover)
    with trio.move_on_after(scaled_timeout(_LEAVE_TIMEOUT)):
        await node.log.wait_until(lambda: not pending_handover(view(), id) or node.members.has_lost_quorum())
    if pending_handover(view(), id) and not node.members.has_lost_quorum():
        await abort(node, handover, f"{name_of(view(), handover.target)} did not take over in time")
    unfinished = view().get(HANDOVERS, id)
    if unfinished:
        raise NodeError(
            unfinished.error or "The failover could not be completed, because the cluster has lost its quorum"
        )

    def is_cleaned_up() -> bool:
        return (
            not any(has_diverged(view(), node.member, instance_id) for instance_id in ids)
            or node.members.has_lost_quorum()
        )

    with trio.move_on_after(scaled_timeout(_CLEANUP_TIMEOUT)):
        await node.log.wait_until(is_cleaned_up)


async def obtain_release(node: Node, id: str, handover: Handover) -> db.Release | None:
    """On the target of a requested failover, ask the old member to stop the instance, and return its confirmation.

    Returns None once that confirmation is no longer needed.

    Raises:
        Unavailable: That member has refused or does not respond, and its lease has not expired. Also raised if this
            member is shutting down.
    """

    def is_unneeded() -> bool:
        view = node.store.view()
        return pending_handover(view, id) != handover or db.is_fenced(view, id)

    if is_unneeded():
        return None
    if node.shutdown.is_set():
        raise Unavailable(f"{name_of(node.store.view(), node.member)} is shutting down")
    send = partial(node.peers.request, handover.source, "POST", f"/internal/containers/{id}/release", handover)
    try:
        response = await run_until(
            send, partial(node.peers.wait_offline, handover.source), partial(node.log.wait_until, is_unneeded)
        )
        if is_unneeded():
            return None
        if response is None:
            raise NodeError("it is offline")
        return msgspec.convert(response.metadata(), db.Release)
    except NodeError as error:
        raise Unavailable(
            f"Cannot confirm that the instance has stopped on {name_of(node.store.view(), handover.source)}: {error}"
        ) from None


class Releases:
    """Stops this member's instances when another member asks to take them over in a requested failover.

    This needs no write to the database, so it also works when the disk is full.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        instances: Lifecycle,
        replication: Replication,
        reports: StatusWriter,
        lease: LeaseHolder,
    ) -> None:
        self._node = node
        self._reports = reports
        self._lease = lease
        self._storage = storage
        self._instances = instances
        self._replication = replication

    async def release(self, id: str, handover: Handover) -> db.Release:
        """Stop an instance's group and replicate it one last time, so that another member can take it over.

        If that is impossible and the failover request accepts a loss of data, the instances are killed.

        Raises:
            NodeError, DriverError, OSError: The instance may still be running.
        """
        runner = self._instances.runner
        await runner.wait_until_discovered()
        await self._node.store.confirm()
        group = self._pending(id, handover)
        await self._node.watermark.advance()
        # The leader has decided from a report that is a few seconds old.
        if handover.full_pool and not (await self._storage.driver(handover.full_pool).space()).is_full:
            raise NodeError(
                f'The failover is not needed, because storage pool "{handover.full_pool}" is no longer full'
            )
        await runner.end_one_offs()
        if not handover.accepts_loss:
            if any(has_combined_move(self._node.local_state, instance.id) for instance in group):
                raise instance_busy("move")  # The new member could not undo its earlier steps.
            return db.Release(handover.token, await self._release_cleanly(id, handover))
        results: list[float] = []
        done = trio.Event()
        deadline = trio.current_time() + scaled_timeout(_CLEAN_TIMEOUT) + sum(map(shutdown_timeout, group))

        async def attempt() -> None:
            try:
                with trio.move_on_at(deadline):
                    results.append(await self._release_cleanly(id, handover))
            except Exception as error:  # The instance is killed instead.
                logger.warning(
                    "failed to stop an instance cleanly for its failover, so it will be killed",
                    id=id,
                    error=error_message(error),
                )
            done.set()

        self._node.jobs.start(_RELEASE, id, attempt)  # A call that waits for a hung disk cannot be cancelled.
        with trio.move_on_at(deadline):
            await done.wait()
        if results:
            return db.Release(handover.token, results[0])
        for instance in self._pending(id, handover):
            await self._lease.kill(instance, runner.live(instance.id))
        return db.Release(handover.token)

    def _pending(self, id: str, handover: Handover) -> list[Expanded]:
        """Return the instances of a handover in the order of their stop, or raise NodeError unless it is pending."""
        view = self._node.store.view()
        ids = handed_over_with(view, handover)
        if id not in ids or any(db.handover_obstacle(view, instance_id, self._node.member) for instance_id in ids):
            raise NodeError("The failover has been aborted")
        return groups.in_order((expand(view, instance_id) for instance_id in ids), groups.STOP_PRIORITY)

    async def _release_cleanly(self, id: str, handover: Handover) -> float:
        """Shut a group down, and return the result of `_flush`."""
        runner = self._instances.runner
        ids = sorted(instance.id for instance in self._pending(id, handover))
        for instance_id in ids:
            if failure := await self._instances.pool_failure(instance_id):
                raise NodeError(failure)
        if any(map(runner.live, ids)):  # This shortens the outage, and causes none if the replication does not work.
            await self._flush(id, handover)
        async with self._instances.queued(id, Action.STOP, others=ids):
            await self._stop(self._pending(id, handover))
        return await self._flush(id, handover)

    async def _stop(self, group: list[Expanded]) -> None:
        for instance in group:
            check_created(instance.record)
        running = [(instance, live) for instance in group if (live := self._instances.runner.live(instance.id))]
        # This tells the next daemon process that a guest did not stop by itself. It may also exit without its peer.
        for instance, _live in running:
            with suppress(Unavailable):
                mark = partial(evacuation_db.set_stopped_for, id=instance.id, member=self._node.member)
                await self._reports.transact(f"release instance {instance.qualified_name}", mark)
        with trio.CancelScope(shield=True):  # A guest that stops later would count as shut down from inside.
            for instance, live in running:
                if live.running.alive:
                    await self._instances.stop_temporarily(instance.id, live, shutdown_timeout(instance))
                await live.ended.wait()
                await self._lease.kill(instance, None)  # It then starts again if the handover is aborted.

    async def _flush(self, id: str, handover: Handover) -> float:
        """Make a group's data available to the target. Return the `taken_at` of its replicas, or 0 if it needs none."""
        view = self._node.store.view()
        group = self._pending(id, handover)
        for volume in (volume_ref(view, id) for id in replica_db.volume_ids(view, group)):
            driver = self._storage.driver(volume.pool)
            if driver.is_shared and await trio.Path(path := driver.path(volume.on_host)).exists():
                await fsutil.sync(path)
        return await self._replication.replicate(id) if failover_policy.needs_replica(view, group[0]) else 0.0
