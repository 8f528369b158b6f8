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

from lxdnode.api import devlxd, project_deletion
from lxdnode.api.app import create_app
from lxdnode.api.debug import server as debug
from lxdnode.api.server import http11
from lxdnode.api.server.listener import Server, bind_unix, serve_unix
from lxdnode.api.server.tls_listener import TlsListener
from lxdnode.drivers import cpu_work
from lxdnode.drivers.command import kill_orphans
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.node.acme.renewal import Acme
from lxdnode.node.auth import attachments
from lxdnode.node.auth.groups import drop_orphaned_permissions
from lxdnode.node.auth.password_logins import PasswordLogins
from lxdnode.node.background import background_tasks
from lxdnode.node.certificates.tokens import revoke_of_suspended_accounts
from lxdnode.node.cluster_admin import resync, voters
from lxdnode.node.cluster_admin.leave import ClusterLeave
from lxdnode.node.cluster_admin.membership import Membership
from lxdnode.node.cluster_admin.orphans import Orphans
from lxdnode.node.cluster_admin.raft_supervisor import RaftSupervisor
from lxdnode.node.cluster_admin.recovery import Recovery
from lxdnode.node.cluster_admin.resource_hooks import ResourceManagers
from lxdnode.node.diagnostics import incidents
from lxdnode.node.diagnostics.findings import RunningDaemon
from lxdnode.node.diagnostics.warnings import Warnings
from lxdnode.node.errors import NodeError, Unavailable, first_exception
from lxdnode.node.history.history import History
from lxdnode.node.images.auto_update import ImageUpdater
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.images import Images
from lxdnode.node.images.replication import ImageReplicator
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances import failover_policy, logs, stack_rules
from lxdnode.node.instances.addresses import ports
from lxdnode.node.instances.driver.idmap_shift import VolumeShifter
from lxdnode.node.instances.driver.interface import Drivers
from lxdnode.node.instances.lxc.driver import LxcDriver
from lxdnode.node.instances.placement import placement_groups
from lxdnode.node.instances.qemu.driver import QemuDriver
from lxdnode.node.machinery import garbage_collector, logging, systemd
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.machinery.watchdog import watch_event_loop
from lxdnode.node.members import db as member_db
from lxdnode.node.members.peers import Peers
from lxdnode.node.metrics.collector import Metrics
from lxdnode.node.networks.external.holder import ExternalAddresses
from lxdnode.node.networks.manager import Networks
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.notifications.notifier import Notifier
from lxdnode.node.offsite_backups.manager import Offsite
from lxdnode.node.operations.event_forwarding import EventForwarder
from lxdnode.node.operations.events import Events
from lxdnode.node.operations.journal import Journal
from lxdnode.node.operations.operations import Operations
from lxdnode.node.projects import admission
from lxdnode.node.records import phases
from lxdnode.node.records.projects import project_id
from lxdnode.node.records.schema import schema
from lxdnode.node.records.schema_version import check_stored_version
from lxdnode.node.server.configuration import Configuration
from lxdnode.node.server.environment import HostInfo
from lxdnode.node.server.tls_endpoints import Endpoints, Listener
from lxdnode.node.services import Services
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.applied_index import read_watermark
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls import keypair
from lxdnode.node.tls.keypair import KeyPair
from lxdnode.node.version import VERSION
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat

logger = structlog.get_logger(__name__)

DRAIN_TIMEOUT = 5.0
"""Seconds that operations, and then in-flight requests, get to finish at shutdown."""
_FLUSH_TIMEOUT = 2.0
RESERVE = 2 * 1024 * 1024
"""Bytes of disk space reserved so that the daemon can start on a full disk."""


def run(directory: Path, *, logfile: str | None, group: str | None, level: str) -> None:
    """Run the daemon for a state directory until it is told to stop.

    Raises:
        NodeError: The daemon could not start or failed.
    """
    garbage_collector.tune_malloc()
    check_stored_version(directory / "raft")  # First, because an older state directory must stay exactly as it is.
    events = Events()
    logging.configure(level, logfile, events.logging)
    os.umask(0o022)  # The inherited umask may be 077, but container root must traverse some of our directories.
    with suppress(PermissionError):  # May be denied in a user namespace.
        os.setgroups([])  # Supplementary groups must not apply when we open files for containers.
    directory.mkdir(mode=0o711, parents=True, exist_ok=True)
    _manage_disk_reserve(directory / "reserve")
    _restrict_directories(directory)
    logs.check_dedicated_directory(directory / "logs")
    try:
        trio.run(_run_watched, _Daemon(directory, group, events))
    except (NodeError, ExceptionGroup) as error:
        raise NodeError(_exit_message(error)) from error


