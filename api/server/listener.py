"""Accept API connections and manage their reads, writes, idle timeouts and shutdown, independently of HTTP."""

import errno
import math
import os
import socket
import stat
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog
import trio

from lxdnode.api.app import App
from lxdnode.node.auth.identity import Caller, Peer
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.records.auth import GROUPS, IDENTITIES, LOGINS, PROVIDER_GROUPS
from lxdnode.node.records.certificates import CERTIFICATES, METRICS_CERTIFICATES
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings.keys import TRUSTED_PROXY, plain_address, trusted_proxies
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

BACKLOG = 512
_CREDENTIALS = struct.Struct("3i")
_EXHAUSTED = {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
_ACCEPT_BACKOFF = 0.1
"""Seconds to pause accepting when out of descriptors or memory. The kernel queues new connections meanwhile."""
READ_SIZE = 256 * 2**10
_MESSAGES_SIZE = 16 * 2**10
"""Bytes per read from a restricted or unknown client's websocket, which bounds the size of its queued messages."""
KEEP_ALIVE = 120.0
"""Seconds that a connection may be idle, including the time to send the next request's headers."""
_CATCH_UP_TIMEOUT = 3.0
"""Seconds for which a freshly started member delays TLS clients while it catches up with the cluster.

A client's trust may have been revoked while the member was offline. Without quorum, the local database is used. This
must be shorter than the time for which a cluster recovery waits for members to respond.
"""
DRAIN_SECONDS = 2.0
"""Maximum seconds spent reading and discarding unwanted request data."""


class Connection:
    """An accepted client connection."""

    def __init__(
        self,
        shutting_down: trio.Event,
        stream: trio.abc.Stream,
        peer: Peer,
        on_trusted: Callable[[], None] = lambda: None,
    ) -> None:
        """Wrap an accepted client stream. `on_trusted` is a callback run on every call to `require_trust`."""
        self.stream = stream
        self.peer = peer
        self.idle = True
        self.closing = False
        self.callers: list[Caller] = []
        """Callers who must stay trusted for this websocket to stay open: its client and its operation's requestor."""
        self.client: Caller | None = None
        """The trusted client, other than a member, that has sent requests on this connection."""
        self.is_websocket = False
        """Whether the connection was upgraded to a websocket, which does not end by itself."""
        self.is_upgraded = False
        """Whether the connection was upgraded to SFTP, which does not end by itself either."""
        self.is_untrusted = False
        """Whether the client was untrusted when it connected, and has not shown a login or an OIDC token since."""
        self.has_unread_request = False
        """Whether the connection is being closed before the client has finished sending its request."""
        self._shutting_down = shutting_down
        self._on_trusted = on_trusted
        self._deadline = trio.current_time() + KEEP_ALIVE
        self._reading = trio.CancelScope()
        self._sending = trio.Lock()
        self._is_distrusted = False
        self._is_mutating = self._is_last_request = False

    def update_client(self, caller: Caller) -> None:
        """Note the access that a request has gained at a read barrier, so that losing it ends the request."""
        if self.client is not None:
            self.client = caller

    def require_trust(self, caller: Caller) -> None:
        """Keep this websocket open only for as long as `caller` is trusted."""
        self.callers.append(caller)
        self._on_trusted()

    async def read(self) -> bytes:
        """Return the next data from the client, or b"" on EOF, idle timeout or when the connection is closing."""
        if self.closing:
            return b""
        size = READ_SIZE
        if self.is_websocket and (not self.callers or any(caller.account() for caller in self.callers)):
            size = _MESSAGES_SIZE
        with trio.CancelScope(deadline=self._deadline) as self._reading:
            try:
                return bytes(await self.stream.receive_some(size))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                return b""
        return b""

    def begin_request(self, method: bytes) -> None:
        """Mark the connection as busy and disable its idle timeout."""
        self.idle = False
        self._is_mutating = method != b"GET"
        self._deadline = math.inf

    def begin_download(self) -> None:
        """Mark the response as data, to which a client has no claim once it is no longer trusted."""
        self._is_mutating = False
        if self._is_last_request:
            self.distrust()

    def end_request(self) -> None:
        """Mark the connection as idle and restart its idle timeout, or close it if the server is shutting down."""
        self.idle = True
        self._is_mutating = False
        self._deadline = trio.current_time() + KEEP_ALIVE
        if self._shutting_down.is_set() or self._is_last_request:
            self.end()

    async def write(self, data: bytes) -> None:
        """Send data to the client under a lock, because websocket pongs and messages come from different tasks.

        Raises:
            trio.BrokenResourceError: The connection is broken, or `distrust` was called.
        """
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            if self._is_distrusted:
                raise trio.BrokenResourceError("the client is no longer trusted")
            await self.stream.send_all(data)
        finally:
            self._sending.release()

    def end(self) -> None:
        """Stop reading, so that the connection closes once the current write has finished."""
        self.closing = True
        self._reading.cancel()

    def distrust(self) -> None:
        """Close the connection of a client that is no longer trusted, and fail all further writes.

        Closing alone takes effect at the next read, which a client could delay forever by not reading its pongs. A
        request for a change still gets its response, because it may be the one that revoked the client.
        """
        if self._is_mutating:
            self._is_last_request = True
            return
        self._is_distrusted = True
        self.end()

    async def close(self) -> None:
        """Close the connection gracefully: send EOF, then briefly discard any remaining request data.

        Closing immediately would send a TCP reset, and the client could lose the error response.
        """
        with trio.move_on_after(DRAIN_SECONDS) as scope:
            scope.shield = True
            try:
                if isinstance(self.stream, trio.abc.HalfCloseableStream):
                    await self.stream.send_eof()
                    if self.has_unread_request:
                        while await self.stream.receive_some(READ_SIZE):
                            pass
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError):
                pass
        await trio.aclose_forcefully(self.stream)


