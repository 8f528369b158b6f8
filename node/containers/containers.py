"""The containers of this member, with all that is done with them.

Owns what a start of the daemon does for them, and in which order; the work itself is in the parts."""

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
    """They are made, changed, started and ended by the methods of `Lifecycle`, which this is; a part does all else.
    Methods raise NodeError with LXD's words, or DriverError with the host's."""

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
        """Looks after the containers until cancelled; the API may make and change some once this has started.

        `recorded`: the cluster knows of this start. What a daemon of before has begun is finished or undone then, since
        that takes a quorum. Until then all other containers start and stop as ever. `serve_guest`: see `Runner.run`."""
        takeover, began_alone = self.runner.takeover, not recorded.is_set()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.runner.run, serve_guest)
            held = None if recorded.is_set() else unfinished(self._node.notes)
            if held is not None:
                self.boot.may_start.set()
                if not self._node.log.is_removed:  # Else its containers may run elsewhere by now.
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
            with left_work():  # Its notes may be unreadable.
                await finish()

    async def _finish_data(self) -> None:
        for id in await self.data.finish():
            with left_work(container=id):
                found = expand(self._node.store.view(), id)
                await self.forget(id)
                self.runner.maas.follow(found)

    def reconcilers(self) -> list[Reconciler]:
        """Bring changes of containers and profiles to what runs here."""
        return [self._changes.reconciler(), self.profile_changes.reconciler()]

    def check_removable(self, view: View, number: int) -> None:
        """NodeError with LXD's words when a member has containers."""
        if held := sorted(one.name for _, one in view.all(CONTAINERS) if one.member == number):
            raise NodeError(f"node still has the following containers: {', '.join(held)}")

    def remove_member(self, draft: Draft, number: int) -> None:
        """Deletes the containers of a member that is removed by force: their data went with it."""
        for id, container in draft.all(CONTAINERS):
            if container.member == number:
                rules.forget(draft, id)

    def keep_unknown(self, view: View) -> None:
        """Has the data stay of containers that were being made or moved and of which the documents of `view`, which
        are about to be this member's, say nothing: whoever ended that work would take them for deleted."""
        for kind in (MOVES, VOLUMES):
            for id in self._node.notes.names(kind):
                if view.get(CONTAINERS, id) is None:
                    self._node.notes.delete(kind, id, durably=True)

    def give_up(self, before: View) -> None:
        """Frees what others keep for the containers of members that were there `before`, and were lost since."""
        view = self._node.store.view()
        for id, container in before.all(CONTAINERS):
            if container.member != self._node.member and view.get(CONTAINERS, id) is None:
                self.runner.maas.follow(expand(before, id))
