"""A request as its handler sees it: who asks, with which words, and the body, which is pulled from the connection as it
is consumed.

Owns the limits on bodies, how they are decoded as JSON or as form values, and the meaning of `null` (Go's zero value,
spec/rest.md 1.1); refuses to buffer a stream, and to dispatch (`api/app.py` does)."""

import re
import urllib.parse
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import cache, cached_property
from typing import Any, TypeVar, get_args, get_origin

import msgspec
import trio

from lxdnode.api.access import Slot
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound, PreconditionFailed, TooLarge
from lxdnode.node.members.callers import Caller
from lxdnode.node.members.rules import targeted
from lxdnode.node.members.trust import check_lasts
from lxdnode.node.parts import Parts
from lxdnode.node.store.documents import Draft, View

JSON_LIMIT = 4 * 2**20
"""Bytes of a JSON body. The store takes transactions of 512 KiB, so that more can mean nothing."""
THREAD_FROM = 256 * 2**10
"""A JSON body from this size on is decoded in a thread, so that the loop is not held (node/DESIGN.md, "The event
loop")."""
GUEST_LIMIT = 32 * 2**10
"""Bytes of the JSON body of a stranger: a certificate, or a joining server's hundred pools and networks."""
BODY_TIMEOUT = 60.0
"""Seconds in which a body that is read whole must be complete."""
MOST_FIELDS, MOST_CHARACTERS = 100, 4096
"""Of a form, or of the query of a URL; and of one value there, which may be a path."""
STRAY = re.compile(rb"%(?![0-9A-Fa-f]{2})")
"""A percent sign that escapes nothing. Python would take it as it is, after half a microsecond each."""

_decoding = trio.CapacityLimiter(1)
"""A parser does not let the loop run beside it: large bodies that come at once are decoded one by one."""

Receive = Callable[[], Awaitable[Mapping[str, Any]]]
T = TypeVar("T")


class ClientGone(NodeError):
    """The client closed the connection before its body was complete."""


class Body:
    """The body of one request: either streamed once, or read whole and kept (a request may be dispatched twice)."""

    def __init__(self, receive: Receive, length: int | None) -> None:
        """`length` is None when it is not known beforehand (chunked)."""
        self._receive = receive
        self._length = length
        self._kept: bytes | None = None
        self._ended = False
        self.slot: Slot | None = None
        """The request's slot: it is left while the client is waited for."""
        self.is_welcome: Callable[[], bool] = lambda: True
        """Asked for each part: a client can hold its body back until nobody trusts it any more."""
        self.started = False
        """Whether bytes were handed out as a stream: such a request cannot be repeated elsewhere."""

    @property
    def is_empty(self) -> bool:
        """Whether the head says that there is no body."""
        return self._length == 0

    @property
    def kept(self) -> bytes | None:
        """The whole body, when it was read already."""
        return self._kept

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        """The next chunk as it arrives, at most 256 KiB. ClientGone when the body ends early, Forbidden when the trust
        in its client has ended.

        Not a generator: one that is left in the middle would have to be closed by each who does."""
        if self._kept is not None and not self.started:
            self.started = True
            return self._kept
        self.started = True
        while not self._ended:
            message = await self._pull()
            if message["type"] != "http.request":
                raise ClientGone("the connection was closed before the body was complete")
            if not self.is_welcome():
                raise Forbidden
            self._ended = not message["more_body"]
            if message["body"]:
                data: bytes = message["body"]
                return data
        raise StopAsyncIteration

    async def _pull(self) -> Mapping[str, Any]:
        if self.slot is None:
            return await self._receive()
        async with self.slot.left():
            return await self._receive()

    def keep(self, data: bytes) -> None:
        """Puts back a body that was read to its end as a stream: it can be read once more, and sent elsewhere."""
        self._kept, self.started = data, False

    async def read(self, limit: int) -> bytes:
        """The whole body. TooLarge when it has more than `limit` bytes, before they are read where it can be."""
        if self._kept is not None:
            return self._kept
        if self._length is not None and self._length > limit:
            raise TooLarge(f"The body has {self._length} bytes, at most {limit} are taken")
        data = bytearray()
        with trio.move_on_after(BODY_TIMEOUT) as scope:
            async for chunk in self:
                data += chunk
                if len(data) > limit:
                    raise TooLarge(f"The body has more than {limit} bytes")
        if scope.cancelled_caught:
            raise Invalid(f"The body was not complete after {BODY_TIMEOUT:g} s")
        self.keep(bytes(data))
        return bytes(data)


