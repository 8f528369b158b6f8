"""The request object passed to API handlers, with on-demand body reading, size limits, and JSON and form decoding.

JSON `null` is treated as Go's zero value, as in LXD.
"""

import re
import urllib.parse
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import cache, cached_property, partial
from typing import Any, TypeVar, cast, get_args, get_origin

import msgspec
import quart
import trio

from lxdnode.api.auth import RequestLimiter, Slot, identify, needs_history_budget
from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute, origin
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.node.auth import safeguards
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.auth.identity import Caller
from lxdnode.node.auth.trust import check_still_trusted
from lxdnode.node.errors import Forbidden, Invalid, NodeError, PreconditionFailed, TooLarge
from lxdnode.node.history.queries import ENTRY_ID
from lxdnode.node.http.destinations import DestinationFilter
from lxdnode.node.machinery import budgets
from lxdnode.node.machinery.trio_util import run_until, take_turn
from lxdnode.node.members.db import resolve_target
from lxdnode.node.projects.addresses import destination_filter
from lxdnode.node.records.instances import KIND as INSTANCE_KIND
from lxdnode.node.records.projects import effective_project, get_project, with_project
from lxdnode.node.services import Services
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

JSON_LIMIT = 4 * 2**20
"""Maximum size in bytes of a JSON body. Transactions are limited to 512 KiB, so more would be useless."""
MAX_JSON_VALUES = 100_000
"""Maximum number of values in a JSON body. It exceeds what fits into a record, so a client can send any record back."""
THREAD_THRESHOLD = 64 * 2**10
"""JSON bodies of at least this many bytes are decoded in a thread, to avoid blocking the event loop."""
UNTRUSTED_JSON_LIMIT = 32 * 2**10
"""Maximum JSON body size for untrusted clients. Enough for a certificate, or a join request with a hundred pools."""
BODY_TIMEOUT = 60.0
"""Timeout in seconds for reading a whole request body into memory."""
MAX_FIELDS, MAX_VALUE_LENGTH = 100, 4096
"""Maximum number of form or query parameters, and maximum length of one value (which may be a path)."""
BAD_PERCENT_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")
"""Matches a percent sign that is not a valid escape. Python would accept these, at half a microsecond each."""

REVERT_HEADER = "x-lxd-node-reverts"
"""Header with the ID of the history entry that a request reverts."""

_INCUS_HEADERS = {
    f"x-incus-{name}": f"x-lxd-{name}"
    for name in """
        authenticated filename fingerprint gid mode name pool profiles properties public secret type uid write
    """.split()
}

Receive = Callable[[], Awaitable[Mapping[str, Any]]]
T = TypeVar("T")


class ClientDisconnected(NodeError):
    """The client closed the connection before sending the complete request body."""


