"""Sockets that accept (the unix socket and, over TLS, the network), and the streams that were accepted: reading,
sending, deadlines and their end (api/DESIGN.md, "Connections").

Owns who is at the other end, and how long a client may rest; refuses to know HTTP, which `protocol.py` speaks."""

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
from hypercorn.events import Closed, Event, RawData
from hypercorn.trio.worker_context import WorkerContext

from lxdnode.api.app import App
from lxdnode.node.certificates.records import CERTIFICATES
from lxdnode.node.errors import NodeError
from lxdnode.node.members.callers import Caller, Peer
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.settings.records import SETTINGS
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)

BACKLOG = 512
_CREDENTIALS = struct.Struct("3i")
_EXHAUSTED = {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
_PAUSE = 0.1
"""Seconds without accepting when the process has no descriptor left: the kernel keeps callers waiting."""
READ_SIZE = 256 * 2**10
_MESSAGES_SIZE = 16 * 2**10
"""What is read at once of a websocket: the loop is held while its frames are taken apart, and the smallest have six
bytes. A TLS record is no larger."""
KEEP_ALIVE = 120.0
"""Seconds that a connection may stay without a request, and in which the head of one must be complete."""
_HEAR = 3.0
"""Seconds for which clients on the network wait for a member that has just started to hear the others: it may have been
away when the trust in them ended. Without a majority it goes by what it knows. It is less than `WATCH` of
`node/cluster/recovery.py`: who recovers the cluster must hear of this one."""
DRAIN_SECONDS = 2.0
"""How long a client may go on sending what nobody reads."""


class Connection:
    """A stream that was accepted, until either side ends it."""

    def __init__(
        self, context: WorkerContext, stream: trio.abc.Stream, peer: Peer, let_in: Callable[[], None] = lambda: None
    ) -> None:
        """`let_in` is called once it is no stranger's."""
        self.stream = stream
        self.peer = peer
        self.idle = True
        self.closing = False
        self.callers: list[Caller] = []
        """Whose trust this websocket needs: its client's, if that has any, and that of who began its operation."""
        self.is_websocket = False
        """Whether it has become one, and has no end of its own."""
        self.is_strangers = False
        """Whether nobody knew its client when it began."""
        self.cut_short = False
        """Whether it ended before the client's request did."""
        self._context = context
        self._let_in = let_in
        self._deadline = trio.current_time() + KEEP_ALIVE
        self._reading = trio.CancelScope()
        self._sending = trio.Lock()
        self._is_distrusted = False

    def need(self, caller: Caller) -> None:
        """This websocket lasts as long as the trust in a caller."""
        self.callers.append(caller)
        self._let_in()

    async def read(self) -> bytes:
        """What the client sent next; b"" at its end, at the idle deadline, and when the connection is being closed."""
        if self.closing:
            return b""
        with trio.CancelScope(deadline=self._deadline) as self._reading:
            try:
                return bytes(await self.stream.receive_some(_MESSAGES_SIZE if self.is_websocket else READ_SIZE))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                return b""
        return b""

    async def send(self, event: Event) -> None:
        """What hypercorn's protocol wants of the connection."""
        if isinstance(event, RawData):
            await self.write(event.data)
        elif isinstance(event, Closed):
            self.end()

    def begin_request(self) -> None:
        """From now on reads wait for as long as it takes."""
        self.idle = False
        self._deadline = math.inf

    def end_request(self) -> None:
        """The next must come within the keep-alive time, or none when the listener closes."""
        self.idle = True
        self._deadline = trio.current_time() + KEEP_ALIVE
        if self._context.terminated.is_set():
            self.end()

    async def write(self, data: bytes) -> None:
        """Sends bytes, one sender at a time: a websocket's pongs come from another task than its messages.
        trio.BrokenResourceError, also after `distrust`."""
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            if self._is_distrusted:
                raise trio.BrokenResourceError("the client is trusted no more")
            await self.stream.send_all(data)
        finally:
            self._sending.release()

    def end(self) -> None:
        """Ends the connection once what is being written is written."""
        self.closing = True
        self._reading.cancel()

    def distrust(self) -> None:
        """Ends it, and sends nothing more: the end comes with the next read, which a client can put off as long as it
        likes, by pings whose answers it does not take."""
        self._is_distrusted = True
        self.end()

    async def close(self) -> None:
        """Says goodbye, then reads for a moment what the client still sends: closing at once would reset the
        connection, and the client would lose the answer that says why."""
        with trio.move_on_after(DRAIN_SECONDS) as scope:
            scope.shield = True
            try:
                if isinstance(self.stream, trio.abc.HalfCloseableStream):
                    await self.stream.send_eof()
                    if self.cut_short:
                        while await self.stream.receive_some(READ_SIZE):
                            pass
            except (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError):
                pass
        await trio.aclose_forcefully(self.stream)


Speak = Callable[[Connection, App, WorkerContext], Awaitable[None]]


class Server:
    """Serves connections for one app, wherever they were accepted. `speak` answers the requests of one until it ends
    (`protocol.serve`)."""

    def __init__(self, app: App, speak: Speak) -> None:
        self._app = app
        self._speak = speak
        self._context = WorkerContext(None)
        self._connections: set[Connection] = set()
        self._gone = trio.Event()
        self._hear_until = math.inf

    @property
    def busy(self) -> int:
        """How many connections are in the middle of a request."""
        return sum(not connection.idle for connection in self._connections)

    def trusts(self, peer: Peer) -> bool:
        """Whether the client of a connection is trusted now."""
        return self._app.node.trust.judge(peer, {}) is not None

    async def serve(self, stream: trio.abc.Stream, peer: Peer, let_in: Callable[[], None] = lambda: None) -> None:
        """Answers the requests of one connection until it ends. `let_in`: see `Connection`."""
        if peer.kind == "tls" and trio.current_time() < self._hear_until:
            await self._hear_others()
        connection = Connection(self._context, stream, peer, let_in)
        connection.is_strangers = not self.trusts(peer)
        self._connections.add(connection)
        try:
            await self._speak(connection, self._app, self._context)
        finally:
            self._connections.discard(connection)
            if not self._connections:
                self._gone.set()

    async def _hear_others(self) -> None:
        """Returns once this member has applied all that was committed before it started, or cannot in time."""
        self._hear_until = min(self._hear_until, trio.current_time() + _HEAR)
        with trio.move_on_at(self._hear_until):
            await self._app.node.log.barrier(math.inf)
            self._hear_until = -math.inf

    async def end_distrusted(self, log: Log) -> None:
        """Ends the websockets and withdraws the tokens of who is trusted no more, until cancelled. Requests are judged
        one by one; these would go on for ever: the websocket of events tells the secrets with which others' commands
        can be joined."""
        lasts = self._app.node.trust.lasts
        async with log.watch(CERTIFICATES.name, MEMBERS.name, SETTINGS.name) as changes:
            while True:
                for connection in list(self._connections):
                    if not all(map(lasts, connection.callers)):
                        connection.distrust()
                for token in self._app.node.operations.tokens():
                    if token.caller and not lasts(token.caller):
                        token.cancel()
                await anext(changes)

    async def drain(self, grace: float) -> None:
        """Lets requests in work end, at most `grace` seconds, and ends connections that rest. Nothing may be accepted
        any more; what still runs afterwards ends with its nursery."""
        await self._context.terminated.set()
        self._app.ending.set()
        for connection in list(self._connections):
            if connection.idle or connection.is_websocket:
                connection.end()
        self._gone = trio.Event()
        with trio.move_on_after(grace):
            while self._connections:
                await self._gone.wait()
        self._app.links.close()


def bind_unix(path: Path, group: int | None = None) -> socket.socket:
    """A listening unix socket, open to root and `group` (the process' own by default).

    The file of a dead daemon is removed. NodeError when a daemon answers there (spec/security.md 1)."""
    if path.exists() and stat.S_ISSOCK(path.stat().st_mode):
        if _is_alive(path):
            raise NodeError("LXD is already running")
        if "dead_sockets_are_replaced" not in Log.off:
            path.unlink()
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # Nobody may connect between bind and chmod: the file is made without any rights.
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
    """Accepts on the unix socket until it is cancelled."""
    own = trio.socket.from_stdlib_socket(listening)
    async with trio.open_nursery() as nursery:
        task_status.started()
        with own:
            while True:
                accepted = await accept(own)
                nursery.start_soon(server.serve, trio.SocketStream(accepted), unix_peer(accepted))


async def accept(listening: trio.socket.SocketType) -> trio.socket.SocketType:
    """The next connection; what goes wrong with a single one is no reason to stop."""
    while True:
        try:
            accepted, _address = await listening.accept()
        except OSError as error:
            if error.errno in _EXHAUSTED:
                logger.warning("cannot accept connections", error=str(error))
                await trio.sleep(_PAUSE)
            elif error.errno not in (errno.ECONNABORTED, errno.EPERM, errno.EPROTO):
                raise
        else:
            return accepted


def unix_peer(accepted: trio.socket.SocketType) -> Peer:
    """The process at the other end, as the kernel saw it connect."""
    raw = accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, gid = _CREDENTIALS.unpack(raw)
    return Peer(kind="unix", address="@", uid=uid, gid=gid, pid=pid)
