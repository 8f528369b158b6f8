"""Decide when this member starts and stops answering for fixed addresses.

See node/networks/DESIGN.md, "External addresses".
"""

import dataclasses
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeVar

import structlog
import trio
from msgspec.structs import replace

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.network.external.announcement import Links
from lxdnode.drivers.network.external.probe import Endpoint
from lxdnode.drivers.network.netlink_monitor import watch_links
from lxdnode.node.machinery.tasks import STEP, Subject
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import find_member
from lxdnode.node.networks.external import backend_health, db, moves
from lxdnode.node.networks.external.decision import Situation, decide
from lxdnode.node.networks.external.host import HostAddresses
from lxdnode.node.networks.external.probes import Probes
from lxdnode.node.networks.external.problems import LastingProblems
from lxdnode.node.networks.external.status import UNCHECKED, Candidates
from lxdnode.node.records.external_addresses import (
    HOLDINGS,
    LOAD_BALANCERS,
    REACH,
    Reach,
    find_service,
    holding_of,
    services,
)
from lxdnode.node.records.failover import LEASES
from lxdnode.node.records.instances import HEALTH
from lxdnode.node.records.members import MEMBER_SETTINGS, MEMBERS, is_witness, settings_of
from lxdnode.node.records.networks import FORWARDS
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View, in_batches
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
T = TypeVar("T")
_REPORT = Subject("report the interfaces for fixed addresses", "", "")
TASK = "fixed-addresses"
_TABLES = (HOLDINGS, REACH, FORWARDS, LOAD_BALANCERS, LEASES, SETTINGS, MEMBERS, MEMBER_SETTINGS, HEALTH)
_INTERVAL = 2.0
"""Seconds between passes, which repair routes and notice heartbeats, and between probes. Both need an address."""
_LINK_INTERVAL = 1.0
"""Minimum seconds between readings of the interfaces, which change with each start of an instance."""
_TURN = 4.0
"""Seconds that each member gets to take a free address before the next one tries too."""
_SHUTDOWN_TIMEOUT = 10.0


class Lease(Protocol):
    """Interface of this member's failover lease: its time-limited permission to answer for fixed addresses."""

    fence: Fence
    on_held: Callable[[], None]

    @property
    def is_held(self) -> bool:
        """Whether this member's failover lease is valid.

        If it is, the local database shows every failover that has moved something away from this member.
        """

    def want_for_addresses(self, is_wanted: bool) -> None:
        """Set whether this member should acquire its failover lease for fixed addresses, even before it has any."""


class ExternalAddresses:
    """Makes this member answer for the fixed addresses that are assigned to it, and gives them up when they move."""

    def __init__(self, node: Node, lease: Lease) -> None:
        self._node = node
        self._lease = lease
        self._holder: _Holder | None = None
        self._is_shut_down = False
        self.problems = LastingProblems(node)

    async def run(self, raft: RaftNode) -> None:
        """Start and stop answering for fixed addresses as the database changes, until cancelled.

        After the cancellation, the host keeps answering for its addresses.
        """
        if self._is_shut_down:
            return
        async with trio.open_nursery() as nursery, raft.watch(*(table.name for table in _TABLES)) as changes:
            self._holder = holder = _Holder(self._node, self._lease, self.problems, nursery)
            self._lease.on_held = holder.wake
            nursery.start_soon(holder.run)
            async for _ in changes:
                holder.wake()

    def health(self, address: str) -> dict[Endpoint, str]:
        """Return the health of each probed backend port of a load balancer whose address is on this member."""
        translator = self._holder.host.translators.get(address) if self._holder else None
        return translator.health if translator else {}

    async def shut_down(self) -> None:
        """Stop answering for all fixed addresses, because the host shuts down.

        If failover is on and the cluster keeps its quorum, the addresses are first passed to other members.
        """
        node = self._node
        self._is_shut_down = True
        if (holder := self._holder) is None:
            return
        holder.is_stopping = True
        if moves.preview(node, node.member) and not db.why_not_automatic(node.store.view()):
            await moves.wait_for_members(node)
            holder.wake()
            if node.members.is_dispensable():
                await moves.wait_for_handover(node, _SHUTDOWN_TIMEOUT)
        await holder.stop()


