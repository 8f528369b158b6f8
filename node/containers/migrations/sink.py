"""Migration sink that turns the messages and volumes sent by another server into a container."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import idmap
from lxdnode.drivers.images.architectures import host_architectures, named
from lxdnode.drivers.runtime import checkpoint, outside
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import STATE
from lxdnode.node.containers.records import Snapshot, expand
from lxdnode.node.containers.running.live import Paths
from lxdnode.node.errors import NodeError
from lxdnode.node.migration import messages
from lxdnode.node.migration.messages import LIVE
from lxdnode.node.migration.session import PROCESSES, Named, Report, Sink
from lxdnode.node.node import Node
from lxdnode.node.profiles.records import KIND as PROFILE
from lxdnode.node.storage.snapshot_rules import check_name
from lxdnode.node.storage.storage import Storage
from lxdnode.node.storage.strangers import Look, admit
from lxdnode.node.store.documents import View

FINAL = "final"
"""Subdirectory of the transferred checkpoint directory that holds the final CRIU dump, as in LXD."""
_LATEST = 253402300799
"""Unix timestamp of the last second of the year 9999."""
_OTHER_IDS = (
    "Cannot migrate the processes of {}: the ID map on the source server ({}) differs from the one here "
    "({}). Copy the container with --stateless"
)


class ContainerSink:
    """Receives a container's volumes and metadata from a migration source.

    Args:
        reserved: Called once the container's name is reserved.
        live: Accept a live migration.
        stored: Accept the checkpoints of stateful snapshots.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        id: str,
        sockets: Named,
        report: Report,
        reserved: Callable[[], None],
        live: bool,
        stored: bool,
    ) -> None:
        self._node = node
        self._storage = storage
        self._id = id
        self._reserved = reserved
        self._stored = stored
        self._sink = Sink(sockets, report, live=live)

    @property
    def is_live(self) -> bool:
        """Whether the incoming migration is live."""
        return self._sink.header.criu == LIVE

    @property
    def volatile(self) -> dict[str, str]:
        """Volatile keys for the received container: the ID map of its files and the pending template trigger."""
        ids = idmap.encode(self._sink.header.idmap)
        return {"volatile.last_state.idmap": ids, "volatile.apply_template": "copy"}

    async def meet(self, pool: str) -> tuple[Snapshot, ...]:
        """Exchange migration headers with the source, and return the snapshots that it will send, oldest first."""
        self._reserved()
        header = await self._sink.hear()
        await self._sink.answer(native=self._storage.streams.are_native(pool))
        view = self._node.store.view()
        for one in header.snapshots:
            check_name(one.name)
        return tuple(_record(view, one, self._stored) for one in header.snapshots)

    async def fill(self, pool: str, name: str, size: str) -> None:
        """Receive the snapshot volumes, then the container's root volume."""
        try:
            await self._fill(pool, name, size)
        except (DriverError, NodeError) as error:
            raise NodeError(f"Error transferring container data: {error}") from error

    async def _fill(self, pool: str, name: str, size: str) -> None:
        sink, storage = self._sink, self._storage
        if sink.has_streams:
            looks = {one.name: look for one in sink.header.snapshots if (look := self._look(one))}
            await storage.receive_from_server(pool, name, sink, looks, size)
            return
        for one in sink.header.snapshots:
            fill = partial(sink.fill, name=f"{name}/{one.name}")
            await storage.snapshots.fill(pool, name, one.name, fill, size, self._look(one))
        await storage.fill_container(pool, name, partial(sink.fill, name=name), size)
        path = storage.container_path(pool, name)
        coming = Paths(self._node.directory, name).devices / "coming"
        if self.is_live:
            coming.mkdir(mode=0o700, parents=True)
            await sink.fill(coming, f"{name} (processes)", PROCESSES)
            await self._look_at("the container", coming / FINAL)
        if sink.header.criu is not None:  # The source was running: receive the final delta.
            await admit(path, partial(sink.fill, name=name))
        if self.is_live:
            (path / STATE).mkdir(mode=0o700)
            await tree.fill(coming / FINAL, path / STATE)
            await tree.remove(coming)

    def _look(self, sent: messages.Snapshot) -> Look | None:
        """Return the validator for a snapshot's checkpoint, or None if the checkpoint is not transferred."""
        return partial(self._look_at, f"snapshot {sent.name}") if self._stored and sent.stateful else None

    async def _look_at(self, what: str, state: Path) -> None:
        """Validate a received CRIU checkpoint. It is validated again when it is restored.

        Raises:
            NodeError: The checkpoint's ID map differs from the container's on this server.
            DriverError: The checkpoint is invalid or cannot be restored here.
        """
        await trio.to_thread.run_sync(self._check, what, state)

    def _check(self, what: str, state: Path) -> None:
        checkpoint.require_plain(state)  # Opening a FIFO among the files would block.
        if differ := checkpoint.other_ids(state, expand(self._node.store.view(), self._id).idmap):
            raise NodeError(_OTHER_IDS.format(what, *differ))
        outside.alike(state)
        state.chmod(0o700)

    async def accept(self) -> None:
        """Report to the source that the migration succeeded."""
        await self._sink.end()


def _record(view: View, sent: messages.Snapshot, stored: bool) -> Snapshot:
    """Build a snapshot record from a migration message, dropping profiles that do not exist here.

    Args:
        stored: The snapshot's checkpoint is transferred.
    """
    ids = (view.find(PROFILE, name) for name in sent.profiles)
    return Snapshot(
        name=sent.name,
        architecture=named(sent.architecture) or host_architectures()[0],
        ephemeral=sent.ephemeral,
        config=sent.config,
        devices=sent.devices,
        profiles=[id for id in ids if id is not None],
        created_at=_time(sent.created_at),
        last_used_at=_time(sent.last_used_at),
        expires_at=_time(sent.expires_at),
        stateful=stored and sent.stateful,
    )


def _time(sent: int) -> float:
    """Clamp a received timestamp to the displayable range. LXD sends the year 1 for "never"."""
    return float(min(max(sent, 0), _LATEST))