async def decode(body: bytes, kind: type[T]) -> T:
    """The body as `kind`; unknown fields are ignored, null is the same as absent. Invalid with the parser's words."""
    if len(body) < THREAD_FROM:
        return _decode(body, kind)
    return await trio.to_thread.run_sync(_decode, body, kind, limiter=_decoding)


def form(body: bytes) -> dict[str, str] | None:
    """The first value of each field of a form, or None for a body that is none: `curl -d` calls JSON and files forms as
    well."""
    if body.lstrip()[:1] in (b"{", b"[") or STRAY.search(body):
        return None
    try:
        return fields(body.decode("utf-8", "replace"))
    except Invalid:
        return None


def fields(text: str) -> dict[str, str]:
    """The first value of each field of a form or of a query. Invalid for more than MOST_FIELDS."""
    try:
        found = urllib.parse.parse_qs(text, keep_blank_values=True, max_num_fields=MOST_FIELDS)
    except ValueError:
        raise Invalid(f"The request has more than {MOST_FIELDS} parameters") from None
    for name, values in found.items():
        if len(values[0]) > MOST_CHARACTERS:
            raise Invalid(f"The parameter {name[:100]} has more than {MOST_CHARACTERS} characters")
    return {name: values[0] for name, values in found.items()}


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as first:
        if b"null" not in body:
            raise Invalid(_words(first)) from None
    except (msgspec.DecodeError, RecursionError) as fault:
        raise Invalid(_words(fault)) from None
    except UnicodeDecodeError:
        raise Invalid("json: a text is no UTF-8") from None
    try:
        return msgspec.convert(_zeroed(msgspec.json.decode(body), kind), kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as fault:  # What follows may be no JSON either.
        raise Invalid(_words(fault)) from None


def _words(fault: Exception) -> str:
    """The parser's words, said to be about the body: `json: Expected `str`, got `int` - at `$.name``."""
    return f"json: {fault}"


def _zeroed(value: Any, kind: Any) -> Any:
    """`value` without the fields of structs that are null, and with "" for null texts in maps: Go writes null for
    every map and list that was never set, and the `lxc` client sends them."""
    if not isinstance(value, dict | list):
        return "" if value is None and kind is str else value
    types, origin, arguments = _shape(kind)
    if types is not None and isinstance(value, dict):
        return {
            name: _zeroed(item, types.get(name))
            for name, item in value.items()
            if item is not None or name not in types
        }
    if origin is dict and isinstance(value, dict):
        return {name: _zeroed(item, arguments[1]) for name, item in value.items()}
    if origin is list and isinstance(value, list):
        return [_zeroed(item, arguments[0]) for item in value]
    option = next((one for one in arguments if one is not type(None)), None)
    return value if option is None else _zeroed(value, option)


@cache
def _shape(kind: Any) -> tuple[Mapping[str, Any] | None, Any, tuple[Any, ...]]:
    """What a type is made of: the types of a struct's fields by their names in JSON, its origin and its arguments.
    Kept, because a body may have tens of thousands of objects, and it takes longer to find out than to read one."""
    is_struct = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    types = {field.encode_name: field.type for field in msgspec.structs.fields(kind)} if is_struct else None
    return types, get_origin(kind), get_args(kind)


def headers_of(raw: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """The headers of a request by their names in lower case; of a repeated one the last counts."""
    return {name.decode("latin1").lower(): value.decode("latin1") for name, value in raw}


CONTAINERS, INSTANCES = "/1.0/containers", "/1.0/instances"
"""Two paths of the same objects. Answers name them by the path of the request."""


class Call:
    """One request, as a handler sees it."""

    def __init__(
        self,
        parts: Parts,
        caller: Caller,
        method: str,
        path: str,
        query_string: bytes,
        headers: Mapping[str, str],
        body: Body,
        arguments: Mapping[str, str],
    ) -> None:
        self.parts = parts
        self.node = parts.node
        self.caller = caller
        self.method = method
        self.path = path
        self.headers = headers
        self.arguments = arguments
        self.query_string = query_string
        self.socket: Any = None
        """The websocket (`api/websockets.py`) of a websocket route."""
        self.form: Mapping[str, str] = {}
        self.stale: int | None = None
        """The index that a read was answered from, when the cluster could not confirm it in time."""
        self._body = body

    @cached_property
    def query(self) -> dict[str, str]:
        """The first value of each query parameter, or form value of that name (spec/rest.md 1.1)."""
        text = self.query_string.decode("latin1")
        return {**self.form, **fields(text)} if text else dict(self.form)

    @property
    def recursion(self) -> bool:
        """Whether a list shows objects instead of URLs: any number but 0 (spec/rest.md 1.7)."""
        text = self.query.get("recursion", "").lstrip("+-")
        return text.isdecimal() and bool(text.strip("0"))

    @property
    def containers(self) -> str:
        """The path by which this client knows containers."""
        return INSTANCES if self.path.startswith(INSTANCES) else CONTAINERS

    @property
    def request(self) -> str:
        """Method and path, as histories and logs name the request."""
        return f"{self.method} {self.path}"

    @property
    def transaction(self) -> str | None:
        """The id under which a client repeats a write whose outcome it does not know. Invalid when it is no uuid."""
        id = self.headers.get("x-lxd-node-transaction")
        if not id:
            return None
        try:
            return str(uuid.UUID(id))
        except ValueError:
            raise Invalid(f"X-LXD-Node-Transaction: '{id}' is no uuid") from None

    def work_in(self, slot: Slot) -> None:
        """The slot of this request, which it leaves while it waits for its body."""
        self._body.slot = slot

    @property
    def limit(self) -> int:
        """Bytes of a body of this caller that are kept in memory."""
        return JSON_LIMIT if self.caller.trusted else GUEST_LIMIT

    async def json(self, kind: type[T]) -> T:
        """The JSON body as `kind` (a msgspec Struct, as a rule). Invalid with the parser's words; TooLarge."""
        return await decode(await self._body.read(self.limit), kind)

    async def body(self, limit: int = JSON_LIMIT) -> bytes:
        """The whole body, of at most `limit` bytes. TooLarge above it."""
        return await self._body.read(limit)

    def stream(self) -> AsyncIterator[bytes]:
        """The body in chunks of at most 256 KiB, read from the connection as they are consumed. ClientGone when the
        client goes before its end."""
        return self._body

    def keep(self, data: bytes) -> None:
        """Puts back a body that was read to its end by `stream`, for a request that another member must answer."""
        self._body.keep(data)

    def check_project(self) -> None:
        """NotFound for a client that means another project than LXD's default one: it would read and delete what is not
        its own."""
        if (project := self.query.get("project", "")) not in ("", "default"):
            raise NotFound(f"Project '{project}' not found: there are no projects here, leave it out")

    def target(self, view: View) -> int | None:
        """The number of the member that `?target` names, or None without it. NodeError with LXD's words."""
        name = self.query.get("target", "")
        return targeted(view, name) if name else None

    def other_target(self, view: View) -> int | None:
        """The number of another member that `?target` names; None when the request is meant for this one."""
        number = self.target(view)
        return None if number == self.node.member else number

    def match(self, etag: str) -> None:
        """PreconditionFailed when the client changed what it read under another ETag (spec/rest.md 1.9). HTTP wants
        quotes around it, which LXD 5.0 has and 3.3 had not: both are taken."""
        given = self.headers.get("if-match", "").strip('"')
        if given and given != etag:
            raise PreconditionFailed(f"ETag doesn't match: {etag} vs {given}")

    def match_early(self, etag: str) -> None:
        """As `match`, ahead of a rule that matches again. Not under a client's id: the request may be a repeat, and
        have changed the ETag itself."""
        if self.transaction is None:
            self.match(etag)

    async def transact(self, rule: Callable[[Draft], T], *, waits: bool = False) -> T:
        """Commits what `rule` writes on behalf of the caller (see `Store.transact`)."""

        def checked(draft: Draft) -> T:
            check_lasts(self.caller, draft)
            return rule(draft)

        return await self.node.store.transact(
            checked, author=self.caller.author, request=self.request, transaction=self.transaction, waits=waits
        )

    async def view(self) -> View:
        """A linearizable snapshot. When the cluster cannot confirm one in time, the local one: the answer says so with
        header and field `stale` (api/DESIGN.md, "Reads")."""
        self.stale = await self.node.store.barrier()
        return self.node.store.view()
