"""Peer connections: framing, ordering, timeouts, reconnects and handshake validation."""

import random

import pytest
import trio
import trio.testing

from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.errors import HandshakeRejected
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.transport import (
    BROKEN,
    FRAME_LIMIT,
    IDLE_TIMEOUT,
    PASSIVE_DIAL_DELAY,
    STARTUP_DIAL_DELAY,
    Transport,
    encode,
)
from tests.harness.daemons import scaled_timeout
from tests.harness.loop_lag import assert_loop_responsive


class Side:
    """One member's transport, with the messages and link changes that it received."""

    def __init__(self, number: int, cluster: str = "c") -> None:
        self.received: list[Message] = []
        self.links: list[tuple[int, bool]] = []
        self.is_superseded = self.has_removed = False
        identity = Identity(cluster, 1, number)
        self.transport = Transport(identity, None, self._receive, self._link, self._superseded, self._is_removed)

    def _is_removed(self, member: int) -> bool:
        return self.has_removed

    def _superseded(self) -> None:
        self.is_superseded = True

    def _receive(self, member: int, messages: list[Message]) -> None:
        self.received += [message for message in messages if message["type"] != "ping"]

    def _link(self, member: int, *, up: bool) -> None:
        self.links.append((member, up))


class FragmentingStream(trio.abc.ReceiveStream):
    """A receive stream that returns a few bytes at a time."""

    def __init__(self) -> None:
        self.source = trio.testing.MemoryReceiveStream()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self.source.receive_some(random.randint(1, 7))

    async def aclose(self) -> None:
        await self.source.aclose()


def _pair() -> tuple[trio.abc.Stream, trio.abc.Stream]:
    return trio.testing.memory_stream_pair()


Streams = tuple[trio.abc.Stream, trio.abc.Stream]


async def _connect(nursery: trio.Nursery, one: Side, other: Side, streams: Streams) -> None:
    nursery.start_soon(one.transport.serve, streams[0], 2)
    nursery.start_soon(other.transport.serve, streams[1], 1)
    await trio.testing.wait_all_tasks_blocked()


async def test_fragmented_messages_arrive_intact_and_in_order(nursery: trio.Nursery) -> None:
    one, other = Side(1), Side(2)
    present, back = trio.testing.MemorySendStream(), trio.testing.MemorySendStream()
    here, crumbs = trio.testing.MemoryReceiveStream(), FragmentingStream()
    present.send_all_hook = lambda: _pump(present, crumbs.source)
    back.send_all_hook = lambda: _pump(back, here)
    await _connect(nursery, one, other, (trio.StapledStream(present, here), trio.StapledStream(back, crumbs)))
    sent = [{"type": "test", "number": number, "data": bytes(number % 50)} for number in range(200)]
    for message in sent:
        one.transport.deliver(2, message)
    with trio.fail_after(5):
        while len(other.received) < len(sent):  # noqa: ASYNC110 - whatever the pieces are
            await trio.sleep(0.01)
    assert other.received == sent
    nursery.cancel_scope.cancel()


async def _pump(sender: trio.testing.MemorySendStream, receiver: trio.testing.MemoryReceiveStream) -> None:
    receiver.put_data(sender.get_data_nowait())


async def test_new_stream_replaces_existing_link(nursery: trio.Nursery) -> None:
    one, other = Side(1), Side(2)
    await _connect(nursery, one, other, _pair())
    await _connect(nursery, one, other, _pair())
    assert one.links == [(2, True), (2, False), (2, True)]
    one.transport.deliver(2, {"type": "test"})
    await trio.testing.wait_all_tasks_blocked()
    assert other.received == [{"type": "test"}]
    nursery.cancel_scope.cancel()


async def test_silent_link_times_out(autojump_clock: trio.testing.MockClock) -> None:
    one = Side(1)
    ours, theirs = _pair()
    await theirs.send_all(encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 2}))
    started = trio.current_time()
    await one.transport.serve(ours, 2)
    assert trio.current_time() - started == pytest.approx(IDLE_TIMEOUT, abs=0.1)
    assert one.links == [(2, True), (2, False)]


