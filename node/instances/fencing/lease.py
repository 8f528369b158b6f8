"""Hold this member's failover lease while the member has protected instances or fixed addresses.

The lease is a time-limited permission to run them. This module tells the fence, a separate process, when the lease runs
out, and the fence then kills the protected instances.

The module also tracks handovers, which are requests to fail over one instance although the lease is still valid.
"""

import math
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.fence.process import now
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.errors import NodeError, Unavailable, error_message, is_internal_error
from lxdnode.node.instances import failover_policy
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.fencing import lease_db
from lxdnode.node.records.external_addresses import has_leased_addresses
from lxdnode.node.records.failover import LEASES, Lease, pending_handover
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.settings.keys import MIN_HEALING_THRESHOLD, WATCHDOG_DEVICE
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx
from lxdnode.raft.errors import Stale

logger = structlog.get_logger(__name__)
SILENT_AFTER = 3.0
"""Seconds of silence after which the leader revokes a member's failover lease, as the first step of a failover.

Silence means no heartbeat and no renewal. The member can still acquire a new lease.
"""
_RENEW_INTERVAL, _RETRY_INTERVAL, _BARRIER_TIMEOUT = 1.0, 0.2, 2.0
_KILL_GRACE = 2.0
"""Seconds that the fence gets to kill the instances."""
_START_TIMEOUT, _EXTEND_TIMEOUT = 3.0, 2.0


class NoLease(Unavailable):
    """A protected instance cannot start, because it might then run on two members at once.

    Either this member lacks the cluster's permission (its lease), or the instance is failing over.
    """


class HandingOver(NoLease):
    """A protected instance may not start on this member, because its failover to another member has been requested.

    If the instance is meant to run, the new member starts it. This member starts it if the failover is aborted.
    """


