"""Request body reading and decoding. As in Go, a JSON null means that the field is absent."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lxdnode.api.request import Body, ClientDisconnected, decode, form
from lxdnode.node.errors import Invalid, TooLarge


class Inner(msgspec.Struct):
    name: str = ""
    number: int = 0


class Outer(msgspec.Struct):
    text: str = ""
    flag: bool = False
    inner: Inner = msgspec.field(default_factory=Inner)
    maybe: Inner | None = None
    many: list[Inner] = []
    named: dict[str, Inner] = {}
    texts: dict[str, str] = {}
    free: dict[str, Any] = {}
    renamed: str = msgspec.field(default="", name="base-image")


WHOLE = {
    "text": "t",
    "flag": True,
    "inner": {"name": "n", "number": 1},
    "maybe": {"name": "n", "number": 1},
    "many": [{"name": "n", "number": 1}],
    "named": {"a": {"name": "n", "number": 1}},
    "texts": {"a": "b"},
    "free": {"a": [1, "x", {"y": 2}]},
    "base-image": "fp",
}


async def test_complete_body_round_trips() -> None:
    read = await decode(msgspec.json.encode(WHOLE), Outer)
    assert msgspec.to_builtins(read) == WHOLE


@settings(deadline=None)
@given(st.sets(st.sampled_from(sorted(WHOLE))))
async def test_null_field_is_treated_as_absent(nulls: set[str]) -> None:
    body = {name: None if name in nulls else value for name, value in WHOLE.items()}
    absent = {name: value for name, value in WHOLE.items() if name not in nulls}
    assert await decode(msgspec.json.encode(body), Outer) == msgspec.convert(absent, Outer)


async def test_nested_nulls_become_defaults() -> None:
    body = {"many": [{"name": None}], "named": {"a": {"number": None}}, "maybe": {"name": None}, "texts": {"a": None}}
    read = await decode(msgspec.json.encode(body), Outer)
    assert read == Outer(many=[Inner()], named={"a": Inner()}, maybe=Inner(), texts={"a": ""})
    assert (await decode(b'{"free": {"a": null, "b": {"c": null}}}', Outer)).free == {"a": None, "b": {"c": None}}


@pytest.mark.parametrize(
    "body",
    [
        *(b"null", b'{"many": [null]}', b'{"text": null, "flag": 1}', b"", b"{}x"),
        *(b'{"text": null, "flag": x}', b'{"text": null, "renamed": "\\ud800x"}', b'{"text": null, "renamed": "\xff"}'),
    ],
)
async def test_invalid_body_is_rejected(body: bytes) -> None:
    with pytest.raises(Invalid):
        await decode(body, Outer)


def test_form_is_distinguished_from_json() -> None:
    assert form(b'  {"a": 1}') is None
    assert form(b"a=1&a=2&b=%20") == {"a": "1", "b": " "}
    assert form(b"") == {}


@pytest.mark.parametrize("file", [b"100%", b"&" * 200, b"PATH=" + b"/bin:" * 1000, b"%" * 60_000])
def test_file_content_is_not_parsed_as_form(file: bytes) -> None:
    assert form(file) is None


def body_of(*chunks: bytes, length: int | None = None, complete: bool = True) -> Body:
    left = [{"type": "http.request", "body": chunk, "more_body": True} for chunk in chunks]
    left.append({"type": "http.request", "body": b"", "more_body": False} if complete else {"type": "http.disconnect"})

    async def receive() -> Any:
        return left.pop(0)

    return Body(receive, length)


async def test_body_is_read_once_and_cached() -> None:
    body = body_of(b"ab", b"cd")
    assert await body.read(10) == await body.read(10) == b"abcd"
    assert (body.buffered, body.started) == (b"abcd", False)
    assert [chunk async for chunk in body] == [b"abcd"]


async def test_body_stream_can_be_abandoned() -> None:
    body = body_of(b"ab", b"cd")
    async for chunk in body:
        assert chunk == b"ab"
        break
    assert (body.started, body.buffered) == (True, None)


async def test_size_limit_applies_with_and_without_content_length() -> None:
    with pytest.raises(TooLarge, match="11 bytes"):
        await body_of(length=11).read(10)
    with pytest.raises(TooLarge, match="more than 10"):
        await body_of(b"123456", b"123456").read(10)


async def test_truncated_body_is_an_error() -> None:
    with pytest.raises(ClientDisconnected):
        await body_of(b"ab", complete=False).read(10)
