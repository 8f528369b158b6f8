"""LXD background operations: one-shot work that a client can wait for, watch and cancel. They are never retried."""

import hashlib
import secrets
import uuid
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable, Mapping
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from functools import partial
from typing import Any, Literal

import structlog
import trio

from lxdnode.drivers.errors import with_remedy
from lxdnode.node.auth.identity import Caller, current_requestor
from lxdnode.node.errors import (
    Invalid,
    Unavailable,
    error_fields,
    error_message,
    first_exception,
    is_internal_error,
    not_found,
)
from lxdnode.node.http.operation_websockets import OperationWebsockets, new_secret
from lxdnode.node.machinery import budgets
from lxdnode.node.operations import cancellation
from lxdnode.node.operations.journal import Journal, JournalEntry
from lxdnode.node.operations.turns import Turns, is_client_restricted
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.members import STANDALONE
from lxdnode.node.store import follow_ups
from lxdnode.node.store.store import in_doubt
from lxdnode.node.store.tables import DEFAULT_PROJECT

logger = structlog.get_logger(__name__)

LISTED_SECONDS = 5.0
"""Seconds for which a finished operation is still listed, as in LXD."""
LONG_SECONDS = 1.0
"""Seconds after which an operation counts as long.

A long operation is written to the journal while it still runs, and is listed from the journal afterwards.
"""
RESTARTED = "the daemon was restarted"
WAITING = {"queue_progress": "Waiting for other operations"}
"""The metadata of an operation that is queued behind other heavy work. Clients show the keys ending in `_progress`."""
_UNKNOWN_OUTCOME = "The operation may have taken effect: check that before repeating it"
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


def _with_instances(resources: Resources) -> Resources:
    """Add an `instances` entry that mirrors an operation's `containers` resources, for newer clients."""
    if not resources or "containers" not in resources:
        return resources
    instances = [url.replace("/1.0/containers/", "/1.0/instances/") for url in resources["containers"]]
    return {**resources, "instances": instances}


