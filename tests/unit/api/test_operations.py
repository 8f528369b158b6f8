"""Operations: IDs, lifecycle, cancellation, API endpoints and websockets."""

import uuid
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.lowlevel
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.http import operation_websockets as waiting
from lxdnode.node.http.operation_websockets import END, OperationWebsockets, receive_into, send_from
from lxdnode.node.operations import operations as module
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.operations.operations import Operation, Operations, operation_id, parse_id
from tests.harness.inprocess_api import ApiMember, single_member


def make(nursery: trio.Nursery, told: list[Any] | None = None) -> Operations:
    return Operations(
        nursery,
        3,
        7,
        lambda operation: told.append(operation.render()) if told is not None else None,
        Mock(add=lambda *_, **__: None),
    )


async def at_once(_: Operation) -> None:
    await trio.lowlevel.checkpoint()


async def for_ever(_: Operation) -> None:
    await trio.sleep_forever()


@given(st.integers(1, 65535), st.integers(0, 2**32 - 1))
def test_id_is_uuid4_encoding_member_and_incarnation(member: int, incarnation: int) -> None:
    id = operation_id(member, incarnation)
    parsed = uuid.UUID(id)
    assert (parsed.version, parsed.variant) == (4, uuid.RFC_4122)
    assert parse_id(id) == (member, incarnation)


def test_foreign_ids_are_not_parsed() -> None:
    foreign = [parse_id(str(uuid.uuid4())) for _ in range(1000)]
    assert sum(parsed is not None for parsed in foreign) < 20
    for text in ("", "x", operation_id(1, 1).upper(), operation_id(1, 1).replace("-", "")):
        assert parse_id(text) is None


def test_id_prefixes_are_unique() -> None:
    assert len({operation_id(1, 1)[:13] for _ in range(1000)}) == 1000


async def test_finished_operation_releases_its_work(autojump_clock: trio.testing.MockClock) -> None:
    class Session:
        async def run(self, operation: Operation) -> None:
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        reference = weakref.ref(session := Session())
        make(nursery).create(kind="task", description="Working", run=session.run, resources={})
        del session
        await trio.sleep(module.LISTED_SECONDS / 2)
        assert reference() is None


async def test_operation_starts_immediately_and_succeeds(autojump_clock: trio.testing.MockClock) -> None:
    reported: list[Any] = []

    async def run(operation: Operation) -> None:
        operation.update(metadata={"progress": "1"})
        await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        operations = make(nursery, reported)
        operation = operations.create(
            kind="task", description="Working", run=run, resources={"containers": ["/1.0/containers/c1"]}
        )
        assert operation.render()["status"] == "Running"
        await operation.wait(0)
        assert not operation.is_final
        await operation.wait()
        info = operation.render()
        assert (info["status"], info["status_code"], info["err"]) == ("Success", 200, "")
        assert list(info) == [
            "id",
            "class",
            "description",
            "created_at",
            "updated_at",
            "status",
            "status_code",
            "resources",
            "metadata",
            "may_cancel",
            "err",
            "location",
        ]
        assert [event["status_code"] for event in reported] == [105, 103, 103, 200]
        assert (
            reported[1]["updated_at"]
            == reported[0]["updated_at"]
            < reported[2]["updated_at"]
            == reported[3]["updated_at"]
        )
        operation.update(metadata={})  # Work that outlives its operation must not fail by a report.
        assert operation.render() == info and len(reported) == 4


