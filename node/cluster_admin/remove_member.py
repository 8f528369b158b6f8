"""Remove a member, or a server whose join is incomplete, from the cluster. A failed removal is rolled back.

If the member has too many records for one transaction, its access is revoked first, and the records are then deleted in
batches. In the opposite order, the member would stay trusted during the deletion. If the member that runs the removal
dies, the leader deletes the remaining records.
"""

from collections.abc import Callable, Iterator
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.storage import registry
from lxdnode.node.auth import logins
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.errors import NodeError, TooLarge, Unavailable
from lxdnode.node.http.connection import request
from lxdnode.node.images import db as image_db
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.machinery.local_state import StateKind
from lxdnode.node.members import db as member_db
from lxdnode.node.networks.external import moves as address_moves
from lxdnode.node.projects import trash
from lxdnode.node.reconcile.per_member_db import active_member_ids
from lxdnode.node.records.deletions import Requested
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES
from lxdnode.node.records.trash import TRASH
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View, in_batches
from lxdnode.node.tls import keypair
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

LEAVE_TIMEOUT = 30.0
"""Seconds within which a leaving member must lose its vote, and again within which it must confirm its reset."""

_TRASH_TIMEOUT = 300.0
"""Seconds that a leaving member may take to delete one trash entry."""
_ROLLBACK_RETRY_INTERVAL = 5.0
"""Seconds between attempts to roll back a failed removal."""
TxFunction = Callable[[Tx], None]
_POLL_INTERVAL = 10.0
"""Seconds between checks for records of removed members. Checking on every change would add work to every write."""


class _RemovalIntent(msgspec.Struct):
    """Intent record for a member removal that this member is performing, keyed by the ID of the member to remove."""


_REMOVALS = StateKind("removals", _RemovalIntent)


