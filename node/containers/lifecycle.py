"""Container lifecycle operations: create, update, rename, delete, start, stop and freeze.

This module serializes the operations on each container and rolls them back on failure. It delegates processes to the
runner, volumes to `Data`, and database writes to transaction functions.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.undo import Undo
from lxdnode.node.containers import rules, unsupported
from lxdnode.node.containers.data import Data, root_size
from lxdnode.node.containers.intents import check_finished
from lxdnode.node.containers.moves.transfers import Transfers
from lxdnode.node.containers.records import CONTAINERS, FROZEN, RUNNING, STOPPED, Expanded, expand
from lxdnode.node.containers.renames import Renames
from lxdnode.node.containers.running import checks
from lxdnode.node.containers.running.live import Live
from lxdnode.node.containers.running.runner import Runner
from lxdnode.node.containers.snapshots import checkpoints
from lxdnode.node.containers.snapshots.rules import thin_out
from lxdnode.node.containers.source import Image, Migration, Origin
from lxdnode.node.errors import NodeError
from lxdnode.node.images.images import Images
from lxdnode.node.networks.networks import Networks
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import point_of_no_return
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

logger = structlog.get_logger(__name__)
SCHEDULED = "scheduled snapshot"
"""Lock action of the snapshot scheduler. Clients cannot predict it, so other operations wait instead of failing."""
_SCHEDULED_PATIENCE = 30.0
_COPYING = {"snapshot", "copy", "backup", "migrate", "publish", SCHEDULED}
"""Lock actions that read a container's files while it may be running."""
_WAITING = {"update", "delete a snapshot", "rename a snapshot"}
"""Other lock actions that can block on lost quorum while the container is running."""
_LONG = _COPYING | {"move", "restore", "stop", "restart"}
"""Lock actions whose duration depends on the amount of data, on another server or on the guest."""
_LOCK_PATIENCE = 10.0
"""Seconds that a short operation waits for a long one. Snapshots and copies of small containers end within it."""
_STATE_CHANGES = {"start", "stop", "restart", "freeze", "unfreeze"}


