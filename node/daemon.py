"""The composition root: builds a member from its parts, runs it, and ends it.

The only place where api, node and drivers meet; refuses to do anything itself."""

import grp
import os
import shutil
import signal
import stat
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from lxdnode.api import devlxd, protocol
from lxdnode.api.app import create_app
from lxdnode.api.debug import server as debug
from lxdnode.api.listener import Server, bind_unix, serve_unix
from lxdnode.api.tls_listener import TlsListener
from lxdnode.drivers.command import end_orphans
from lxdnode.drivers.errors import DriverError
from lxdnode.node import logging, memory
from lxdnode.node.cluster import health, refetch, upgrade, voters
from lxdnode.node.cluster.departure import Departure
from lxdnode.node.cluster.membership import Membership
from lxdnode.node.cluster.nouns import Nouns
from lxdnode.node.cluster.recovery import Recovery
from lxdnode.node.cluster.sessions import Follower, Sessions
from lxdnode.node.cluster.unknown import Unknown
from lxdnode.node.containers import logs
from lxdnode.node.containers.containers import Containers
from lxdnode.node.durable import Notes
from lxdnode.node.errors import NodeError, Unavailable, cause
from lxdnode.node.history.history import History
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.images import Images
from lxdnode.node.images.updates import Updates
from lxdnode.node.members import rules
from lxdnode.node.members.peers import Peers, dial_raft
from lxdnode.node.networks.networks import Networks
from lxdnode.node.node import Node
from lxdnode.node.operations.events import Events
from lxdnode.node.operations.feeds import Feeds
from lxdnode.node.operations.operations import Operations
from lxdnode.node.parts import Parts
from lxdnode.node.reconcile.loop import Loop
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.description import Facts
from lxdnode.node.server.endpoints import Endpoints, Listener
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.bookmark import read_bookmark
from lxdnode.node.store.store import Store
from lxdnode.node.version import VERSION
from lxdnode.node.watchdog import watch_event_loop
from lxdnode.node.wire import keypair
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.raft import framing
from lxdnode.raft.framing import Damaged, NewerFormat
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

TEST_OFF = "LXD_NODE_TEST_OFF"
"""Names what the store does without, for tests that must find that it is missing (scripts/chaos --off)."""
DRAIN = 5.0
"""Seconds that requests in work have to end when the daemon ends."""
RESERVE = 2 * 1024 * 1024
"""Bytes that are kept for a start on a full disk."""


def run(directory: Path, *, logfile: str | None, group: str | None, level: str) -> None:
    """Runs the daemon of a state directory until it is told to end. NodeError when it cannot."""
    memory.return_freed()
    events = Events()
    logging.configure(level, logfile, events.logging)
    Log.off = frozenset(filter(None, os.environ.get(TEST_OFF, "").split(",")))
    framing.compares = "checksums" not in Log.off
    os.umask(0o022)  # Of who started us may be 077: the root users of containers enter some of our directories.
    with suppress(PermissionError):  # A user namespace may not let us.
        os.setgroups([])  # Theirs are no rights of containers for which we open files.
    directory.mkdir(mode=0o711, parents=True, exist_ok=True)
    _keep_or_spend_reserve(directory / "reserve")
    _close_folders(directory)
    logs.check_own(directory / "logs")
    try:
        trio.run(_run_watched, _Daemon(directory, group, events))
    except (NodeError, ExceptionGroup) as error:
        raise NodeError(_words(error)) from error


async def _run_watched(daemon: "_Daemon") -> None:
    with watch_event_loop():
        await daemon.main()


def _words(error: Exception) -> str:
    """What a person reads of the reason why the daemon ended. An error that nobody foresaw keeps its traceback."""
    found = cause(error)
    if not isinstance(found, NodeError | Damaged | DriverError | OSError):
        raise found
    return str(found)