class MemberRemovals:
    """Performs the member removals requested on this member."""

    def __init__(self, node: Node, resources: ResourceManagers) -> None:
        self._node = node
        self._resources = resources
        self._rollback_failed = trio.Event()  # Set when a failed removal could not be rolled back.

    # Joining servers

    async def remove_joiner(self, name: str, force: bool, requestor: str) -> bool:
        """Remove a server that is still joining, and return whether there was one with this name.

        With `force`, the cluster certificate is replaced, because the server was given its key.
        """

        def rule(tx: Tx) -> bool:
            if (joiner := member_db.joining(tx, name)) is None:
                return False
            self.discard_join(tx, joiner.number)
            if force:
                logins.revoke_all(tx)
            if force and (renewed := self._new_cluster_keypair(joiner)):
                member_db.set_cluster_keypair(tx, renewed)
            return True

        return await self._node.store.transact(rule, requestor=requestor, request="remove member")

    async def abort_join(self, number: int) -> bool:
        """Discard the records of a server's failed join, unless the join has in fact succeeded.

        Returns:
            True if the join succeeded, in which case the server stays a member.
        """

        def rule(tx: Tx) -> bool:
            self.discard_join(tx, number)
            member = member_db.find_member(tx, number)
            return member is not None and member.phase == "member"

        return await self._node.store.transact(rule, requestor="join", request="drop")

    def discard_join(self, tx: Tx, number: int) -> None:
        """Delete the record and the pool and network state of a server that is still joining.

        Members are unaffected.
        """
        member = member_db.find_member(tx, number)
        if member is not None and member.phase == "joining":
            member_db.remove(tx, member)
            self._resources.storage.remove_member(tx, number)
            self._resources.networks.remove_member(tx, number)

    # Members

    def obstacles(self, view: View, number: int) -> list[str]:
        """Return the reasons for which a member cannot be removed without force."""
        reasons = []
        for check in self._checks(view, number):
            try:
                check()
            except NodeError as error:
                reasons.append(str(error))
        return reasons

    def _checks(self, view: View, number: int) -> list[Callable[[], None]]:
        of_resources = (partial(manager.check_removable, view, number) for manager in self._resources)
        return [*of_resources, partial(member_db.check_removable, view)]

    async def remove(self, name: str, force: bool, requestor: str) -> None:
        """Remove a member: demote it from voter, revoke its access, and ask it to reset itself.

        With `force`, the member is not reset and so keeps the cluster's private key. The cluster certificate is
        therefore replaced, and clients must accept the new one.
        """
        node = self._node
        await node.store.barrier()
        view = node.store.view()
        departing = member_db.get_by_name(view, name)
        if not force:
            for check in self._checks(view, departing.number):
                check()
        async with node.locks.hold_named("removal", name):
            await node.local_state.put(_REMOVALS, str(departing.number), _RemovalIntent())
            await self._remove(departing, force, requestor)
            await node.local_state.delete(_REMOVALS, str(departing.number))

    async def _remove(self, departing: Member, force: bool, requestor: str) -> None:
        reset = None
        try:
            reset = None if force else await self._connect(departing)
            if not force:
                await self._vacate_trash(departing, requestor)
            await self._demote_and_delete(departing, force, requestor)
            if reset is not None:
                await self._request_reset(departing, reset)
        except NodeError:
            await self._roll_back(departing.number, requestor)
            raise
        finally:
            if reset is not None:
                await trio.aclose_forcefully(reset)

    async def _vacate_trash(self, departing: Member, requestor: str) -> None:
        """Have a member delete its trash, which would keep it from resetting. Entries in shared pools are kept."""
        node = self._node

        def vacate(tx: Tx, ids: list[str]) -> None:
            heir = min(set(active_member_ids(tx)) - {departing.number}, default=None)
            for id in ids:
                if (entry := tx.get(TRASH, id)) is None or entry.in_transit:
                    continue
                if heir and (pool := tx.get(POOLS, entry.pool)) and registry.find(pool.driver).is_shared:
                    tx.put(TRASH, id, msgspec.structs.replace(entry, member=heir))
                else:
                    trash.discard(tx, [id], "member removed", Requested())

        def left() -> list[str]:
            return [id for id, _entry in trash.on_member(node.store.view(), departing.number)]

        async with node.log.watch(TRASH.name) as changes:
            for ids in in_batches(left()):
                await node.store.transact(partial(vacate, ids=ids), requestor=requestor, request="remove member")
            while left():
                with trio.move_on_after(_TRASH_TIMEOUT) as waiting:
                    await anext(changes)
                if waiting.cancelled_caught:
                    raise Unavailable(
                        f"Cannot remove member {departing.name}, because it has not emptied its trash yet. Run "
                        '"lxd-node doctor" on that member to see why'
                    )

    async def _demote_and_delete(self, departing: Member, force: bool, requestor: str) -> None:
        """Demote a member from voter, then mark it as removed and delete its records."""
        node = self._node
        await node.store.transact(
            lambda tx: member_db.begin_removal(tx, departing.number, node.member),
            requestor=requestor,
            request="remove member",
        )
        if not force:
            await address_moves.wait_until_left(node, departing.number)
        await self._wait_until(
            lambda: not self._is_voter(departing.number), f"{departing.name} did not give up its vote"
        )

        def rule(tx: Tx, *, with_all: bool = True) -> None:
            member_db.remove(tx, departing)
            for manager in self._resources:
                if not force:
                    # Something may have been created there in the meantime.
                    manager.check_removable(tx, departing.number)
                if with_all:
                    manager.remove_member(tx, departing.number)
            if force:  # The member could have written logins in anyone's name.
                logins.revoke_all(tx)
            if renewed is not None:
                member_db.set_cluster_keypair(tx, renewed)

        renewed, before = self._new_cluster_keypair(departing) if force else None, node.store.view()
        try:
            await node.store.transact(rule, requestor=requestor, request="remove member")
        except TooLarge:  # Revoke its access no matter how many records it has.
            await node.store.transact(
                partial(rule, with_all=False), requestor=requestor, request="remove member", waits=True
            )
            await delete_member_records(node, self._resources, departing.number)
        else:
            self._resources.instances.schedule_maas_cleanup(before)

    async def _roll_back(self, number: int, requestor: str) -> None:
        """Roll back a failed removal. A member left in the leaving phase would never vote again."""
        try:
            await self._node.store.transact(
                lambda tx: member_db.cancel_removal(tx, number, self._node.member),
                requestor=requestor,
                request="roll back member removal",
            )
        except NodeError as error:
            logger.warning("failed to roll back a member removal, will retry", member=number, error=str(error))
            self._rollback_failed.set()
        else:
            await self._node.local_state.delete(_REMOVALS, str(number))

    async def run_cleanup(self, raft: RaftNode) -> None:
        """Roll back unfinished removals begun on this member, and clean up after removed members, until cancelled."""
        await self._roll_back_all(raft)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_clean_up_removed_members, self._node, self._resources, raft)
            while True:
                await self._rollback_failed.wait()
                await trio.sleep(_ROLLBACK_RETRY_INTERVAL)
                self._rollback_failed = trio.Event()
                await self._roll_back_all(raft)

    async def _roll_back_all(self, raft: RaftNode) -> None:
        await raft.wait_until_caught_up()
        async with self._node.locks.hold_named("removal", "keep"):
            for number in self._node.local_state.names(_REMOVALS):
                await self._roll_back(int(number), f"member:{self._node.member}")

    def _new_cluster_keypair(self, departing: Member) -> KeyPair | None:
        """Generate a new cluster key pair after a forced removal.

        Returns None, and logs an error, if the certificate was supplied by an administrator, who must then replace it.
        """
        if keypair.is_autogenerated(self._node.server_keypair.certificate):
            return keypair.generate()
        logger.error(
            "a removed member has the key of the cluster's certificate: replace it (lxd-node cluster certificate)",
            member=departing.name,
        )
        return None

    def _is_voter(self, number: int) -> bool:
        member = member_db.find_member(self._node.store.view(), number)
        return member is not None and member.voter

    async def _connect(self, departing: Member) -> trio.abc.Stream:
        """Connect to the leaving member while it is still trusted."""
        try:
            return await self._node.peers.connect(departing.number)
        except Unavailable as error:
            raise Unavailable(f"{error}. If the member is permanently unavailable, remove it with --force") from error

    async def _request_reset(self, departing: Member, stream: trio.abc.Stream) -> None:
        """Ask a removed member to reset itself.

        Time and response size are limited, because it is no longer trusted and other removals are waiting.
        """
        try:
            with trio.fail_after(LEAVE_TIMEOUT):
                (await request(stream, "PUT", "/1.0/cluster", {"enabled": False}, limit=2**16)).metadata()
        except (NodeError, trio.TooSlowError) as error:
            logger.warning("a removed member did not reset itself", member=departing.name, error=str(error) or "silent")

    async def _wait_until(self, condition: Callable[[], bool], message: str) -> None:
        """Wait until a change to the member records makes a condition true.

        Raises:
            Unavailable: The condition is still false after `LEAVE_TIMEOUT` seconds. The message starts with `message`.
        """
        async with self._node.log.watch(MEMBERS.name) as changes:
            with trio.move_on_after(LEAVE_TIMEOUT):
                while not condition():
                    await anext(changes)
                return
        raise Unavailable(f"{message} within {LEAVE_TIMEOUT:g} s; try again")


