"""The events API: message formats, authorization, slow listeners and forwarding between members."""

import base64
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
import structlog
import trio
import trio.testing
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_client_stream

from lxdnode.node.members import db as member_db
from lxdnode.node.operations import event_forwarding
from lxdnode.node.operations import events as module
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import KeyPair, generate
from lxdnode.raft.fsm import watch
from tests.harness.daemons import scaled_timeout
from tests.harness.inprocess_api import ApiMember, cluster, single_member


@asynccontextmanager
async def listening(site: ApiMember, query: str = "", pair: KeyPair | None = None) -> AsyncIterator["EventClient"]:
    """Open a websocket to /1.0/events, over TLS if `pair` is given."""
    stream: Any = (await (site.connect() if pair is None else site.connect_tls(pair))).stream
    async with trio.open_nursery() as nursery:
        yield EventClient(await wrap_client_stream(nursery, stream, "lxd", f"/1.0/events{query}"))
        nursery.cancel_scope.cancel()
    await trio.aclose_forcefully(stream)


class EventClient:
    def __init__(self, socket: WebSocketConnection) -> None:
        self.socket = socket

    async def receive(self, type: str | None = None) -> Any:
        """Return the next event, optionally of one type."""
        with trio.fail_after(5):
            while True:
                message = msgspec.json.decode(await self.socket.get_message())
                if type in (None, message["type"]):
                    return message

    async def wait_for_operation(self, id: str) -> Any:
        """Wait for an operation's final event, as `lxc` does."""
        while True:
            message = await self.receive("operation")
            if message["metadata"]["id"] == id and message["metadata"]["status_code"] >= 200:
                return message


async def for_ever(_: Operation) -> None:
    await trio.sleep_forever()


async def quietly(_: Operation) -> None:
    """An operation body that emits no events."""


def begin(site: ApiMember, run: Any = None) -> Operation:
    async def at_once(operation: Operation) -> None:
        operation.update(metadata={"step": "1"})

    return site.node.operations.create(kind="task", description="Working", run=run or at_once)


def _silent(*_: Any) -> str:
    return ""


async def commit_event(site: ApiMember, action: str, **context: str) -> None:
    def rule(draft: Tx) -> None:
        draft.event(action, "/1.0/containers/c1", **context)

    await site.node.store.transact(rule, requestor="test", request="TEST")