class Body:
    """A request body, which is either streamed once or buffered so that the request can be dispatched again."""

    def __init__(self, receive: Receive, length: int | None) -> None:
        """Wrap an ASGI `receive` function. `length` is None for a chunked body."""
        self._receive = receive
        self._length = length
        self._buffered: bytes | None = None
        self._ended = False
        self.slot: Slot | None = None
        """The request's concurrency slot, which is released while waiting for the client."""
        self.is_authorized: Callable[[], bool] = lambda: True
        """Checked for each chunk, because a client could delay its body until after its trust is revoked."""
        self.started = False
        """Whether streaming has begun, after which the request cannot be retried on another member."""

    @property
    def is_empty(self) -> bool:
        """Whether the request headers declare an empty body."""
        return self._length == 0

    @property
    def buffered(self) -> bytes | None:
        """The complete body if it has been buffered, otherwise None."""
        return self._buffered

    async def wait_disconnected(self) -> None:
        """Wait until the client disconnects. The body must be empty or have been read."""
        while (await self._receive())["type"] != "http.disconnect":
            pass

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        """Return the next chunk of the request body, of at most 256 KiB.

        This is not an async generator, which every caller would have to close when stopping early.

        Raises:
            ClientDisconnected: The client disconnected before the end of the body.
            Forbidden: The client is no longer trusted.
        """
        if self._buffered is not None and not self.started:
            self.started = True
            return self._buffered
        self.started = True
        while not self._ended:
            message = await self._pull()
            if message["type"] != "http.request":
                raise ClientDisconnected("the connection was closed before the body was complete")
            if not self.is_authorized():
                raise Forbidden
            self._ended = not message["more_body"]
            if message["body"]:
                data: bytes = message["body"]
                return data
        raise StopAsyncIteration

    async def _pull(self) -> Mapping[str, Any]:
        if self.slot is None:
            return await self._receive()
        async with self.slot.released():
            return await self._receive()

    def keep(self, data: bytes) -> None:
        """Store `data` as the buffered request body after streaming, so it can be read again or forwarded."""
        self._buffered, self.started = data, False

    async def read(self, limit: int) -> bytes:
        """Read and buffer the whole request body.

        Raises:
            TooLarge: The body exceeds `limit` bytes. With a Content-Length, this is checked before reading.
        """
        if self._buffered is not None:
            return self._buffered
        if self._length is not None and self._length > limit:
            raise TooLarge(f"The request body has {self._length} bytes, but at most {limit} are allowed")
        data = bytearray()
        with trio.move_on_after(BODY_TIMEOUT) as scope:
            async for chunk in self:
                budgets.count_body(len(chunk))
                data += chunk
                if len(data) > limit:
                    raise TooLarge(f"The body has more than {limit} bytes")
        if scope.cancelled_caught:
            raise Invalid(f"The body was not complete after {BODY_TIMEOUT:g} s")
        self.keep(bytes(data))
        return bytes(data)


async def decode(body: bytes, kind: type[T]) -> T:
    """Decode a JSON request body as `kind`, ignoring unknown fields and treating null as absent.

    Raises:
        Invalid: The body is malformed or does not match the type.
        TooLarge: The body has more than `MAX_JSON_VALUES` values.
    """
    if len(body) < THREAD_THRESHOLD:
        return _decode(body, kind)
    origin.set(origin.get()._replace(is_large=True))
    if await compute(_has_too_many_values, body):
        raise TooLarge(f"The request body has more than {MAX_JSON_VALUES} JSON values")
    return await compute(_decode, body, kind)


def _has_too_many_values(body: bytes) -> bool:
    """Count the values in JSON text without building them, which the parser does while it holds the GIL."""
    text = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    if text.count(b'"') > 4 * MAX_JSON_VALUES:  # A key and its value have four quotes.
        return True
    structure = b"".join(text.split(b'"')[::2])
    return sum(map(structure.count, (b",", b"[", b"{"))) > MAX_JSON_VALUES


def form(body: bytes) -> dict[str, str] | None:
    """Parse a URL-encoded form into the first value of each field, or return None if the body is not a form.

    `curl -d` also labels JSON and files as forms.
    """
    if body.lstrip()[:1] in (b"{", b"[") or BAD_PERCENT_ESCAPE.search(body):
        return None
    try:
        return fields(body.decode("utf-8", "replace"))
    except Invalid:
        return None


def fields(text: str) -> dict[str, str]:
    """Parse a form or query string into the first value of each field.

    Raises:
        Invalid: There are too many fields, or a value is too long.
    """
    try:
        parsed = urllib.parse.parse_qs(text, keep_blank_values=True, max_num_fields=MAX_FIELDS)
    except ValueError:
        raise Invalid(f"The request has more than {MAX_FIELDS} parameters") from None
    for name, values in parsed.items():
        if len(values[0]) > MAX_VALUE_LENGTH:
            raise Invalid(f"The parameter {name[:100]} has more than {MAX_VALUE_LENGTH} characters")
    return {name: values[0] for name, values in parsed.items()}


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as first:
        if b"null" not in body:
            raise Invalid(_json_error_message(first)) from None
    except (msgspec.DecodeError, RecursionError) as fault:
        raise Invalid(_json_error_message(fault)) from None
    except UnicodeDecodeError:
        raise Invalid("json: a string is not valid UTF-8") from None
    try:
        return msgspec.convert(_zeroed(msgspec.json.decode(body), kind), kind)
    # The rest of the body may be invalid JSON.
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as fault:
        raise Invalid(_json_error_message(fault)) from None