async def test_long_message_arrives_over_slow_link(autojump_clock: trio.testing.MockClock) -> None:
    two = Side(2)
    mine, theirs = _pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.transport.serve, theirs, 1)
        await mine.send_all(encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 1}))
        message: Message = {"type": "x", "data": "long" * 100}
        data = encode(message)
        for start in range(0, len(data), 100):
            await trio.sleep(IDLE_TIMEOUT * 0.9)
            await mine.send_all(data[start : start + 100])
        await trio.testing.wait_all_tasks_blocked()
        assert two.received == [message]
        nursery.cancel_scope.cancel()


async def test_idle_link_stays_up(autojump_clock: trio.testing.MockClock) -> None:
    one, other = Side(1), Side(2)
    async with trio.open_nursery() as nursery:
        await _connect(nursery, one, other, _pair())
        await trio.sleep(60)
        assert one.links == [(2, True)]
        nursery.cancel_scope.cancel()


async def test_missing_hello_times_out(autojump_clock: trio.testing.MockClock) -> None:
    with pytest.raises(trio.TooSlowError):
        await Side(1).transport.serve(_pair()[0], 2)


async def test_oversized_frame_closes_link(nursery: trio.Nursery) -> None:
    one = Side(1)
    ours, theirs = _pair()
    await theirs.send_all(encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 2}))
    nursery.start_soon(one.transport.serve, ours, 2)
    await trio.testing.wait_all_tasks_blocked()
    await theirs.send_all((FRAME_LIMIT + 1).to_bytes(4, "big"))
    await trio.testing.wait_all_tasks_blocked()
    assert one.links == [(2, True), (2, False)]


async def test_unexpected_member_is_rejected() -> None:
    ours, theirs = _pair()
    await theirs.send_all(encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 3}))
    with pytest.raises(HandshakeRejected, match="member 3"):
        await Side(1).transport.serve(ours, 2)


async def test_dial_is_retried_until_it_succeeds(autojump_clock: trio.testing.MockClock) -> None:
    one, other = Side(1), Side(2)
    dialled: list[int] = []

    async with trio.open_nursery() as nursery:

        async def dial(member: int) -> trio.abc.Stream:
            dialled.append(member)
            if len(dialled) < 4:
                raise OSError("not yet")
            ours, theirs = _pair()
            nursery.start_soon(other.transport.serve, theirs, 1)
            return ours

        one.transport._dial = dial
        one.transport.dial_to((1, 2), nursery)
        await trio.sleep(5)
        assert dialled == [2, 2, 2, 2]
        assert one.links == [(2, True)]
        one.transport.dial_to((1,), nursery)
        one.transport.close()
        await trio.sleep(10)
        assert len(dialled) == 4
        nursery.cancel_scope.cancel()


async def test_restarted_member_dials_without_waiting_to_be_dialled(autojump_clock: trio.testing.MockClock) -> None:
    dialled: list[float] = []

    async def dial(member: int) -> trio.abc.Stream:
        dialled.append(trio.current_time())
        raise OSError("it starts as well")

    async with trio.open_nursery() as nursery:
        higher, started = Side(2), trio.current_time()
        higher.transport._dial = dial
        higher.transport.dial_to((1, 2), nursery)
        await trio.sleep(2)
        assert [at - started for at in dialled] == pytest.approx(
            [STARTUP_DIAL_DELAY, STARTUP_DIAL_DELAY + PASSIVE_DIAL_DELAY]
        )
        nursery.cancel_scope.cancel()


async def test_order_is_preserved_when_socket_buffer_is_full() -> None:
    """Uses real sockets. Messages that do not fit are queued, and later ones must not overtake them."""
    one, other = Side(1), Side(2)
    ends = trio.socket.socketpair()
    streams = (trio.SocketStream(ends[0]), trio.SocketStream(ends[1]))
    async with trio.open_nursery() as nursery:
        await _connect(nursery, one, other, streams)
        for number in range(300):
            one.transport.deliver(2, {"type": "test", "number": number, "data": bytes(20_000)})
        with trio.fail_after(10):
            while len(other.received) < 300:  # noqa: ASYNC110 - see above
                await trio.sleep(0.01)
        assert [message["number"] for message in other.received] == list(range(300))
        nursery.cancel_scope.cancel()