class Operation:
    """A background operation. Change it only through its methods, which publish an event for each change."""

    def __init__(
        self,
        id: str,
        kind: Kind,
        description: str,
        resources: Resources,
        metadata: Mapping[str, Any] | None,
        sockets: OperationWebsockets | None,
        may_cancel: bool,
        requestor: str,
        caller: Caller | None,
        publish: Publish,
        project: str = DEFAULT_PROJECT,
        location: str = STANDALONE,
    ) -> None:
        self.id = id
        self.location = location
        self.project = project
        self.kind = kind
        self.description = description
        self.resources = resources
        self.metadata = metadata
        self.sockets = sockets
        self.author = requestor
        self.requestor = lifecycle_events.requestor_of(requestor)
        self.is_long = False
        self.caller = caller
        self.status = PENDING
        self.err = ""
        self.created_at = self.updated_at = datetime.now(UTC)
        self._cancellation = cancellation.Cancellation(may_cancel)
        self._publish = publish
        self._final = trio.Event()

    @property
    def url(self) -> str:
        """API URL of the operation."""
        return f"/1.0/operations/{self.id}"

    @property
    def is_final(self) -> bool:
        """Whether the operation has reached a final status: success, failure or cancelled."""
        return self.status >= SUCCESS

    @property
    def may_cancel(self) -> bool:
        """Whether a client may cancel the operation: always for a token, otherwise only while it is interruptible."""
        return self.kind == "token" or (self._cancellation.allowed and not self.is_final)

    def has_secret(self, secret: str) -> bool:
        """Return whether `secret` matches the secret in the operation's metadata.

        That secret grants untrusted clients access to the operation.
        """
        known = (self.metadata or {}).get("secret", "")
        return bool(known) and secrets.compare_digest(known.encode(), secret.encode())

    def render(self) -> dict[str, Any]:
        """Return the operation as an LXD API object."""
        return {
            "id": self.id,
            "class": self.kind,
            "description": self.description,
            "created_at": self.created_at,
            "updated_at": self.updated_at,
            "status": STATUSES[self.status],
            "status_code": self.status,
            "resources": _with_instances(self.resources),
            "metadata": self.metadata,
            "may_cancel": self.may_cancel,
            **error_fields("err", self.err),
            "location": self.location,
            **({"requestor": self.requestor} if self.requestor else {}),
        }

    def update(self, *, metadata: Mapping[str, Any] | None = None, resources: Resources = None) -> None:
        """Replace the operation's metadata, resources or both, and publish the change.

        This does nothing once the operation has ended. It does not raise then, because the work may still be going on,
        after a commit whose outcome was unknown for a while. A progress report must not cut that work short.
        """
        if self.is_final:
            return
        if metadata is not None:
            self.metadata = metadata
        if resources is not None:
            self.resources = resources
        self.updated_at = datetime.now(UTC)
        self._publish(self)

    def progress(self, key: str) -> Callable[[str], None]:
        """Return a callback that stores a progress message under `key` in the operation's metadata."""
        return lambda text: self.update(metadata={**(self.metadata or {}), key: text})

    async def wait(self, timeout: float | None = None) -> None:
        """Wait until the operation finishes, or for at most `timeout` seconds if that is not None."""
        if timeout is None:
            await self._final.wait()
        else:
            with trio.move_on_after(timeout):
                await self._final.wait()

    def cancel(self) -> None:
        """Request cancellation of the operation, or revoke it if it is a token.

        Raises:
            Invalid: The operation is not running or cannot be cancelled.
        """
        if self.status != RUNNING:
            raise Invalid(with_remedy("Only running operations can be cancelled", "This operation has ended"))
        if not self.may_cancel:
            raise Invalid("This operation can't be cancelled")
        self.status = CANCELLING
        self._publish(self)
        self._cancellation.request()

    async def perform(self, run: Run | None) -> None:
        """Run the operation's work and set its final status.

        Errors are stored in `err`. Only trio.Cancelled propagates.
        """
        current_requestor.set(self.author)
        lifecycle_events.continue_request()
        in_doubt.set(lambda error: self._end(FAILURE, str(error)))
        cancellation.current.set(self._cancellation)
        try:
            await (run or _until_cancelled)(self)
            await follow_ups.run()
            self._end(SUCCESS)
            logger.info("operation ended", **self._summary())
        except Exception as error:
            cause = first_exception(error)
            # By status, not by type: the work may have wrapped the exception in its own.
            if self.status == CANCELLING and not is_internal_error(cause):
                # Clients take an empty `err` for success, and `lxc move` would then delete the source.
                self._end(CANCELLED, "" if self.kind == "token" else cancellation.CANCELLED_MESSAGE)
                logger.info("operation cancelled", **self._summary())
                for note in getattr(cause, "__notes__", ()):
                    logger.warning("cancelled operation was not rolled back completely", **self._summary(), reason=note)
                return
            fault = {"exc_info": error} if is_internal_error(cause) else {}
            names = [url.partition("?")[0].rpartition("/")[2] for url in self._summary()["objects"]]
            self._end(FAILURE, error_message(cause, " ".join([self.description, *names])))
            reason = budgets.abbreviate(self.err, budgets.LOGGED_SIZE)
            logger.warning("operation failed", **self._summary(), reason=reason, **fault)
        except trio.Cancelled:
            self.abandon()
            raise

    def abandon(self) -> None:
        """Report the operation as failed, unless it has finished, because the daemon is shutting down."""
        self._end(FAILURE, f"the daemon was shut down. {_UNKNOWN_OUTCOME}")  # `lxc` would not show a remedy.

    def _summary(self) -> dict[str, Any]:
        """Return the log fields for the operation: description, objects, requestor and duration."""
        urls = [url for group in (self.resources or {}).values() for url in group]
        objects = [url.replace("/1.0/containers/", "/1.0/instances/") for url in urls]
        if fingerprint := (self.metadata or {}).get("fingerprint"):  # Set for a newly imported image.
            objects.append(f"/1.0/images/{fingerprint}")
        seconds = (datetime.now(UTC) - self.created_at).total_seconds()
        return {
            "description": self.description,
            "objects": objects,
            "author": self.author,
            "seconds": round(seconds, 3),
        }

    def begin(self) -> None:
        """Mark the operation as running."""
        self.status = RUNNING
        self._publish(self)

    def _end(self, status: int, err: str = "") -> None:
        if self.is_final:  # It was already failed with an unknown outcome while the work continued.
            return
        self.status, self.err = status, err
        if self.sockets is not None:
            self.sockets.release()
        # Wake the waiters before publishing the event, as LXD does.
        self._final.set()
        self._publish(self)


