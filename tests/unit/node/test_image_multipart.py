"""Parsing of split images in multipart bodies."""

from collections.abc import AsyncIterator, Iterable

import pytest

from lxdnode.node.errors import Invalid
from lxdnode.node.images import http_bodies

KIND = "multipart/form-data; boundary=XX"


def part(name: str, content: bytes) -> bytes:
    head = f'--XX\r\nContent-Disposition: form-data; name="{name}"; filename="{name}.file"\r\n\r\n'
    return head.encode() + content + b"\r\n"


class Sent(AsyncIterator[bytes]):
    """A request body that yields the given chunks."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)

    async def __anext__(self) -> bytes:
        for chunk in self._chunks:
            return chunk
        raise StopAsyncIteration


async def receive(kind: str, *chunks: bytes) -> tuple[str | None, dict[str, bytes]]:
    """Parse a body and return (file name, content by part)."""
    parts: dict[str, bytes] = {}

    async def write(name: str, data: bytes) -> None:
        parts[name] = parts.get(name, b"") + data

    return await http_bodies.receive(kind, Sent(chunks), write), parts


async def test_parts_need_no_file_names() -> None:
    body = (part("metadata", b"one") + part("rootfs", b"two")).replace(b'; filename="metadata.file"', b"")
    body = body.replace(b'; filename="rootfs.file"', b"") + b"--XX--\r\n"
    assert await receive(KIND, body) == ("", {"metadata": b"one", "rootfs": b"two"})


async def test_unified_and_split_images_parse_at_any_chunk_size() -> None:
    assert await receive("application/octet-stream", b"a", b"b") == (None, {"metadata": b"ab"})
    body = part("metadata", b"first--X") + part("rootfs", b"second----") + b"--XX--\r\n"
    for size in range(1, len(body) + 1):
        chunks = [body[at : at + size] for at in range(0, len(body), size)]
        assert await receive(KIND, *chunks) == ("rootfs.file", {"metadata": b"first--X", "rootfs": b"second----"})


@pytest.mark.parametrize(
    "chunks",
    [
        [part("rootfs", b"x"), b"--XX--\r\n"],
        [part("metadata", b"x"), b"--XX--\r\n"],
        [part("metadata", b"x"), part("metadata", b"x")],
        [part("metadata", b"x"), part("rootfs", b"broken off")],
        [b"no boundary" * 100_000] * 4,
        [b"--XX\r\n" + b"Header: x\r\n" * 200_000],
        [part("metadata", b"x"), part("rootfs", b"x"), b"--XX--\r\n", *[b"more" * 100_000] * 4],
        [b"--XX\r\nContent-Disposition: \xff\xfe\r\n\r\nx\r\n--XX--\r\n"],
        [b""],
    ],
)
async def test_invalid_multipart_body_is_rejected(chunks: list[bytes]) -> None:
    with pytest.raises(Invalid, match="^Invalid multipart image$"):
        await receive(KIND, *chunks)


async def test_boundary_is_limited_to_70_characters() -> None:
    """Regression: a boundary of 60,000 dashes took 15 seconds per read."""
    body = part("metadata", b"one") + part("rootfs", b"two") + b"--XX--\r\n"
    assert await receive(KIND + "X" * 68, body.replace(b"XX", b"X" * 70)) == await receive(KIND, body)
    with pytest.raises(Invalid, match="^Invalid multipart image$"):
        await receive(KIND + "X" * 69, body.replace(b"XX", b"X" * 71))
