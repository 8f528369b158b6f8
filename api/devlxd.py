"""The /dev/lxd/sock API, through which an instance queries its own configuration (LXD's dev-lxd document).

The instance is identified by its socket, and its root user by SO_PEERCRED. For isolation, requests never reach Quart
or the main API's connection code.
"""

import socket
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import Any, cast
from urllib.parse import unquote

import h11
import msgspec
import structlog
import trio
import wsproto
from quart.wrappers import Response
from wsproto.events import AcceptConnection, CloseConnection, Ping, TextMessage

from lxdnode.api import image_transfer
from lxdnode.api.request import fields
from lxdnode.api.server.listener import accept, unix_peer
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.scm_rights import Stream
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http import h11_limits
from lxdnode.node.images.images import Images
from lxdnode.node.instances.config import cloud_init
from lxdnode.node.instances.driver.handle import DEVLXD_EVENT_TYPES, InstanceHandle
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.members.db import is_clustered, name_of
from lxdnode.node.records import ssh_keys
from lxdnode.node.records.images import IMAGES, image_group
from lxdnode.node.records.instance_keys import allows_guest_api, allows_guest_images
from lxdnode.node.records.instances import READY, Devices, Expanded, expand
from lxdnode.node.records.members import STANDALONE
from lxdnode.node.records.projects import IMAGES_FEATURE, effective_project
from lxdnode.node.state import Node

logger = structlog.get_logger(__name__)
MAX_CONNECTIONS = 32
"""Maximum concurrent connections per instance, counted separately for root and for all other users.

Beyond the limit, root's connections wait and other users' connections are closed.
"""
_CHUNK = 4096
"""Bytes per read. Small, because one read may be processed without yielding and instances are untrusted."""
_HEAD_LIMIT = 16 * 2**10
_DISCONNECT_ERRORS = (
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    h11.ProtocolError,
    wsproto.utilities.ProtocolError,
)
_JSON, _RAW, _TEXT = "application/json", "application/octet-stream", "text/plain; charset=utf-8"
_STREAM_HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n"
_READABLE = ("user.", "cloud-init.")
"""The prefixes of the configuration keys that an instance can read."""


_STARTED = "Started"


class _StatePut(msgspec.Struct):
    state: str


class _HttpError(Exception):
    """Error response to a devlxd request, with an HTTP status and a plain-text message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


async def serve(
    node: Node, images: Images, reports: StatusWriter, live: InstanceHandle, bound: socket.socket | trio.abc.Stream
) -> None:
    """Serve an instance's listening devlxd socket until cancelled, or one authenticated connection from its agent."""
    if isinstance(bound, trio.abc.Stream):
        await _AgentConnection(node, images, reports, live, bound, is_root=True).run()
        return
    listening = trio.socket.from_stdlib_socket(bound)
    for_root, for_others = trio.CapacityLimiter(MAX_CONNECTIONS), trio.CapacityLimiter(MAX_CONNECTIONS)
    root: int | None = None
    async with trio.open_nursery() as nursery:
        while True:
            if root is None:
                root = await _root_uid(live)
            accepted = await accept(listening)
            is_root = unix_peer(accepted).uid == root
            slots, stream = for_root if is_root else for_others, Stream(accepted)
            if not is_root and slots.available_tokens == 0:
                stream.close()
                continue
            await nursery.start(_run_in_slot, _Connection(node, images, reports, live, stream, is_root), stream, slots)


async def _run_in_slot(
    connection: "_Connection", stream: Stream, slots: trio.CapacityLimiter, task_status: trio.TaskStatus[None]
) -> None:
    """Serve and close a connection. The task has started once it has one of the instance's connection `slots`."""
    with closing(stream):
        async with slots:
            task_status.started()
            await connection.run()


async def _root_uid(live: InstanceHandle) -> int | None:
    """Return the host UID of a container's root user, or None if init's ID map is unreadable (e.g. after exit)."""
    try:
        return (await run_blocking(live.id, live.host_ids, 0, 0))[0]
    except (OSError, DriverError):
        return None