class _Daemon:
    def __init__(self, directory: Path, group: str | None, events: Events) -> None:
        self._directory = directory
        self._group = grp.getgrnam(group).gr_gid if group else None
        self._events = events
        self._peers: Peers | None = None
        self._host_may_change = trio.Event()

    async def main(self) -> None:
        """The daemon's life: parts, store, API, host, then whatever comes until a signal."""
        listening = bind_unix(self._directory / "unix.socket", self._group)
        _own_temporary_files(self._directory / "tmp")
        try:
            async with trio.open_nursery() as nursery:
                own = keypair.load_or_make(self._directory, "server")
                sessions = Sessions(self._directory, nursery, lambda number: self._dial(number))
                node = self._node(await self._open(sessions, own), own, nursery)
                network = TlsListener(node.shown, node.own, node.authority)
                parts = self._assemble(node, sessions, network)
                server = Server(create_app(parts), protocol.serve)
                sessions.followers = (
                    *_followers(parts),
                    *(partial(self._on_host, follower) for follower in _host_followers(parts)),
                    server.end_distrusted,
                    partial(debug.follow, node),
                )
                await nursery.start(network.run, server, parts.cluster.serve_raft)
                await nursery.start(serve_unix, server, listening)
                nursery.start_soon(self._start_host, parts, sessions)
                await self._until_told(node)
                network.close(network.addresses)
                await self._end(parts, server)
                nursery.cancel_scope.cancel()
        finally:
            (self._directory / "unix.socket").unlink(missing_ok=True)

    def _node(self, opened: Log, own: KeyPair, nursery: trio.Nursery) -> Node:
        """What all parts share."""
        store = Store(opened, opened.identity.member)
        self._peers = Peers(self._directory, store)
        view = store.view()
        shown = own
        if rules.is_clustered(view):
            shown = rules.shown_pair(view) or keypair.load(self._directory, "cluster") or own
        else:
            keypair.remove(self._directory, "cluster")
        found = rules.find_member(view, store.member)
        incarnation = found.incarnation if found else 0
        operations = Operations(nursery, store.member, incarnation, self._events.operation)
        return Node(self._directory, store, own, shown, operations)

    async def _open(self, sessions: Sessions, own: KeyPair) -> Log:
        """The log of this member: a damaged one is fetched from the others, if there are any."""
        place = refetch.place_of(Notes(self._directory / "notes"))
        try:
            return await sessions.open(own, first=place is None, bookmark=read_bookmark(self._directory))
        except NewerFormat:
            raise
        except (Damaged, FileNotFoundError) as error:
            if place is not None:
                with suppress(refetch.Removed):
                    return await refetch.Refetch(self._directory, place, sessions).run(error)
            raise NodeError(
                f"The store in {self._directory}/raft is damaged: {error}. No other member has a copy: move it aside, "
                "start lxd-node again, and restore a backup (lxd-node cluster restore). What is on this host stays, "
                "and is listed as unknown"
            ) from error

    def _assemble(self, node: Node, sessions: Sessions, listener: Listener) -> Parts:
        """Builds each part of what it uses; nothing on the host is touched."""
        images, networks = Images(node), Networks(node)
        downloads, storage = Downloads(node, images), Storage(node, images)
        containers = Containers(node, storage, networks, images)
        nouns = Nouns(containers, images, storage, networks)
        configuration, endpoints = Configuration(node, listener), Endpoints(node, listener)
        return Parts(
            node=node,
            facts=Facts(),
            events=self._events,
            feeds=Feeds(node.store, node.peers, self._events),
            history=History(node.store, node.peers),
            configuration=configuration,
            endpoints=endpoints,
            images=images,
            downloads=downloads,
            updates=Updates(node, images, downloads),
            storage=storage,
            networks=networks,
            containers=containers,
            cluster=Membership(node, sessions, configuration, endpoints, nouns),
            departure=Departure(node, sessions, endpoints, nouns),
            recovery=Recovery(node, sessions, nouns),
            unknown=Unknown(node, nouns),
        )

    async def _dial(self, number: int) -> trio.abc.Stream:
        """A Raft stream to a member. A log that takes long to open dials before its documents can be read."""
        if self._peers is None:
            raise OSError("this member is starting")
        return await dial_raft(self._directory, partial(self._peers.reach, number))

    async def _start_host(self, parts: Parts, sessions: Sessions) -> None:
        """What is done while the API answers already: the network, this start's record, then the host."""
        await trio.to_thread.run_sync(end_orphans)
        await parts.endpoints.start()
        async with trio.open_nursery() as nursery:
            recorded = trio.Event()
            await nursery.start(self._record_start, parts.node, recorded)
            sessions.follow()
            await parts.node.bookmark.until_reached(recorded)
            self._host_may_change.set()
            for noun in (parts.storage, parts.networks):
                await noun.start()
            nursery.start_soon(memory.collect)
            serve_guest = partial(devlxd.serve, parts.node, parts.images)
            await nursery.start(parts.containers.run, recorded, serve_guest)
            await parts.images.finish()
            parts.node.ready.set()

    async def _on_host(self, follower: Follower, own: Log) -> None:
        await self._host_may_change.wait()
        await follower(own)

    async def _record_start(
        self, node: Node, recorded: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Raises this member's incarnation, as soon as there is a quorum to record it. Has started when that is done,
        or when it is clear that others are missing: the host need not wait for them."""
        said = ""
        while True:
            try:
                async with node.locks.hold("certificate", "start"):  # It takes back a key that is announced.
                    started = await node.store.transact(
                        lambda draft: rules.start(draft, node.member, node.own, VERSION),
                        author="daemon",
                        request="start",
                    )
            except Unavailable as error:
                if str(error) != said:
                    logger.warning("this start is not recorded yet", error=str(error))
                if not said:
                    task_status.started()
                said = str(error)
                await trio.sleep(0.2)
            else:
                node.operations.belong_to(node.member, started.incarnation)
                recorded.set()
                if not said:
                    task_status.started()
                return

    async def _until_told(self, node: Node) -> None:
        """Waits for a signal, or for `lxd-node shutdown`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_on_signal, node, nursery.cancel_scope.cancel)
            await node.shutdown.wait()
            nursery.cancel_scope.cancel()

    async def _end(self, parts: Parts, server: Server) -> None:
        """PWR and `shutdown` stop containers first; TERM and INT leave them running."""
        if parts.node.shutdown.is_set():
            await parts.containers.boot.end_all()
            await parts.networks.shut_down()
        await parts.node.log.hand_over()
        await server.drain(DRAIN)