async def test_finished_operation_is_listed_for_5_seconds_and_readable_longer(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        operations = make(nursery)
        operation = operations.create(kind="task", description="", run=at_once)
        await operation.wait()
        await trio.sleep(4.9)
        assert operations.get(operation.id) is operation and operations.all() == [operation]
        await trio.sleep(0.2)
        assert operations.all() == []
        await trio.sleep(3600)
        assert operations.get(operation.id).render()["status"] == "Success"


@pytest.mark.parametrize(("error_size", "count", "kept"), [(10, 4000, 2000), (1 << 20, 20, 5)])
async def test_oldest_results_are_dropped_when_over_budget(
    autojump_clock: trio.testing.MockClock, error_size: int, count: int, kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_: Operation) -> None:
        raise NodeError("x" * error_size)

    monkeypatch.setattr(module, "logger", Mock())
    async with trio.open_nursery() as nursery:
        operations, ids = make(nursery), []
        for _ in range(count):
            ids.append(operations.create(kind="task", description="", run=fail).id)
            await trio.sleep(1)
    assert all(operations.get(id).status == 400 for id in ids[-kept:])
    with pytest.raises(NotFound, match="not found"):
        operations.get(ids[0])


@pytest.mark.parametrize(
    ("failure", "message"),
    [(NotFound(), "not found"), (Invalid("no good"), "no good"), (ExceptionGroup("g", [OSError("disk")]), "disk")],
)
async def test_exception_becomes_operation_error(
    autojump_clock: trio.testing.MockClock, failure: Exception, message: str
) -> None:
    async def run(_: Operation) -> None:
        raise failure

    async with trio.open_nursery() as nursery:
        operation = make(nursery).create(kind="task", description="", run=run)
        await operation.wait()
        assert (operation.status, operation.err) == (400, message)


async def test_cancel_interrupts_operation(autojump_clock: trio.testing.MockClock) -> None:
    undone = []

    async def run(_: Operation) -> None:
        try:
            await trio.sleep_forever()
        finally:
            undone.append(True)

    async with trio.open_nursery() as nursery:
        operations = make(nursery)
        fixed = operations.create(kind="task", description="", run=for_ever)
        with pytest.raises(Invalid, match="This operation can't be cancelled"):
            fixed.cancel()
        operation = operations.create(kind="task", description="", run=run, cancel=True)
        assert operation.may_cancel
        await trio.testing.wait_all_tasks_blocked()
        operation.cancel()
        assert operation.render()["status"] == "Cancelling"
        await operation.wait()
        assert (operation.status, undone, operation.may_cancel) == (401, [True], False)
        with pytest.raises(Invalid, match="Only running operations can be cancelled"):
            operation.cancel()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("delay", "reached"), [(0.5, ["prepared"]), (1.5, ["prepared"]), (2.5, ["prepared", "copied", "checked"])]
)
async def test_deferred_cancellation_takes_effect_at_the_next_cancellation_point(
    autojump_clock: trio.testing.MockClock, delay: float, reached: list[str]
) -> None:
    steps: list[str] = []

    async def step(name: str) -> None:
        await trio.sleep(1)
        steps.append(name)

    async def run(_: Operation) -> None:
        await step("prepared")
        with interruptible():
            await step("copied")
        await step("checked")
        point_of_no_return()
        await step("committed")

    async with trio.open_nursery() as nursery:
        operation = make(nursery).create(kind="task", description="", run=run, deferred_cancel=True)
        await trio.sleep(delay)
        operation.cancel()
    assert (operation.status, operation.err, steps) == (401, "Operation cancelled by a client", reached)


async def test_cancellation_is_refused_after_the_point_of_no_return(autojump_clock: trio.testing.MockClock) -> None:
    async def run(_: Operation) -> None:
        point_of_no_return()
        await trio.sleep(2)

    async with trio.open_nursery() as nursery:
        operation = make(nursery).create(kind="task", description="", run=run, deferred_cancel=True)
        await trio.sleep(1)
        with pytest.raises(Invalid, match="This operation can't be cancelled"):
            operation.cancel()
    assert operation.status == 200


async def test_token_runs_until_cancelled(autojump_clock: trio.testing.MockClock) -> None:
    async with trio.open_nursery() as nursery:
        token = make(nursery).create(kind="token", description="Image download token")
        assert token.metadata is not None and len(token.metadata["secret"]) == 64
        await trio.sleep(3600)
        assert token.render()["status"] == "Running" and token.may_cancel
        token.cancel()
        await token.wait()
        assert token.render()["status"] == "Cancelled"


async def test_operation_fails_on_daemon_shutdown() -> None:
    reported: list[Any] = []
    async with trio.open_nursery() as nursery:
        make(nursery, reported).create(kind="task", description="", run=for_ever)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert reported[-1]["status"] == "Failure"


# API endpoints


def create(site: ApiMember, run: Any, **more: Any) -> Operation:
    return site.node.operations.create(kind="task", description="Working", run=run, **more)