class _Connection:
    """One devlxd connection from inside an instance."""

    def __init__(
        self,
        node: Node,
        images: Images,
        reports: StatusWriter,
        live: InstanceHandle,
        stream: Stream | trio.abc.Stream,
        is_root: bool,
    ) -> None:
        self._node = node
        self._images = images
        self._reports = reports
        self._id = live.id
        self._live = live
        self._stream = stream
        self._is_root = is_root
        self._http = h11_limits.Connection(h11.SERVER, _HEAD_LIMIT)
        self._sending = trio.Lock()

    async def run(self) -> None:
        """Serve devlxd requests until the client disconnects. Errors are logged and never propagate to the daemon."""
        try:
            await self._handle_requests()
        except _DISCONNECT_ERRORS:
            return
        except Exception as error:
            logger.error("devlxd request failed", instance=self._live.running.name, exc_info=error)

    async def _handle_requests(self) -> None:
        try:
            while await self._handle_request():
                self._http.start_next_cycle()
        except h11.RemoteProtocolError:
            if self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                await self._send(_text(400, "malformed HTTP request"))

    async def _handle_request(self) -> bool:
        """Handle one devlxd request, and return whether the connection can be reused."""
        request = await self._next()
        if not isinstance(request, h11.Request):
            return False
        path, _, query = request.target.decode("latin1").partition("?")
        headers = {name.decode("latin1"): value.decode("latin1") for name, value in request.headers}
        try:
            sets_state = (request.method, path) == (b"PATCH", "/1.0")
            has_body = not sets_state and not isinstance(self._http.next_event(), h11.EndOfMessage)
            self._check()
            if has_body:
                raise _HttpError(400, "Requests to /dev/lxd must not have a body")
            if path == "/1.0/events":
                await self._stream_events(request, headers, query)
                return False
            response = await self._set_state() if sets_state else await self._route(unquote(path))
        except _HttpError as refused:
            response = _text(refused.status, str(refused))
        await self._send(response)
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    def _check(self) -> None:
        if not self._is_root:
            raise _HttpError(401, "Access denied for non-root user")
        if not allows_guest_api(self._instance().config):
            raise _HttpError(403, "not authorized")

    def _instance(self) -> Expanded:
        try:
            return expand(self._node.store.view(), self._id)
        except NodeError:
            raise _HttpError(404, "not found") from None

    async def _set_state(self) -> Response:
        """Record that the guest is ready, or no longer ready (API extension `instance_ready_state`)."""
        body = b""
        while isinstance(event := await self._next(), h11.Data):
            body += event.data
            if len(body) > _CHUNK:
                raise _HttpError(413, "The request body is too large")
        try:
            state = msgspec.json.decode(body, type=_StatePut).state
        except (msgspec.DecodeError, UnicodeError, RecursionError):
            state = ""
        if state not in (_STARTED, READY):
            raise _HttpError(400, f'The body must be {{"state": "{READY}"}} or {{"state": "{_STARTED}"}}')
        with trio.CancelScope(shield=True):  # The instance may stop meanwhile.
            await self._reports.report_ready(self._id, state == READY)
        return Response(b"", 200, content_type=_RAW)

    async def _route(self, path: str) -> Response:
        """Return the response for a devlxd path. Every HTTP method is treated as GET."""
        instance = self._instance()
        config = instance.config
        if path == "/":
            return _json(["/1.0"])
        if path == "/1.0":
            view = self._node.store.view()
            location = name_of(view, self._node.member) if is_clustered(view) else STANDALONE
            state = READY if self._reports.is_ready(self._id) else _STARTED
            return _json({"state": state, "api_version": "1.0", "instance_type": instance.type, "location": location})
        if path == "/1.0/devices":
            return _json(_devices(instance))
        if path.startswith("/1.0/config") and ssh_keys.configured(config):
            with suppress(DriverError):  # The next start reports it. The other keys must stay readable.
                config = await compute(ssh_keys.merge, config, queue=f"cloud-init data of {instance.project}")
        if path == "/1.0/config":
            return _json([f"/1.0/config/{key}" for key in sorted(config) if key.startswith(_READABLE)])
        if path.startswith("/1.0/config/"):
            return Response(_value(config, path.removeprefix("/1.0/config/")).encode(), 200, content_type=_RAW)
        if path == "/1.0/meta-data":
            return Response(cloud_init.meta_data(instance).encode(), 200, content_type=_RAW)
        if path.startswith("/1.0/images/") and path.endswith("/export"):
            return await self._export(instance, path.removeprefix("/1.0/images/").removesuffix("/export"))
        raise _HttpError(404, "not found")

    async def _export(self, instance: Expanded, fingerprint: str) -> Response:
        """Export a public or cached image, identified by its full fingerprint (API extension `devlxd_images`)."""
        if not allows_guest_images(instance.config):
            raise _HttpError(403, "not authorized")
        view = self._node.store.view()
        image = view.get(IMAGES, fingerprint, image_group(effective_project(view, instance.project, IMAGES_FEATURE)))
        if image is None or image.phase != "created" or not (image.public or image.cached):
            raise _HttpError(404, "not found")
        try:
            return await image_transfer.send(fingerprint, await self._images.ensure_local(fingerprint), "")
        except NodeError as error:
            raise _HttpError(500, str(error)) from None

    async def _send(self, response: Response) -> None:
        headers = [(name.encode(), value.encode()) for name, value in response.headers.items()]
        head = h11.Response(status_code=response.status_code, headers=headers)
        await self._stream.send_all(self._http.send(head) or b"")
        async with cast(Any, response.response) as body:
            async for chunk in body:
                await self._stream.send_all(self._http.send(h11.Data(data=chunk)) or b"")
        await self._stream.send_all(self._http.send(h11.EndOfMessage()) or b"")

    async def _stream_events(self, request: h11.Request, headers: Mapping[str, str], query: str) -> None:
        """Stream events for changed `user.*` keys and devices until the client disconnects or the instance stops."""
        try:
            types = frozenset((fields(query).get("type") or ",".join(DEVLXD_EVENT_TYPES)).split(","))
        except Invalid as error:
            raise _HttpError(400, str(error)) from None
        if headers.get("upgrade", "").lower() == "websocket":
            await self._events_over_websocket(request, types)
        else:
            await self._events_as_stream(types)

    async def _events_as_stream(self, types: frozenset[str]) -> None:
        """Send one JSON object per line. As in LXD, the body is not chunked and ends with the connection."""
        with self._live.devlxd_events.listen(types) as events, unwrap_exception_groups():
            await self._stream.send_all(_STREAM_HEAD)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._discard_until_closed, nursery.cancel_scope)
                async for event in events:
                    await self._stream.send_all(msgspec.json.encode(event) + b"\n")
                nursery.cancel_scope.cancel()

    async def _discard_until_closed(self, scope: trio.CancelScope) -> None:
        while await self._stream.receive_some(_CHUNK):
            await trio.lowlevel.checkpoint()
        scope.cancel()

    async def _events_over_websocket(self, request: h11.Request, types: frozenset[str]) -> None:
        try:
            websocket = wsproto.WSConnection(wsproto.ConnectionType.SERVER)
            # Replace the unused Host header: wsproto would decode it, which a crafted value makes slow.
            plain = [(b"host", b"lxd"), *(header for header in request.headers if header[0] != b"host")]
            websocket.initiate_upgrade_connection(plain, request.target)
        except (wsproto.utilities.RemoteProtocolError, UnicodeError) as error:
            raise _HttpError(400, str(error)) from None
        with self._live.devlxd_events.listen(types) as events:
            await self._send_websocket(websocket, AcceptConnection())
            with unwrap_exception_groups():  # Unwrap, so that a disconnect is not logged as an error.
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read_until_closed, websocket, nursery.cancel_scope)
                    async for event in events:
                        await self._send_websocket(websocket, TextMessage(msgspec.json.encode(event).decode()))
                    await self._send_websocket(websocket, CloseConnection(1008, "too slow"))
                    nursery.cancel_scope.cancel()

    async def _read_until_closed(self, websocket: wsproto.WSConnection, scope: trio.CancelScope) -> None:
        data = self._http.trailing_data[0]
        while True:
            websocket.receive_data(data)
            for event in websocket.events():
                await trio.lowlevel.checkpoint()  # A frame can be as small as six bytes.
                if isinstance(event, Ping | CloseConnection):
                    await self._send_websocket(websocket, event.response())
                if isinstance(event, CloseConnection):
                    scope.cancel()
            data = bytes(await self._stream.receive_some(_CHUNK))
            if not data:
                scope.cancel()
                return

    async def _send_websocket(self, websocket: wsproto.WSConnection, event: wsproto.events.Event) -> None:
        """Send one websocket message under a lock, because pongs and events come from different tasks."""
        async with self._sending:
            await self._stream.send_all(websocket.send(event))

    async def _next(self) -> Any:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(bytes(await self._stream.receive_some(_CHUNK)))
        return event


