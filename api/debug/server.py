"""Plain HTTP debug server on `core.debug_address`, with Go-style pages under /debug/pprof/."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

import h11
import structlog
import trio

from lxdnode.api.debug import sampling
from lxdnode.api.debug.pprof import Stack, encode
from lxdnode.api.request import fields
from lxdnode.api.server.listener import accept
from lxdnode.node.errors import Invalid
from lxdnode.node.http import h11_limits
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.settings.keys import DEBUG_ADDRESS, default_to_loopback
from lxdnode.node.state import Node
from lxdnode.raft.histogram import BOUNDS
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_RESTART_DELAY = 60.0
"""Seconds before a failed debug server is restarted."""
MAX_PROFILE_SECONDS = 300.0
"""Maximum duration of a profile in seconds."""
_MAX_CONNECTIONS = 32
"""Maximum concurrent connections. Further ones wait."""
_CLIENT_TIMEOUT = 30.0
"""Timeout in seconds for receiving a request, and again for sending the response."""
_BINARY = "application/octet-stream"
_PAGES = {
    "profile?seconds=30": "CPU profile, for `go tool pprof` and speedscope",
    "heap?seconds=30": "memory allocated during that time and still in use, in the same format",
    "goroutine": "tasks and their current stacks",
    "mutex": "locked objects and the actions that hold them",
    "lateness": "histogram of Raft step delays since the daemon started",
}


@dataclass(frozen=True)
class _Page:
    body: bytes
    status: int = 200
    type: str = "text/plain; charset=utf-8"


async def follow(node: Node, raft: RaftNode) -> None:
    """Run the debug server on `core.debug_address` until cancelled, following changes to that setting."""
    async with raft.watch(SETTINGS.name) as changes:
        while True:
            address = node.settings.get(DEBUG_ADDRESS)
            async with trio.open_nursery() as nursery:
                if address:
                    nursery.start_soon(_listen, node, address)
                while node.settings.get(DEBUG_ADDRESS) == address:
                    await anext(changes)
                nursery.cancel_scope.cancel()


async def _listen(node: Node, address: str) -> None:
    """Serve the debug pages on an address, retrying on failure because its interface may not be up yet."""
    host, _colon, port = default_to_loopback(address).rpartition(":")
    server = _Server(node)
    while True:
        try:
            listeners = await trio.open_tcp_listeners(int(port), host=host.strip("[]"))
            async with trio.open_nursery() as nursery:
                for listener in listeners:
                    nursery.start_soon(server.accept, listener.socket, nursery)
        except* Exception as errors:  # A debug server failure must not crash the daemon.
            logger.error("debug server failed", address=address, exc_info=errors)
        await trio.sleep(_RESTART_DELAY)


class _Server:
    """Minimal HTTP server that handles one request per connection and ignores request bodies.

    hypercorn and Quart are avoided because they accept unlimited connections, speak HTTP/2 and buffer 16 MB per
    request.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._slots = trio.Semaphore(_MAX_CONNECTIONS)
        self._sampling = trio.Lock()

    async def accept(self, listening: trio.socket.SocketType, nursery: trio.Nursery) -> None:
        """Accept debug connections on a listening socket until cancelled."""
        with listening:
            while True:
                await self._slots.acquire()
                try:
                    nursery.start_soon(self._serve, await accept(listening))
                except BaseException:
                    self._slots.release()
                    raise

    async def _serve(self, accepted: trio.socket.SocketType) -> None:
        try:
            with accepted, suppress(h11.ProtocolError, trio.BrokenResourceError, trio.TooSlowError):
                await self._handle(trio.SocketStream(accepted), h11_limits.Connection(h11.SERVER))
        finally:
            self._slots.release()

    async def _handle(self, stream: trio.SocketStream, http: h11.Connection) -> None:
        with trio.fail_after(_CLIENT_TIMEOUT):
            while (request := http.next_event()) is h11.NEED_DATA:
                http.receive_data(await stream.receive_some(4096))
        if not isinstance(request, h11.Request):
            return
        path, _, query = request.target.decode("latin1").partition("?")
        try:
            page = await self._find(path, fields(query)) if request.method == b"GET" else _text("GET only\n", 405)
        except Invalid as error:
            page = _text(f"{error}\n", 400)
        headers = [("content-type", page.type), ("content-length", str(len(page.body))), ("connection", "close")]
        head = http.send(h11.Response(status_code=page.status, headers=headers)) or b""
        with trio.fail_after(_CLIENT_TIMEOUT):
            await stream.send_all(head if request.method == b"HEAD" else head + page.body)

    async def _find(self, path: str, query: Mapping[str, str]) -> _Page:
        match path.removeprefix("/debug/pprof"):
            case "" | "/":
                return _text("".join(f"/debug/pprof/{page}\t{what}\n" for page, what in _PAGES.items()))
            case "/profile":
                return await self._sample(sampling.profile_cpu, [("samples", "count"), ("cpu", "nanoseconds")], query)
            case "/heap":
                types = [("inuse_objects", "count"), ("inuse_space", "bytes")]
                return await self._sample(sampling.profile_memory, types, query)
            case "/goroutine":
                return _tasks(query)
            case "/mutex":
                return _text("".join(f"{id}\t{work}\n" for id, work in sorted(self._node.locks.held.items())))
            case "/lateness":
                rows = zip((*BOUNDS, float("inf")), self._node.log.loop_lag.counts, strict=True)
                return _text("".join(f"up to {bound * 1000:.3g} ms\t{count}\n" for bound, count in rows if count))
        return _text("not found\n", 404)

    async def _sample(
        self,
        profiler: Callable[[float], Awaitable[sampling.Profile]],
        types: list[tuple[str, str]],
        query: Mapping[str, str],
    ) -> _Page:
        """Take a profile and return it as a pprof page. Only one runs at a time, because they distort each other."""
        seconds = _seconds(query)
        if not 0 < seconds <= MAX_PROFILE_SECONDS:
            return _text(f"seconds must be more than 0, and at most {MAX_PROFILE_SECONDS:g}\n", 400)
        if self._sampling.locked():
            return _text("another profile is being taken\n", 503)
        async with self._sampling:
            samples = await profiler(seconds)
        return _Page(await trio.to_thread.run_sync(encode, samples, types, seconds), type=_BINARY)


def _tasks(query: Mapping[str, str]) -> _Page:
    task_profile = sampling.tasks()
    if query.get("debug", "1") == "0":
        stacks = {stack: (count,) for (_name, stack), count in task_profile.items()}
        return _Page(encode(stacks, [("goroutine", "count")]), type=_BINARY)
    return _text("\n".join(_described(name, stack, count) for (name, stack), count in task_profile.most_common()))


def _seconds(query: Mapping[str, str]) -> float:
    """Return the profile duration from the `seconds` parameter (default 30), or 0.0 if it is not a number."""
    try:
        return float(query.get("seconds", "30"))
    except ValueError:
        return 0.0


def _described(name: str, stack: Stack, count: int) -> str:
    return f"{count} @ {name}\n" + "".join(f"#\t{function}\t{file}:{line}\n" for function, file, line in stack)


def _text(content: str, status: int = 200) -> _Page:
    return _Page(content.encode(), status)
