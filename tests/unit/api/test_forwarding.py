"""Request forwarding between members: streaming, requestor identity and at-most-once delivery."""

import os
from pathlib import Path
from typing import Any

import h11
import pytest
import trio
from quart.wrappers import Response
from trio_websocket import wrap_client_stream

from lxdnode.api import responses
from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.http.h11_limits import MAX_HEADERS
from lxdnode.node.http.operation_websockets import OperationWebsockets, receive_into
from lxdnode.node.members import peers
from lxdnode.node.operations.operations import Operation, operation_id
from tests.harness.inprocess_api import ApiMember, Client, cluster, node_of, route, routes_of
from tests.harness.raft.cluster import within

MIB = 2**20


def owner(call: ApiRequest) -> int | None:
    """Return the member that this one considers the owner of the test resource, or None if it is the owner."""
    number: int = getattr(call.node, "owner", 2)
    return None if number == call.node.member else number


@route("GET", "/box")
async def show_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)
    return responses.sync([call.node.member, call.caller.author, call.query, call.caller.trusted], etag="e")


@route("PUT", "/box")
async def fill_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)
    node_of(call).fills = getattr(call.node, "fills", 0) + 1
    size = 0
    async for chunk in call.stream():
        size += len(chunk)
    return responses.created(f"/box/{size}")


@route("POST", "/box")
async def change_box(call: ApiRequest) -> Response:
    body = await call.json(dict)
    if number := owner(call):
        return forward(call, number)
    return responses.sync(body)


@route("DELETE", "/box")
async def drop_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)
    failure = getattr(call.node, "failure", None)
    if failure is not None:
        raise failure
    return responses.empty()


@route("GET", "/box/content")
async def read_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)

    async def chunks() -> Any:
        for _ in range(16):
            yield b"x" * MIB

    return responses.raw(chunks(), {"X-LXD-type": "file"})


@route("POST", "/box/shake")
async def shake_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)

    async def run(_: Operation) -> None:
        await trio.lowlevel.checkpoint()

    return responses.operation(call.node.operations.create(kind="task", description="Shaking", run=run))


@route("POST", "/box/sink")
async def sink_box(call: ApiRequest) -> Response:
    if number := owner(call):
        return forward(call, number)
    async for _chunk in call.stream():
        node_of(call).sinking.set()
        await trio.sleep_forever()
    return responses.empty()


@route("GET", "/public", allow_untrusted=True)
async def show_public(call: ApiRequest) -> Response:
    return await show_box(call)


ROUTES = routes_of(a=show_box, b=fill_box, c=change_box, d=drop_box, e=read_box, f=shake_box, g=sink_box, h=show_public)


async def test_forwarded_request_keeps_requestor_and_query(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, _):
        response = await a.request("GET", "/box?x=1&y=%20")
        assert response.metadata == [2, f"unix:{os.geteuid()}", {"x": "1", "y": " "}, True]
        assert (response.headers["etag"], response.headers["content-type"]) == ('"e"', "application/json")
        assert response.header_names.count("date") == 1