async def _run_watched(daemon: "_Daemon") -> None:
    cpu_work.shorten_switch_interval()
    with watch_event_loop():
        await daemon.main()


def _exit_message(error: Exception) -> str:
    """Return the message for the error that stopped the daemon.

    Unexpected errors are re-raised with their traceback.
    """
    cause = first_exception(error)
    if not isinstance(cause, NodeError | CorruptionError | DriverError | OSError):
        raise cause
    return str(cause)


class _Daemon:
    def __init__(self, directory: Path, group: str | None, events: Events) -> None:
        self._directory = directory
        self._group = grp.getgrnam(group).gr_gid if group else None
        self._events = events
        self._peers: Peers | None = None
        self._journal: Journal | None = None
        self._host_may_change = trio.Event()
        self._notifier = systemd.Notifier()

    async def main(self) -> None:
        """Open the database, start the API and the host services, and run until shutdown is requested."""
        socket_path = self._directory / "unix.socket"
        activated = systemd.take_socket(socket_path)
        listening = activated or bind_unix(socket_path, self._group)
        _use_private_tmpdir(self._directory / "tmp")
        try:
            async with trio.open_nursery() as nursery:
                own = keypair.load_or_generate(self._directory, "server")
                sessions = RaftSupervisor(self._directory, nursery, lambda number: self._dial(number))
                node = self._node(await self._open(sessions, own), own, nursery)
                network = TlsListener(
                    node.server_keypair, node.client_keypair, node.ca_certificate, node.revoked_serials
                )
                parts = self._build_services(node, sessions, network)
                node.sagas.register(project_deletion.saga(node))
                server = Server(create_app(parts), http11.serve)
                sessions.tasks = (parts.instances.lease.run, partial(self._run_tasks, parts, server))
                nursery.start_soon(parts.warnings.run)
                await nursery.start(network.run, server, parts.cluster.serve_raft)
                await nursery.start(serve_unix, server, listening)
                nursery.start_soon(self._start_host, parts, sessions)
                nursery.start_soon(garbage_collector.release_free_memory)
                await self._wait_for_shutdown(node)
                self._notifier.send("STOPPING=1", "STATUS=Shutting down")
                if node.shutdown.is_set():
                    await voters.hand_over(node)  # First, because what else is handed over depends on the voters.
                    await parts.external_addresses.shut_down()
                else:
                    with trio.move_on_after(DRAIN_TIMEOUT):
                        for operation in node.operations.tasks():
                            await operation.wait()
                if not (node.shutdown.is_set() and parts.instances.failover.has_protected_instances):
                    network.close(network.addresses)
                await self._shut_down(parts, server)
                node.store.is_closed = True
                nursery.cancel_scope.cancel()
        finally:
            if self._journal:  # The interrupted operations have ended only now.
                self._journal.flush()
            if not activated:  # systemd keeps its socket open for the next daemon.
                socket_path.unlink(missing_ok=True)

    def _node(self, opened: RaftNode, own: KeyPair, nursery: trio.Nursery) -> Node:
        """Build the daemon state that all services share."""
        records = schema(lambda member: node.address_overrides.address_of(member))
        store = Store(opened, opened.identity.member, records, _admit)
        view = store.view()
        presented = own
        if member_db.is_clustered(view):
            presented = member_db.cluster_keypair(view) or keypair.load(self._directory, "cluster") or own
        else:
            keypair.remove(self._directory, "cluster")
        member = member_db.find_member(view, store.member)
        incarnation = member.incarnation if member else 0
        self._journal = Journal(self._directory, lambda name: project_id(store.view(), name))
        nursery.start_soon(self._journal.run)
        operations = Operations(nursery, store.member, incarnation, self._events.operation, self._journal)
        self._events.location = operations.location = lambda: member_db.name_of(store.view(), store.member)
        node: Node = Node(self._directory, store, own, presented, operations)
        self._peers = node.peers
        return node

    async def _open(self, sessions: RaftSupervisor, own: KeyPair) -> RaftNode:
        """Open this member's Raft log. If it is corrupt or missing, resynchronize it from other members if possible."""
        membership = resync.load_membership(LocalState(self._directory / "notes"))
        try:
            return await sessions.open(own, first=membership is None, bookmark=read_watermark(self._directory))
        except NewerFormat:
            raise
        except (CorruptionError, FileNotFoundError) as error:
            if membership is not None:
                with suppress(resync.Removed):
                    return await resync.Resync(self._directory, membership, sessions).run(error)
            raise NodeError(
                f"The database in {self._directory}/raft is damaged: {error}. No other member has a copy. Move that "
                "directory aside, start lxd-node again, and restore a backup (lxd-node cluster restore). The "
                'instances and volumes on this host are kept, and "lxd-node adopt" can recover those that the backup '
                "lacks"
            ) from error

    def _build_services(self, node: Node, sessions: RaftSupervisor, listener: Listener) -> Services:
        """Construct all services with their dependencies, without changing anything on the host."""
        images, networks = Images(node), Networks(node)
        downloads, storage = Downloads(node, images), Storage(node, images)
        instances = InstanceManager(node, storage, networks, images, downloads, instance_drivers)
        resources = ResourceManagers(instances, images, storage, networks)
        configuration, endpoints = Configuration(node, listener, storage.daemon_storage), Endpoints(node, listener)
        notifier = Notifier(node, partial(incidents.quorum_story, node))
        recovery = Recovery(node, sessions, resources)
        offsite = Offsite(node, storage, networks, instances, images, recovery)
        external_addresses = ExternalAddresses(node, instances.lease)
        warnings = Warnings(
            RunningDaemon(
                node,
                storage,
                instances.runner.range,
                instances.failover,
                networks.overlays,
                notifier,
                offsite.coverages,
                external_addresses.problems,
                instances.runner,
                images,
            )
        )
        return Services(
            node=node,
            host_info=HostInfo(),
            events=self._events,
            event_forwarder=EventForwarder(node.store, node.peers, self._events),
            history=History(node.store, node.peers),
            metrics=Metrics(node, instances.runner, storage, notifier, offsite.coverages, warnings),
            configuration=configuration,
            endpoints=endpoints,
            acme=Acme(node),
            images=images,
            downloads=downloads,
            updates=ImageUpdater(node, images, downloads),
            image_replicator=ImageReplicator(node, images),
            storage=storage,
            networks=networks,
            external_addresses=external_addresses,
            instances=instances,
            cluster=Membership(node, sessions, configuration, endpoints, resources),
            cluster_leave=ClusterLeave(node, sessions, endpoints, resources),
            recovery=recovery,
            warnings=warnings,
            notifier=notifier,
            orphans=Orphans(node, resources),
            offsite=offsite,
            password_logins=PasswordLogins(node.store),
        )

    async def _dial(self, number: int) -> trio.abc.Stream:
        """Open a Raft stream to a member.

        Raises:
            OSError: The connection failed, or the database with the member's address is still being opened.
        """
        if self._peers is None:
            raise OSError("This cluster member is still starting. Try again")
        return await self._peers.connect_raft(number)

    async def _start_host(self, parts: Services, sessions: RaftSupervisor) -> None:
        """Finish startup while the API is already serving: listen on the network, record the start, set up the host."""
        await trio.to_thread.run_sync(kill_orphans)
        await parts.endpoints.start()
        async with trio.open_nursery() as nursery:
            recorded = trio.Event()
            await nursery.start(self._record_start, parts.node, recorded)
            sessions.start_tasks()
            await parts.node.watermark.wait_until_reached(recorded)
            self._host_may_change.set()
            for resource in (parts.storage, parts.networks):
                await resource.start()
            garbage_collector.freeze_startup_objects()
            serve_guest = partial(devlxd.serve, parts.node, parts.images, parts.instances.reports)
            await nursery.start(parts.instances.run, recorded, serve_guest)
            await parts.images.recover()
            parts.node.ready.set()
            await parts.instances.boot.done.wait()
            self._notifier.send("STATUS=Running")

    async def _run_tasks(self, parts: Services, server: Server, raft: RaftNode) -> None:
        tasks = (
            *background_tasks(parts, raft, self._host_may_change),
            Task("revocations", partial(server.close_revoked, raft)),
            Task("debug-server", partial(debug.follow, parts.node, raft)),
        )
        await parts.node.tasks.run(raft, tasks)

    async def _record_start(
        self, node: Node, recorded: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Record this daemon start in the database, retrying until the cluster has quorum.

        This increments the member's incarnation number (its count of daemon starts) and sets `recorded`. The task is
        reported as started after the first attempt, so that host setup does not wait for unreachable members.
        """
        last_error = ""
        while True:
            try:
                async with node.locks.hold_named("certificate", "start"):  # Starting discards any announced new key.
                    started = await node.store.transact(
                        lambda tx: member_db.record_start(tx, node.member, node.client_keypair, VERSION),
                        requestor="daemon",
                        request="start",
                    )
            except Unavailable as error:
                if str(error) != last_error:
                    logger.warning("cannot record the daemon start in the database yet", error=str(error))
                if not last_error:
                    task_status.started()
                last_error = str(error)
                await trio.sleep(0.2)
            else:
                node.operations.set_identity(node.member, started.incarnation)
                recorded.set()
                if not last_error:
                    task_status.started()
                return

    async def _wait_for_shutdown(self, node: Node) -> None:
        """Report readiness to systemd, and wait for a termination signal or for `lxd-node shutdown`.

        That command also waits for the running operations, unless it is forced or a signal arrives.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(_on_signal, node, nursery.cancel_scope.cancel)
            # Readiness does not wait for quorum. systemd would block the boot and then kill a member that the others
            # need in order to reach it.
            self._notifier.send("READY=1", "STATUS=Waiting for quorum and starting instances")
            await node.shutdown.wait()
            with trio.move_on_after(60 * node.settings.number("core.shutdown_timeout")):
                await run_until(node.operations.wait_for_running, node.shutdown_forced.wait)
            nursery.cancel_scope.cancel()

    async def _shut_down(self, parts: Services, server: Server) -> None:
        """Shut down the daemon.

        SIGPWR and `shutdown` stop the instances first; SIGTERM and SIGINT leave them running.
        """
        if parts.node.shutdown.is_set():
            await parts.instances.failover.shut_down(parts.instances.boot.stop_all)
            await parts.networks.shut_down()
            await parts.storage.shut_down()
        else:
            await parts.instances.failover.prepare_restart()
        await parts.node.log.transfer_leadership()
        # `lxc` learns an outcome only from its event stream, which the drain closes.
        for operation in parts.node.operations.tasks():
            operation.abandon()
        with trio.move_on_after(_FLUSH_TIMEOUT):
            await self._events.flush()
        await server.drain(DRAIN_TIMEOUT)


def _admit(tx: Tx) -> None:
    """Enforce the rules that hold for every transaction, whichever request it comes from."""
    phases.check_transaction(tx)
    attachments.check_transaction(tx)
    stack_rules.check_transaction(tx)
    admission.check_transaction(tx)
    ports.update_affected(tx)
    failover_policy.check_transaction(tx)
    placement_groups.update_memberships(tx)
    drop_orphaned_permissions(tx)
    revoke_of_suspended_accounts(tx)


def _manage_disk_reserve(path: Path) -> None:
    """Allocate the disk space reserve file, or delete it if the disk is nearly full.

    On a full XFS file system, the daemon could not even create its socket.
    """
    with suppress(OSError):
        if shutil.disk_usage(path.parent).free < 4 * RESERVE:
            path.unlink()
            return
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, RESERVE)