async def _until_cancelled(_operation: Operation) -> None:
    """Block until the operation is cancelled. This is the body of a token operation."""
    with cancellation.interruptible():
        await trio.sleep_forever()


async def _run_interruptibly(run: Run, operation: Operation) -> None:
    with cancellation.interruptible():
        await run(operation)


class Operations:
    """Registry of this member's operations. Their work runs in `nursery`, and `publish` emits their events."""

    def __init__(
        self, nursery: trio.Nursery, member: int, incarnation: int, publish: Publish, journal: Journal
    ) -> None:
        self.journal = journal
        self.turns = Turns()
        self._nursery = nursery
        self._member = member
        self._incarnation = incarnation
        self._publish_event = publish
        self._known: dict[str, Operation] = {}
        self.ledger = budgets.Ledger(budgets.OPERATIONS)
        self._results: dict[str, Operation] = {}
        """Finished operations. A client that waits for hundreds fetches some results long after they finish."""
        self._result_ledger = budgets.Ledger(budgets.RESULTS)
        self._result_charges: dict[Hashable, deque[tuple[str, budgets.Charge]]] = defaultdict(deque)
        self._delaying_shutdown: set[Operation] = set()
        self.location: Callable[[], str] = lambda: STANDALONE
        """Returns this member's name. The daemon sets it when the database is open."""
        self.finished = Counter[int]()
        """Number of finished operations by final status."""

    def create(
        self,
        *,
        kind: Kind,
        description: str,
        run: Run | None = None,
        resources: Resources = None,
        metadata: Mapping[str, Any] | None = None,
        sockets: OperationWebsockets | None = None,
        cancel: bool = False,
        deferred_cancel: bool = False,
        delays_shutdown: bool = True,
        heavy: bool = False,
        discard: Callable[[], None] = lambda: None,
        is_transfer: bool = False,
        requestor: str = "",
        caller: Caller | None = None,
        project: str = DEFAULT_PROJECT,
    ) -> Operation:
        """Create an operation and start it immediately.

        Args:
            run: The work, called with the operation. An exception fails the operation.
            resources: URLs of the affected objects, by type.
            sockets: Websockets of the operation. The caller must put their secrets into `metadata`.
            cancel: Let a client interrupt `run` at any point. `run` must then roll back.
            deferred_cancel: Let a client cancel, taking effect only at the cancellation points in `run`.
            delays_shutdown: Have `wait_for_running` wait for it. False for work that stopping the instances ends.
            heavy: The cost of `run` grows with the amount of data. For a restricted client, it waits for a turn.
            discard: Called instead of `run` if the operation ends while it waits, to free what `run` would have.
            is_transfer: `run` is one end of a migration. For a restricted client, it is refused if there is no turn.
            requestor: The requestor.
            caller: The operation's secrets are valid only while this caller is trusted. If it is restricted, the
                work takes turns, whoever has sent the current request.
            project: The project in which the operation is listed and its events are published.

        Raises:
            OverBudget: The client has too many operations or transfers. Any other task is refused before its request
                is handled instead, because its caller relies on `run` to clean up.
        """
        if kind != "task":
            self.ledger.check(budgets.current_account())
        if cancel and run is not None:
            run = partial(_run_interruptibly, run)
        if run is not None and (is_client_restricted() or (caller and caller.is_restricted)):
            if is_transfer:
                run = self._as_transfer(project, run)
            elif heavy:
                run = partial(self._run_in_turn, run, discard)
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
            requestor,
            caller,
            self._publish,
            project,
            self.location(),
        )
        if delays_shutdown and kind != "token":
            self._delaying_shutdown.add(operation)
        self._known[id] = operation
        self._publish(operation)
        operation.begin()
        self._nursery.start_soon(self._run_and_expire, operation, run, self._charge(operation))
        if kind != "token":
            self._nursery.start_soon(self._record_if_long, operation)
        return operation

    def _as_transfer(self, project: str, run: Run) -> Run:
        turn = self.turns.begin_transfer(project)

        async def transfer(operation: Operation) -> None:
            try:
                await run(operation)
            finally:
                self.turns.transfers.leave(turn)

        return transfer

    async def _run_in_turn(self, run: Run, discard: Callable[[], None], operation: Operation) -> None:
        metadata = operation.metadata
        show_wait = partial(operation.update, metadata={**(metadata or {}), **WAITING})
        async with AsyncExitStack() as held:
            try:
                await held.enter_async_context(self.turns.operations.turn(operation.project, on_wait=show_wait))
            except BaseException:
                discard()
                raise
            if operation.metadata is not metadata:
                operation.metadata = metadata
                operation.update()
            await run(operation)

    def _publish(self, operation: Operation) -> None:
        self._publish_event(operation)
        if operation.is_final and operation.kind != "token":
            self._record(operation)

    async def _record_if_long(self, operation: Operation) -> None:
        await operation.wait(LONG_SECONDS)
        if not operation.is_final:
            operation.is_long = True
            self._record(operation)

    def _record(self, operation: Operation) -> None:
        rendered = operation.render() | {"updated_at": datetime.now(UTC)}
        if not operation.is_final:  # This is read only if the daemon dies before it records the end.
            rendered |= _lost_fields(RESTARTED)
        is_listed = operation.is_long or operation.status == FAILURE
        self.journal.add(rendered, operation.project, operation.author, is_listed=is_listed)

    def _charge(self, operation: Operation) -> budgets.Charge:
        """Count a new operation, with its websockets and the body of its request, to which its work refers."""
        if (request := budgets.request_charge.get()) is None:
            return budgets.Charge(self.ledger, None)
        sockets = len(operation.sockets.secrets) if operation.sockets else 0
        size = request.size + budgets.size_of(operation.render()) + sockets * self.ledger.budget.overhead
        return budgets.Charge(self.ledger, request.account, size)

    async def _run_and_expire(self, operation: Operation, run: Run | None, charge: budgets.Charge) -> None:
        try:
            await operation.perform(run)
            del run  # It may refer to an instance, whose descriptors stay open while it does.
            self._delaying_shutdown.discard(operation)
            self.finished[operation.status] += 1
            size = budgets.size_of(operation.render())
            charge.add(size - charge.size)
            await trio.sleep(LISTED_SECONDS)
        finally:
            charge.release()
            del self._known[operation.id]
        if operation.kind != "token":
            self._keep_result(operation, charge.account or "administrators", size)

    def _keep_result(self, operation: Operation, account: Hashable, size: int) -> None:
        """Keep a finished operation readable by ID, and drop the account's oldest ones that exceed the budget."""
        operation.sockets = operation.caller = None  # Sockets hold unread messages.
        self._results[operation.id] = operation
        kept = self._result_charges[account]
        kept.append((operation.id, budgets.Charge(self._result_ledger, account, size)))
        while self._result_ledger.is_full(account):
            id, charge = kept.popleft()
            charge.release()
            del self._results[id]

    async def run_synchronous(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run the work of a synchronous request in the background, wait for it, and propagate its exception.

        Raises:
            Unavailable: The outcome of a transaction is still unknown. The work continues in the background.
        """
        finished, failures = trio.Event(), list[Exception]()

        def fail(error: Exception) -> None:
            if finished.is_set():
                fault = {"exc_info": error} if is_internal_error(first_exception(error)) else {}
                logger.warning(
                    "background work failed after the response was sent",
                    reason=error_message(first_exception(error)),
                    **fault,
                )
            failures.append(error)
            finished.set()

        async def run() -> None:
            in_doubt.set(fail)
            lifecycle_events.continue_request()
            try:
                await work()
            except Exception as error:  # Re-raised in the request's task. Raising it here would crash the daemon.
                fail(error)
            except trio.Cancelled:
                fail(Unavailable("the daemon was shut down"))
                raise
            finished.set()

        self._nursery.start_soon(run)
        await finished.wait()
        if failures:
            raise failures[0]

    def get(self, id: str) -> Operation:
        """Return one of this member's operations by ID.

        Raises:
            NotFound: The ID is unknown, or the operation's result has been evicted.
        """
        operation = self._results.get(id) or self._known.get(id)
        if operation is None:
            raise not_found("Operation", id)
        return operation

    def __contains__(self, id: str) -> bool:
        return id in self._known or id in self._results

    async def recorded(self, id: str) -> JournalEntry | None:
        """Return the journal's entry for an operation that `get` no longer finds, or None."""
        return await self.journal.find(id) if parse_id(id) else None

    async def history(self) -> list[JournalEntry]:
        """Return last week's long and failed operations from the journal.

        Operations that `all` returns before or after the call are left out.
        """
        current = set(self._known)
        return [
            entry for entry in await self.journal.listed() if entry.id not in current and entry.id not in self._known
        ]

    def all(self) -> list[Operation]:
        """Return the running and recently finished operations, oldest first."""
        return list(self._known.values())

    async def wait_for_running(self) -> None:
        """Wait for the operations that are running now and that a shutdown should not interrupt."""
        for operation in list(self._delaying_shutdown):
            logger.info("waiting for an operation before shutting down", operation=operation.id)
            await operation.wait()

    def tasks(self) -> list[Operation]:
        """Return the unfinished operations that are neither tokens nor have websockets."""
        return [operation for operation in self.all() if operation.kind == "task" and not operation.is_final]

    def tokens(self) -> list[Operation]:
        """Return the token operations that have been neither revoked nor used."""
        return [operation for operation in self.all() if operation.kind == "token" and operation.status == RUNNING]

    def is_from_previous_run(self, id: str) -> bool:
        """Return whether an operation ID was issued by an earlier run of this member's daemon."""
        parsed = parse_id(id)
        return parsed is not None and parsed[0] == self._member and parsed[1] < self._incarnation

    def set_identity(self, member: int, incarnation: int) -> None:
        """Set the member ID and incarnation (count of daemon starts) that new operation IDs encode.

        These change, for example, after joining or leaving a cluster. Running operations keep their IDs and can still
        be found.
        """
        self._member, self._incarnation = member, incarnation

    def owner(self, id: str) -> int | None:
        """Return the ID of the other member that owns an operation, or None if it is local or the ID is invalid."""
        parsed = None if id in self else parse_id(id)
        return None if parsed is None or parsed[0] == self._member else parsed[0]


def operation_id(member: int, incarnation: int) -> str:
    """Generate an operation ID: a version 4 UUID that encodes which member and daemon run own it.

    This lets any member forward requests for the operation. `incarnation` is the member's count of daemon starts. The
    ID starts with 60 random bits, so that IDs differ visibly. The variant bits are followed by 4 random bits, 16 bits
    of member ID, 32 of incarnation and a 10-bit checksum.
    """
    noise, more = secrets.randbits(60), secrets.randbits(4)
    low = (more << 58) | (member << 42) | (incarnation << 10) | _checksum(noise, more, member, incarnation)
    high = (noise >> 12 << 16) | (4 << 12) | (noise & 0xFFF)
    return str(uuid.UUID(int=(high << 64) | (2 << 62) | low))


def ownerless_id() -> str:
    """Generate the ID of an operation that is stored in the database. `parse_id` finds no member in it."""
    while parse_id(id := str(uuid.uuid4())):
        pass
    return id


def parse_id(id: str) -> tuple[int, int] | None:
    """Return the (member ID, incarnation) encoded in an operation ID, or None if it is not such an ID."""
    try:
        parsed = uuid.UUID(id)
    except ValueError:
        return None
    if str(parsed) != id or parsed.version != 4:
        return None
    high, low = parsed.int >> 64, parsed.int & (2**62 - 1)
    noise = (high >> 16 << 12) | (high & 0xFFF)
    more, member, incarnation = low >> 58, low >> 42 & 0xFFFF, low >> 10 & 0xFFFFFFFF
    return (member, incarnation) if low & 0x3FF == _checksum(noise, more, member, incarnation) else None


def lost_operation(id: str, message: str) -> dict[str, Any]:
    """Return a failed operation object for an operation whose member restarted or became unreachable.

    A 404 would leave the client waiting for a final event that never comes.
    """
    placeholder = Operation(id, "task", "", None, None, None, False, "", None, lambda operation: None, location="")
    placeholder.requestor = {}  # Not the client that asks.
    return placeholder.render() | _lost_fields(message)


def _lost_fields(message: str) -> dict[str, Any]:
    return {"status": STATUSES[FAILURE], "status_code": FAILURE, "err": message, "remedy": _UNKNOWN_OUTCOME}


def _checksum(noise: int, more: int, member: int, incarnation: int) -> int:
    text = f"{noise:x}/{more:x}/{member:x}/{incarnation:x}".encode()
    return int.from_bytes(hashlib.blake2b(text, digest_size=2).digest(), "big") & 0x3FF
