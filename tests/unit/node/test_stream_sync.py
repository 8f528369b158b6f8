"""Flushing a pool while it receives a send stream."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from lxdnode.node.storage import optimized_transfer


@pytest.fixture
def sync(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    mock = AsyncMock()
    monkeypatch.setattr(fsutil, "sync", mock)
    monkeypatch.setattr(optimized_transfer, "SYNC_SIZE", 3)
    return mock


async def receive(data: bytes) -> bytes:
    received = bytearray()

    async def consume(chunks: AsyncIterator[bytes]) -> None:
        async for chunk in chunks:
            received.extend(chunk)
            await wait_all_tasks_blocked()

    sending, receiving = trio.open_memory_channel[bytes](len(data))
    with sending:
        for byte in data:
            sending.send_nowait(bytes([byte]))
    await optimized_transfer.consume_and_sync(Path("pool"), consume, receiving)
    return bytes(received)


async def test_pool_is_flushed_according_to_the_received_size(sync: AsyncMock) -> None:
    assert await receive(b"12345678") == b"12345678"
    assert sync.await_count == 2


async def test_failed_flush_fails_the_transfer(sync: AsyncMock) -> None:
    """The kernel reports a write error once, so the final sync would succeed."""
    sync.side_effect = DriverError("the disk failed")
    with pytest.raises(DriverError, match="the disk failed"):
        await receive(b"12345678")