ProtocolHandler = Callable[[Connection, App], Awaitable[None]]


class Server:
    """Serves accepted connections for the API application. `protocol` runs the HTTP protocol on one connection."""

    def __init__(self, app: App, protocol: ProtocolHandler) -> None:
        self._app = app
        self._protocol = protocol
        self._connections: set[Connection] = set()
        self._all_closed = trio.Event()
        self._catch_up_deadline = math.inf

    @property
    def busy(self) -> int:
        """Number of connections with a request in progress."""
        return sum(not connection.idle for connection in self._connections)

    def trusts(self, peer: Peer) -> bool:
        """Return whether a connection's peer is currently trusted."""
        return self._app.node.trust.authenticate(peer, {}) is not None

    def is_trusted_proxy(self, host: str) -> bool:
        """Return whether an IP address is listed in `core.https_trusted_proxy`."""
        proxies = self._app.node.settings.get(TRUSTED_PROXY)
        return bool(proxies) and plain_address(host) in trusted_proxies(proxies)

    async def serve(self, stream: trio.abc.Stream, peer: Peer, on_trusted: Callable[[], None] = lambda: None) -> None:
        """Serve the requests of one client connection until it closes.

        `on_trusted` is called when a trusted caller is associated with the connection's websocket.
        """
        if peer.kind == "tls" and trio.current_time() < self._catch_up_deadline:
            await self._catch_up()
        connection = Connection(self._app.shutting_down, stream, peer, on_trusted)
        connection.is_untrusted = not self.trusts(peer)
        self._connections.add(connection)
        try:
            await self._protocol(connection, self._app)
        finally:
            self._connections.discard(connection)
            if not self._connections:
                self._all_closed.set()

    async def _catch_up(self) -> None:
        """Wait briefly for this member to apply everything that was committed before it started."""
        self._catch_up_deadline = min(self._catch_up_deadline, trio.current_time() + _CATCH_UP_TIMEOUT)
        with trio.move_on_at(self._catch_up_deadline):
            await self._app.node.log.barrier(math.inf)
            self._catch_up_deadline = -math.inf

    async def close_revoked(self, log: RaftNode) -> None:
        """Run a task that closes the connections and cancels the tokens of clients that lose any of their access.

        Downloads, websockets and tokens are authenticated only once. The events websocket would keep revealing
        the secrets of other users' exec sessions. Runs until cancelled.
        """
        is_still_trusted, logins = self._app.node.trust.is_still_trusted, self._app.node.trust.browser_logins
        access = (CERTIFICATES, METRICS_CERTIFICATES, LOGINS, IDENTITIES, GROUPS, PROVIDER_GROUPS)
        tables = (*access, PROJECTS, MEMBERS, SETTINGS)
        async with log.watch(*(table.name for table in tables)) as changes:
            while True:
                # First, so that an expiry during the checks is not missed.
                next_expiry = trio.current_time() + logins.seconds_to_next_expiry(self._app.node.store.view())
                for connection in list(self._connections):
                    if not all(map(is_still_trusted, filter(None, [connection.client, *connection.callers]))):
                        connection.distrust()
                for token in self._app.node.operations.tokens():
                    if token.caller and not is_still_trusted(token.caller):
                        token.cancel()
                local_change = logins.changed
                with trio.move_on_at(next_expiry):
                    await run_until(changes.__anext__, local_change.wait)

    async def drain(self, grace: float) -> None:
        """Close idle connections and websockets, and wait up to `grace` seconds for running requests.

        The caller must have stopped accepting connections. Requests still running afterwards end with their nursery.
        """
        self._app.shutting_down.set()
        for connection in list(self._connections):
            if connection.idle or connection.is_websocket or connection.is_upgraded:
                connection.end()
        self._all_closed = trio.Event()
        with trio.move_on_after(grace):
            while self._connections:
                await self._all_closed.wait()
        self._app.links.close()


