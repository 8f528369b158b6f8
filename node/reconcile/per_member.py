"""Base reconciler for cluster-wide resources: networks and storage pools.

It creates, updates and deletes each resource on this member, records the result as per-member state, and lets API
requests wait for the other members. Subclasses do the work on the host.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import ClassVar, Generic, TypeVar

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.node.errors import Invalid, NodeError, Unavailable, error_message
from lxdnode.node.members.db import is_clustered
from lxdnode.node.members.join_request import JoinPayload, member_values
from lxdnode.node.reconcile import per_member_db as db
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.per_member import D, MemberState, ResourceType
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

CREATE_TIMEOUT = 10.0
CHANGE_TIMEOUT = 5.0
"""Seconds for which a request to change a network or pool waits for the reachable members to apply it."""
LOCAL_TIMEOUT = 120.0
"""Seconds for which a request to change a network or pool waits for the member that serves the request.

The request cannot be answered without that member's result.
"""
_FINALIZE_INTERVAL = 15.0
_POLL_INTERVAL = 0.25

T = TypeVar("T")


class ResourceReconciler(ABC, Generic[D]):
    """Reconciles one type of cluster-wide resource, networks or storage pools, on this member.

    `ensure_on_host` and `remove_from_host` must be idempotent, and raise DriverError on failure.
    """

    entity: ClassVar[str]
    """The `entity` value for this resource type in a join request's `member_config`."""

    def __init__(self, node: Node, resource_type: ResourceType[D]) -> None:
        self._node = node
        self._resource_type = resource_type
        self._applied_versions: dict[str, int] = {}
        """Version of each resource that this process has applied on the host, by ID."""
        self._created_by_join: set[str] = set()
        """IDs of the resources created locally during a join, for rolling the join back."""
        self._leaving_raft: RaftNode | None = None
        """Raft node of the cluster that this member is leaving. Its resources are no longer reconciled."""

    @abstractmethod
    async def ensure_on_host(self, record: D) -> dict[str, str]:
        """Create or update a network or pool on this host, and return its member-specific configuration."""

    @abstractmethod
    async def remove_from_host(self, record: D) -> None:
        """Remove a network or pool from this host, if it exists."""

    async def is_encrypted(self, record: D) -> bool:
        """Return whether a pool that exists on this host is encrypted here. A network never is."""
        return False

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers that the daemon runs for this resource type."""
        return [Reconciler("apply the configuration of", self._resource_type.table.name, self._ids, self.reconcile)]

    async def start(self) -> None:
        """Reconcile every resource once at startup. Failures are logged, and the reconcile loop retries them."""
        for id in self._ids():
            try:
                await self.reconcile(id)
            except (DriverError, OSError, NodeError) as error:
                logger.warning(
                    "failed to reconcile resource at startup", kind=self._resource_type.kind, id=id, error=str(error)
                )

    def _ids(self) -> Iterable[str]:
        # Deletions first: a new resource may have taken the name, and with it the location on the host.
        records = list(self._node.store.view().all(self._resource_type.table))
        return [id for id, _record in sorted(records, key=lambda item: item[1].phase != "deleting")]

    async def reconcile(self, id: str) -> None:
        """Create, update or remove a network or pool on this host to match its record, and record the result.

        Raises if the host still does not match the record.
        """
        async with self._node.locks.hold_named(f"{self._resource_type.kind}:{id}", "reconcile"):
            await self._reconcile(id)

    async def _reconcile(self, id: str) -> None:
        if self._node.log is self._leaving_raft:
            return
        record = self._node.store.view().get(self._resource_type.table, id)
        if record is None or record.phase == "defined" or not self._having(record, [self._node.member]):
            self._applied_versions.pop(id, None)
        elif record.phase == "deleting":
            await self._remove(id, record)
        elif (
            self._applied_versions.get(id) != record.version
            or record.member_state(self._node.member).seen != record.version
        ):
            await self._ensure_and_report(id, record)

    async def _ensure_and_report(self, id: str, record: D) -> None:
        part = record.member_state(self._node.member)
        try:
            self._check_name_released(id, record)
            await self._node.watermark.advance()
            config = await self.ensure_on_host(record)
            created = MemberState(state="created", config=config, seen=record.version)
            applied = msgspec.structs.replace(record, parts=record.parts | {str(self._node.member): created})
            created = msgspec.structs.replace(created, is_encrypted=await self.is_encrypted(applied))
        except Exception as error:
            # The waiting request must learn of any failure. The reconcile loop logs unexpected ones.
            self._applied_versions.pop(id, None)
            is_invalid = isinstance(error, InvalidSetting)
            failed = msgspec.structs.replace(part, reason=str(error), seen=record.version, is_invalid=is_invalid)
            if part.state != "created":
                failed = msgspec.structs.replace(failed, state="errored")
            await self._report(id, failed)
            if record.phase == "created" or not isinstance(error, DriverError | OSError):
                raise
            return
        self._applied_versions[id] = record.version
        if part.state != "created":
            self._created_by_join.add(id)
        await self._report(id, created)

    def _check_name_released(self, id: str, record: D) -> None:
        """Raise DriverError while a deleted network or pool with the same name still exists on this member."""
        for other, old in self._node.store.view().all(self._resource_type.table):
            is_namesake = other != id and (old.name_scope, old.name) == (record.name_scope, record.name)
            if is_namesake and str(self._node.member) in old.parts:
                raise DriverError(f"the deleted {self._resource_type.kind} {record.name} is still being removed")

    async def _remove(self, id: str, record: D) -> None:
        self._applied_versions.pop(id, None)
        local_member = self._node.member
        if str(local_member) not in record.parts or not await self._is_removal_confirmed(id):
            return
        try:
            await self._node.watermark.advance()
            await self.remove_from_host(record)
        except Exception as error:
            part = msgspec.structs.replace(record.member_state(local_member), reason=str(error), seen=record.version)
            await self._report(id, part)
            raise
        request = f"remove member state of {self._resource_type.kind} {record.name}"
        await self._write(request, lambda tx: db.drop_member_state(self._resource_type, tx, id, local_member))

    async def _is_removal_confirmed(self, id: str) -> bool:
        """Return whether this member must still remove a network or pool, according to an up-to-date read.

        A stale database may show a deletion that has already completed, after which a newer resource took its place.
        """
        if await self._node.store.barrier() is not None:
            raise Unavailable(
                f"the {self._resource_type.kind} is not removed from this member yet, because the cluster has not "
                "confirmed the deletion"
            )
        record = self._node.store.view().get(self._resource_type.table, id)
        return record is not None and str(self._node.member) in record.parts

    async def _report(self, id: str, part: MemberState) -> None:
        await self._write(
            f"report member state of {self._resource_type.kind} {self._name(id)}",
            lambda tx: db.report(self._resource_type, tx, id, self._node.member, part),
        )

    async def _write(self, request: str, rule: Callable[[Tx], T]) -> T:
        return await self._node.store.transact(rule, requestor=f"member:{self._node.member}", request=request)

    def _name(self, id: str) -> str:
        record = self._node.store.view().get(self._resource_type.table, id)
        return record.name if record else id

    # Waiting on behalf of API requests

    async def await_created(self, id: str) -> None:
        """Wait until every reachable member has created a resource.

        Raises:
            NodeError: A member failed, and the creation is rolled back. The message names the member and the cause.
        """
        failed, kind = await self._await_and_finalize(
            id, f"create {self._resource_type.kind} {self._name(id)}", CREATE_TIMEOUT
        )
        if failed:
            with suppress(NodeError):  # Wait for the rollback, so that the client can repeat the request at once.
                await self.await_removed(id)
        self._raise_failures(failed, kind)

    async def await_applied(self, id: str) -> None:
        """Wait until every reachable member has applied an update, and roll it back everywhere if one fails."""
        failed, kind = await self._await_and_finalize(
            id, f"change {self._resource_type.kind} {self._name(id)}", CHANGE_TIMEOUT
        )
        if failed:
            with suppress(NodeError):  # The client gets the original error. The members keep retrying.
                await self.await_changed(id)
        self._raise_failures(failed, kind)

    async def _await_and_finalize(self, id: str, request: str, limit: float) -> tuple[dict[str, str], type[NodeError]]:
        """Wait for the members to apply a network or pool change, then confirm it or roll it back.

        Returns:
            The failure reasons by member name, and the type of error for them.

        Raises:
            NodeError: The resource has changed in the meantime. The leader finalizes for a partitioned member, and the
                failure reasons are not kept.
        """
        initial, name = self._node.store.view().get(self._resource_type.table, id), self._name(id)
        await self._wait_until(
            id, lambda record: self._is_reported(record, self._reachable()), limit, wait_for_local=True
        )
        reachable = self._reachable()

        def rule(tx: Tx) -> tuple[dict[str, str], type[NodeError]]:
            record = tx.get(self._resource_type.table, id)
            if initial is None or record is None or record.phase == "deleting" or record.version != initial.version:
                raise self._superseded_error(name)
            is_invalid = any(part.is_invalid and part.seen == record.version for part in record.parts.values())
            return db.finalize(self._resource_type, tx, id, reachable), Invalid if is_invalid else NodeError

        try:
            return await self._write(request, rule)
        except Unavailable as error:
            # The original message covers only this last step, and could say that nothing was changed.
            raise Unavailable(
                f"{request}: the operation has started, but this member cannot finish it now. The cluster "
                "will complete it or roll it back. Check its state before retrying"
            ) from error

    def _superseded_error(self, name: str) -> NodeError:
        return NodeError(
            f"{self._resource_type.kind} {name} was rolled back, changed or deleted in the meantime. "
            "Check its current state"
        )

    async def await_changed(self, id: str) -> None:
        """Wait until every reachable member has applied a resource's latest version. Raise NodeError if one failed."""
        record = await self._wait_until(
            id, lambda record: self._is_reported(record, self._reachable()), CHANGE_TIMEOUT, wait_for_local=True
        )
        if record is not None:
            self._raise_failures(db.failures(record, self._node.store.view(), self._reachable()))

    async def await_removed(self, id: str) -> None:
        """Wait until every reachable member has removed a resource.

        Raises:
            NodeError: A member failed to remove it. That member keeps retrying.
        """

        def left(record: D) -> set[int]:
            return {int(number) for number in record.parts} & set(self._reachable())

        record = await self._wait_until(id, lambda record: db.is_reported(record, left(record)), CREATE_TIMEOUT)
        if record is not None:
            self._raise_failures(db.failures(record, self._node.store.view(), left(record)))

    def _having(self, record: D, member_ids: Collection[int]) -> list[int]:
        view = self._node.store.view()
        return [number for number in member_ids if db.applies_to(record, view, number)]

    def _is_reported(self, record: D, member_ids: Collection[int]) -> bool:
        return db.is_reported(record, self._having(record, member_ids))

    def _reachable(self) -> Collection[int]:
        return self._node.members.reachable() | {self._node.member}

    def _raise_failures(self, failed: dict[str, str], kind: type[NodeError] = NodeError) -> None:
        if not failed:
            return
        if not is_clustered(self._node.store.view()):
            raise kind(next(iter(failed.values())))
        raise kind("; ".join(f"member {name}: {reason}" for name, reason in failed.items()))

    async def _wait_until(
        self, id: str, is_done: Callable[[D], bool], limit: float, wait_for_local: bool = False
    ) -> D | None:
        """Wait up to `limit` seconds until a record satisfies `is_done`. Return the record, or None if it was deleted.

        Args:
            wait_for_local: Wait up to `LOCAL_TIMEOUT` for this member's own result.

        Raises:
            Unavailable: This member's own result did not arrive in time.
        """
        async with self._node.log.watch(self._resource_type.table.name) as changes:
            started = trio.current_time()
            while (record := self._node.store.view().get(self._resource_type.table, id)) is not None:
                waited = trio.current_time() - started
                waits = wait_for_local and not self._is_reported(record, [self._node.member])
                if is_done(record) or (waited >= limit and not waits):
                    return record
                if waited >= LOCAL_TIMEOUT:
                    raise Unavailable(
                        f"{self._resource_type.kind} {record.name}: "
                        f"still in progress after {LOCAL_TIMEOUT:g} s, continuing in "
                        "the background"
                    )
                # A member that goes offline writes nothing, so reachability has to be polled.
                with trio.move_on_after(_POLL_INTERVAL):
                    await anext(changes)
        return None

    async def finalize_abandoned(self, raft: RaftNode) -> None:
        """On the leader, complete or roll back network or pool changes whose requesting member went offline.

        Runs until cancelled. A change counts as abandoned if two checks find it unfinished although it has nothing left
        to wait for. A timer is used because nothing signals that a member will not return.
        """
        since: dict[tuple[str, int], float] = {}
        before: set[tuple[str, int]] = set()
        while True:
            await raft.wait_until_leader()
            await trio.sleep(_FINALIZE_INTERVAL)
            records, now = self._node.store.view().all(self._resource_type.table), trio.current_time()
            unfinished = {(id, record.version): record for id, record in records if db.is_unfinished(record)}
            since = {key: since.get(key, now) for key in unfinished}
            due = {key for key, record in unfinished.items() if not self._may_be_awaited(record, now - since[key])}
            for id, _version in sorted(due & before):
                await self._finalize(id)
            before = due

    def _may_be_awaited(self, record: D, seconds: float) -> bool:
        """Return whether an API request may still be waiting for members to apply a network or pool change.

        Finalizing too early would report a slow member's failure as a success.
        """
        return (
            record.phase != "deleting" and seconds < LOCAL_TIMEOUT and not self._is_reported(record, self._reachable())
        )

    async def _finalize(self, id: str) -> None:
        reachable = self._reachable()

        def rule(tx: Tx) -> None:
            db.finalize(self._resource_type, tx, id, reachable)
            db.drop_member_state(self._resource_type, tx, id, None)

        try:
            await self._write(f"finish {self._resource_type.kind} {self._name(id)}", rule)
        except NodeError as error:
            # Leadership or quorum was lost. The next leader continues.
            logger.info("failed to finalize resource change", kind=self._resource_type.kind, id=id, error=str(error))

    # Cluster membership changes

    def definitions(self, view: View | None = None) -> dict[str, tuple[str, dict[str, str]]]:
        """Return the networks or pools that a joining member must have, as {name: (driver, configuration)}.

        The configuration has only the cluster-wide keys.
        """
        records = db.required_for_join(self._resource_type, view or self._node.store.view())
        return {name: (getattr(record, "driver", ""), dict(record.config)) for name, record in records.items()}

    def member_keys(self, view: View) -> Iterator[tuple[str, str]]:
        """Yield (network or pool name, key) for each member-specific key that a joining member may set.

        These are the member-specific keys that this member has, except for `volatile.*`. A witness yields the keys of
        another member.
        """
        hosts = db.active_member_ids(view)
        example = hosts[0] if hosts and self._node.member not in hosts else self._node.member
        for name, record in sorted(db.required_for_join(self._resource_type, view).items()):
            for key in sorted(record.member_state(example).config):
                if not key.startswith("volatile."):
                    yield name, key

    def add_member(self, tx: Tx, number: int, joiner: JoinPayload) -> None:
        """Record for every network or pool that a joining member must have it too."""
        db.add_member(self._resource_type, tx, number, lambda name: member_values(joiner, self.entity, name))

    def check_removable(self, view: View, number: int) -> None:
        """Do nothing: networks and pools never prevent a member's removal, since every member has them."""

    def remove_member(self, tx: Tx, number: int) -> None:
        """Delete a removed member's state from the record of every network or pool."""
        db.remove_member(self._resource_type, tx, number)

    async def create_all_on_host(self) -> None:
        """Create every resource on this host as part of joining a cluster.

        Raises:
            NodeError: A resource cannot be created.
        """
        self._applied_versions.clear()
        self._created_by_join.clear()
        for id in self._ids():
            try:
                await self.reconcile(id)
                record = self._node.store.view().get(self._resource_type.table, id)
                reason = record.member_state(self._node.member).reason if record else ""
            except (DriverError, OSError) as error:
                reason = error_message(error)
            if reason:
                raise NodeError(
                    f"{self._resource_type.kind} {self._name(id)} cannot be created on this server: {reason}"
                )

    async def remove_all_from_host(self, only_created_by_join: bool = False, kept: Collection[str] = ()) -> None:
        """Remove resources from this host when it leaves the cluster or a join is rolled back.

        Args:
            only_created_by_join: Remove only the resources that were created during the join.
            kept: Names of resources to keep.
        """
        self._leaving_raft = None if only_created_by_join else self._node.log
        for id, record in self._node.store.view().all(self._resource_type.table):
            if (not only_created_by_join or id in self._created_by_join) and record.name not in kept:
                async with self._node.locks.hold_named(f"{self._resource_type.kind}:{id}", "remove"):
                    await self.remove_from_host(
                        self._resource_type.for_rollback(record) if only_created_by_join else record
                    )
        self._applied_versions.clear()
        self._created_by_join.clear()
