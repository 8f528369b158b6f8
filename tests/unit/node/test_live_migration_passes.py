"""Two-pass transfer of a running container's volume, with the source and the sink connected in memory."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from lxdnode.drivers.storage import rsync
from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.migration_protocol import session
from lxdnode.node.migration_protocol.fs_channel import FilesystemChannel
from lxdnode.node.migration_protocol.messages import LIVE, STATELESS, Header
from lxdnode.node.migration_protocol.session import Sink, VolumeToSend, send
from lxdnode.node.moves import live_sync
from tests.harness.fakes.websocket_pair import websocket_pair
from tests.harness.workloads.mmap_writer import mapped


async def test_second_pass_includes_mmap_writes(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    here, present = websocket_pair()

    async def receive() -> None:
        sink = Sink(present, lambda text: None)
        await sink.receive_header()
        await sink.send_header({})
        for _pass in range(2):
            await sink.receive_files(target, "c")
        await sink.finish()

    with mapped(source / "journal") as memory:
        memory[:3] = b"one"

        @asynccontextmanager
        async def still() -> AsyncIterator[None]:
            memory[:3] = b"two"  # The container's last write before it is frozen.
            yield

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await send(here, Header(criu=STATELESS), [VolumeToSend("c", source, still)], lambda text: None)
    assert (target / "journal").read_bytes()[:3] == b"two"


async def test_container_resumes_if_sink_goes_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "_IDLE_TIMEOUT", 0.5)
    source, target, state = (tmp_path / name for name in ("source", "target", "state"))
    for directory in (source, target, state):
        directory.mkdir()
    (here, present), stood = websocket_pair(), list[str]()

    async def receive() -> None:
        sink = Sink(present, lambda text: None, live=True)
        await sink.receive_header()
        await sink.send_header({})
        await sink.receive_files(target, "c")
        await trio.sleep_forever()

    @asynccontextmanager
    async def departing() -> AsyncIterator[Path]:
        stood.append("still")
        try:
            yield state
        except Exception:
            stood.append("goes on")
            raise

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        with trio.fail_after(20), pytest.raises(NodeError, match=r"has been silent for 0\.5 s"):
            await send(here, Header(criu=LIVE), [VolumeToSend("c", source)], lambda text: None, departing)
        nursery.cancel_scope.cancel()
    assert stood == ["still", "goes on"]


class SlowSink:
    """A live migration sink that reads 64 KiB per 50 ms from `socket` once the container is frozen.

    `stood` records when the container is frozen and resumed.
    """

    def __init__(self, folder: Path, socket: str) -> None:
        self.source, self.target, self.state, self.taken = (folder / name for name in ("a", "b", "c", "d"))
        for one in (self.source, self.target, self.state, self.taken):
            one.mkdir()
        self.stood = list[str]()
        self._socket = socket
        self._here, self._there = websocket_pair()

    async def get(self, name: str) -> Any:
        wire = await self._there.get(name)
        receive = wire.receive

        async def slowly() -> Any:
            message = await receive()
            await trio.sleep(0.05 * len(message) / 65536 if self.stood and name == self._socket else 0)
            return message

        wire.receive = slowly
        return wire

    async def migrate(self) -> None:
        with unwrap_exception_groups(), trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._receive)
                await send(
                    self._here, Header(criu=LIVE), [VolumeToSend("c", self.source)], lambda text: None, self._departing
                )
                nursery.cancel_scope.cancel()

    async def _receive(self) -> None:
        sink = Sink(self, lambda text: None, live=True)
        await sink.receive_header()
        await sink.send_header({})
        with suppress(NodeError):
            await sink.receive_files(self.target, "c")
            await sink.receive_files(self.taken, "c", session.CRIU_SOCKET)
            await sink.receive_files(self.target, "c")
            await sink.finish()

    @asynccontextmanager
    async def _departing(self) -> AsyncIterator[Path]:
        if self._socket == session.FS_SOCKET:
            shutil.rmtree(self.target)  # Make the sink request all files again.
            self.target.mkdir()
        self.stood.append("still")
        try:
            yield self.state
        except Exception:
            self.stood.append("goes on")
            raise


@pytest.mark.parametrize("socket", [session.CRIU_SOCKET, session.FS_SOCKET])
@pytest.mark.parametrize("is_too_slow", [True, False])
@pytest.mark.slow
async def test_freeze_time_limit_scales_with_transfer_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, socket: str, is_too_slow: bool
) -> None:
    monkeypatch.setattr(session, "_MAX_FREEZE_SECONDS", 0.5)
    monkeypatch.setattr(session, "_MIN_BYTES_PER_SECOND", 40_000_000 if is_too_slow else 100_000)
    sink = SlowSink(tmp_path, socket)
    large = (sink.state if socket == session.CRIU_SOCKET else sink.source) / "large"
    large.write_bytes(os.urandom(4_000_000))
    if is_too_slow:
        with pytest.raises(NodeError, match=r"the instance was frozen for \d s"):
            await sink.migrate()
    else:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sink.migrate)
            while not sink.stood:  # The container modifies the file during the first pass.
                large.chmod(0o600)
                await trio.sleep(0.01)
    assert sink.stood == (["still", "goes on"] if is_too_slow else ["still"])


async def test_final_pass_includes_concurrent_renames_and_mmap_writes(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    for directory in (source / "release/one", source / "current", target):
        directory.mkdir(parents=True)
    (source / "a").write_bytes(bytes(range(256)) * 40_000)
    for name, text in (("release/one", "1"), ("current", "2")):  # Same size and mtime.
        (source / name / "version").write_text(text)
        os.utime(source / name / "version", (1, 1))
    (source / "b").hardlink_to(source / "a")
    (here, present), messages = websocket_pair(), 0
    sending, receiving = await here.get("files"), await present.get("files")
    send_message = sending.send

    async def send_and_rename(message: str | bytes) -> None:
        nonlocal messages
        messages += 1
        if messages == 10:  # While the large file is being sent.
            (source / "current").rename(source / "old")
            (source / "release/one").rename(source / "current")
        await send_message(message)

    async def copy(is_last: bool) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(live_sync.send, source, sending, is_last=is_last))
            await rsync.receive(target, FilesystemChannel(receiving), features=live_sync.features(is_last))

    with mapped(source / "journal") as memory:
        sending.send = send_and_rename
        memory[:3] = b"one"
        await copy(False)
        memory[:3] = b"two"
        await copy(True)
    assert messages > 20
    assert (target / "current/version").read_text() == "1" and (target / "old/version").read_text() == "2"
    assert (target / "journal").read_bytes()[:3] == b"two"
    assert (target / "a").samefile(target / "b") and not any((target / "release").iterdir())
