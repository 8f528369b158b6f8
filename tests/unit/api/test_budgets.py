"""The budgets of restricted clients for connections, requests, operations and events."""

import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from quart.wrappers import Response
from trio_websocket import ConnectionClosed, wrap_client_stream

from lxdnode.api import responses
from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.node.auth.entitlements import operator_of
from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.errors import OverBudget
from lxdnode.node.http.operation_websockets import CONTROL, OperationWebsockets
from lxdnode.node.machinery import budgets
from lxdnode.node.operations.events import Events
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import generate
from lxdnode.raft.fsm.transaction import Event
from tests.harness.inprocess_api import ApiMember, HttpResponse, cluster, node_of, route, routes_of

pytestmark = pytest.mark.slow

PAIR = generate()
ACCOUNT = budgets.Account(frozenset({"default"}))
TENANT = Caller(peer=Peer(kind="tls"), identity=Identity.parse("certificate:a"), grants=operator_of(ACCOUNT.projects))
LIFECYCLE = frozenset({"lifecycle"})


@route("POST", "/wait", permission=Permission.CLIENT)
async def wait(request: ApiRequest) -> Response:
    if request.node.member != 1:
        return forward(request, 1)
    await request.body()
    await node_of(request).gate.wait()
    return responses.empty()


@route("GET", "/large", permission=Permission.CLIENT)
async def large(request: ApiRequest) -> Response:
    return responses.raw(bytes(32 << 20))


@route("POST", "/operation", permission=Permission.CLIENT)
async def start(request: ApiRequest) -> Response:
    sockets = OperationWebsockets([CONTROL])
    metadata = await request.json(dict[str, str]) | sockets.secrets
    return responses.operation(
        request.node.operations.create(
            kind="websocket",
            description="",
            metadata=metadata,
            sockets=sockets,
            cancel=True,
            requestor=request.caller.author,
            caller=request.caller,
        )
    )


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[list[ApiMember]]:
    """Two members that trust `PAIR` as a restricted client."""

    def trust(tx: Tx) -> None:
        der = ssl.PEM_cert_to_DER_cert(PAIR.certificate)
        certificate_db.add(tx, der, "tenant", restricted=True, projects=["default"])

    async with cluster(tmp_path, 2, routes_of(wait=wait, large=large, start=start)) as sites:
        for site in sites:
            await site.node.store.transact(trust, requestor="test", request="trust")
        yield sites


async def send(member: ApiMember, method: str, path: str, body: Any = None) -> HttpResponse:
    return await (await member.connect_tls(PAIR)).request(method, path, body)