async def test_operation_events_cover_every_status_change(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, listening(site, "?type=operation") as ear:
        operation = begin(site)
        heard = [await ear.receive() for _ in range(4)]
        assert [message["metadata"]["status"] for message in heard] == ["Pending", "Running", "Running", "Success"]
        assert all(set(message) == {"type", "timestamp", "metadata", "location", "project"} for message in heard)
        assert heard[-1]["metadata"] == (await site.request("GET", operation.url)).metadata


async def test_lifecycle_events_are_emitted_by_transactions(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, listening(site, "?type=lifecycle") as ear:
        await commit_event(site, "instance-started")
        await commit_event(site, "instance-renamed", new_name="c2")
        first, second = await ear.receive(), await ear.receive()
        assert first["metadata"] == {"action": "instance-started", "source": "/1.0/containers/c1"}
        assert second["metadata"]["context"] == {"new_name": "c2"}
        numbers = [tuple(map(int, message["id"].split("."))) for message in (first, second)]
        assert numbers[0] < numbers[1]


async def test_logging_events_have_string_context_and_lxd_levels(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, listening(site, "?type=logging") as ear:
        logger: Any = structlog.wrap_logger(structlog.ReturnLogger(), processors=[site.parts.events.logging, _silent])
        for method, level in (("debug", "dbug"), ("info", "info"), ("warning", "warn"), ("error", "eror")):
            getattr(logger, method)("it happened", count=3, member=None)
            message = (await ear.receive())["metadata"]
            assert message == {"message": "it happened", "level": level, "context": {"count": "3", "member": "None"}}


async def test_log_record_from_thread_is_delivered(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site, listening(site, "?type=logging") as ear:
        logger: Any = structlog.wrap_logger(structlog.ReturnLogger(), processors=[site.parts.events.logging, _silent])
        await trio.testing.wait_all_tasks_blocked()  # The listener waits for the next record.
        await trio.to_thread.run_sync(logger.info, "read a file")
        assert (await ear.receive())["metadata"]["message"] == "read a file"


@pytest.mark.parametrize("query", ["", "?type=logging,operation,lifecycle", "?type=nonsense"])
async def test_all_event_types_are_sent_by_default(tmp_path: Path, query: str) -> None:
    async with single_member(tmp_path) as site, listening(site, query) as ear:
        begin(site)
        assert (await ear.receive("operation"))["metadata"]["description"] == "Working"
        await commit_event(site, "instance-started")
        assert (await ear.receive("lifecycle"))["metadata"]["action"] == "instance-started"


async def test_untrusted_client_cannot_subscribe(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        assert (await (await site.connect_tls()).upgrade("/1.0/events")).status == 403
        assert (await site.request("GET", "/1.0/events")).status == 400


@pytest.mark.parametrize("who", ["client", "member"])
async def test_revoking_trust_closes_event_stream(tmp_path: Path, who: str) -> None:
    async with cluster(tmp_path, 2) as (site, other):
        pair = generate() if who == "client" else other.node.client_keypair
        if who == "client":
            stored = {"type": "client", "name": "c", "certificate": base64.b64encode(pair.der).decode()}
            await site.request("POST", "/1.0/certificates", stored)
        async with listening(site, "?type=operation", pair) as ear, listening(site) as root:
            begin(site)
            await ear.receive()
            if who == "client":
                await site.request("DELETE", f"/1.0/certificates/{pair.fingerprint}")
            else:
                await site.node.store.transact(remove_second, requestor="test", request="TEST")
            with pytest.raises(ConnectionClosed):
                while True:
                    await ear.receive()
            begin(site)
            await root.receive("operation")


def remove_second(draft: Tx) -> None:
    found = draft.get(MEMBERS, "2")
    assert found is not None
    draft.put(MEMBERS, "2", msgspec.structs.replace(found, phase="removed"))


async def test_slow_listener_is_closed_without_blocking_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUEUE_LIMIT", 8)
    async with single_member(tmp_path) as site, listening(site, "?type=operation") as slow, listening(site) as quick:
        for number in itertools.count():
            operation = begin(site, quietly)
            operation.metadata = {"long": "x" * 100_000}
            await operation.wait()
            await quick.wait_for_operation(operation.id)
            if sum(not listener.local for listener in site.parts.events._listeners) == 1:
                break
            assert number < 1000
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                await slow.receive()
        assert closed.value.reason is not None and closed.value.reason.code == 1008


async def test_events_of_one_transaction_have_distinct_ids(tmp_path: Path) -> None:
    def rule(draft: Tx) -> None:
        for number in range(3):
            draft.event(f"part-{number}", "/1.0/containers/c1")

    async with single_member(tmp_path) as site, listening(site, "?type=lifecycle") as ear:
        await site.node.store.transact(rule, requestor="test", request="TEST")
        index = site.node.log.state.index
        assert [(await ear.receive())["id"] for _ in range(3)] == [f"{index}.{number}" for number in range(3)]


@pytest.mark.parametrize("is_pruned", [False, True], ids=["kept", "pruned"])
async def test_member_that_fell_behind_reads_events_from_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pruned: bool
) -> None:
    monkeypatch.setattr(watch, "RECENT_LIMIT", 8)
    async with single_member(tmp_path) as site:
        start = site.node.log.state.index
        changes = site.parts.history.replay(site.node.log, start)
        for number in range(40):
            await commit_event(site, f"missed-{number}")
        if is_pruned:
            await site.node.log.history.gaps()  # Flushes the history to disk.
            await site.node.log.history.prune(time.time() + 60)
        await commit_event(site, "after")
        heard: list[dict[str, Any]] = []
        while not heard or heard[-1]["metadata"].get("action") != "after":
            heard.extend(module.lifecycle(await anext(changes)))
    if is_pruned:
        gap = heard[0]
        next_index = int(heard[1]["id"].split(".")[0])
        assert (gap["type"], gap["metadata"]["from"], gap["metadata"]["to"]) == ("gap", start + 1, next_index - 1)
    else:
        assert [message["metadata"]["action"] for message in heard[:-1]] == [f"missed-{n}" for n in range(40)]


async def test_disconnected_listener_is_removed(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        async with listening(site) as ear:
            begin(site)
            await ear.receive()
            assert site.parts.events.has_clients
        with trio.fail_after(scaled_timeout(2)):
            while site.parts.events.has_clients:
                await site.parts.events.changed.wait()


# Forwarding between members


async def test_forwarded_operation_events_include_member_number(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as sites, listening(sites[0], "?type=operation") as ear:
        for site in sites[1:]:
            with trio.fail_after(5):
                await sites[0].parts.event_forwarder.wait_until_ready(site.node.member)
            operation = begin(site)
            message = await ear.wait_for_operation(operation.id)
            assert message["node"] == site.node.member
            assert message["metadata"]["status"] == "Success"


async def test_forwarded_events_are_not_forwarded_again(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b), listening(a) as ear, listening(b) as other:
        await a.parts.event_forwarder.wait_until_ready(2)
        await b.parts.event_forwarder.wait_until_ready(1)
        operation = begin(b)
        await ear.wait_for_operation(operation.id)
        await commit_event(b, "instance-started")
        assert (await other.receive("lifecycle"))["metadata"]["action"] == "instance-started"
        begin(a, quietly)
        seen = [await ear.receive() for _ in range(2)]
        assert [message.get("node") for message in seen] == [None, None]


async def test_no_feed_is_opened_without_listeners(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b):
        with trio.fail_after(scaled_timeout(1)):
            await a.parts.event_forwarder.wait_until_ready(2)
        assert not b.parts.events._listeners


@pytest.mark.parametrize("listed_for", [5, 0])
async def test_feed_recovers_events_missed_while_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, listed_for: int
) -> None:
    monkeypatch.setattr("lxdnode.node.operations.operations.LISTED_SECONDS", listed_for)
    async with cluster(tmp_path, 2) as (a, b), listening(a, "?type=operation") as ear:
        await a.parts.event_forwarder.wait_until_ready(2)
        done = trio.Event()
        operation = begin(b, lambda _: done.wait())
        assert (await ear.receive())["metadata"]["id"] == operation.id
        addresses = b.network.addresses
        await b.network.listen([])
        for connection in list(b.server._connections):
            connection.end()
        done.set()
        await operation.wait()
        await b.network.listen(addresses)
        assert (await ear.wait_for_operation(operation.id))["metadata"]["status"] == "Success"


async def test_operations_of_restarted_member_fail(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (a, b), listening(a, "?type=operation") as ear:
        await a.parts.event_forwarder.wait_until_ready(2)
        operation = begin(b, for_ever)
        assert (await ear.receive())["metadata"]["id"] == operation.id
        await b.network.listen([])
        await _raise_incarnation(a, 2)
        for connection in list(b.server._connections):
            connection.end()
        end = (await ear.wait_for_operation(operation.id))["metadata"]
        assert (end["status"], end["err"]) == ("Failure", "member m2 restarted or went offline")
        assert (await a.request("GET", f"{operation.url}/wait")).status == 503  # Only m2 knows the outcome.


async def _raise_incarnation(site: ApiMember, number: int) -> None:
    def rule(draft: Tx) -> None:
        member = member_db.find_member(draft, number)
        assert member is not None
        draft.put(MEMBERS, str(number), msgspec.structs.replace(member, incarnation=member.incarnation + 1))

    await site.node.store.transact(rule, requestor="test", request="TEST")


async def test_feeds_linger_after_last_listener(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_forwarding, "LINGER", 1.0)
    async with cluster(tmp_path, 2) as (a, b):
        async with listening(a):
            await a.parts.event_forwarder.wait_until_ready(2)
        assert b.parts.events._listeners
        with trio.fail_after(5):
            while b.parts.events._listeners:
                await b.parts.events.changed.wait()


async def test_operation_list_includes_all_reachable_members(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as sites:
        operations = [begin(site, for_ever) for site in sites]
        for site in sites:
            listed = (await site.request("GET", "/1.0/operations")).metadata
            assert sorted(listed["running"]) == sorted(operation.url for operation in operations)
            shown = (await site.request("GET", "/1.0/operations?recursion=1")).metadata["running"]
            assert sorted(one["id"] for one in shown) == sorted(operation.id for operation in operations)
        await sites[2].network.listen([])
        assert len((await sites[0].request("GET", "/1.0/operations")).metadata["running"]) == 2


async def test_operation_event_with_non_utf8_name_is_delivered(tmp_path: Path) -> None:
    async def work(operation: Operation) -> None:
        operation.progress("fs_progress")("no\udcfftext")

    async with single_member(tmp_path) as site, listening(site, "?type=operation") as ear:
        site.node.operations.create(kind="task", description="Copying", run=work)
        while (heard := (await ear.receive())["metadata"])["status"] != "Success":
            pass
        assert heard["metadata"] == {"fs_progress": "no?text"}


async def test_feed_reconnects_if_peer_closes_during_handshake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the feed hung while there were listeners, so `lxc` never saw that member's operations finish."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())
    async with theirs, cluster(tmp_path, 2) as (a, b):
        await theirs.send_eof()
        first, connect = [ours], a.node.peers.connect

        async def going(number: int) -> trio.abc.Stream:
            return first.pop() if first else await connect(number)

        monkeypatch.setattr(a.node.peers, "connect", going)
        async with listening(a, "?type=operation") as ear:
            await a.parts.event_forwarder.wait_until_ready(2)
            await ear.wait_for_operation(begin(b).id)
