"""Add, check, verify and prune backup targets."""

import time
import uuid
from collections.abc import Collection, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Literal

import msgspec
import trio

from lxdnode.drivers.restic.repository import Damaged, Locked, NoRepository, Refused, RepositoryError, Snapshot
from lxdnode.drivers.storage import fsutil
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.offsite_backups import catalog, manifest, targets
from lxdnode.node.offsite_backups.jobs import Jobs, Session, check_not_paused, naming
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.offsite_backups import TARGET_STATES, TARGETS, Target, is_paused
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions
from lxdnode.node.storage.deletions import Expired, Requested, UnneededBackup
from lxdnode.node.store.tables import Tx

PROBE_URL = "/internal/backup-targets/probe"
_APPEND_ONLY = 'If the target is meant to refuse deletions, run "lxd-node backup target set {} append_only=true"'


class Maintenance:
    """Adds, checks, verifies and prunes backup targets.

    Methods raise NodeError, or DriverError if restic is not installed.
    """

    def __init__(self, node: Node, jobs: Jobs) -> None:
        self._node = node
        self._jobs = jobs

    async def add(self, target: Target, operation: Operation) -> None:
        """Add a valid target, if all reachable members can use it. An empty location gets a new repository."""
        id = str(uuid.uuid4())
        target = msgspec.structs.replace(target, created_at=time.time())
        repository = self._jobs.repository("new", target)
        with naming(target), interruptible():
            try:
                await repository.probe()
            except NoRepository:
                await repository.create()
        target = msgspec.structs.replace(target, repository=await self._probe_everywhere(target))
        point_of_no_return()
        await self._node.store.transact(
            partial(targets.add, id=id, target=target),
            requestor=operation.author,
            request=f"add backup target {target.name}",
            waits=True,
        )
        await self.synchronize(id, operation)

    async def update(self, id: str, old: Target, new: Target, operation: Operation) -> None:
        """Replace a target's settings with valid new ones. A new location or new credentials are tried first."""
        before, after = (self._jobs.repository(id, version).access for version in (old, new))
        is_moved = (before.environment(), before.files(), before.location) != (
            after.environment(),
            after.files(),
            after.location,
        )
        repository = await self._probe_everywhere(new) if is_moved else old.repository
        new = msgspec.structs.replace(new, repository=repository)
        point_of_no_return()
        await self._node.store.transact(
            partial(targets.update, id=id, old=old, new=new),
            requestor=operation.author,
            request=f"update backup target {new.name}",
            waits=True,
        )
        if old.location != new.location:
            await self.synchronize(id, operation)

    async def check(self, id: str, target: Target, operation: Operation) -> None:
        """Check that all reachable members can use a target, and update its catalogue."""
        await self._record_repository(id, await self._probe_everywhere(target), operation)
        await self.synchronize(id, operation)

    async def _record_repository(self, id: str, repository: str, operation: Operation) -> None:
        record = partial(targets.record_repository, id=id, repository=repository)
        await self._node.store.transact(record, requestor=operation.author, request="identify backup repository")

    async def synchronize(self, id: str, operation: Operation) -> None:
        """Update a target's catalogue from its repository."""
        async with self._jobs.session(id, "read", operation) as session:
            session.progress("Listing the backups")
            await catalog.synchronize(self._node, session)

    async def probe(self, target: Target) -> str:
        """Check that this member can open a target's repository and add to it, and return the repository's ID."""
        repository = self._jobs.repository("new", target)
        with naming(target):
            id = await repository.probe()
            if not is_paused(self._node.store.view()):
                with suppress(Locked):  # It is being pruned, so it is writable.
                    await repository.check_writable()
            return id

    async def _probe_everywhere(self, target: Target) -> str:
        """Check that all reachable members find the same repository at a target's location, and return its ID."""
        node = self._node
        errors: dict[int, str] = {}

        async def ask(member: int) -> None:
            try:
                if (await node.peers.request(member, "POST", PROBE_URL, msgspec.to_builtins(target))).metadata() != own:
                    errors[member] = "that member finds another repository at the target's location"
            except NodeError as error:
                errors[member] = str(error)

        with interruptible():
            own = await self.probe(target)
            async with trio.open_nursery() as nursery:
                for member in node.members.reachable() - {node.member}:
                    nursery.start_soon(ask, member)
        if errors:
            member = min(errors)
            is_unshared = target.location.startswith("/") and "install restic" not in errors[member]
            hint = ". A directory must be shared by all members" if is_unshared else ""
            raise Invalid(f"Member {name_of(node.store.view(), member)} cannot use the target: {errors[member]}{hint}")
        return own

    async def verify(self, id: str, operation: Operation) -> None:
        """Read a target's data back. Damage is recorded, and raised as NodeError."""
        async with self._recording(id, "verification"), self._jobs.session(id, "read", operation) as session:
            session.progress("Reading the data back")
            percent = int(targets.setting(session.target, "verify.percent"))
            had_damage = bool(targets.state_of(self._node.store.view(), id).damage)
            damage = ""
            try:
                with interruptible():
                    await session.repository.probe()
                    await session.repository.verify(100 if had_damage else percent)  # A sample could miss it.
            except Damaged as error:
                damage = str(error)
            await self._node.store.transact_until_committed(
                partial(_change_state, id=id, damage=damage), requestor=operation.author, request="verify backups"
            )
            with suppress(RepositoryError) if damage else nullcontext():
                await catalog.synchronize(self._node, session)
        if damage:
            raise NodeError(f'Backup target "{session.target.name}": {damage}')

    def check_prunable(self, id: str, target: Target) -> None:
        """Raise Invalid if nothing may be deleted from a target."""
        check_not_paused(self._node.store.view())
        if targets.is_append_only(target):
            raise Invalid(
                f'Backup target "{target.name}" is append-only, so lxd-node cannot delete from it. Delete old backups '
                "on the target's server"
            )

    async def prune(self, id: str, operation: Operation, deleted: Collection[str] = ()) -> None:
        """Delete the data of a target's expired and incomplete backups, and of those with the IDs in `deleted`."""
        async with self._recording(id, "pruning"), self._jobs.session(id, "prune", operation) as session:
            self.check_prunable(id, session.target)
            is_damaged = bool(targets.state_of(self._node.store.view(), id).damage)
            if is_damaged and not deleted:
                raise Invalid(f'Backup target "{session.target.name}" is damaged. Repair and verify it before pruning')
            session.progress("Deleting backups")
            with interruptible():
                repository = await session.repository.probe()  # A mount or a host name may lead elsewhere by now.
            await self._record_repository(id, repository, operation)
            # A backup with an unreadable snapshot would count as incomplete, and lose its other snapshots.
            unneeded = await catalog.synchronize(self._node, session, deleted, strict=not is_damaged)
            try:
                with interruptible():
                    await self._forget(session, _with_reasons(unneeded, deleted, operation.author))
            except (NodeError, RepositoryError):
                with suppress(NodeError, RepositoryError):  # What could not be deleted is listed again.
                    await catalog.synchronize(self._node, session)
                raise
            if not is_damaged:
                session.progress("Freeing space")
                with interruptible(), _suggesting_append_only(session.target):
                    await self._jobs.unlocking(session, partial(deletions.prune_repository, session.repository))

    async def _forget(self, session: Session, backups: list[UnneededBackup]) -> None:
        if not backups:
            return
        ids = {snapshot for backup in backups for snapshot in backup.snapshots}
        forget = partial(deletions.forget_backups, session.repository, session.target.name, backups)
        with _suggesting_append_only(session.target):
            await self._jobs.unlocking(session, forget)
            if ids & {snapshot.id for snapshot in await session.repository.snapshots()}:
                raise Refused("the server did not delete the backups")

    async def clean_up(self) -> None:
        """Delete this member's caches of removed targets and, on the leader, their catalogues."""
        node = self._node
        view = node.store.view()
        with suppress(FileNotFoundError):
            for path in await trio.Path(self._jobs.cache("")).iterdir():
                if path.name != "new" and view.get(TARGETS, path.name) is None:
                    await fsutil.remove(self._jobs.cache(path.name))
        if node.log.status().leader == node.member:
            async for deletion in Sliced(targets.deletions_of_orphans(view)):
                if deletion:
                    await node.store.transact(deletion, requestor=f"member:{node.member}", request="forget backups")

    def _recording(self, id: str, work: Literal["verification", "pruning"]) -> AbstractAsyncContextManager[None]:
        return catalog.recording(self._node, partial(_record_outcome, id=id, work=work), f"record {work} of backups")


def _with_reasons(snapshots: list[Snapshot], deleted: Collection[str], requestor: str) -> list[UnneededBackup]:
    """Group unneeded snapshots by their backup. A user has asked to delete the backups with the IDs in `deleted`."""
    by_backup: dict[str, list[str]] = {}
    for snapshot in snapshots:
        by_backup.setdefault(manifest.tag_of(snapshot, "backup"), []).append(snapshot.id)
    return [
        UnneededBackup(id, ids, Requested(requestor) if id in deleted else Expired("the target's retention"))
        for id, ids in by_backup.items()
    ]


@contextmanager
def _suggesting_append_only(target: Target) -> Iterator[None]:
    try:
        yield
    except Refused as error:
        raise Refused(f"{error}. {_APPEND_ONLY.format(target.name)}") from None


def _record_outcome(tx: Tx, id: str, work: str, error: BaseException | None) -> None:
    _change_state(tx, id, **{work: catalog.outcome_after(getattr(targets.state_of(tx, id), work), error)})


def _change_state(tx: Tx, id: str, **fields: object) -> None:
    if tx.get(TARGETS, id):
        tx.put(TARGET_STATES, id, msgspec.structs.replace(targets.state_of(tx, id), **fields))