async def test_only_current_member_can_announce_newer_epoch() -> None:
    """A force-removed member still has its key, and could otherwise halt the cluster with one message."""
    hello = encode({"type": "hello", "cluster": "c", "epoch": 999, "member": 2})
    for is_member in (True, False):
        side = Side(1)
        ours, theirs = trio.testing.memory_stream_pair()
        await theirs.send_all(hello)
        with pytest.raises(HandshakeRejected):
            await (
                side.transport.serve(ours, 2)
                if is_member
                else side.transport.notify_removed(ours, 2, {"type": "removed"})
            )
        assert side.is_superseded is is_member


async def test_removed_member_is_notified_and_disconnected() -> None:
    """The connection predates the removal, and the member may have been removed because it is compromised."""
    one, other = Side(1), Side(2)
    async with trio.open_nursery() as nursery:
        await _connect(nursery, one, other, _pair())
        one.transport.deliver(2, {"type": "removed"})
        with trio.fail_after(5):
            while len(one.links) < 2:
                other.transport.deliver(1, {"type": "test"})
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert other.received == [{"type": "removed"}]
    assert one.received == []
    assert one.links == [(2, True), (2, False)]


async def test_large_hello_from_removed_member_does_not_block_event_loop() -> None:
    ours, theirs = _pair()
    dear = encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 2, "more": [[]] * 4_000_000})
    async with assert_loop_responsive(), trio.open_nursery() as nursery:
        nursery.start_soon(theirs.send_all, dear)
        with pytest.raises(trio.BrokenResourceError, match="Raft frame of"):
            await Side(1).transport.notify_removed(ours, 2, {"type": "removed"})


async def test_large_hello_completed_after_removal_does_not_block_event_loop() -> None:
    one, (ours, theirs) = Side(1), _pair()
    dear = encode({"type": [[]] * 4_000_000})

    async def greet() -> None:
        await theirs.send_all(dear[:-1])
        await trio.testing.wait_all_tasks_blocked()
        one.has_removed = True
        await theirs.send_all(dear[-1:])

    async with assert_loop_responsive(), trio.open_nursery() as nursery:
        nursery.start_soon(greet)
        with pytest.raises(BROKEN):
            await one.transport.serve(ours, 2)


async def test_frame_flood_from_removed_member_does_not_block_event_loop() -> None:
    hello = encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 2})
    crowd = hello + encode({}) * 50_000
    async with assert_loop_responsive(), trio.open_nursery() as nursery:
        for _ in range(150):
            ours, theirs = _pair()
            await theirs.send_all(crowd)
            nursery.start_soon(_dismiss_after, trio.current_time() + 0.2, ours)


async def _dismiss_after(time: float, stream: trio.abc.Stream) -> None:
    await trio.sleep_until(time)
    await Side(1).transport.notify_removed(stream, 2, {"type": "removed"})


@pytest.mark.parametrize(
    "value",
    [b"\xa1\xff", b"\x91" * 4000 + b"\x00", bytes.fromhex("c70cff 3b9ac9ff 0000003afff4417f")],
    ids=["no-utf8", "nested", "year-10000"],
)
async def test_undecodable_hello_closes_only_its_stream(value: bytes) -> None:
    ours, theirs = _pair()
    hello = b"\x81\xa4type" + value
    await theirs.send_all(len(hello).to_bytes(4) + hello)
    with pytest.raises(BROKEN):
        await Side(1).transport.notify_removed(ours, 2, {"type": "removed"})


async def test_stream_for_former_member_number_does_not_replace_link(nursery: trio.Nursery) -> None:
    """A member that was offline may dial a peer by the number that it had before leaving and rejoining."""
    one, other = Side(1), Side(2)
    await _connect(nursery, one, other, _pair())
    mine, theirs = _pair()
    await theirs.send_all(encode({"type": "hello", "cluster": "c", "epoch": 1, "member": 2, "to": 7}))
    with pytest.raises(HandshakeRejected, match="member 7"), trio.fail_after(scaled_timeout(1)):
        await one.transport.serve(mine, 2)
    assert one.links == [(2, True)]
    nursery.cancel_scope.cancel()
