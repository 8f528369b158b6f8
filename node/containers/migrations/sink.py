"""The sink of a container that another server sends (spec/migration.md 4 to 6).

Owns what is made of the messages and volumes that come; refuses to know why it comes."""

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
"""Where the state of processes lies in the directory that is sent, as with LXD."""
_LATEST = 253402300799
"""The last second of the year 9999."""
_OTHER_IDS = (
    "The processes of {} cannot come: their user ids on the other server ({}) would be others here ({}). "
    "Copy the container with --stateless"
)


class ContainerSink:
    """Takes in what a container is made of. `reserved` is called once its name is taken. `live`: the processes that run
    may come along; `stored`: so may those that its snapshots keep."""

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
        """Whether it comes with its processes."""
        return self._sink.header.criu == LIVE

    @property
    def volatile(self) -> dict[str, str]:
        """The keys that a container which has come gets: the id map of its files, and the templates that are due."""
        ids = idmap.encode(self._sink.header.idmap)
        return {"volatile.last_state.idmap": ids, "volatile.apply_template": "copy"}

    async def meet(self, pool: str) -> tuple[Snapshot, ...]:
        """Waits for the source, and says which snapshots it sends into a pool, oldest first."""
        self._reserved()
        header = await self._sink.hear()
        await self._sink.answer(native=self._storage.streams.are_native(pool))
        view = self._node.store.view()
        for one in header.snapshots:
            check_name(one.name)
        return tuple(_record(view, one, self._stored) for one in header.snapshots)

    async def fill(self, pool: str, name: str, size: str) -> None:
        """Makes the volumes of what comes: the snapshots, then the container."""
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
        if sink.header.criu is not None:  # It ran meanwhile: what it changed since.
            await admit(path, partial(sink.fill, name=name))
        if self.is_live:
            (path / STATE).mkdir(mode=0o700)
            await tree.fill(coming / FINAL, path / STATE)
            await tree.remove(coming)

    def _look(self, sent: messages.Snapshot) -> Look | None:
        """What looks at the processes that a snapshot keeps; None when they stay behind."""
        return partial(self._look_at, f"snapshot {sent.name}") if self._stored and sent.stateful else None

    async def _look_at(self, what: str, state: Path) -> None:
        """NodeError or DriverError when processes could not go on here as what they were there. Whoever lets them go on
        looks at all of it again (`checkpoint.restore`)."""
        await trio.to_thread.run_sync(self._check, what, state)

    def _check(self, what: str, state: Path) -> None:
        checkpoint.require_plain(state)  # A pipe among the files would hold up whoever opens it.
        if differ := checkpoint.other_ids(state, expand(self._node.store.view(), self._id).idmap):
            raise NodeError(_OTHER_IDS.format(what, *differ))
        outside.alike(state)
        state.chmod(0o700)

    async def accept(self) -> None:
        """Tells the source that the container is here."""
        await self._sink.end()


def _record(view: View, sent: messages.Snapshot, stored: bool) -> Snapshot:
    """The record of a snapshot; a profile that is not here counts no more. `stored`: its processes come along."""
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
    """A time that can be shown; LXD's "never" is the year 1."""
    return float(min(max(sent, 0), _LATEST))