async def until(condition: Callable[[], object]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


def lower(ledger: budgets.Ledger, limit: int) -> budgets.Ledger:
    ledger.budget = replace(ledger.budget, limit=limit)
    return ledger


@pytest.mark.parametrize("through", [0, 1])
async def test_waiting_requests_block_nobody_else(members: list[ApiMember], through: int) -> None:
    gate = vars(members[0].node)["gate"] = trio.Event()
    ledger = lower(members[0].app.limiter.requests, 70 * budgets.REQUESTS.overhead)
    async with trio.open_nursery() as nursery:
        for number in range(70):
            nursery.start_soon(send, members[through], "POST", "/wait")
            await until(lambda number=number: ledger.used[ACCOUNT] > number * budgets.REQUESTS.overhead)
        assert (await send(members[through], "POST", "/wait")).status == 429
        with trio.fail_after(60):
            assert (await members[0].request("GET", "/1.0/certificates")).status == 200
            assert (await members[1].node.peers.query(1, "/1.0/operations")).status == 200
            assert (await send(members[0], "GET", "/1.0/operations")).status == 200
        gate.set()
    await until(lambda: not ledger.used)


async def test_unread_response_counts_until_its_client_disconnects(members: list[ApiMember]) -> None:
    ledger = lower(members[0].app.limiter.requests, 1 << 20)
    slow = await members[0].connect_tls(PAIR)
    await slow.stream.send_all(b"GET /large HTTP/1.1\r\nHost: lxd\r\n\r\n")
    await until(lambda: ledger.used.total() > 1 << 20)
    assert (await send(members[0], "GET", "/large")).status == 429
    await trio.aclose_forcefully(slow.stream)
    await until(lambda: not ledger.used)


async def test_connections_are_limited(members: list[ApiMember]) -> None:
    ledger = lower(members[0].app.limiter.connections, 2 * budgets.CONNECTIONS.overhead)
    assert [(await send(members[0], "GET", "/1.0/operations")).status for _ in range(3)] == [200, 200, 429]
    await trio.aclose_forcefully(members[0].clients[0].stream)
    await until(lambda: not ledger.is_full(ACCOUNT))


async def test_operations_are_limited_and_can_still_be_cancelled(
    members: list[ApiMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lxdnode.node.operations.operations.LISTED_SECONDS", 0)
    ledger = lower(members[0].node.operations.ledger, 300_000)
    answers = [await send(members[0], "POST", "/operation", {"data": "x" * 100_000}) for _ in range(3)]
    assert [answer.status for answer in answers] == [202, 202, 429]
    assert (await members[0].request("POST", "/operation", {})).status == 202
    assert (await send(members[0], "DELETE", answers[0].json["operation"])).status == 200
    await until(lambda: not ledger.is_full(ACCOUNT))
    assert (await send(members[0], "POST", "/operation", {})).status == 202


async def test_unread_control_messages_close_the_websocket(members: list[ApiMember], nursery: trio.Nursery) -> None:
    lower(members[0].app.limiter.requests, 1 << 20)
    answer = await send(members[0], "POST", "/operation", {})
    path = f"{answer.json['operation']}/websocket?secret={answer.metadata['metadata'][CONTROL]}"
    stream: Any = (await members[0].connect()).stream
    socket = await wrap_client_stream(nursery, stream, "lxd", path)
    with trio.fail_after(60), pytest.raises(ConnectionClosed):
        await socket.send_message(bytes(2 << 20))
        await socket.get_message()


@pytest.mark.release
async def test_large_operations_do_not_break_the_exchange_between_members(members: list[ApiMember]) -> None:
    with members[1].parts.events.listen(frozenset({"operation"})) as listener:
        await members[1].parts.event_forwarder.wait_until_ready(1)
        metadata = {"data": "x" * (17 << 20)}
        ids = [members[0].node.operations.create(kind="token", description="", metadata=metadata).id for _ in range(4)]
        with trio.fail_after(60):
            assert ids[0] in await anext(listener)
    assert [one["id"] for one in await members[1].parts.event_forwarder.operations()] == ids


async def test_slow_listeners_share_a_budget_and_do_not_disconnect_a_quick_one() -> None:
    events = Events()
    event = Event("instance-file-pushed", "/1.0/instances/c1", {"path": "x" * (1 << 20)})
    with (
        events.listen(LIFECYCLE, caller=TENANT) as quick,
        events.listen(LIFECYCLE, caller=TENANT) as first,
        events.listen(LIFECYCLE, caller=TENANT) as second,
    ):
        for _ in range(20):
            events.request_served(event)
            await anext(quick)
        assert None in [await anext(first, None), await anext(second, None)]


async def test_command_line_is_shown_only_to_its_requestor() -> None:
    events = Events()
    with events.listen(LIFECYCLE, caller=TENANT) as listener:
        for user in "ab":
            context: dict[str, Any] = {"command": ["password"]}
            events.request_served(Event("instance-exec", "/1.0/instances/c1", context, requestor={"username": user}))
            assert ("password" in await anext(listener)) == (user == "a")


async def test_allowance_refills_up_to_its_limit(mock_clock: trio.testing.MockClock) -> None:
    allowance = budgets.Allowance(replace(budgets.HISTORY, limit=100), 10)
    for _ in range(2):
        allowance.spend(ACCOUNT, 125)
        allowance.check("other")
        with pytest.raises(OverBudget, match="try again in 3 s"):
            allowance.check(ACCOUNT)
        mock_clock.jump(3)
        allowance.check(ACCOUNT)
        mock_clock.jump(1000)


async def test_withheld_body_does_not_evade_the_history_budget(members: list[ApiMember]) -> None:
    client = await members[0].connect_tls(PAIR)
    head = b"POST /operation HTTP/1.1\r\nHost: lxd\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    await client.stream.send_all(head)
    assert (await client.stream.receive_some()).startswith(b"HTTP/1.1 100")
    members[0].node.store.history_allowance.spend(ACCOUNT, 2 * budgets.HISTORY.limit)
    await client.stream.send_all(b"{}")
    assert (await client.stream.receive_some()).startswith(b"HTTP/1.1 429")
    assert (await send(members[1], "POST", "/wait")).status == 429