def _restrict_directories(directory: Path) -> None:
    """Create the state subdirectories and remove other users' access to them.

    They would otherwise be created implicitly with default permissions. A user who can list a directory can hold its
    lock indefinitely, by reading it into a buffer whose page fault never completes.
    """
    taken = {".": 0o006, "logs": 0o006, "networks": 0o006, "storage-pools": 0o006, "notes": 0o077, "security": 0o077}
    for name, mask in (taken | {"overlays": 0o006}).items():
        with suppress(OSError):  # The disk may be full.
            (subdirectory := directory.resolve() / name).mkdir(mode=0o711, exist_ok=True)
            mode = subdirectory.lstat().st_mode
            # Leave shared directories alone: others may need them.
            if not stat.S_ISLNK(mode) and not mode & stat.S_ISVTX:
                subdirectory.chmod(mode & ~mask)


def _use_private_tmpdir(directory: Path) -> None:
    """Use a private directory for temporary files, deleting any left by a killed daemon."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700)
    tempfile.tempdir = str(directory)


async def _on_signal(node: Node, end: Callable[[], None], task_status: trio.TaskStatus[None]) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGPWR, signal.SIGQUIT) as signals:
        task_status.started()
        async for number in signals:
            logger.info("received shutdown signal", signal=signal.Signals(number).name)
            if number == signal.SIGPWR:
                node.shutdown_forced.set()
                node.shutdown.set()
            else:
                end()
            return


def instance_drivers(node: Node, storage: Storage, overlays: Overlays, shifter: VolumeShifter) -> Drivers:
    """Construct the driver for each supported instance type."""
    return {CONTAINER: LxcDriver(node, storage, overlays, shifter), VIRTUAL_MACHINE: QemuDriver(node, storage, shifter)}
