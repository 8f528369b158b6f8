"""Untrusted images, backups, migration streams and image servers must not stall the daemon.

A few compressed bytes can expand to input that takes minutes and gigabytes to parse.
"""

import lzma
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.exports import importer
from lxdnode.node.http import client as http_client
from lxdnode.node.migration_protocol.messages import MAX_MESSAGE_SIZE, Header, Snapshot, encode_header
from lxdnode.node.migration_protocol.session import Sink
from scripts.lib.busybox import Entry, archive
from tests.harness.fakes.canned_http import answering
from tests.harness.loop_lag import assert_loop_responsive


def tarball(path: Path, name: str, text: bytes) -> Path:
    path.write_bytes(archive([Entry(name, 0o644, text)]))
    return path


@pytest.mark.parametrize(("size", "message"), [(30_000, "Architecture isn't supported"), (400_000, "more than 100000")])
async def test_large_image_metadata_does_not_block_event_loop(tmp_path: Path, size: int, message: str) -> None:
    image = tarball(tmp_path / "image", "metadata.yaml", b"a: [" + b"a," * size + b"]")
    async with assert_loop_responsive():
        with pytest.raises(DriverError, match=message):
            await metadata.read(image)


async def test_oversized_backup_index_is_rejected(tmp_path: Path) -> None:
    text = tarball(tmp_path / "backup", "backup/index.yaml", b"a: [" + b"a," * 1_000_000 + b"]").read_bytes()

    async def chunks() -> AsyncIterator[bytes]:
        yield text

    async with assert_loop_responsive():
        with pytest.raises(Invalid, match="Could not parse the backup's index.yaml: the document has more than"):
            await importer.receive(tmp_path / "backups", chunks())


async def test_xz_with_huge_dictionary_is_rejected(tmp_path: Path) -> None:
    plain = tarball(tmp_path / "plain", "metadata.yaml", b"architecture: x86_64\ncreation_date: 1\n").read_bytes()
    filters = [{"id": lzma.FILTER_LZMA2, "preset": 0, "dict_size": 1 << 29}]
    (tmp_path / "image").write_bytes(lzma.compress(plain, filters=filters))
    with pytest.raises(DriverError, match="Memory usage limit reached"):
        await metadata.read(tmp_path / "image")


class Source:
    """Fake websockets of a migration source that sends a fixed message."""

    def __init__(self, message: bytes) -> None:
        self._message = message

    async def get(self, _name: str) -> "Source":
        return self

    async def receive(self) -> bytes:
        return self._message


@pytest.mark.parametrize(
    ("size", "expected_message"),
    [(MAX_MESSAGE_SIZE - 100, "snapshots, at most"), (4 * MAX_MESSAGE_SIZE, "bytes, at most")],
)
async def test_oversized_migration_header_is_rejected(size: int, expected_message: str) -> None:
    message = encode_header(Header()) + b"\x22\x01a" * (size // 3)  # Snapshot names.
    async with assert_loop_responsive():
        with pytest.raises(NodeError, match=expected_message):
            await Sink(cast(Any, Source(message)), print).receive_header()


async def test_migration_header_with_invalid_utf8_is_rejected() -> None:
    message = encode_header(Header(snapshots=(Snapshot("one", {"user.key": "VALUE"}),)))
    with pytest.raises(NodeError, match="not valid UTF-8"):
        await Sink(cast(Any, Source(message.replace(b"VALUE", b"\xff" * 5))), print).receive_header()


@pytest.mark.parametrize("crumb", ["HTTP/1.1 100 Continue\r\n\r\n", "1\r\nx\r\n"])
@pytest.mark.slow
async def test_fragmented_http_response_does_not_block_event_loop(crumb: str) -> None:
    start = "" if crumb.startswith("HTTP") else "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    async with answering(start + crumb * 30_000) as url, assert_loop_responsive(0.1):
        with pytest.raises(NodeError, match="broke|closed"):
            await http_client.fetch(url, limit=1 << 20)
