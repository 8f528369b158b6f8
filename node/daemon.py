"""Daemon entry point: builds all services, runs them and shuts them down.

This is the only module that wires together the API, the node logic and the drivers.
"""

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
"""Environment variable that lists database safety checks to disable. For tests only (scripts/chaos --off)."""
DRAIN = 5.0
"""Seconds that in-flight requests get to finish at shutdown."""
RESERVE = 2 * 1024 * 1024
"""Bytes of disk space reserved so that the daemon can start on a full disk."""


def run(directory: Path, *, logfile: str | None, group: str | None, level: str) -> None:
    """Run the daemon for a state directory until it is told to stop.

    Raises:
        NodeError: The daemon could not start or failed.
    """
    memory.return_freed()
    events = Events()
    logging.configure(level, logfile, events.logging)
    Log.off = frozenset(filter(None, os.environ.get(TEST_OFF, "").split(",")))
    framing.compares = "checksums" not in Log.off
    os.umask(0o022)  # The inherited umask may be 077, but container root must traverse some of our directories.
    with suppress(PermissionError):  # May be denied in a user namespace.
        os.setgroups([])  # Supplementary groups must not apply when we open files for containers.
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
    """Return the message for the error that stopped the daemon. Unexpected errors are re-raised with their traceback."""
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
        """Open the database, start the API and the host services, and run until shutdown is requested."""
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
        """Build the daemon state that all services share."""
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
        """Open this member's Raft log. If it is corrupt or missing, resynchronize it from other members if possible."""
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
                f"The database in {self._directory}/raft is damaged: {error}. No other member has a copy: "
                "move it aside, start lxd-node again, and restore a backup (lxd-node cluster restore). Data "
                "on this host is kept and listed as unknown"
            ) from error

    def _assemble(self, node: Node, sessions: Sessions, listener: Listener) -> Parts:
        """Construct all services with their dependencies, without changing anything on the host."""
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
        """Open a Raft stream to a member.

        Raises:
            OSError: The connection failed, or the database with the member's address is still being opened.
        """
        if self._peers is None:
            raise OSError("this member is starting")
        return await dial_raft(self._directory, partial(self._peers.reach, number))

    async def _start_host(self, parts: Parts, sessions: Sessions) -> None:
        """Finish startup while the API is already serving: listen on the network, record the start, set up the host."""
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
        """Increment this member's incarnation number in the database, retrying until there is quorum.

        Reports itself started after the first attempt, so that host setup does not wait for unreachable members.
        """
        said = ""
        while True:
            try:
                async with node.locks.hold("certificate", "start"):  # Starting discards any announced new key.
                    started = await node.store.transact(
                        lambda draft: rules.start(draft, node.member, node.own, VERSION),
                        author="daemon",
                        request="start",
                    )
            except Unavailable as error:
                if str(error) != said:
                    logger.warning("cannot record the daemon start in the database yet", error=str(error))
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
        """Wait for a termination signal or for `lxd-node shutdown`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_on_signal, node, nursery.cancel_scope.cancel)
            await node.shutdown.wait()
            nursery.cancel_scope.cancel()

    async def _end(self, parts: Parts, server: Server) -> None:
        """Shut down the daemon. SIGPWR and `shutdown` stop the containers first; SIGTERM and SIGINT leave them running."""
        if parts.node.shutdown.is_set():
            await parts.containers.boot.end_all()
            await parts.networks.shut_down()
        await parts.node.log.hand_over()
        await server.drain(DRAIN)


def _followers(parts: Parts) -> tuple[Follower, ...]:
    """Return the background tasks that follow the Raft log and may start before the host is set up."""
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
    """Return the background tasks that change pools, networks, images or containers on this host."""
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
    """Allocate the disk space reserve file, or delete it if the disk is nearly full.

    On a full XFS file system, the daemon could not even create its socket.
    """
    with suppress(OSError):
        if shutil.disk_usage(path.parent).free < 4 * RESERVE:
            path.unlink()
            return
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, RESERVE)


def _close_folders(directory: Path) -> None:
    """Create the state subdirectories and remove other users' access to them.

    They would otherwise be created implicitly with default permissions. A user who can list a directory can hold its
    lock indefinitely, by reading it into a buffer whose page fault never completes.
    """
    taken = {".": 0o006, "logs": 0o006, "networks": 0o006, "storage-pools": 0o006, "notes": 0o077, "security": 0o077}
    for name, rights in taken.items():
        with suppress(OSError):  # The disk may be full.
            (folder := directory.resolve() / name).mkdir(mode=0o711, exist_ok=True)
            mode = folder.lstat().st_mode
            # Leave shared directories alone: others may need them.
            if not stat.S_ISLNK(mode) and not mode & stat.S_ISVTX:
                folder.chmod(mode & ~rights)


def _own_temporary_files(folder: Path) -> None:
    """Use a private directory for temporary files, deleting any left by a killed daemon."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    tempfile.tempdir = str(folder)


async def _on_signal(node: Node, end: Callable[[], None]) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGPWR, signal.SIGQUIT) as signals:
        async for number in signals:
            logger.info("received shutdown signal", signal=signal.Signals(number).name)
            if number == signal.SIGPWR:
                node.shutdown.set()
            else:
                end()
            return