class LeaseHolder:
    """Keeps this member's lease, which is the cluster's time-limited permission to run protected instances.

    A member that has nothing to protect has no lease. The fence is the process that kills protected instances when the
    lease runs out.

    Args:
        cgroup_of: Returns the name of an instance's cgroup, whether or not it is running.

    Attributes:
        fence: This member's fence.
        on_fenced: Called while the lease is held, with the ID of each instance that was killed or refused a start for
            lack of a lease.
        on_held: Called when the lease has become valid.
        error: Why the lease was not renewed or the watchdog is not used, or "".
    """

    def __init__(self, node: Node, cgroup_of: Callable[[Expanded], str]) -> None:
        self._node = node
        self._cgroup_of = cgroup_of
        self.fence = Fence(node.directory)
        self.on_fenced: Callable[[str], None] = lambda id: None
        self.on_held: Callable[[], None] = lambda: None
        self._wants_addresses = False
        self.error = self._watchdog_error = ""
        self._eligible: frozenset[str] | None = None
        self._starting: list[str] = []
        self._refused: set[str] = set()
        self._token = ""
        self._watchdog: str | None = None
        """The watchdog with which this daemon last tried to start the fence."""
        self._min_duration: float = MIN_HEALING_THRESHOLD
        self._awaited: tuple[str, ...] = ()
        self._final_replicas: dict[str, float] = {}
        self._renewed_at = now()
        self._is_stopped = False
        self._wake, self._stepped = trio.Event(), trio.Event()

    def update(self, eligible: frozenset[str]) -> None:
        """Set the IDs of this member's instances that ask for failover, and notice changed settings."""
        self._eligible = eligible
        self._wake.set()

    def want_for_addresses(self, is_wanted: bool) -> None:
        """Set whether this member needs a failover lease in order to serve fixed addresses, even if it has none yet."""
        if is_wanted != self._wants_addresses:
            self._wants_addresses = is_wanted
            self._wake.set()

    def _covers_addresses(self) -> bool:
        is_recorded = has_leased_addresses(self._node.store.view(), self._node.member)
        return self._wants_addresses or is_recorded or bool(self.fence.addresses())

    @property
    def is_held(self) -> bool:
        """Whether this daemon has acquired the failover lease, and the lease has not run out."""
        return bool(self._token) and now() < self.fence.deadline

    @asynccontextmanager
    async def permit(self, instance: Expanded, *, is_arriving: bool = False) -> AsyncIterator[Path | None]:
        """Check that a protected instance may start during the block, and register it with the fence.

        The fence is the process that kills the instance if this member's lease runs out. Nothing is done for an
        unprotected instance.

        Args:
            is_arriving: The instance belongs to another member until its live move is committed.

        Yields:
            A file that the start must find once it has created the first process, or None without protection.

        Raises:
            NoLease: This member has no lease. If the instance is meant to run, it starts once there is one.
            HandingOver: A failover of the instance has been requested.
            NodeError: The instance has failed over.
        """
        id = instance.id
        if not (
            failover_policy.is_protected(self._node.store.view(), id)
            or id in {*self.listed(), *self.fence.registered()}
        ):
            yield None
            return
        self._starting.append(id)
        try:
            with trio.move_on_after(scaled_timeout(_START_TIMEOUT)):
                while not self.is_held:
                    await self._next_step()
            if self.is_handing_over(id):  # With a lease, this daemon knows every handover that it has confirmed.
                self._refused.add(id)
                raise HandingOver(f'Cannot start instance "{instance.name}": it is failing over. Try again afterwards')
            file = self.fence.arm(id, self._cgroup_of(instance)) if self.is_held else None
            if not self.is_held:  # Checked again, because the fence may have passed just before the registration.
                self._refused.add(id)
                raise NoLease(
                    f'Cannot start instance "{instance.name}": it is protected, and the cluster has not confirmed '
                    f'that this member may run it ({self.error or "the cluster has not responded"}). See "lxd-node '
                    'cluster status"'
                )
            if not is_arriving and not self._is_local(id):
                raise NodeError(f'Instance "{instance.name}" has failed over to another member. Repeat the command')
            yield file
        finally:
            self._starting.remove(id)
            self._wake.set()

    def update_cgroup(self, instance: Expanded) -> None:
        """Tell the fence, which kills protected instances if the lease runs out, the cgroup of an adopted instance.

        That cgroup is known only once the daemon has reattached to the instance.
        """
        if instance.id in self.fence.registered() - self.fence.fenced():
            self.fence.arm(instance.id, self._cgroup_of(instance))

    def is_handing_over(self, id: str) -> bool:
        """Return whether a failover of an instance away from this member has been requested, and is still pending."""
        handover = pending_handover(self._node.store.view(), id)
        return handover is not None and handover.source == self._node.member

    async def kill(self, instance: Expanded, live: InstanceHandle | None) -> None:
        """Kill one protected instance, and any start of it that is in progress. Raises DriverError or OSError."""
        grace = _KILL_GRACE + await self._start_fence()
        self.fence.kill(instance.id, self._cgroup_of(instance))
        if instance.id not in self.listed():  # It has lost its protection meanwhile, and the lease may have ended.
            self._wake.set()
        # Processes that wait for a failed disk cannot exit. As after a lease, they get the fence's time.
        with trio.move_on_after(grace):
            if instance.id in self._starting:
                await trio.sleep_forever()
            if live:
                await live.ended.wait()

    def start_later(self, id: str) -> None:
        """Arrange for a protected instance to be started once this member has a valid lease, by calling `on_fenced`."""
        self._refused.add(id)

    def forget(self, id: str) -> None:
        """Cancel the pending start of a protected instance that was killed or refused a start for lack of a lease.

        `on_fenced` is then not called for the instance.
        """
        self._refused.discard(id)
        self.fence.disarm(id)

    async def announce_stop(
        self, awaited: Collection[str], duration: float = 0, final_replicas: Mapping[str, float] | None = None
    ) -> None:
        """Tell the cluster, through the lease record, that this daemon is stopping on purpose and has not failed.

        Args:
            awaited: IDs of the instances that would lose data in a failover. They wait for the next daemon process.
            duration: Seconds for which the instances may keep running meanwhile, if that exceeds the threshold.
            final_replicas: See `Lease.final_replicas`.
        """
        self._final_replicas = dict(final_replicas or {})
        self._awaited = tuple(sorted(awaited))
        self._min_duration = max(duration, self._min_duration)
        with trio.move_on_after(scaled_timeout(_EXTEND_TIMEOUT)):
            while record := self._record():
                is_recorded = (record.awaited, record.final_replicas) == (self._awaited, self._final_replicas)
                if self.is_held and is_recorded and record.duration >= duration:
                    return
                await self._next_step()

    def stop(self) -> None:
        """Stop renewing this member's failover lease.

        No protected instance may be running. The fence process and its watchdog are stopped too, unless a protected
        instance is starting.
        """
        self._is_stopped = True
        if not self._starting:
            self.fence.stop()

    async def run(self, _raft: object) -> None:
        """Acquire, renew and release this member's failover lease as needed, until cancelled."""
        self._token = ""
        while not self._is_stopped:
            self._wake, delay = trio.Event(), _RETRY_INTERVAL
            try:
                delay = await self._step()
                self._set_error(self._watchdog_error)
            except Stale:
                self._set_error(self._node.store.exclusion_reason or "this member cannot reach a quorum")
            except Exception as error:  # Never crash the daemon.
                if is_internal_error(error) and error_message(error) != self.error:
                    logger.error("failed to renew this member's permission to run protected instances", exc_info=error)
                self._set_error(error_message(error))
            self._node.members.lacks_lease = delay < math.inf and now() - self._renewed_at > SILENT_AFTER
            stepped, self._stepped = self._stepped, trio.Event()
            stepped.set()
            await trio.sleep(min(delay, _RETRY_INTERVAL) if self.error else 0)
            with trio.move_on_after(delay):
                await self._wake.wait()

    async def _next_step(self) -> None:
        self._wake.set()
        await self._stepped.wait()

    def _set_error(self, error: str) -> None:
        if error and error != self.error:
            logger.warning("protected instances are at risk", reason=error)
        self.error = error

    async def _step(self) -> float:
        """Renew, change or release the lease, and return the seconds until the next step."""
        node, fence = self._node, self.fence
        if not (
            self._wanted() or self._starting or self._wants_addresses or self._record() or fence.directory.exists()
        ):
            return math.inf
        grace = _KILL_GRACE + await self._start_fence()
        started = now()
        await node.log.barrier(_BARRIER_TIMEOUT)
        if await self._renew(started) and self._eligible is not None:
            for id in self._wanted() - fence.registered():
                fence.arm(id, self._cgroup_of(expand(node.store.view(), id)))
        record, terms = self._record(), self._terms(grace)
        # New terms cannot be committed on a full disk, and the attempt would cost the lease that is held.
        is_outdated = record and msgspec.structs.replace(record, token=terms.token) != terms
        if not self._token or not record or (is_outdated and not node.log.status().disk_full):
            await self._acquire(terms)
            return 0.0 if self.listed() == terms.containers else _RENEW_INTERVAL
        if self._eligible is None:
            return _RENEW_INTERVAL
        for id in fence.registered() - {*self.listed(), *self._wanted(), *self._starting}:
            if id in fence.fenced() and self._is_local(id):
                self.on_fenced(id)
            else:
                fence.disarm(id)
        refused, self._refused = self._refused, set()
        for id in refused | (fence.fenced() & self._wanted()):
            self.on_fenced(id)
        if not (self._wanted() or self._starting or fence.registered() or self._covers_addresses()):
            await self._release()
        return _RENEW_INTERVAL

    def _terms(self, grace: float) -> Lease:
        """Return the lease that this member should have, with a new token."""
        view, listed = self._node.store.view(), set(self.listed())
        # Switching failover off must not bring the deadline forward: the instances stay armed until the commit.
        duration = failover_policy.threshold(view) or (record.duration if (record := self._record()) else 0)
        known = self._wanted() & {*listed, *self.fence.registered()}
        instances = tuple(sorted(id for id in known if id in listed or failover_policy.is_protected(view, id)))
        return Lease(
            uuid.uuid4().hex,
            max(duration, self._min_duration),
            grace,
            instances,
            awaited=self._awaited,
            final_replicas=self._final_replicas,
        )

    async def _start_fence(self) -> int:
        """Make sure that the fence runs, with the configured watchdog if possible. Return the watchdog's timeout."""
        wanted, running = self._node.settings.get(WATCHDOG_DEVICE), self.fence.running()
        if running is None or wanted not in (running.path, self._watchdog):
            self._watchdog, self._watchdog_error = wanted, ""
            try:
                await self.fence.start(wanted)
            except DriverError as error:
                if not wanted:
                    raise
                # A fence without its watchdog is better than killing the instances now.
                self._watchdog_error = f"{WATCHDOG_DEVICE} is not used: {error}"
                await self.fence.start("")
        if (running := self.fence.running()) is None:
            raise DriverError("The helper process that keeps protected instances from running twice has exited")
        return running.timeout

    async def _renew(self, started: float) -> bool:
        """Move the deadline if the database, confirmed since `started`, has this daemon's lease as active."""
        deadline = lease_db.renewed_until(self._node.store.view(), self._node.member, self._token, started)
        if deadline is None:
            self._token = ""
            return False
        was_held = self.is_held
        await self.fence.set_deadline(deadline)
        self._renewed_at = started
        if not was_held:
            self.on_held()
        return True

    async def _acquire(self, lease: Lease) -> None:
        """Acquire a lease. After a conflict, the instances that it would add are left for the next attempt.

        Nothing is renewed meanwhile, and a guest or a restricted client can change its instance's records at any rate.
        """
        member, may_add = self._node.member, True

        def write(tx: Tx) -> None:
            nonlocal may_add
            listed = set(old.containers if (old := tx.get(LEASES, str(member))) else ())
            # Should this commit late, an instance that has since been started without protection must not be added.
            kept = tuple(
                id for id in lease.containers if id in listed or (may_add and failover_policy.is_protected(tx, id))
            )
            may_add = False
            lease_db.acquire(tx, member, msgspec.structs.replace(lease, containers=kept))

        started = now()
        if self.fence.deadline > started + lease.duration:
            await self.fence.set_deadline(started + lease.duration)
        self._token = ""
        await self._node.watermark.advance()
        await self._transact(write, "allow this member to run protected instances")
        self._token = lease.token
        await self._renew(started)
        self.on_held()

    async def _release(self) -> None:
        self._token = ""
        await self._transact(
            partial(_delete, member=self._node.member), "record that this member runs no protected instances"
        )
        if not self.fence.fenced():  # Otherwise `kill` has just been called, and that instance must start again.
            self.fence.stop()

    async def _transact(self, func: Callable[[Tx], None], request: str) -> None:
        await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request)

    def _record(self) -> Lease | None:
        return self._node.store.view().get(LEASES, str(self._node.member))

    def listed(self) -> tuple[str, ...]:
        """Return the IDs of the instances that this member's lease record lists. Only those instances can fail over."""
        return record.containers if (record := self._record()) else ()

    def _is_local(self, id: str) -> bool:
        instance = self._node.store.view().get(INSTANCES, id)
        return instance is not None and instance.member == self._node.member

    def _wanted(self) -> set[str]:
        """Return the IDs of this member's protected instances. Until they are known, these are the listed ones."""
        view = self._node.store.view()
        if self._eligible is None:
            return {id for id in self.listed() if self._is_local(id) and failover_policy.is_protected(view, id)}
        return set(self._eligible) if failover_policy.threshold(view) else set()


def _delete(tx: Tx, member: int) -> None:
    if has_leased_addresses(tx, member):  # A claim whose outcome was unknown has committed.
        raise NodeError("This member must stay registered for failover, because it still has a fixed address")
    tx.delete(LEASES, str(member))