class Lifecycle:
    """Lifecycle operations on this member's containers.

    Methods raise NodeError with LXD's messages, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, storage: Storage, networks: Networks, images: Images) -> None:
        self._node = node
        self._networks = networks
        self._images = images
        self.runner = Runner(node, storage, networks, self._ended)
        self.data = Data(node, storage, self.runner)
        self.renames = Renames(node, self.runner, self.data)
        self.transfers = Transfers()
        self._ending: dict[str, Live] = {}  # Containers that exited by themselves, until they restart or stay stopped.

    @property
    def host(self) -> rules.Host:
        """The properties of this host that container transactions need."""
        return self.runner.host

    # Create, update, rename and delete

    async def create(self, id: str, wanted: rules.Wanted, origin: Origin, operation: str, author: str) -> None:
        """Create a container from its source, rolling everything back on failure.

        Args:
            operation: ID of the operation that creates the container.
        """
        request = f"create container {wanted.name}"
        await self._node.until_ready()
        reserve = partial(rules.reserve, id=id, wanted=wanted, host=self.host, operation=operation)
        container = await self._node.store.transact(reserve, author=author, request=request, waits=True)
        async with self._node.locks.hold(id, "create"), Undo() as undo:
            undo.add(f"delete the record of container {wanted.name}", self.forget, id)
            async with self.runner.maas.changing(None, self._get(id)):
                snapshots = await self.data.make(self._get(id), origin)
                undo.add("delete the intent record", self.data.forget_intent, id)
                came = [snapshot.name for snapshot in snapshots]
                undo.add(f"remove the volumes of {wanted.name}", self.data.remove, container, came)
                point_of_no_return()
                volatile = origin.sink.volatile if isinstance(origin, Migration) else {}
                await self._node.store.transact(
                    lambda draft: rules.confirm(draft, id, snapshots, volatile),
                    author=author,
                    request=request,
                    undo=undo,
                )
        self.data.forget_intent(id)
        if kept := [str(setting) for setting in unsupported.find(container.config, container.devices)]:
            logger.warning("container was created with unsupported keys", container=wanted.name, keys=kept)
        if isinstance(origin, Image):
            self.runner.look_after(self._record_use, origin.fingerprint)

    async def _record_use(self, image: str) -> None:
        """Update an image's last-used time in the background. A failure is only logged."""
        try:
            await self._images.note_use(image)
        except NodeError as error:
            logger.warning("failed to record image use", id=image, error=str(error))

    async def update(
        self,
        id: str,
        author: str,
        check: Callable[[Expanded], None],
        change: Callable[[Expanded], Mapping[str, Any]],
    ) -> None:
        """Update a container's configuration, and apply it live where possible.

        Args:
            check: Precondition on the current container. Raises to reject the update.
            change: Computes the keyword arguments of `rules.update` from the current container.
        """

        def write(draft: Draft) -> tuple[Expanded, Expanded]:
            old = expand(draft, id)
            check(old)
            rules.update(draft, id, self.host, **change(old))
            return old, expand(draft, id)

        async with self.queued(id, "update"), self.runner.alone(id):
            await self._check_raw(found := self._get(id), change)
            name, store = found.name, self._node.store
            with self.data.resizing(found, change(found)):
                old, new = await store.transact(write, author=author, request=f"update container {name}", waits=True)
                try:
                    await checks.check_next_start(self._node, self.runner, id)
                    async with self.runner.maas.changing(old, self._get(id)):
                        await self._apply(id, old)
                except Exception:  # After any failure, the database must not keep configuration that was not applied.
                    restore = partial(rules.restore, old=old, new=new, host=self.host)
                    await store.insist(restore, author=author, request=f"roll back update of container {name}")
                    raise

    async def _check_raw(self, old: Expanded, change: Callable[[Expanded], Mapping[str, Any]]) -> None:
        """Raise NodeError if an update changes volatile keys illegally or sets a `raw.lxc` that liblxc rejects."""
        wanted = change(old)
        rules.check_volatile(old, wanted["config"])
        raw = wanted["config"].get("raw.lxc", "")
        if raw and raw != old.local.get("raw.lxc"):
            # Dry run first: its error messages are clearer.
            rules.update(Draft(self._node.log.state), old.id, self.host, **wanted)
            await checks.check_raw(self.runner, raw)

    async def rename(self, id: str, new: str, author: str) -> None:
        """Rename a stopped container, along with its volume and logs."""
        await self._node.until_ready()
        async with self.exclusive(id, "rename"):
            await self.renames.rename(self._get(id), new, author)

    async def delete(self, id: str, author: str) -> None:
        """Delete a stopped container and everything that belongs to it, aborting any incoming migration."""
        if not self.runner.found.is_set():  # It may be running although its start is not recorded yet.
            self._node.store.check_quorum()
            await self.runner.found.wait()
        if self.transfers.refuse(id):
            async with self._node.locks.hold(id, "delete"):
                if self._node.store.view().get(CONTAINERS, id) is None:
                    return  # The aborted creation has already rolled everything back.
        async with self.exclusive(id, "delete"):
            if self.runner.live(id) is not None:
                raise NodeError("container is running")
            await self._delete(id, author)

    async def _delete(self, id: str, author: str, *, as_ephemeral: bool = False) -> None:
        def condemn(draft: Draft) -> None:
            if as_ephemeral and not expand(draft, id).container.ephemeral:  # The caller read a stale record.
                raise NodeError("The container has stopped but was not deleted: it is no longer ephemeral")
            rules.condemn(draft, id)

        request = f"delete container {self.runner.reports.name(id)}"
        condemn(Draft(self._node.log.state))  # Dry run, to fail before MAAS releases the addresses.
        async with self.runner.maas.changing(self._get(id), None):
            await self._node.store.transact(condemn, author=author, request=request, waits=True)
        await self.data.remove_all(id, self._get(id).container)
        await self.forget(id)

    async def _delete_ephemeral(self, id: str) -> None:
        """Delete a stopped container if it is ephemeral and not protected by `security.protection.delete`."""
        found = self._get(id)
        if found.container.ephemeral and not is_true(found.config.get("security.protection.delete")):
            await self._delete(id, f"member:{self._node.member}", as_ephemeral=True)

    # State changes

    async def start(self, id: str, *, stateful: bool = False) -> None:
        """Start a container.

        Args:
            stateful: Restore the checkpoint of a stateful stop. Otherwise the checkpoint is discarded.
        """
        async with self.exclusive(id, "start"):
            if not self._node.ready.is_set():
                check_finished(self._node.notes, id)
            if self.runner.live(id) is not None:
                raise NodeError("The container is already running")
            await self._start(id, stateful)

    async def _start(self, id: str, stateful: bool) -> None:
        if not stateful:
            await self.runner.start(id)
            return
        if not self.runner.reports.as_reported(id).status.stateful:
            raise NodeError("Container has no existing state to restore.")
        checkpoints.require("Failed to restore container state.")
        await self.runner.start(id, event="", stateful=True)

    async def stop(self, id: str, *, timeout: int = -1, force: bool = False, stateful: bool = False) -> None:
        """Stop a container, and delete it if it is ephemeral.

        Args:
            timeout: Seconds to wait for a clean shutdown. -1 means no limit, and 0 is the same as `force`.
            force: Kill the container. This also completes a pending clean stop and aborts a blocked start.
            stateful: Checkpoint the container first. It keeps running if the checkpoint fails.
        """
        force = force or timeout == 0
        if force and await self._give_up_start(id):
            async with self._node.locks.hold(id, "stop"):
                return
        if force and id in self._ending:
            await self._keep_down(id)
            return
        live = self._require(id, "The container is already stopped")
        if stateful:
            checkpoints.require("Unable to checkpoint the container.")
        if force and self._node.locks.holder(id) == "stop":
            await live.running.kill()
            async with self._node.locks.hold(id, "stop"):
                return  # The other stop operation has recorded the new state.
        lasting = _COPYING | _WAITING if self._node.log.status().missing else _COPYING
        if force and (self._node.locks.holder(id) in lasting or self.transfers.leaves(id)):
            await self._end_meanwhile(id, live)
            return
        async with self.exclusive(id, "stop"):
            live = self._require(id, "The container is already stopped")
            if stateful:
                await self._store(id, live)
            else:
                await self._end(id, live, timeout, force)
            await self._delete_ephemeral(id)

    async def _give_up_start(self, id: str) -> bool:
        if self._node.locks.holder(id) == "start" and self.runner.checkpoints.give_up(id):
            return True
        return self.runner.found.is_set() and await self.runner.runtime.give_up(self.runner.reports.name(id))

    async def restart(self, id: str, *, timeout: int = -1, force: bool = False) -> None:
        """Stop a container as `stop` does, and start it again.

        If the daemon crashes in between, the next daemon process starts the container. An ephemeral container is not
        deleted.
        """
        force = force or timeout == 0
        live = self._require(id, "The container is already stopped")
        if live.is_frozen and not force:
            raise NodeError("container is not running")
        async with self.exclusive(id, "restart"):
            self.runner.addresses.check_start(self._get(id))  # Leave it running if it could not start again.
            unsupported.check_restrictions(self._get(id))
            await self._end(id, live, timeout, force, power="RUNNING")
            try:
                await self.runner.start(id)
            except Exception:
                await self.runner.reports.tell(id, STOPPED)
                raise

    @asynccontextmanager
    async def stopped(self, id: str, *, stateful: bool = False) -> AsyncIterator[None]:
        """Kill a running container for the duration of the block, and start it again afterwards.

        The caller must hold the container's lock. If the block fails, the container stays stopped.

        Args:
            stateful: Start from the checkpoint that the block provides, even if the container was not running.
        """
        live = self.runner.live(id)
        if live is not None:
            await self._end(id, live, 0, force=True)
        yield
        if live is not None or stateful:
            await self._start(id, stateful)

    async def freeze(self, id: str) -> None:
        """Freeze all processes of a running container."""
        async with self.exclusive(id, "freeze"):
            live = self._require(id, "The container isn't running")
            if live.is_frozen:
                raise NodeError("The container is already frozen")
            await live.running.freeze(True)
            await self.runner.reports.tell(id, FROZEN, "container-paused")

    async def unfreeze(self, id: str) -> None:
        """Resume a frozen container."""
        async with self.exclusive(id, "unfreeze"):
            live = self.runner.live(id)
            if live is None or not live.is_frozen:
                raise NodeError("The container is already running")
            await self._thaw(id, live)

    async def _thaw(self, id: str, live: Live) -> None:
        if live.is_frozen:
            await live.running.freeze(False)
            await self.runner.reports.tell(id, RUNNING, "container-resumed")

    async def _end(self, id: str, live: Live, timeout: int, force: bool, *, power: str = "") -> None:
        """Stop a running container and record its new state.

        Args:
            power: Value for `volatile.last_state.power`, if it should not be STOPPED.

        Raises:
            NodeError: The clean shutdown timed out. The container keeps running.
        """
        live.busy = True
        try:
            if force:
                await live.running.kill()
            else:
                await self.shut_down(id, live, timeout)
            await live.ended.wait()
        finally:
            live.busy = live.ended.is_set()
        event = "container-stopped" if force else "container-shutdown"
        await self.runner.reports.tell(id, STOPPED, event, power=power)

    async def _end_meanwhile(self, id: str, live: Live) -> None:
        """Kill a container while a long operation holds its lock.

        A running container can stall a copy indefinitely. The snapshot, copy or backup in progress gets the files as
        they are after the kill.
        """
        self.transfers.break_off(id)
        await self._end(id, live, timeout=0, force=True)
        is_idle = trio.Event()
        self.runner.look_after(self._finish_stop, id, is_idle)
        with trio.move_on_after(_LOCK_PATIENCE):  # `lxc delete --force` deletes next, which needs the lock.
            await is_idle.wait()

    async def _finish_stop(self, id: str, done: trio.Event) -> None:
        """Wait for the operation during which a container was killed, then delete the container if it is ephemeral."""
        try:
            async with self._node.locks.hold(id, "stop"):
                if self.runner.live(id) is None and self._node.store.view().get(CONTAINERS, id) is not None:
                    await self._delete_ephemeral(id)
        except Exception as error:  # No client waits for this, and the next daemon process retries.
            logger.error("failed to delete ephemeral container", container=self.runner.reports.name(id), exc_info=error)
        done.set()

    async def _store(self, id: str, live: Live) -> None:
        """Checkpoint and stop a container. It keeps running if the checkpoint fails."""
        await self._thaw(id, live)
        live.busy = True
        try:
            async with self.runner.checkpoints.written(self.runner.runtime, id, live, stop=True):
                pass
            await live.ended.wait()
        finally:
            live.busy = live.ended.is_set()
        await self.runner.reports.tell(id, STOPPED, "container-stopped", stateful=True)
        self.runner.checkpoints.forget_intent(id)

    async def shut_down(self, id: str, live: Live, timeout: int) -> None:
        """Ask a container to shut down cleanly, and wait until it has stopped.

        Raises:
            NodeError: It is still running after `timeout` seconds. A negative timeout means no limit.
        """
        await self._thaw(id, live)
        with trio.move_on_after(timeout if timeout >= 0 else float("inf")):
            await live.running.shut_down()
            await live.ended.wait()
            return
        raise NodeError("shutting down the container failed")

    async def _ended(self, id: str, live: Live) -> None:
        """Handle a container exit that the daemon did not request: a reboot or shutdown from inside."""
        self._ending[id] = live
        async with self._node.locks.hold(id, "start" if live.target == "reboot" else "stop"):
            if self.runner.live(id) is None:
                await self._follow_end(id, live)
            if self._ending[id] is live:  # Otherwise it has already exited again.
                del self._ending[id]

    async def _follow_end(self, id: str, live: Live) -> None:
        name = live.running.name
        if live.target == "reboot":
            try:
                await self.runner.start(id, event="")
                logger.info("container has rebooted", container=name)
                return
            except Exception as error:  # Never crash the daemon.
                logger.error("failed to restart container after its reboot", container=name, exc_info=error)
        else:
            logger.info("container stopped by itself", container=name)
        await self.runner.reports.tell(id, STOPPED)
        try:
            await self._delete_ephemeral(id)
        except Exception as error:  # Never crash the daemon. The next daemon process retries.
            logger.error("failed to delete ephemeral container", container=name, exc_info=error)

    async def _keep_down(self, id: str) -> None:
        """Force-stop a rebooting container. In a fast reboot loop, it runs too briefly for a normal stop to catch it."""
        while (ended := self._ending.get(id)) is not None:
            ended.target = "stop"
            async with self._node.locks.hold(id, "stop"):
                if (live := self.runner.live(id)) is not None:
                    await self._end(id, live, timeout=0, force=True)
                    await self._delete_ephemeral(id)

    # Helpers

    async def _apply(self, id: str, old: Expanded) -> None:
        await self.runner.apply_within(id)
        new = self._get(id)
        await self._networks.write_static_leases(new)
        before, after = root_size(old), root_size(new)
        if before != after:
            await self.data.set_quota(new.container, after or "0")

    async def forget(self, id: str) -> None:
        """Delete a container's database records after its data has been removed."""
        pieces = list(thin_out(self._node.store.view(), id, partial(rules.forget, id=id)))
        await self._node.forget_in_pieces(pieces, f"delete record of container {self.runner.reports.name(id)}")

    def _get(self, id: str) -> Expanded:
        return expand(self._node.store.view(), id)

    def _require(self, id: str, words: str) -> Live:
        live = self.runner.live(id)
        if live is None:
            raise NodeError(words)
        return live

    @asynccontextmanager
    async def exclusive(self, id: str, what: str) -> AsyncIterator[None]:
        """Lock a container for the block. Fails instead of queueing if another operation holds the lock."""
        with trio.move_on_after(_SCHEDULED_PATIENCE):
            while self._node.locks.holder(id) == SCHEDULED:
                async with self._node.locks.hold(id, what):
                    pass
        if (holder := self._node.locks.holder(id)) is not None:
            raise _busy(holder)
        if what not in _STATE_CHANGES:
            self.check_not_pinned(id)
        if self._get(id).container.phase == "moving":
            raise _busy("move")
        async with self._node.locks.hold(id, what):
            await self.renames.take_back(id)
            yield

    @asynccontextmanager
    async def queued(self, id: str, what: str) -> AsyncIterator[None]:
        """Lock a container for a short operation, waiting for the current holder to finish.

        Raises:
            NodeError: A long operation still holds the lock after `_LOCK_PATIENCE` seconds.
        """
        async with AsyncExitStack() as stack:
            while True:
                with trio.move_on_after(_LOCK_PATIENCE):
                    await stack.enter_async_context(self._node.locks.hold(id, what))
                    break
                if (holder := self._node.locks.holder(id)) in _LONG:
                    raise _busy(holder)
            yield

    def check_not_pinned(self, id: str) -> None:
        """Raise NodeError while an operation, such as the export of a running container, reads its snapshots."""
        if (reader := self._node.locks.pinned_by(id)) is not None:
            raise _busy(reader)


def _busy(work: str) -> NodeError:
    return NodeError(f"Container is busy running a {work} operation")