async def test_list_get_and_wait_endpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LISTED_SECONDS", 0.3)
    done = trio.Event()
    async with single_member(tmp_path) as site:
        operation = create(site, lambda _: done.wait())
        assert (await site.request("GET", "/1.0/operations")).metadata == {"running": [operation.url]}
        assert (await site.request("GET", "/1.0/operations?recursion=1")).metadata["running"][0]["id"] == operation.id
        info = (await site.request("GET", operation.url)).metadata
        assert (info["description"], info["class"], info["may_cancel"]) == ("Working", "task", False)
        assert info["created_at"].endswith("Z")
        assert (await site.request("GET", f"{operation.url}/wait?timeout=0")).metadata["status"] == "Running"
        response = await site.request("DELETE", operation.url)
        assert (response.status, response.json["error"]) == (400, "This operation can't be cancelled")
        assert (await site.request("GET", f"{operation.url}/wait?timeout=x")).status == 500
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_expect_success, site, operation)
            await trio.sleep(0.05)
            done.set()
        await trio.sleep(0.4)
        for path in ("", "/wait"):
            assert (await site.request("GET", operation.url + path)).metadata["status"] == "Success"
        assert (await site.request("DELETE", operation.url)).status == 400
        for method, path in (("GET", ""), ("GET", "/wait"), ("DELETE", "")):
            assert (await site.request(method, f"/1.0/operations/{operation_id(1, 1)}{path}")).status == 404
        assert (await site.request("GET", "/1.0/operations")).metadata == {}


async def _expect_success(site: ApiMember, operation: Operation) -> None:
    # Some clients send an empty body with Content-Length 0.
    assert (await site.request("GET", f"{operation.url}/wait")).metadata["status"] == "Success"


async def test_wait_on_failed_operation_returns_http_200(tmp_path: Path) -> None:
    async def run(_: Operation) -> None:
        raise NotFound

    async with single_member(tmp_path) as site:
        response = await site.request("GET", f"{create(site, run).url}/wait")
        assert (response.status, response.metadata["status_code"], response.metadata["err"]) == (200, 400, "not found")


async def test_operation_of_previous_daemon_is_reported_failed(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        url = f"/1.0/operations/{operation_id(1, 0)}"
        info = (await site.request("GET", f"{url}/wait")).metadata
        assert (info["status"], info["err"]) == ("Failure", "the daemon was restarted")
        assert (await site.request("DELETE", url)).status == 404


async def connect(site: ApiMember, nursery: trio.Nursery, url: str, secret: str) -> WebSocketConnection:
    stream: Any = (await site.connect()).stream
    return await wrap_client_stream(nursery, stream, "lxd", f"{url}/websocket?secret={secret}")


async def test_websockets_carry_data_until_empty_message(tmp_path: Path) -> None:
    """Models an exec without a terminal, with a pipe in place of `cat`."""
    sockets = OperationWebsockets(("0", "1", "control"))

    async def run(operation: Operation) -> None:
        stdin, stdout = await sockets.get("0"), await sockets.get("1")
        send, receive = trio.testing.memory_stream_one_way_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_from, receive.receive_some, stdout)
            await receive_into(stdin, send.send_all)
            await send.aclose()
        operation.update(metadata={"return": 0})

    async with single_member(tmp_path) as site, trio.open_nursery() as nursery:
        operation = site.node.operations.create(
            kind="websocket",
            description="Executing command",
            run=run,
            sockets=sockets,
            metadata={"fds": sockets.secrets},
        )
        refused = await (await site.connect()).upgrade(f"{operation.url}/websocket?secret={'0' * 64}")
        assert (refused.status, refused.json["error"]) == (500, "permission denied")
        stdin = await connect(site, nursery, operation.url, sockets.secrets["0"])
        stdout = await connect(site, nursery, operation.url, sockets.secrets["1"])
        sent = [bytes([i]) * 50_000 for i in range(100)]
        received = b""

        async def write() -> None:
            for message in sent:
                await stdin.send_message(message)
            await stdin.send_message("")
            await stdin.aclose()

        nursery.start_soon(write)
        while (message := await stdout.get_message()) != "":
            assert isinstance(message, bytes)
            received += message
        assert received == b"".join(sent)
        await operation.wait()
        assert (operation.status, operation.metadata) == (200, {"return": 0})
        with pytest.raises(ConnectionClosed) as closed:
            await stdout.get_message()
        assert closed.value.reason is not None and closed.value.reason.code == 1000


async def test_unread_websocket_applies_backpressure(tmp_path: Path) -> None:
    sockets = OperationWebsockets(("0",))

    async def run(_: Operation) -> None:
        await sockets.get("0")
        await trio.sleep_forever()

    async with single_member(tmp_path) as site, trio.open_nursery() as nursery:
        operation = site.node.operations.create(kind="websocket", description="", run=run, sockets=sockets)
        socket = await connect(site, nursery, operation.url, sockets.secrets["0"])
        sent = 0
        with trio.move_on_after(0.5):
            for _ in range(1000):
                await socket.send_message(b"x" * 65536)
                sent += 65536
        assert sent < 10 * 2**20
        nursery.cancel_scope.cancel()


