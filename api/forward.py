"""Forward API requests and websockets to the cluster member that owns the object (see api/DESIGN.md)."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

import h11
import trio
from quart.wrappers import Response
from quart_trio.wrappers import TrioResponse

from lxdnode.api import responses
from lxdnode.api.auth import IDENTITY_HEADERS, identify, identity_headers
from lxdnode.api.member_connections import WINDOW, ConnectionPool, MemberConnection
from lxdnode.api.request import ApiRequest, Body
from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import Unavailable
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.machinery.trio_util import run_until
from lxdnode.node.records.members import is_witness
from lxdnode.node.state import Node

_MISDIRECTED = 421
_DROPPED_REQUEST_HEADERS = IDENTITY_HEADERS | {
    "authorization",
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "expect",
}
_DROPPED_RESPONSE_HEADERS = frozenset({"connection", "keep-alive", "date"})
_FRAMING = frozenset({"content-length", "transfer-encoding"})


class Forward(TrioResponse):
    """Placeholder response that tells the dispatcher to forward the request to another member."""

    def __init__(self, request: ApiRequest, member: int) -> None:
        super().__init__(b"", _MISDIRECTED)
        self.request = request
        self.member = member
        self.wait_for_retry: Callable[[], Awaitable[bool]] | None = None
        """Called if the member does not respond. Returns whether to dispatch the request once more."""


def forward(request: ApiRequest, member: int) -> Response:
    """Return the response with which a handler forwards its request to the member with ID `member`.

    The handler may have read the body but must not have changed anything. A request that was already forwarded gets
    status 421 instead, and its sender retries after a read barrier.
    """
    if request.caller.member is not None:
        return responses.error(_MISDIRECTED, f"{request.path} is not on this member")
    return Forward(request, member)


class OnOtherMember(Exception):
    """Raised during a lookup to forward the request to the cluster member that owns the object."""

    def __init__(self, member: int) -> None:
        super().__init__(f"the object is on member {member}")
        self.member = member


def leave_witness(request: ApiRequest) -> None:
    """On a witness, raise OnOtherMember to forward a request that needs storage to a reachable member that has it."""
    view = request.node.store.view()
    if is_witness(view, request.node.member) and request.caller.member is None:
        hosts = [number for number in request.node.members.reachable() if not is_witness(view, number)]
        if hosts:
            raise OnOtherMember(min(hosts))


class Client(Protocol):
    """Interface of the client's connection in a forwarded websocket."""

    async def read(self) -> bytes: ...
    async def write(self, data: bytes) -> None: ...
    def end(self) -> None: ...


async def relay(links: ConnectionPool, forwarded: Forward, scope: Mapping[str, Any], send: Any, last: bool) -> bool:
    """Send a request to the owning member and relay its response to the client.

    Only a GET is resent, and only if a reused connection closed without a response.

    Returns:
        False if the member does not own the object and `last` is not set. Nothing was changed in that case.

    Raises:
        Unavailable: The member did not respond. A change may still have been made.
    """
    request, body = forwarded.request, scope["lxdnode.body"]
    for fresh in (False, True):
        async with links.open(forwarded.member, request.caller, fresh) as link:
            try:
                wait_offline = partial(request.node.peers.wait_offline, forwarded.member)
                head = await run_until(
                    partial(_send_request, link, _request_head(request, scope, body), body), wait_offline
                )
            except ConnectionBroken as broken:
                if link.reused and request.method == "GET":
                    continue
                message = f"The connection to member {link.name} broke before it responded to {request.description}"
                raise Unavailable(message + _retry_hint(request)) from broken
            if head is None:
                message = (
                    f"Member {link.name} is offline and did not respond to {request.description}. "
                    f"Start lxd-node on member {link.name}, or check its network"
                )
                raise Unavailable(message + _retry_hint(request))
            if head.status_code == _MISDIRECTED and not body.started and not last:
                return False
            if head.status_code == 202:
                await request.services.event_forwarder.wait_until_ready(forwarded.member)
            await _relay_response(link, head, send)
            return True
    raise AssertionError("only requests on a reused connection can be retried")


async def relay_upgrade(
    links: ConnectionPool, forwarded: Forward, scope: Mapping[str, Any], send: Any, last: bool
) -> bool:
    """Like `relay`, for a request to switch protocols. If it is accepted, copy bytes until either side closes."""
    request = forwarded.request
    async with links.open(forwarded.member, request.caller, fresh=True) as link:
        link.is_last = True
        wait_offline = partial(request.node.peers.wait_offline, forwarded.member)
        try:
            await link.send(_upgrade_request(request.caller, scope), h11.EndOfMessage())
            head = await run_until(link.next, wait_offline)
        except ConnectionBroken:
            head = None
        if head is None:
            raise Unavailable(f"Member {link.name} did not respond to {request.description}: check that it is online")
        if head.status_code == _MISDIRECTED and not last:
            return False
        if isinstance(head, h11.Response):
            await _relay_response(link, head, send)
        else:  # In SFTP the client speaks first, so nothing has arrived after the headers.
            await run_until(partial(scope["lxdnode.upgrade"], link.stream), wait_offline)
    return True


def _upgrade_request(caller: Caller, scope: Mapping[str, Any]) -> h11.Request:
    headers = [*_headers(caller, scope["headers"]), (b"connection", b"Upgrade")]
    return h11.Request(method="GET", target=_target(scope), headers=headers)