def _json_error_message(fault: Exception) -> str:
    """Return a JSON parser's error message with the prefix `json: `."""
    return f"json: {fault}"


def _zeroed(value: Any, kind: Any) -> Any:
    """Drop null struct fields from decoded JSON, and replace null strings with "".

    Go clients such as `lxc` send null for every map and list that was never set.
    """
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
    option = next((argument for argument in arguments if argument is not type(None)), None)
    return value if option is None else _zeroed(value, option)


@cache
def _shape(kind: Any) -> tuple[Mapping[str, Any] | None, Any, tuple[Any, ...]]:
    """Return a type's struct field types by JSON name (or None), its origin and its type arguments.

    Cached, because this is slower than decoding an object and a body may contain tens of thousands.
    """
    is_struct = isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    types = {field.encode_name: field.type for field in msgspec.structs.fields(kind)} if is_struct else None
    return types, get_origin(kind), get_args(kind)


def body_length(headers: Mapping[str, str]) -> int | None:
    """Return a request's body length: 0 if there is no body, or None if it is chunked. h11 has validated it."""
    return None if "transfer-encoding" in headers else int(headers.get("content-length", 0))


def headers_of(raw: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    """Return request headers as a dict with lowercase names. For a repeated header, the last value wins.

    The headers of Incus clients get the names that LXD uses.
    """
    lowercase = ((name.decode("latin1").lower(), value.decode("latin1")) for name, value in raw)
    return {_INCUS_HEADERS.get(name, name): value for name, value in lowercase}


INSTANCES_URL, CONTAINERS_URL = "/1.0/instances", "/1.0/containers"
VIRTUAL_MACHINES_URL = "/1.0/virtual-machines"
"""The URL prefix of instances, and its alias. Responses use the same prefix as the request."""
SCOPE_KEY = "lxdnode.request"
"""Key of the `ApiRequest` in the ASGI scope.

It is not kept in `quart.g`. Tasks inherit the application context of the request that started them, so all connections
of a listener that was opened by a configuration change would share one `g`.
"""


class ApiRequest:
    """An API request as passed to a route handler."""

    def __init__(
        self,
        services: Services,
        scope: Mapping[str, Any],
        arguments: Mapping[str, str],
        limiter: RequestLimiter,
        shutting_down: trio.Event,
    ) -> None:
        """Wrap an ASGI scope and identify its caller, who may be untrusted. `arguments` are the path variables."""
        self.services = services
        self.node = services.node
        self.headers: Mapping[str, str] = scope["lxdnode.headers"]
        self.caller = identify(self.node.trust, scope["state"]["peer"], self.headers)
        self.method: str = scope.get("method", "GET")
        self.http_version: str = scope.get("http_version", "1.1")
        self.path: str = scope["path"]
        self.arguments = arguments
        self.query_string: bytes = scope["query_string"]
        self.started_at = trio.current_time()
        self.error = ""
        """Message of the exception that the request failed with, for the log."""
        self.socket: Any = None
        """The websocket, for a websocket route."""
        self.wants_sftp = "lxdnode.upgrade" in scope
        """Whether this is a valid request to switch the connection to SFTP."""
        self.form: Mapping[str, str] = {}
        self.stale: int | None = None
        """Log index of the possibly stale snapshot that was read, if the read barrier timed out."""
        self._body: Body = scope["lxdnode.body"]
        self._body.is_authorized = partial(self.node.trust.may_proceed, self.caller)
        self._update_client: Callable[[Caller], None] = scope.get("lxdnode.update_client", lambda caller: None)
        self._granted_instances: dict[tuple[str, str], str] = {}
        """By project and name, the IDs of the instances whose own permissions have admitted this request."""
        self._has_spare_barrier = False
        """Whether the read barrier that authorized a GET can serve its handler too."""
        self._limiter = limiter
        self._shutting_down = shutting_down

    @cached_property
    def query(self) -> dict[str, str]:
        """The first value of each query parameter, falling back to form fields of the same name."""
        text = self.query_string.decode("latin1")
        return {**self.form, **fields(text)} if text else dict(self.form)

    @property
    def recursion(self) -> bool:
        """Whether `?recursion` is a non-zero number, so that a list returns objects instead of URLs."""
        text = self.query.get("recursion", "").lstrip("+-")
        return text.isdecimal() and bool(text.strip("0"))

    @property
    def instances_url(self) -> str:
        """The URL prefix that this request uses for instances: /1.0/instances or one of its aliases."""
        return next((url for url in (INSTANCES_URL, VIRTUAL_MACHINES_URL) if self.path.startswith(url)), CONTAINERS_URL)

    @property
    def instance_type(self) -> str:
        """The instance type that the request's path stands for, or "" for any."""
        return CONTAINER if self.is_legacy else VIRTUAL_MACHINE if self.path.startswith(VIRTUAL_MACHINES_URL) else ""

    @property
    def is_legacy(self) -> bool:
        """Whether the request is for /1.0/containers, which keeps the shapes and defaults of LXD 3."""
        return self.path.startswith(CONTAINERS_URL)

    @property
    def description(self) -> str:
        """The request's method, path and project, as recorded in the history and the log."""
        return f"{self.method} {with_project(self.path, self.project)}"

    @property
    def reverts(self) -> str:
        """The ID of the history entry that this request of an administrator reverts, or ""."""
        id = self.headers.get(REVERT_HEADER, "")
        return id if id and self.caller.is_admin and ENTRY_ID.fullmatch(id) else ""

    @asynccontextmanager
    async def concurrency_slot(self) -> AsyncIterator[None]:
        """Hold one of the caller's concurrency slots during the block, except while waiting for the body.

        Raises:
            Forbidden: The caller's trust was revoked while the request waited for the slot.
            OverBudget: The request could start an operation, and the caller has too many or has changed too much.
        """
        async with self._limiter.acquire(self.caller) as slot:
            if not self.node.trust.may_proceed(self.caller):
                raise Forbidden
            if self.method not in ("GET", "HEAD"):
                self.node.operations.ledger.check(budgets.current_account())
            self._check_history_budget()
            self._body.slot = slot
            yield

    def slot_released(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which the request holds no concurrency slot, for a wait of unknown length."""
        return self._body.slot.released() if self._body.slot else nullcontext()

    def turn(self) -> AbstractAsyncContextManager[None]:
        """Return the turn for heavy work that precedes an operation, or has none. Only restricted clients wait."""
        return self.node.operations.turns.operations.turn(self.project) if self.caller.is_restricted else nullcontext()

    def _check_history_budget(self) -> None:
        if (account := self.caller.account()) and needs_history_budget(self.method, self.path):
            self.node.store.history_allowance.check(account)

    def message_charge(self, caller: Caller | None) -> budgets.Charge:
        """Return a charge for a websocket's unread messages, which count among the requests of `caller`."""
        return budgets.Charge(self._limiter.requests, caller.account() if caller else None)

    async def while_connected(self, function: Callable[[], Awaitable[T]]) -> T | None:
        """Run `function` and return its result, or return None if the client disconnects or the daemon stops first.

        Raises:
            TooLarge: The request body exceeds the caller's size limit.
        """
        if not self._body.is_empty:
            # Ansible sends a body even with a GET. Watching the connection would consume it before it is forwarded.
            await self.body(self.limit)
        return await run_until(function, self._body.wait_disconnected, self._shutting_down.wait)

    @property
    def is_shutting_down(self) -> bool:
        """Whether the daemon is only finishing its running requests before it exits."""
        return self._shutting_down.is_set()

    @property
    def limit(self) -> int:
        """Maximum size in bytes of a buffered request body, which depends on whether the caller is trusted."""
        return JSON_LIMIT if self.caller.trusted else UNTRUSTED_JSON_LIMIT

    async def json(self, kind: type[T]) -> T:
        """Read the request body and decode it from JSON as `kind`.

        Raises:
            Invalid: The body is malformed or does not match the type.
            TooLarge: The body exceeds the caller's size limit.
            OverBudget: As for `body`.
        """
        return await decode(await self.body(self.limit), kind)

    async def body(self, limit: int = JSON_LIMIT) -> bytes:
        """Read the whole request body.

        Raises:
            TooLarge: The body exceeds `limit` bytes.
            OverBudget: The caller has used up a budget while the body arrived.
        """
        data = await self._body.read(limit)
        self._check_history_budget()  # A client could start many requests within its budget, and withhold their bodies.
        return data

    def stream(self) -> AsyncIterator[bytes]:
        """Iterate over the request body in chunks of at most 256 KiB, read from the connection on demand.

        Raises:
            ClientDisconnected: The client disconnected before the end of the body.
        """
        return self._body

    def keep(self, data: bytes) -> None:
        """Buffer a body that was fully read through `stream`, so that the request can be forwarded."""
        self._body.keep(data)

    @property
    def project(self) -> str:
        """The name of the project that the request is for."""
        return self.query.get("project") or DEFAULT_PROJECT

    @property
    def all_projects(self) -> bool:
        """Whether a list or an event stream is requested for all projects."""
        return is_true(self.query.get("all-projects"))

    def includes(self, project: str, entitlement: Entitlement = Entitlement.VIEW_PROJECT) -> bool:
        """Return whether a list that supports `all-projects` includes the objects of a project."""
        return (self.all_projects or project == self.project) and self.caller.grants.allows(entitlement, project)

    def project_for(self, feature: str, project: str = "") -> str:
        """Return the project that holds the images, profiles or volumes (by `feature`) that the request refers to.

        Args:
            project: A project named in the body, to use instead of the request's.
        """
        return effective_project(self.node.store.view(), project or self.project, feature)

    async def check_project(self) -> None:
        """Check that the request's project exists. Untrusted clients see a missing project as an empty one.

        Raises:
            NotFound: There is no such project.
        """
        if self.project != DEFAULT_PROJECT and self.caller.trusted:
            get_project(await self.view(), self.project)

    async def refresh_caller(self) -> View:
        """Identify a trusted caller again after a read barrier, so that a change of its restriction applies at once.

        Returns:
            The database snapshot from which the caller's grants are taken.

        Raises:
            Forbidden: The caller is no longer trusted.
        """
        view = await self.view()
        self.caller = identify(self.node.trust, self.caller.peer, self.headers)
        self._body.is_authorized = partial(self.node.trust.may_proceed, self.caller)
        if not self.caller.trusted or not self.node.trust.is_still_trusted(self.caller):
            self.node.trust.oidc.check(self.headers)
            raise Forbidden
        self._update_client(self.caller)
        self._has_spare_barrier = self.method == "GET" and self.stale is None
        return view

    def require_admin(self, action: str) -> None:
        """Raise Forbidden, naming `action`, unless the caller is an administrator."""
        if not self.caller.is_admin:
            raise Forbidden(f"not authorized: {action} needs an administrator, and your access is restricted")

    def require_on_server(self, entitlement: Entitlement) -> None:
        """Raise Forbidden unless the caller has an entitlement on the server."""
        if not self.caller.grants.allows(entitlement):
            raise Forbidden(f"not authorized: you may not {entitlement}: that needs an administrator to grant it")

    def may(self, entitlement: Entitlement, project: str = "", instance: str = "") -> bool:
        """Return whether the caller has an entitlement in a project, or on the instance `NAME[/SNAPSHOT]` in it."""
        project = project or self.project
        if self.caller.grants.allows(entitlement, project):
            return True
        name = instance.partition("/")[0]
        id = self.node.store.view().find(INSTANCE_KIND, name, project) or ""
        if is_allowed := self.caller.grants.allows(entitlement, project, id):
            self._granted_instances.setdefault((project, name), id)
        return is_allowed

    def require(self, entitlement: Entitlement, project: str = "", instance: str = "") -> None:
        """Raise Forbidden unless `may` is true. The error does not depend on whether the objects exist.

        Call this for each project that a request body names, before looking anything up in it. The default is the
        request's project.
        """
        project = project or self.project
        if self.may(entitlement, project, instance):
            return
        if not self.caller.may_view(project):
            advice = 'see "lxc project list"' if self.caller.grants.projects else "ask an administrator for a role"
            raise Forbidden(f'not authorized: you have no access to project "{project}": {advice}')
        which = f' (instance "{instance}")' if instance else ""
        raise Forbidden(
            f'not authorized: you may not {entitlement} in project "{project}"{which}: ask an administrator'
        )

    def require_feature(self, feature: str, entitlement: Entitlement, project: str = "") -> None:
        """Raise Forbidden unless the caller may change the images, profiles or volumes (by `feature`) of a project.

        Args:
            project: A project named in the body, to use instead of the request's.
        """
        self.require(entitlement, project)
        self.require_if_inherited(feature, entitlement, project)

    def require_if_inherited(self, feature: str, entitlement: Entitlement, project: str = "") -> None:
        """Raise Forbidden if a project lacks a feature, and the caller lacks an entitlement in the default project."""
        project = project or self.project
        if self.project_for(feature, project) != project and not self.may(entitlement, DEFAULT_PROJECT):
            raise Forbidden(
                f'not authorized: project "{project}" has {feature}=false, so this would change '
                f'project "{DEFAULT_PROJECT}", in which you may not {entitlement}'
            )

    @property
    def destination_filter(self) -> DestinationFilter | None:
        """The filter for connections to servers that the request names, or None for an administrator."""
        return None if self.caller.is_admin else destination_filter(self.node.store.view())

    def target(self, view: View) -> int | None:
        """Return the ID of the member named by `?target`, or None if there is no such parameter.

        Raises:
            NodeError: No member has that name.
        """
        name = self.query.get("target", "")
        return resolve_target(view, name) if name else None

    def other_target(self, view: View) -> int | None:
        """Return the ID of the member named by `?target`, or None if there is no target or it is this member."""
        number = self.target(view)
        return None if number == self.node.member else number

    def check_etag(self, etag: str) -> None:
        """Check the If-Match header against an object's current ETag.

        Both quoted (LXD 5.0) and unquoted (LXD 3.3) values are accepted.

        Raises:
            PreconditionFailed: The ETags differ.
        """
        given = self.headers.get("if-match", "").strip('"')
        if given and given != etag:
            raise PreconditionFailed(f"ETag doesn't match: {etag} vs {given}")

    async def transact(self, func: Callable[[Tx], T], *, waits: bool = False, pure: bool = False) -> T:
        """Commit a transaction on behalf of the caller, checking within it that the caller is still trusted."""

        def checked(tx: Tx) -> T:
            check_still_trusted(self.caller, tx)
            self._check_same_instances(tx)
            result = func(tx)
            self.check_safeguards(tx)
            return result

        return await self.node.store.transact(
            checked, requestor=self.caller.author, request=self.description, waits=waits, pure=pure
        )

    def check_safeguards(self, tx: Tx) -> None:
        """Raise Forbidden if the writes in `tx` need a fresh code, or a confirmation from the last administrator."""
        may_step_down = is_true(self.headers.get(safeguards.STEP_DOWN_HEADER))
        safeguards.check_transaction(tx, self.caller, may_step_down=may_step_down)

    async def view(self) -> View:
        """Return a read-only database snapshot that includes every change committed before this call.

        If the leader does not confirm that in time, the local snapshot is returned and the response is marked as stale.
        """
        if not self._has_spare_barrier:
            self.stale = await self.node.store.barrier()
        self._has_spare_barrier = False
        if not self.caller.is_admin:
            await take_turn()  # A barrier releases all its requests in one pass of the event loop.
            self._check_same_instances(self.node.store.view())
        return self.node.store.view()

    def _check_same_instances(self, view: View) -> None:
        """Raise Forbidden if a permitted instance's name has passed to another, as while a client delays its body."""
        for (project, name), id in self._granted_instances.items():
            if view.find(INSTANCE_KIND, name, project) not in (id, None):
                raise Forbidden(f'not authorized: instance "{name}" was replaced during the request')


def current_request(*, websocket: bool = False) -> ApiRequest:
    """Return the `ApiRequest` of the HTTP request or websocket that Quart is dispatching."""
    scope = cast(Mapping[str, ApiRequest], quart.websocket.scope if websocket else quart.request.scope)
    return scope[SCOPE_KEY]