class _Holder:
    """The passes over the addresses, for as long as one Raft node runs."""

    def __init__(self, node: Node, lease: Lease, problems: LastingProblems, nursery: trio.Nursery) -> None:
        self._node = node
        self._problems = problems
        self._probes = Probes(node.directory)
        self._lease = lease
        self._wake = trio.Event()
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._links: Links | None = None
        self._links_changed = trio.Event()
        self._claimed: dict[str, bool] = {}
        """`Holding.is_leased` of each address for which this member's last proposal was a claim that has committed."""
        self._free_since: dict[str, tuple[int, float]] = {}
        """The revision of each free address's record, and when this member first saw it as free."""
        self._better_since: dict[str, dict[int, float]] = {}
        """For each address that this member holds, since when other members have done better, by their IDs."""
        self._wants_lease = False
        self.host = HostAddresses(node.directory, lease.fence, nursery, self.wake)
        self.is_stopping = False

    def wake(self) -> None:
        self._wake.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._ended.wait()
        for address in self.host.addresses():
            await self.host.withdraw(address)

    async def run(self) -> None:
        try:
            with self._scope:
                while True:
                    if self._has_work():
                        await self._work()
                    self._lease.want_for_addresses(False)
                    await self._sleep(math.inf)
        finally:
            self._ended.set()

    def _has_work(self) -> bool:
        return bool(self._node.store.view().raw_records(HOLDINGS.name, "") or self.host.addresses())

    async def _sleep(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._wake.wait()
        self._wake = trio.Event()

    async def _work(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_links)
            nursery.start_soon(self._read_links)
            nursery.start_soon(self._probe)
            while self._has_work():
                if self._links:
                    await self._pass(self._links)
                await self._sleep(_INTERVAL)
            nursery.cancel_scope.cancel()
        self._links = None
        self._free_since.clear()
        await self._problems.update()

    async def _probe(self) -> None:
        node = self._node
        while True:
            started = trio.current_time()
            view = node.store.view()
            links = None if is_witness(view, node.member) else self._links
            if links and await self._probes.run_round(view, node.member, links):
                self.wake()
            await self._problems.update()
            await trio.sleep_until(started + _INTERVAL)

    async def _watch_links(self) -> None:
        async for _ in watch_links():
            self._links_changed.set()

    async def _read_links(self) -> None:
        while True:
            self._links_changed = trio.Event()
            self._links = await trio.to_thread.run_sync(Links)
            self.wake()
            await trio.sleep(_LINK_INTERVAL)
            with trio.move_on_after(30 * _LINK_INTERVAL):  # In case of a change just before the subscription.
                await self._links_changed.wait()

    async def _pass(self, links: Links) -> None:
        node = self._node
        for address in self.host.addresses() | self._claimed.keys():
            if node.store.exclusion_reason or holding_of(node.store.view(), address).member != node.member:
                await self._withdraw(address)
        self._wants_lease = False
        steps = {_REPORT: partial(self._report, links)}
        for address in sorted(node.store.view().raw_records(HOLDINGS.name, "")):
            steps[Subject("hold", HOLDINGS.name, address)] = partial(self._follow, links, address)
        failed = {STEP}
        async for subject, step in Sliced(() if node.store.exclusion_reason else steps.items()):
            try:
                await step()
            except Exception as error:  # One address must not keep the others from being held.
                node.tasks.report(TASK, error, subject)
                failed.add(subject)
        for subject in node.tasks.statuses[TASK].errors.keys() - failed:
            node.tasks.resolve(TASK, subject)
        self._lease.want_for_addresses(self._wants_lease)

    async def _report(self, links: Links) -> None:
        view = self._node.store.view()
        member = self._node.member
        reaches = {}
        async for service in Sliced(services(view)):
            recorded = view.get(REACH, str(member), service.address)
            reach = self._probes.complete(service.address, self.host.reach(links, service), recorded or Reach())
            if reach != recorded:
                reaches[service.address] = reach
        for batch in in_batches(reaches):
            changed = {address: reaches[address] for address in batch}
            await self._commit(partial(db.report, member=member, reaches=changed), "check the fixed addresses")

    async def _follow(self, links: Links, address: str) -> None:
        view = self._node.store.view()
        holding = holding_of(view, address)
        member = self._node.member
        if holding.member != member and db.is_free(view, holding):
            await self._take(view, address)
            return
        self._free_since.pop(address, None)
        if holding.member != member:
            self._wants_lease |= holding.target == member and not db.why_not_automatic(view)
            return
        service = find_service(view, address)
        if service is None or any(reach.is_own for _member, reach in view.all(REACH, address)):
            await self._release(address)
        elif not await self._hand_over(view, address):
            await self.host.prepare(links, service, await backend_health.of_instances(view, service))
            await self._keep(address)

    async def _take(self, view: View, address: str) -> None:
        """Claim a free address if it is this member's turn."""
        revision = view.revision(HOLDINGS, address)
        if address not in self._free_since or self._free_since[address][0] != revision:
            self._free_since[address] = (revision, trio.current_time())
        waited = trio.current_time() - self._free_since[address][1] - holding_of(view, address).delay
        if waited < 0 or self.is_stopping or is_paused(view):  # The old cluster may still answer.
            return
        if find_service(view, address) is None:
            await self._release(address)
            return
        candidates = Candidates(view, self._node.members)
        successors = candidates.successors(address)
        if self._node.member in successors:
            # A silent target may have stalled. A member that has not reported may be the only one in the subnet.
            target = holding_of(view, address).target
            is_awaiting = target not in successors if target else UNCHECKED in candidates.obstacles(address).values()
            turn = successors.index(self._node.member) + is_awaiting
            if waited >= turn * scaled_timeout(_TURN) and await self._claim(view, address):
                logger.info("took a fixed address", address=address)

    async def _claim(self, view: View, address: str) -> bool:
        is_leased = not db.why_not_automatic(view)
        if is_leased:
            self._wants_lease = True
            self._lease.want_for_addresses(True)
            if not self._lease.is_held:
                return False
            self.host.arm(address)  # It is already announced if failover has just been switched on.
        self._claimed.pop(address, None)
        revision = view.revision(HOLDINGS, address)
        claim = partial(db.claim, address=address, member=self._node.member, revision=revision, is_leased=is_leased)
        if not await self._commit(claim, f"hold the fixed address {address}"):
            return False
        await self._node.watermark.advance()  # The next daemon process must not withdraw it for lack of this entry.
        self._claimed[address] = is_leased
        return True

    async def _keep(self, address: str) -> None:
        """Answer for an address of which the database names this member as the holder."""
        node = self._node
        view = node.store.view()
        is_automatic = not db.why_not_automatic(view)
        if holding_of(view, address).member == node.member and self._claimed.get(address) != is_automatic:
            await self._claim(view, address)
        holding = holding_of(node.store.view(), address)
        is_claimed = holding.member == node.member and self._claimed.get(address) == holding.is_leased
        if is_claimed and (self._lease.is_held or not holding.is_leased):
            applied = await self.host.announce(address, is_leased=holding.is_leased)
            if applied and applied != holding.applied:
                update = partial(db.update, address=address, old=holding, new=replace(holding, applied=applied))
                await self._commit(update, f"announce the fixed address {address}")

    async def _hand_over(self, view: View, address: str) -> bool:
        """Take the next step of a move, if the address has to move and can. Return whether there was one."""
        holding = holding_of(view, address)
        situation = self._situation(view, address)
        decision = decide(situation)
        target = 0 if decision.member == holding.member else decision.member
        if target != holding.target:
            update = partial(db.update, address=address, old=holding, new=replace(holding, target=target))
            await self._commit(update, f"move the fixed address {address}")
            return True
        if target not in situation.successors:
            return False
        if situation.is_automatic and db.lease_state(view, target) != "active":
            return False  # Until its successor has a lease, the address is better off here.
        logger.info("passing a fixed address on", address=address, reason=f"this member {decision.reason}")
        await self._release(address, time.time() if situation.paths.does_better(target, holding.member) else 0.0)
        return True

    def _situation(self, view: View, address: str) -> Situation:
        """Return the facts that decide whether this member keeps an address, and time those that do better."""
        node = self._node
        candidates = Candidates(view, node.members)
        shared = candidates.situation(address)
        now = trio.current_time()
        earlier = self._better_since.get(address, {})
        better = (member for member in shared.successors if shared.paths.does_better(member, node.member))
        self._better_since[address] = {member: earlier.get(member, now) for member in better}
        is_recent = node.log.liveness().get(shared.target, math.inf) < scaled_timeout(2 * _TURN)
        return dataclasses.replace(
            shared,
            is_target_stalled=is_recent and shared.target not in candidates.reachable,
            retirement=_retirement(view, node.member),
            problem="is shutting down" if self.is_stopping and node.members.is_dispensable() else shared.problem,
            better_for={member: now - since for member, since in self._better_since[address].items()},
        )

    async def _release(self, address: str, rerouted_at: float = 0.0) -> None:
        await self._withdraw(address)
        release = partial(db.release, address=address, member=self._node.member, rerouted_at=rerouted_at)
        await self._commit(release, f"release the fixed address {address}")

    async def _withdraw(self, address: str) -> None:
        self._claimed.pop(address, None)
        self._better_since.pop(address, None)
        await self.host.withdraw(address)

    async def _commit(self, func: Callable[[Tx], T], request: str) -> T:
        return await self._node.store.transact(func, requestor=f"member:{self._node.member}", request=request)


def _retirement(view: View, member: int) -> str:
    """Return why a member is no longer meant to hold addresses, as a predicate, or ""."""
    record = find_member(view, member)
    if settings_of(view, member).evacuated:
        return "is evacuated"
    if is_witness(view, member):
        return "is a witness"
    return "is leaving the cluster" if record and record.phase == "leaving" else ""
