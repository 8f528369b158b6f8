"""Operations: one-shot work of this member that a client waits for, watches and may cancel (spec/rest.md 1.6).

Owns their ids, life and rendering; refuses to know what the work is, and to try it again when it fails."""

import hashlib
import secrets
import uuid
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, Literal

import structlog
import trio

from lxdnode.node.errors import Invalid, NotFound, Unavailable, cause, is_fault, words_of
from lxdnode.node.members.callers import Caller, asking
from lxdnode.node.operations import cancellation
from lxdnode.node.store.store import in_doubt
from lxdnode.node.wire.sockets import Sockets, new_secret

logger = structlog.get_logger(__name__)

KEPT = 5.0
"""Seconds that a finished operation is still listed, as in LXD."""
RESULTS_BUDGET = 8 << 20
"""Bytes of finished operations that can still be read by ID, about 3000 of them. A client that waits for hundreds of
operations fetches some results long after their end."""
_RESULT_OVERHEAD = 2048
"""Estimated bytes of an operation's objects, in addition to its texts."""
PENDING, RUNNING, CANCELLING, SUCCESS, FAILURE, CANCELLED = 105, 103, 104, 200, 400, 401
STATUSES = {
    PENDING: "Pending",
    RUNNING: "Running",
    CANCELLING: "Cancelling",
    SUCCESS: "Success",
    FAILURE: "Failure",
    CANCELLED: "Cancelled",
}
Kind = Literal["task", "websocket", "token"]
Resources = Mapping[str, list[str]] | None
Run = Callable[["Operation"], Awaitable[None]]
Publish = Callable[["Operation"], None]


def _known_as_instances(resources: Resources) -> Resources:
    """Newer clients look for `instances`, and for URLs below that path."""
    if not resources or "containers" not in resources:
        return resources
    instances = [url.replace("/1.0/containers/", "/1.0/instances/") for url in resources["containers"]]
    return {**resources, "instances": instances}


class Operation:
    """One piece of work. Read its fields, change them through its methods: each change is an event."""

    def __init__(
        self,
        id: str,
        kind: Kind,
        description: str,
        resources: Resources,
        metadata: Mapping[str, Any] | None,
        sockets: Sockets | None,
        may_cancel: bool,
        author: str,
        caller: Caller | None,
        publish: Publish,
    ) -> None:
        self.id = id
        self.kind = kind
        self.description = description
        self.resources = resources
        self.metadata = metadata
        self.sockets = sockets
        self.author = author
        self.caller = caller
        self.status = PENDING
        self.err = ""
        self.created_at = self.updated_at = datetime.now(UTC)
        self._cancellation = cancellation.Cancellation(may_cancel)
        self._publish = publish
        self._final = trio.Event()

    @property
    def url(self) -> str:
        """Where it is read."""
        return f"/1.0/operations/{self.id}"

    @property
    def is_final(self) -> bool:
        """Whether its client has been told how it ends."""
        return self.status >= SUCCESS

    @property
    def may_cancel(self) -> bool:
        """Tokens always; work only while it runs and can be interrupted."""
        return self.kind == "token" or (self._cancellation.allowed and not self.is_final)

    def has_secret(self, secret: str) -> bool:
        """Whether a text is the secret in its metadata, by which strangers take part in it."""
        known = (self.metadata or {}).get("secret", "")
        return bool(known) and secrets.compare_digest(known.encode(), secret.encode())

    def render(self) -> dict[str, Any]:
        """The operation object of the API."""
        return {
            "id": self.id,
            "class": self.kind,
            "description": self.description,
            "created_at": self.created_at,
            "updated_at": self.updated_at,
            "status": STATUSES[self.status],
            "status_code": self.status,
            "resources": _known_as_instances(self.resources),
            "metadata": self.metadata,
            "may_cancel": self.may_cancel,
            "err": self.err,
        }

    def update(self, *, metadata: Mapping[str, Any] | None = None, resources: Resources = None) -> None:
        """Replaces metadata, resources or both. Invalid once the operation is final."""
        if self.is_final:
            raise Invalid(f"operation {self.id} has ended: its metadata stays as it is")
        if metadata is not None:
            self.metadata = metadata
        if resources is not None:
            self.resources = resources
        self.updated_at = datetime.now(UTC)
        self._publish(self)

    def progress(self, key: str) -> Callable[[str], None]:
        """What shows texts on how far the work is, under a key of the metadata beside what else is there."""
        return lambda text: self.update(metadata={**(self.metadata or {}), key: text})

    async def wait(self, timeout: float | None = None) -> None:
        """Returns when it is final, or after `timeout` seconds (None: no limit)."""
        if timeout is None:
            await self._final.wait()
        else:
            with trio.move_on_after(timeout):
                await self._final.wait()

    def cancel(self) -> None:
        """Interrupts the work, or withdraws a token. Invalid with LXD's words when it cannot be."""
        if self.status != RUNNING:
            raise Invalid("Only running operations can be cancelled")
        if not self.may_cancel:
            raise Invalid("This operation can't be cancelled")
        self.status = CANCELLING
        self._publish(self)
        self._cancellation.request()

    async def perform(self, run: Run | None) -> None:
        """Runs the work to its end. Never raises but Cancelled: a failure becomes `err`."""
        asking.set(self.author)
        in_doubt.set(lambda error: self._end(FAILURE, str(error)))
        cancellation.current.set(self._cancellation)
        try:
            await (run or _until_cancelled)(self)
            self._end(SUCCESS)
            logger.info("operation ended", **self._summary())
        except Exception as error:
            found = cause(error)
            # By status, not by type: the work may have wrapped the exception in its own.
            if self.status == CANCELLING and not is_fault(found):
                # Clients take an empty `err` for success, and `lxc move` would then delete the source.
                self._end(CANCELLED, "" if self.kind == "token" else cancellation.CANCELLED_MESSAGE)
                logger.info("operation cancelled", **self._summary())
                for note in getattr(found, "__notes__", ()):
                    logger.warning("cancelled operation was not rolled back completely", **self._summary(), why=note)
                return
            fault = {"exc_info": error} if is_fault(found) else {}
            names = [url.rpartition("/")[2] for url in self._summary()["objects"]]
            self._end(FAILURE, words_of(found, " ".join([self.description, *names])))
            logger.warning("operation failed", **self._summary(), why=self.err, **fault)
        except trio.Cancelled:
            # The daemon ends; nobody can wait for it any more, but who waits now should know.
            self._end(FAILURE, "the daemon was shut down")
            raise

    def _summary(self) -> dict[str, Any]:
        """What a line of the daemon's log says: what was done, to which objects, for whom, and how long it took."""
        objects = [url for urls in (self.resources or {}).values() for url in urls]
        if fingerprint := (self.metadata or {}).get("fingerprint"):  # Of an image that has just arrived.
            objects.append(f"/1.0/images/{fingerprint}")
        seconds = (datetime.now(UTC) - self.created_at).total_seconds()
        return {"what": self.description, "objects": objects, "author": self.author, "seconds": round(seconds, 3)}

    def begin(self) -> None:
        """Marks the work as started."""
        self.status = RUNNING
        self._publish(self)

    def _end(self, status: int, err: str = "") -> None:
        if self.is_final:  # Its client was told that the outcome is in doubt, and the work has gone on.
            return
        self.status, self.err = status, err
        if self.sockets is not None:
            self.sockets.release()
        # Waiters first, then the event (spec/rest.md 1.8).
        self._final.set()
        self._publish(self)


