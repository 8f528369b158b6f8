"""A migration source sends a block volume with a forged size or oversized metadata."""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio
from trio_websocket import ConnectionClosed

from lxdnode.node.migration_protocol.messages import BLOCK, Header, Snapshot, encode_header
from tests.harness.daemons import Daemon
from tests.harness.fakes.migration_peer import operation_websockets

pytestmark = pytest.mark.release
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
DISK = f"{VOLUMES}/disk"
SIZE = 8192
CLAIMS = pytest.mark.parametrize("claim", [(1 << 63) - 1, 1 << 62])


@pytest.fixture(autouse=True)
def without_disk(server: Daemon) -> Iterator[None]:
    yield
    server.delete(DISK)


async def _send(server: Daemon, made: dict[str, Any], header: Header) -> None:
    async with operation_websockets(server, made) as sockets:
        with suppress(ConnectionClosed):  # The operation reports the cause.
            await sockets["control"].send_message(encode_header(header))
            await sockets["control"].get_message()
            for _disk in range(len(header.snapshots) + 1):
                await sockets["fs"].send_message(b"x" * SIZE)
                await sockets["fs"].send_message("")
            await sockets["control"].get_message()


def push_volume(
    server: Daemon, size: int, snapshots: Sequence[Snapshot] = (), keys: Mapping[str, str] | None = None
) -> None:
    """Create or refresh the volume `disk` from small disks. `size` is the size that the source claims."""
    source = {"type": "migration", "mode": "push", "refresh": True}
    config = {"size": str(size), **(keys or {})}
    wanted = {"name": "disk", "content_type": "block", "config": config, "source": source}
    created = json.loads(server.request("POST", VOLUMES, wanted)[2])["metadata"]
    trio.run(_send, server, created, Header(BLOCK, snapshots=tuple(snapshots)))
    error = server.get(f"/1.0/operations/{created['id']}/wait")["err"]
    assert not error, error


@CLAIMS
def test_restore_ignores_size_claimed_by_snapshot(server: Daemon, claim: int) -> None:
    """Regression: the volume kept that size, and with the largest value the daemon no longer started."""
    push_volume(server, SIZE, [Snapshot("old", {"size": str(claim)})])
    for _time in range(2):
        server.put(DISK, {"restore": "old"})
    assert server.get(DISK)["config"]["size"] == str(SIZE)


@CLAIMS
def test_refresh_does_not_grow_volume_beyond_received_data(server: Daemon, claim: int) -> None:
    push_volume(server, SIZE)
    for _time in range(2):
        push_volume(server, claim)
    assert server.get(DISK)["config"]["size"] == str(SIZE)


def test_refresh_rejects_oversized_idmap(server: Daemon) -> None:
    """The key is immutable, and a padded value would make the transaction that deletes the volume too large."""
    push_volume(server, SIZE)
    with pytest.raises(AssertionError, match="Invalid id map"):
        push_volume(server, SIZE, keys={"volatile.idmap.last": f"[{' ' * 523_000}]"})


def test_refresh_too_large_to_commit_leaves_volume_unchanged(server: Daemon) -> None:
    """Regression: this was detected after the files were replaced, which left the volume unusable."""
    first, second = (Snapshot(name, description="x" * 300_000) for name in ("first", "second"))
    push_volume(server, SIZE, [first])
    disk = server.directory / "storage-pools/default/custom/default_disk/root.img"
    disk.write_bytes(b"o" * SIZE)
    with pytest.raises(AssertionError, match="too large"):
        push_volume(server, SIZE, [second])
    server.post(f"{DISK}/snapshots", {"name": "own"})
    assert disk.read_bytes() == b"o" * SIZE
    server.delete(f"{DISK}/snapshots/first")
    push_volume(server, SIZE, [second])