class _AgentConnection(_Connection):
    """A connection on which a virtual machine's agent relays requests. It expects the envelope of the main API."""

    async def _export(self, instance: Expanded, fingerprint: str) -> Response:
        raise _HttpError(403, "not authorized")

    async def _send(self, response: Response) -> None:
        text = await response.get_data(as_text=True)
        if response.status_code == 200:
            payload = msgspec.Raw(text) if response.content_type == _JSON else text
            envelope = {"type": "sync", "status": "Success", "status_code": 200, "metadata": payload}
        else:
            envelope = {"type": "error", "error": text.strip(), "error_code": response.status_code}
        await super()._send(Response(msgspec.json.encode(envelope), response.status_code, content_type=_JSON))


def _value(config: Mapping[str, str], key: str) -> str:
    if not key.startswith(_READABLE):
        raise _HttpError(403, "not authorized")
    if key not in config:
        raise _HttpError(404, "not found")
    return config[key]


def _devices(instance: Expanded) -> Devices:
    """Return the expanded devices. NICs include their generated MAC address, by which cloud-init identifies them."""
    devices = {name: dict(device) for name, device in instance.devices.items()}
    for name, device in devices.items():
        if device.get("type") == "nic" and (hwaddr := instance.config.get(f"volatile.{name}.hwaddr")):
            device.setdefault("hwaddr", hwaddr)
    return devices


def _text(status: int, message: str) -> Response:
    return Response(f"{message}\n".encode(), status, content_type=_TEXT)


def _json(value: Any) -> Response:
    return Response(msgspec.json.encode(value), 200, content_type=_JSON)