async def _until_cancelled(_operation: Operation) -> None:
    """The work of a token."""
    with cancellation.interruptible():
        await trio.sleep_forever()


async def _run_interruptibly(run: Run, operation: Operation) -> None:
    with cancellation.interruptible():
        await run(operation)


class Operations:
    """The operations of this member. `nursery` runs their work, `publish` tells the listeners of events."""

    def __init__(self, nursery: trio.Nursery, member: int, incarnation: int, publish: Publish) -> None:
        self._nursery = nursery
        self._member = member
        self._incarnation = incarnation
        self._publish = publish
        self._known: dict[str, Operation] = {}
        self._results: OrderedDict[str, tuple[Operation, int]] = OrderedDict()
        self._results_size = 0

    def create(
        self,
        *,
        kind: Kind,
        description: str,
        run: Run | None = None,
        resources: Resources = None,
        metadata: Mapping[str, Any] | None = None,
        sockets: Sockets | None = None,
        cancel: bool = False,
        deferred_cancel: bool = False,
        author: str = "",
        caller: Caller | None = None,
    ) -> Operation:
        """Makes an operation and starts it at once.

        `run(operation)` is the work: it ends well, or raises what becomes `err`. `sockets` are those of a websocket
        operation, whose secrets the caller puts into `metadata`. `cancel`: a client may interrupt `run`, which then
        undoes what it did. `deferred_cancel`: a client may cancel it, which takes effect where `run` allows it
        (`cancellation.py`). `resources` maps a kind to URLs. `author`: who asked. `caller`: on whose trust its secrets
        depend."""
        if kind == "token" and metadata is None:
            metadata = {"secret": new_secret()}
        id = operation_id(self._member, self._incarnation)
        operation = Operation(
            id,
            kind,
            description,
            resources,
            metadata,
            sockets,
            cancel or deferred_cancel,
            author,
            caller,
            self._publish,
        )
        if cancel and run is not None:
            run = partial(_run_interruptibly, run)
        self._known[id] = operation
        self._publish(operation)
        operation.begin()
        self._nursery.start_soon(self._live, operation, run)
        return operation

    async def _live(self, operation: Operation, run: Run | None) -> None:
        try:
            await operation.perform(run)
            await trio.sleep(KEPT)
        finally:
            del self._known[operation.id]
        if operation.kind != "token":
            self._keep_result(operation)

    def _keep_result(self, operation: Operation) -> None:
        """Keep a finished operation readable by ID, and drop the oldest ones that exceed the budget."""
        operation.sockets = operation.caller = None  # Sockets hold unread messages.
        size = len(repr(operation.render())) + _RESULT_OVERHEAD
        self._results[operation.id] = operation, size
        self._results_size += size
        while self._results_size > RESULTS_BUDGET:
            _, (_, freed) = self._results.popitem(last=False)
            self._results_size -= freed

    async def carry_out(self, work: Callable[[], Awaitable[None]]) -> None:
        """Does the work of a request that is answered without an operation, and raises what it raises. Unavailable when
        its outcome is in doubt: it goes on then."""
        told, failures = trio.Event(), list[Exception]()

        def fail(error: Exception) -> None:
            if told.is_set():
                fault = {"exc_info": error} if is_fault(cause(error)) else {}
                logger.warning("work has failed after its client was answered", why=words_of(cause(error)), **fault)
            failures.append(error)
            told.set()

        async def run() -> None:
            in_doubt.set(fail)
            try:
                await work()
            except Exception as error:  # The request raises it. Here it would end the daemon.
                fail(error)
            except trio.Cancelled:
                fail(Unavailable("the daemon was shut down"))
                raise
            told.set()

        self._nursery.start_soon(run)
        await told.wait()
        if failures:
            raise failures[0]

    def get(self, id: str) -> Operation:
        """An operation of this member. NotFound for an unknown one, and once its result has been dropped."""
        if id in self._results:
            return self._results[id][0]
        found = self._known.get(id)
        if found is None:
            raise NotFound(f"Operation '{id}' not found")
        return found

    def all(self) -> list[Operation]:
        """Those that run or have just finished, the oldest first."""
        return list(self._known.values())

    def tokens(self) -> list[Operation]:
        """The tokens that nobody has withdrawn or used up."""
        return [one for one in self.all() if one.kind == "token" and one.status == RUNNING]

    def is_over(self, id: str) -> bool:
        """Whether an id is one of this member's before its daemon was started anew."""
        parsed = parse_id(id)
        return parsed is not None and parsed[0] == self._member and parsed[1] < self._incarnation

    def belong_to(self, member: int, incarnation: int) -> None:
        """Makes new operations those of another member number: after this server has joined or left a cluster. Those
        that run keep their ids, and are found here all the same."""
        self._member, self._incarnation = member, incarnation

    def owner(self, id: str) -> int | None:
        """The number of the other member that an id names, or None: it is one of ours, or no id of an operation."""
        parsed = None if id in self._known or id in self._results else parse_id(id)
        return None if parsed is None or parsed[0] == self._member else parsed[0]