async def _send_request(link: MemberConnection, head: h11.Request, body: Body) -> h11.Response:
    """Send a forwarded request, and return the response's status and headers.

    An unread body is sent only after 100 Continue, so that a rejected request can be retried.
    """
    if body.buffered is not None or body.is_empty:
        kept = [h11.Data(data=body.buffered)] if body.buffered else []
        await link.send(head, *kept, h11.EndOfMessage())
        return await link.response()
    await link.send(head)
    if isinstance(first := await link.next(), h11.Response):
        return first
    received: list[h11.Response] = []

    async def listen() -> None:
        received.append(await link.response())

    async def send_body() -> None:
        async for chunk in body:
            await link.send(h11.Data(data=chunk))
        await link.send(h11.EndOfMessage())

    # The member may respond early and stop reading the body.
    await run_until(send_body, listen)
    return received[0] if received else await link.response()


async def _relay_response(link: MemberConnection, head: h11.Response, send: Any) -> None:
    """Relay a member's response to the client. If it breaks off, so does the client's connection."""
    headers = [(name, value) for name, value in head.headers if name.decode() not in _DROPPED_RESPONSE_HEADERS]
    await send({"type": "http.response.start", "status": head.status_code, "headers": headers})
    try:
        while not isinstance(event := await link.next(), h11.EndOfMessage):
            if isinstance(event, h11.Data):
                await send({"type": "http.response.body", "body": bytes(event.data), "more_body": True})
    except ConnectionBroken as error:  # It is too late for an error response.
        raise trio.BrokenResourceError(f"the response of member {link.name} broke off") from error
    await send({"type": "http.response.body", "body": b"", "more_body": False})


def _request_head(request: ApiRequest, scope: Mapping[str, Any], body: Body) -> h11.Request:
    """Build the request line and headers of a forwarded request, with the caller's identity and body framing."""
    headers = _headers(request.caller, scope["headers"])
    if body.buffered is not None:
        headers = [(name, value) for name, value in headers if name.decode() not in _FRAMING]
        headers.append((b"content-length", str(len(body.buffered)).encode()))
    elif not body.is_empty:
        headers.append((b"expect", b"100-continue"))
    return h11.Request(method=request.method, target=_target(scope), headers=headers)


def _headers(caller: Caller, raw: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    kept = [(name, value) for name, value in raw if name.decode().lower() not in _DROPPED_REQUEST_HEADERS]
    return kept + identity_headers(caller)


def _target(scope: Mapping[str, Any]) -> bytes:
    path, query = scope["raw_path"], scope["query_string"]
    return bytes(path + b"?" + query if query else path)


def _retry_hint(request: ApiRequest) -> str:
    return "" if request.method == "GET" else ". Check whether the request took effect before repeating it"


async def tunnel(
    links: ConnectionPool, member: int, caller: Caller, scope: Mapping[str, Any], client: Client, http: h11.Connection
) -> None:
    """Tunnel a client's websocket to `member`, copying bytes both ways until either side closes.

    `http` is the h11 state of the client's connection, after the request headers were read.
    """
    async with links.open(member, caller, fresh=True) as link:
        link.is_last = True  # Never reuse it, even after a rejection, which any untrusted client can cause.
        await link.send(_upgrade_request(caller, scope), h11.EndOfMessage())
        head = await link.next()
        if not isinstance(head, h11.InformationalResponse):
            await _reject(link, head, client, http)
            return
        accepted = http.send(h11.InformationalResponse(status_code=101, headers=head.headers)) or b""
        await client.write(accepted + link.connection.trailing_data[0])
        await splice(client, link.stream, http.trailing_data[0])


async def _reject(link: MemberConnection, head: h11.Response, client: Client, http: h11.Connection) -> None:
    """Relay a member's rejection of a websocket upgrade to the client."""
    data = bytearray()
    while not isinstance(event := await link.next(), h11.EndOfMessage):
        data += event.data
        if len(data) > WINDOW:
            raise ConnectionBroken(f"the response is larger than {WINDOW} bytes")
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(data)).encode())]
    response = h11.Response(status_code=head.status_code, headers=headers)
    parts = (response, h11.Data(data=bytes(data)), h11.EndOfMessage())
    await client.write(b"".join(http.send(part) or b"" for part in parts))
    client.end()


async def splice(client: Client, stream: trio.abc.Stream, received: bytes) -> None:
    """Copy bytes between a client and a stream until either closes, then end the client's connection.

    `received` is what has already been read from the client.
    """

    async def to_stream() -> None:
        data = received or await client.read()
        while data:
            await stream.send_all(data)
            data = await client.read()

    async def to_client() -> None:
        while data := await stream.receive_some(WINDOW):
            await client.write(bytes(data))

    try:
        await run_until(to_stream, to_client)
    finally:
        client.end()


def websocket_owner(node: Node, scope: Mapping[str, Any]) -> tuple[int, Caller] | None:
    """Return (member ID, caller) if a websocket request is for another member's operation, otherwise None."""
    headers: Mapping[str, str] = scope["lxdnode.headers"]
    path: str = scope["path"]
    prefix, suffix = "/1.0/operations/", "/websocket"
    if not (path.startswith(prefix) and path.endswith(suffix)) or scope["state"]["peer"].metrics_only:
        return None
    member = node.operations.owner(path[len(prefix) : -len(suffix)])
    caller = identify(node.trust, scope["state"]["peer"], headers)
    return None if member is None or caller.member is not None else (member, caller)