def bind_unix(path: Path, group: int | None = None) -> socket.socket:
    """Create a listening Unix socket accessible to root and `group` (default: the process's group).

    A stale socket file is replaced.

    Raises:
        NodeError: Another daemon is listening on the path.
    """
    if path.exists() and stat.S_ISSOCK(path.stat().st_mode):
        if _is_alive(path):
            raise NodeError("LXD is already running")
        if "replace_stale_socket" not in RaftNode.disabled_checks:
            path.unlink()
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # Create the file with no permissions, so that nobody can connect between bind and chmod.
    mask = os.umask(0o777)
    try:
        listening.bind(str(path))
    finally:
        os.umask(mask)
    os.chown(path, -1, os.getgid() if group is None else group)
    path.chmod(0o660)
    listening.listen(BACKLOG)
    listening.setblocking(False)
    return listening


def _is_alive(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(2)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return False
        except OSError:
            return True
        return True


async def serve_unix(
    server: Server, listening: socket.socket, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Accept and serve connections on the Unix socket until cancelled."""
    own = trio.socket.from_stdlib_socket(listening)
    async with trio.open_nursery() as nursery:
        task_status.started()
        with own:
            while True:
                accepted = await accept(own)
                nursery.start_soon(server.serve, trio.SocketStream(accepted), unix_peer(accepted))


async def accept(listening: trio.socket.SocketType) -> trio.socket.SocketType:
    """Accept the next connection, retrying after per-connection errors and resource exhaustion."""
    while True:
        try:
            accepted, _address = await listening.accept()
        except OSError as error:
            if error.errno in _EXHAUSTED:
                logger.warning("cannot accept connections", error=str(error))
                await trio.sleep(_ACCEPT_BACKOFF)
            elif error.errno not in (errno.ECONNABORTED, errno.EPERM, errno.EPROTO):
                raise
        else:
            return accepted


def unix_peer(accepted: trio.socket.SocketType) -> Peer:
    """Return the PID, UID and GID of a Unix socket's peer, from SO_PEERCRED."""
    raw = accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, gid = _CREDENTIALS.unpack(raw)
    return Peer(kind="unix", address="@", uid=uid, gid=gid, pid=pid)