async def test_missing_websocket_connection_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "_CONNECT_TIMEOUT", 0.1)
    with trio.fail_after(5), pytest.raises(NodeError, match="Timed out waiting for websockets to connect"):
        await OperationWebsockets(("0", "control")).join("0", "control")


async def test_data_messages_are_streamed_and_control_messages_are_bounded(tmp_path: Path) -> None:
    """Otherwise a client could exhaust the daemon's memory with many unfinished 15 MB messages."""
    sockets = OperationWebsockets(("0", "1", "control"))
    received: list[str | bytes] = []

    async def run(_: Operation) -> None:
        stream, control = await sockets.get("0"), await sockets.get("control")
        while END not in received:
            received.append(await stream.receive())
        received.append(await control.receive())
        with suppress(trio.EndOfChannel):
            await control.receive()

    async with single_member(tmp_path) as site, trio.open_nursery() as nursery:
        operation = site.node.operations.create(kind="websocket", description="", run=run, sockets=sockets)
        unread: Any = await connect(site, nursery, operation.url, sockets.secrets["1"])
        sent = 0
        with trio.move_on_after(1):
            await unread._stream.send_all(b"\x02\xff" + (2**24).to_bytes(8, "big") + bytes(4))
            while sent < 15 * 2**20:
                await unread._stream.send_all(bytes(65536))
                sent += 65536
        assert sent < 3 * 2**20
        stream: Any = await connect(site, nursery, operation.url, sockets.secrets["0"])
        await stream._stream.send_all(
            b"\x02\xff" + (2**20).to_bytes(8, "big") + bytes(4 + 2**20) + b"\x80\x80" + bytes(4)
        )
        await stream.send_message(END)
        control = await connect(site, nursery, operation.url, sockets.secrets["control"])
        await control.send_message(bytes(2**20))
        with pytest.raises(ConnectionClosed) as closed:
            await control.send_message(bytes(5 * 2**20))
            await control.get_message()
        assert closed.value.reason is not None and closed.value.reason.code == 1009
        *parts, end, whole = received
        joined = b"".join(part for part in parts if isinstance(part, bytes))
        assert (joined, end, whole) == (
            bytes(2**20),
            END,
            bytes(2**20),
        )
        assert len(parts) > 1 and all(parts)
        nursery.cancel_scope.cancel()


async def test_untrusted_client_can_connect_with_secret(tmp_path: Path) -> None:
    sockets = OperationWebsockets(("0",))

    async def run(_: Operation) -> None:
        await (await sockets.get("0")).send(b"welcome")

    async with single_member(tmp_path) as site, trio.open_nursery() as nursery:
        operation = site.node.operations.create(kind="websocket", description="", run=run, sockets=sockets)
        url = f"{operation.url}/websocket?secret="
        outsider = await site.connect_tls()
        assert (await outsider.request("GET", operation.url)).status == 403
        for secret, status in ((sockets.secrets["0"][:-1] + "g", 500), ("", 500), ("%C3%A9", 500)):
            assert (await (await site.connect_tls()).upgrade(url + secret)).status == status
        stream: Any = (await site.connect_tls()).stream
        socket = await wrap_client_stream(nursery, stream, "lxd", url + sockets.secrets["0"])
        assert await socket.get_message() == b"welcome"


async def test_connecting_to_finished_operation_is_rejected(tmp_path: Path) -> None:
    sockets = OperationWebsockets(("0",))

    async def run(_: Operation) -> None:
        return None

    async with single_member(tmp_path) as site:
        operation = site.node.operations.create(kind="websocket", description="", run=run, sockets=sockets)
        await operation.wait()
        refused = await (await site.connect()).upgrade(f"{operation.url}/websocket?secret={sockets.secrets['0']}")
        assert refused.status == 500 and refused.json["error"].startswith("Only running operations can be connected")


def test_secret_is_64_hex_digits_and_must_match_fully() -> None:
    sockets = OperationWebsockets(("0", "control"))
    assert all(len(secret) == 64 and int(secret, 16) for secret in sockets.secrets.values())
    assert sockets.check(sockets.secrets["control"]) == "control"
    with pytest.raises(NodeError, match="^permission denied$"):
        sockets.check(sockets.secrets["0"][:10])