def _followers(parts: Parts) -> tuple[Follower, ...]:
    """What happens as the log applies."""
    node = parts.node
    return (
        partial(parts.events.follow, parts.history),
        parts.feeds.run,
        parts.history.tend,
        parts.departure.heed_removal,
        parts.cluster.removals.end_removals,
        partial(voters.keep, node, parts.cluster.removals),
        partial(upgrade.keep, node),
        health.watch_clocks,
        partial(health.watch_presence, node),
        partial(refetch.keep_note, node.notes),
        parts.endpoints.warn,
        parts.endpoints.keep_key_apart,
        Loop(parts.endpoints.reconcilers()).run,
        node.arrears.run,
    )


def _host_followers(parts: Parts) -> tuple[Follower, ...]:
    """Those that change pools, networks, images or containers."""
    nouns = (parts.storage, parts.networks, parts.images, parts.containers)
    return (
        Loop([reconciler for noun in nouns for reconciler in noun.reconcilers()]).run,
        partial(parts.storage.fullness.watch, parts.node.ready),
        parts.updates.keep,
        parts.storage.tend,
        parts.storage.volumes.snapshots.expire,
        parts.containers.scheduler.run,
        parts.storage.streams.bases.expire,
        parts.networks.tend,
        parts.networks.follow_hosts,
        partial(parts.networks.repairs.follow, parts.containers.runner),
    )


def _keep_or_spend_reserve(path: Path) -> None:
    """A file that holds room while there is much, and goes at a start with little: a full XFS makes no socket."""
    with suppress(OSError):
        if shutil.disk_usage(path.parent).free < 4 * RESERVE:
            path.unlink()
            return
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, RESERVE)


def _close_folders(directory: Path) -> None:
    """Takes from other accounts what they would get to folders that are made on the way to others. Who may list one can
    keep it locked, by listing it into memory that is never there."""
    taken = {".": 0o006, "logs": 0o006, "networks": 0o006, "storage-pools": 0o006, "notes": 0o077, "security": 0o077}
    for name, rights in taken.items():
        with suppress(OSError):  # The disk may be full.
            (folder := directory.resolve() / name).mkdir(mode=0o711, exist_ok=True)
            mode = folder.lstat().st_mode
            if not stat.S_ISLNK(mode) and not mode & stat.S_ISVTX:  # Else others may need it.
                folder.chmod(mode & ~rights)


def _own_temporary_files(folder: Path) -> None:
    """Has temporary files made in a directory of this daemon's own: what is left by one that was killed goes now."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    tempfile.tempdir = str(folder)


async def _on_signal(node: Node, end: Callable[[], None]) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGPWR, signal.SIGQUIT) as signals:
        async for number in signals:
            logger.info("told to end", signal=signal.Signals(number).name)
            if number == signal.SIGPWR:
                node.shutdown.set()
            else:
                end()
            return