async def test_requestor_header_is_trusted_only_from_members(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (_, b):
        forged = {"X-LXD-Node-Author": "unix:77"}
        assert (await b.request("GET", "/box", headers=forged)).metadata[1] == f"unix:{os.geteuid()}"
        member = await b.connect_tls(b.node.client_keypair)
        assert (await member.request("GET", "/box", headers=forged)).metadata[1] == "unix:77"
        refused = await member.request("GET", "/box", headers={**forged, "X-LXD-Node-Guest": "1"})
        assert refused.status == 403


async def test_bodies_are_forwarded_over_reused_connection(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        client = await a.connect()
        for _ in range(3):
            put = await client.request("PUT", "/box", b"x" * (7 * MIB + 3))
            assert (put.status, put.headers["location"]) == (201, f"/box/{7 * MIB + 3}")
            content = await client.request("GET", "/box/content")
            assert (len(content.body), content.headers["x-lxd-type"]) == (16 * MIB, "file")
            assert (await client.request("POST", "/box", {"a": "1"})).metadata == {"a": "1"}
        assert len(b.server._connections) == 1


async def test_chunked_body_is_forwarded(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, _):
        client = await a.connect()
        headers = [("host", "l"), ("transfer-encoding", "chunked")]
        await client.send(h11.Request(method="PUT", target="/box", headers=headers))
        for _ in range(100):
            await client.send(h11.Data(data=b"x" * 1000))
        await client.send(h11.EndOfMessage())
        assert (await client.read_response()).headers["location"] == "/box/100000"


async def test_owner_errors_reach_client(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        for failure, status in ((NotFound("no box"), 404), (NodeError("broken"), 500)):
            b.node.failure = failure  # type: ignore[attr-defined]
            response = await a.request("DELETE", "/box")
            assert (response.status, response.json["error"]) == (status, str(failure))


async def test_early_response_is_relayed_before_body_is_sent(tmp_path: Path) -> None:
    """The DELETE handler does not read the body."""
    async with cluster(tmp_path, 2, ROUTES) as (a, _):
        client = await a.connect()
        headers = [("host", "l"), ("content-length", str(64 * MIB))]
        await client.send(h11.Request(method="DELETE", target="/box", headers=headers))
        with trio.fail_after(5):
            assert (await client.read_response()).status == 200


async def test_request_is_redirected_when_owner_has_changed(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, ROUTES) as (a, b, c):
        c.node.owner = 3  # type: ignore[attr-defined]
        b.node.owner = 3  # type: ignore[attr-defined]

        class Moved:
            """Member a sees the old owner first, and the new one after its barrier."""

            looks = iter((2, 3))

        a.node.__class__ = type("Looking", (type(a.node),), {"owner": property(lambda _: next(Moved.looks))})
        assert (await a.request("PUT", "/box", b"x" * MIB)).headers["location"] == f"/box/{MIB}"
        assert (getattr(b.node, "fills", 0), c.node.fills) == (0, 1)  # type: ignore[attr-defined]


async def test_forwarding_loop_ends_with_421(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        b.node.owner = 1  # type: ignore[attr-defined]
        with trio.fail_after(5):
            response = await a.request("GET", "/box")
        assert (response.status, response.json["type"]) == (421, "error")


async def test_unreachable_member_gives_503(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        await b.network.listen([])
        for method in ("GET", "DELETE"):
            response = await a.request(method, "/box")
            assert response.status == 503
            assert response.json["error"].startswith("Unable to connect to: ")


async def test_closed_pooled_connection_is_not_reused(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        assert (await a.request("DELETE", "/box")).status == 200
        for connection in list(b.server._connections):
            connection.end()
        await trio.sleep(0.1)
        assert (await a.request("DELETE", "/box")).status == 200


async def test_write_request_is_never_retried(tmp_path: Path) -> None:
    """The owner reads the request and crashes, so the client is told that the outcome is unknown."""
    async with cluster(tmp_path, 2, ROUTES) as (a, b), trio.open_nursery() as nursery:
        seen: list[bytes] = []

        async def swallow(stream: trio.abc.Stream) -> None:
            seen.append(bytes(await stream.receive_some(65536)))
            await trio.aclose_forcefully(stream)

        await _replace(nursery, b, swallow)
        response = await a.request("DELETE", "/box")
        assert response.status == 503
        assert "Check whether the request took effect before repeating it" in response.json["error"]
        assert len(seen) == 1
        nursery.cancel_scope.cancel()


async def _replace(nursery: trio.Nursery, site: ApiMember, handler: Any) -> None:
    """Serve a member's connections with `handler` instead of its API."""

    async def serve(stream: trio.abc.Stream, _peer: Any, _on_trust: Any) -> None:
        await handler(stream)

    site.network._server.serve = serve  # type: ignore[method-assign, assignment]
    await trio.lowlevel.checkpoint()


async def test_operation_is_reachable_through_any_member(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, ROUTES) as (a, b, c):
        done = trio.Event()

        async def run(operation: Operation) -> None:
            await done.wait()

        operation = b.node.operations.create(kind="task", description="Working", run=run, cancel=True)
        for site in (a, b, c):
            assert (await site.request("GET", operation.url)).metadata["description"] == "Working"
            assert (await site.request("GET", f"{operation.url}/wait?timeout=0")).metadata["status"] == "Running"
        assert (await c.request("DELETE", operation.url)).status == 200
        assert (await a.request("GET", f"{operation.url}/wait")).metadata["status"] == "Cancelled"
        assert (await a.request("GET", f"/1.0/operations/{operation_id(9, 1)}")).status == 404


async def test_async_response_and_completion_event_are_forwarded(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, _), trio.open_nursery() as nursery:
        stream: Any = (await a.connect()).stream
        events = await wrap_client_stream(nursery, stream, "lxd", "/1.0/events")
        response = await a.request("POST", "/box/shake")
        assert (response.status, response.json["type"]) == (202, "async")
        assert response.headers["location"] == response.json["operation"]
        with trio.fail_after(5):
            while f'"{response.metadata["id"]}"' not in (text := await events.get_message()) or '"Success"' not in text:
                pass
        nursery.cancel_scope.cancel()


async def test_operation_websocket_is_tunnelled(tmp_path: Path) -> None:
    sockets = OperationWebsockets(("0",))

    async def echo(operation: Operation) -> None:
        socket = await sockets.get("0")
        await receive_into(socket, socket.send)
        await socket.send("")

    async with cluster(tmp_path, 2) as (a, b), trio.open_nursery() as nursery:
        operation = b.node.operations.create(kind="websocket", description="", run=echo, sockets=sockets)
        url = f"{operation.url}/websocket?secret="
        refused = await (await a.connect()).upgrade(url + "0" * 64)
        assert (refused.status, refused.json["error"]) == (500, "permission denied")
        # An untrusted client with the secret, like a server that copies a container.
        stream: Any = (await a.connect_tls()).stream
        socket = await wrap_client_stream(nursery, stream, "lxd", url + sockets.secrets["0"])
        await socket.send_message(b"x" * MIB)
        echoed = b""
        while len(echoed) < MIB:
            message = await socket.get_message()
            assert isinstance(message, bytes)
            echoed += message
        await socket.send_message("")
        assert await socket.get_message() == ""
        await socket.aclose()
        await operation.wait(2)
        assert operation.status == 200


async def test_websocket_to_offline_member_gives_503(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b):
        await b.network.listen([])
        refused = await (await a.connect()).upgrade(f"/1.0/operations/{operation_id(2, 1)}/websocket?secret=x")
        assert (refused.status, refused.json["type"]) == (503, "error")


async def test_untrusted_clients_cause_limited_peer_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any client can forge an operation ID that points to another member."""
    dials: list[int] = []

    async def connect(number: int) -> trio.abc.Stream:
        dials.append(number)
        return await trio.sleep_forever()

    url = f"/1.0/operations/{operation_id(2, 1)}/websocket?secret=x"
    async with cluster(tmp_path, 2) as (a, _b), trio.open_nursery() as nursery:
        monkeypatch.setattr(a.node.peers, "connect", connect)
        for client in [await a.connect_tls() for _ in range(5)]:
            nursery.start_soon(client.upgrade, url)
        await within(5, lambda: len(dials) >= 2)
        await trio.sleep(0.5)
        assert len(dials) == 2
        nursery.start_soon((await a.connect()).upgrade, url)  # Trusted clients do not queue behind them.
        await within(5, lambda: len(dials) >= 3)
        await trio.sleep(0.5)
        assert len(dials) == 3
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_untrusted_client_is_rejected_before_forwarding(tmp_path: Path, method: str) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        outsider: Client = await a.connect_tls()
        assert (await outsider.request(method, "/box")).status == 403
        assert not b.server._connections


async def test_connection_loss_during_upload_names_member(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2, ROUTES) as (a, b), trio.open_nursery() as nursery:
        started = b.node.sinking = trio.Event()  # type: ignore[attr-defined]

        async def cut() -> None:
            await started.wait()
            for connection in list(b.server._connections):
                await trio.aclose_forcefully(connection.stream)

        nursery.start_soon(cut)
        with trio.fail_after(5):
            response = await a.request("POST", "/box/sink", b"x" * MIB)
        assert response.status == 503
        assert response.json["error"].startswith("The connection to member m2 broke before it responded to POST /box/")


async def test_request_is_aborted_when_member_goes_offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "OFFLINE_AFTER", 0.3)
    async with cluster(tmp_path, 2, ROUTES) as (a, b):
        monkeypatch.setattr(a.node.log, "liveness", dict)
        b.node.sinking = trio.Event()  # type: ignore[attr-defined]
        with trio.fail_after(5):
            response = await a.request("POST", "/box/sink", b"x")
        assert response.status == 503
        assert "Check whether the request took effect" in response.json["error"]


async def test_large_untrusted_body_is_not_buffered_for_forwarding(tmp_path: Path) -> None:
    """Hundreds of untrusted clients can request another member's public image at once."""
    async with cluster(tmp_path, 2, ROUTES) as (a, _):
        outsider = await a.connect_tls()
        assert (await outsider.request("GET", "/public", b"{}")).status == 200
        assert (await outsider.request("GET", "/public", bytes(100_000))).status == 413


@pytest.mark.parametrize("refused", ["websocket", "head"])
async def test_connection_is_not_pooled_after_untrusted_request_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    """The owner closes the connection after these errors, which the next request might not yet have noticed."""
    monkeypatch.setattr("lxdnode.api.member_connections._is_closed", lambda _stream: False)
    async with cluster(tmp_path, 2, ROUTES) as (a, _):
        outsider = await a.connect_tls()
        if refused == "websocket":
            assert (await outsider.upgrade(f"/1.0/operations/{operation_id(2, 1)}/websocket?secret=x")).status == 404
        else:
            headers = {f"x-{number}": "1" for number in range(MAX_HEADERS - 2)}  # The forwarding member adds its own.
            assert (await outsider.request("GET", "/public", headers=headers)).status == 431
        assert (await a.request("DELETE", "/box")).status == 200