async def _clean_up_removed_members(node: Node, resources: ResourceManagers, raft: RaftNode) -> None:
    """On the leader, delete leftover records of removed members, until cancelled.

    The member that began the removal may never come back to finish it.
    """
    while True:
        await raft.wait_until_leader()
        for number in _members_with_resource_state(node.store.view()):
            await delete_member_records(node, resources, number)
        await trio.sleep(_POLL_INTERVAL)


def _members_with_resource_state(view: View) -> list[int]:
    """Return the IDs of the members that have pool or network state. That is deleted last, and is cheap to scan."""
    definitions = (*view.all(POOLS), *view.all(NETWORKS))
    return sorted({int(number) for _id, definition in definitions for number in definition.parts})


async def delete_member_records(node: Node, resources: ResourceManagers, number: int) -> None:
    """Delete the remaining records of a member if it was removed.

    A failure is only logged, because the member's access is already revoked.
    """
    before = node.store.view()
    member = before.get(MEMBERS, str(number))
    if member is None or member.phase != "removed":
        return
    rest: list[TxFunction] = [partial(manager.remove_member, number=number) for manager in resources]
    try:
        for rule in [
            *_trash_deletions(before, number),
            *_instance_deletions(before, number),
            *_volume_deletions(before, number),
            *_image_deletions(before, number),
            *rest,
        ]:
            await node.store.transact_until_committed(
                rule, requestor=f"member:{node.member}", request=f"delete records of member {member.name}"
            )
    except NodeError as error:
        logger.error("failed to delete the records of a removed member", member=member.name, error=str(error))
    resources.instances.schedule_maas_cleanup(before)


def _trash_deletions(view: View, number: int) -> Iterator[TxFunction]:
    def unless_taken_over(id: str, rule: TxFunction, tx: Tx) -> None:
        if (entry := tx.get(TRASH, id)) and entry.member == number:
            rule(tx)

    for id, entry in trash.on_member(view, number):
        yield from (partial(unless_taken_over, id, rule) for rule in trash.batched_deletions(view, id, entry))


def _instance_deletions(view: View, number: int) -> Iterator[TxFunction]:
    def unless_taken_over(id: str, rule: TxFunction, tx: Tx) -> None:
        if (record := tx.get(INSTANCES, id)) and record.member == number:
            rule(tx)

    for id in (id for id, instance in view.all(INSTANCES) if instance.member == number):
        for rule in snapshot_db.batched_deletions(view, id, partial(instance_db.delete_records, id=id)):
            yield partial(unless_taken_over, id, rule)


def _image_deletions(view: View, number: int) -> Iterator[TxFunction]:
    for fingerprint in image_db.all_fingerprints(view):
        if number in image_db.member_ids(view, fingerprint):
            yield partial(image_db.drop_removed_member, fingerprint=fingerprint, member=number)


def _volume_deletions(view: View, number: int) -> Iterator[TxFunction]:
    def unless_taken_over(pool: str, id: str, snapshots: list[str], tx: Tx) -> None:
        if (record := tx.get(VOLUMES, id, pool)) and record.member == number:
            volumes_db.drop_with_member(tx, pool, id, snapshots)

    for pool, _record in view.all(POOLS):
        for id in (id for id, volume in view.all(VOLUMES, pool) if volume.member == number):
            for snapshots in in_batches(view.raw_records(VOLUME_SNAPSHOTS.name, id)) or [[]]:
                yield partial(unless_taken_over, pool, id, snapshots)