def operation_id(member: int, incarnation: int) -> str:
    """A valid uuid4 that names member and incarnation (node/DESIGN.md, "Operations and requests"), so that any member
    can route it.

    60 random bits first, so that ids differ where people look; after the variant's bits 4 random ones, 16 of the
    member, 32 of the incarnation, and 10 that tell such an id from any other uuid."""
    noise, more = secrets.randbits(60), secrets.randbits(4)
    low = (more << 58) | (member << 42) | (incarnation << 10) | _check(noise, more, member, incarnation)
    high = (noise >> 12 << 16) | (4 << 12) | (noise & 0xFFF)
    return str(uuid.UUID(int=(high << 64) | (2 << 62) | low))


def parse_id(id: str) -> tuple[int, int] | None:
    """(member, incarnation) of an operation's id; None for any other text."""
    try:
        parsed = uuid.UUID(id)
    except ValueError:
        return None
    if str(parsed) != id or parsed.version != 4:
        return None
    high, low = parsed.int >> 64, parsed.int & (2**62 - 1)
    noise = (high >> 16 << 12) | (high & 0xFFF)
    more, member, incarnation = low >> 58, low >> 42 & 0xFFFF, low >> 10 & 0xFFFFFFFF
    return (member, incarnation) if low & 0x3FF == _check(noise, more, member, incarnation) else None


def lost(id: str, words: str) -> dict[str, Any]:
    """The operation object of one whose member has gone, and nobody knows how far it came: it failed, and `err` says
    why. A 404 would leave its client waiting for an end that it never hears of (node/DESIGN.md, "Operations and
    requests")."""
    gone = Operation(id, "task", "", None, None, None, False, "", None, lambda operation: None)
    gone.status, gone.err = FAILURE, words
    return gone.render()


def _check(noise: int, more: int, member: int, incarnation: int) -> int:
    text = f"{noise:x}/{more:x}/{member:x}/{incarnation:x}".encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=2).digest(), "big") & 0x3FF
