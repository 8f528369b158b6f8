"""Entry point to the container services of this member, and their order at daemon startup."""

from functools import partial

import trio

from lxdnode.node.containers import logs, rules
from lxdnode.node.containers.backups.backups import Backups
from lxdnode.node.containers.boot import Boot
from lxdnode.node.containers.changes import ContainerChanges
from lxdnode.node.containers.intents import MOVES, VOLUMES, forget_taken, unfinished
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.migrations.migrations import Migrations
from lxdnode.node.containers.moves.moves import Moves
from lxdnode.node.containers.profile_changes import ProfileChanges
from lxdnode.node.containers.records import CONTAINERS, expand
from lxdnode.node.containers.running.runner import Handler
from lxdnode.node.containers.snapshots.scheduler import Scheduler
from lxdnode.node.containers.snapshots.snapshots import Snapshots
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError
from lxdnode.node.images.images import Images
from lxdnode.node.networks.networks import Networks
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft, View


class Containers(Lifecycle):
    """Manager for the containers on this member.

    Create, update, start and stop are inherited from `Lifecycle`. Snapshots, backups, moves and migrations are
    attributes. Methods raise NodeError with LXD's messages, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, networks: Networks, images: Images) -> None:
        super().__init__(node, storage, networks, images)
        self._storage = storage
        self.boot = Boot(node, self)
        self._changes = ContainerChanges(node, storage, self)
        self.profile_changes = ProfileChanges(node, self.runner, self.data)
        self.snapshots = Snapshots(node, storage, self)
        self.scheduler = Scheduler(node, self.snapshots, self.runner.look_after)
        self.runner.before_start = self.scheduler.before_start
        self.backups = Backups(node, storage, self.runner)
        self.moves = Moves(node, storage, self)
        self.migrations = Migrations(node, storage, self)

    async def run(
        self,
        recorded: trio.Event,
        serve_guest: Handler,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Supervise containers until cancelled. Reports readiness once the API may create and update containers.

        Args:
            recorded: Set once this daemon start is recorded in the cluster database. Crash recovery needs quorum, so it
                waits for this. Containers that need no recovery can start and stop before then.
            serve_guest: Handler for devlxd connections.
        """
        takeover, began_alone = self.runner.takeover, not recorded.is_set()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.runner.run, serve_guest)
            held = None if recorded.is_set() else unfinished(self._node.notes)
            if held is not None:
                self.boot.may_start.set()
                if not self._node.log.is_removed:  # The containers of a removed member may be running elsewhere by now.
                    nursery.start_soon(self.boot.start_due, lambda id: id not in held)
                await recorded.wait()
            if began_alone:
                await takeover.report_stopped()
            await self._finish(nursery)
            nursery.start_soon(logs.keep, self._node)
            nursery.start_soon(logs.shorten, self._node)
            task_status.started()
            self.boot.may_start.set()
            await self.boot.start_due(lambda id: held is None or id in held or id not in takeover.have_run)
            self.boot.done.set()

    async def _finish(self, nursery: trio.Nursery) -> None:
        forget_taken(self._node.notes, self._node.store.view(), self._node.member)
        for finish in (
            self._storage.finish,
            self.runner.owners.finish,
            self.runner.volume_owners.finish,
            partial(self.runner.checkpoints.finish, self.runner.all()),
            self.snapshots.finish,
            self.backups.finish,
            partial(self.moves.finish, nursery),
            self._finish_data,
            self.renames.finish,
        ):
            with left_work():  # The intent records may be unreadable.
                await finish()

    async def _finish_data(self) -> None:
        for id in await self.data.finish():
            with left_work(container=id):
                found = expand(self._node.store.view(), id)
                await self.forget(id)
                self.runner.maas.follow(found)

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers that apply container and profile changes to running containers."""
        return [self._changes.reconciler(), self.profile_changes.reconciler()]

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if a member that is about to be removed still has containers."""
        if held := sorted(one.name for _, one in view.all(CONTAINERS) if one.member == number):
            raise NodeError(f"node still has the following containers: {', '.join(held)}")

    def remove_member(self, draft: Draft, number: int) -> None:
        """Delete the container records of a forcibly removed member, whose data is lost with it."""
        for id, container in draft.all(CONTAINERS):
            if container.member == number:
                rules.forget(draft, id)

    def keep_unknown(self, view: View) -> None:
        """Drop creation and move intents of containers that are missing from `view`, the incoming database.

        Otherwise crash recovery would treat those containers as deleted and remove their volumes.
        """
        for kind in (MOVES, VOLUMES):
            for id in self._node.notes.names(kind):
                if view.get(CONTAINERS, id) is None:
                    self._node.notes.delete(kind, id, durably=True)

    def give_up(self, before: View) -> None:
        """Release the MAAS resources of other members' containers that existed in `before` and have been deleted since."""
        view = self._node.store.view()
        for id, container in before.all(CONTAINERS):
            if container.member != self._node.member and view.get(CONTAINERS, id) is None:
                self.runner.maas.follow(expand(before, id))
