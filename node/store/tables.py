"""Typed access to the cluster database: tables of records, read snapshots and transactions.

Also maintains the indexes of names, references and claims on unique resources (see node/DESIGN.md).
"""

import re
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from functools import cache
from typing import Any, ClassVar, Generic, TypeVar, cast, get_args, get_origin

import msgspec
from immutables import Map

from lxdnode.node.errors import AlreadyExists, Invalid, not_found
from lxdnode.raft.fsm.state import Key, RawRecord, State
from lxdnode.raft.fsm.transaction import Delete, Event, Expect, ExpectGroup, Put, Transaction

DEFAULT_PROJECT = "default"
"""The project that always exists. The names of global objects, such as pools and members, are indexed under it too."""

R = TypeVar("R", bound="Record")
T = TypeVar("T")


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Base class of database records. Fields have defaults so that records from older versions still decode.

    Records are plain data without reference cycles, so the garbage collector need not track them.
    """


class Name(Record, frozen=True):
    """Name index entry, stored at `(names, PROJECT/KIND, NAME)`, holding the ID of the named object."""

    id: str


class Marker(Record, frozen=True):
    """Database record that carries information only by existing under its key.

    Used for references between objects, proofs that a transaction committed, and claims on unique resources. Only
    claims set `owner`.
    """

    owner: str = ""


_fields = cache(msgspec.structs.fields)


def merge_unknown_fields(record: type[msgspec.Struct], old: Any, new: dict[str, Any]) -> dict[str, Any]:
    """Merge a record's new fields over the stored ones, preserving fields that only newer versions know.

    Recurses into nested records and maps of records. A free-form map such as `config` is replaced as a whole, because a
    missing key there means deletion.
    """
    if not isinstance(old, dict):
        return new
    merged = {**old, **new}
    for field in _fields(record):
        name, kind = field.encode_name, field.type
        before, after = old.get(name), new.get(name)
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and isinstance(after, dict):
            merged[name] = merge_unknown_fields(kind, before, after)
        elif (inner := _record_of_map(kind)) and isinstance(before, dict) and isinstance(after, dict):
            merged[name] = {key: merge_unknown_fields(inner, before.get(key), value) for key, value in after.items()}
    return merged


def _record_of_map(kind: Any) -> type[msgspec.Struct] | None:
    """Return the record type of a `dict[str, SomeRecord]` annotation, or None for any other type."""
    arguments = get_args(kind) if get_origin(kind) is dict else ()
    inner = arguments[1] if len(arguments) == 2 else None
    return inner if isinstance(inner, type) and issubclass(inner, msgspec.Struct) else None


class Table(Generic[R]):
    """A database table whose values are decoded as one record type."""

    _MIN_CACHE_LIMIT = 32

    def __init__(self, name: str, record: type[R], kind: str = "") -> None:
        """Define a table. `kind` is the entity type, needed if its objects have names or are referenced."""
        self.name = name
        self.kind = kind
        self.record = record
        self._decoder = msgspec.msgpack.Decoder(record)
        self._cache: dict[tuple[str, str], tuple[RawRecord, R]] = {}
        self._cache_limit = self._MIN_CACHE_LIMIT

    def decode(self, state: State, group: str, name: str, document: RawRecord) -> R:
        """Decode a stored record, using a cache.

        The cache matches by object identity rather than revision, because the databases before and after a cluster join
        can have different values at the same revision.
        """
        cached = self._cache.get((group, name))
        if cached is not None and cached[0] is document:
            return cached[1]
        record = self._decoder.decode(document.value)
        if len(self._cache) >= self._cache_limit:
            self._evict_stale(state)
        self._cache[group, name] = (document, record)
        return record

    def _evict_stale(self, state: State) -> None:
        """Evict cached records that are not current in `state`.

        Runs when the cache doubles, so it is amortized O(1).
        """
        cached = self._cache.copy().items()  # Worker threads read records too.
        self._cache = {
            key: cached_value for key, cached_value in cached if state.get(self.name, *key) is cached_value[0]
        }
        self._cache_limit = max(self._MIN_CACHE_LIMIT, 2 * len(self._cache))

    def reference(self, id: str) -> str:
        """Return the `kind:id` string that identifies an object in references and claims."""
        return f"{self.kind}:{id}"

    def encode(self, record: R, old: RawRecord | None = None) -> bytes:
        """Encode a record, preserving any fields of the stored version `old` that this daemon does not know."""
        known: dict[str, Any] = msgspec.to_builtins(record)
        if old is not None:
            known = merge_unknown_fields(self.record, msgspec.msgpack.decode(old.value), known)
        return msgspec.msgpack.encode(known)


NAMES = Table("names", Name)
REFS = Table("refs", Marker)
CLAIMS = Table("claims", Marker)
COMMIT_MARKERS = Table("receipts", Marker)


def names_group(kind: str, project: str = DEFAULT_PROJECT) -> str:
    """Return the group of the name index that holds a project's names of one entity type."""
    return f"{project}/{kind}"


_NOUNS = {"container": "Instance", "network_acl": "Network ACL", "pool": "Storage pool"}
"""LXD's names for object types, where they differ from the kind."""
_BATCH_SIZE = 200
MAX_RECORD_EXPECTS = 1000
"""Maximum number of records of one group that a transaction lists as its preconditions.

A transaction that has read more records requires the whole group to be unchanged instead. Listing them all would exceed
the size limit, for example for a profile with thousands of instances.
"""
_INVALID_NAME = re.compile(r"^$|[\x00-\x1f\x7f]|(^|/)\.{0,2}/|(^|/)\.{1,2}$|[^/]{201}")
"""Matches names that cannot be used in a URL path or as a file name. One trailing slash is allowed, because image
aliases use it.
"""


_Results = dict[Hashable, object]


class View:
    """Read-only snapshot of the cluster database that decodes records. It is cheap to create.

    Args:
        on_read: Called before each record is decoded. It may raise to abort a long computation.
    """

    _latest: ClassVar[tuple[State | None, _Results]] = (None, {})

    def __init__(self, state: State, on_read: Callable[[], None] | None = None) -> None:
        self.state = state
        self._on_read = on_read
        self._results: _Results | None = None

    def cached(self, key: Hashable, compute: Callable[[], T]) -> T:
        """Return the result of `compute`, cached under `key` for all views of the same data.

        The caller must not modify the result. `compute` may depend on nothing but this view and the key. A transaction
        always calls `compute`, so that its reads are recorded.
        """
        if self._results is None:
            latest = View._latest  # One attribute, because slow transactions run in threads.
            if latest[0] is not self.state:
                latest = (self.state, {})
                View._latest = latest
            self._results = latest[1]
        if key not in self._results:
            self._results[key] = compute()
        return cast(T, self._results[key])

    @property
    def written_keys(self) -> Collection[Key]:
        """The (table, group, name) of each uncommitted write or deletion that this view includes."""
        return ()

    def at(self, state: State) -> "View":
        """Return a view of another database `state`. Like this view, it calls `on_read` before it decodes a record."""
        return View(state, self._on_read)

    def raw_record(self, table: str, group: str, name: str) -> RawRecord | None:
        """Return the undecoded record stored under a key, or None."""
        return self.state.get(table, group, name)

    def raw_records(self, table: str, group: str) -> Mapping[str, RawRecord]:
        """Return all undecoded records in a group, by name."""
        return self.state.group(table, group)

    def get(self, table: Table[R], id: str, group: str = "") -> R | None:
        """Return the record with the given ID, or None."""
        if self._on_read:
            self._on_read()
        document = self.raw_record(table.name, group, id)
        return None if document is None else table.decode(self.state, group, id, document)

    def revision(self, table: Table[R], id: str, group: str = "") -> int:
        """Return the log index at which a record was last written, or 0 if it does not exist."""
        document = self.raw_record(table.name, group, id)
        return 0 if document is None else document.revision

    def all(self, table: Table[R], group: str = "") -> Iterator[tuple[str, R]]:
        """Yield (ID, record) for every record in a group, sorted by ID."""
        documents = self.raw_records(table.name, group)
        for id in sorted(documents):
            if self._on_read:
                self._on_read()
            yield id, table.decode(self.state, group, id, documents[id])

    def find(self, kind: str, name: str, project: str = DEFAULT_PROJECT) -> str | None:
        """Return the ID of the object with the given type and name, or None."""
        record = self.get(NAMES, name, names_group(kind, project))
        return None if record is None else record.id

    def get_by_name(self, table: Table[R], name: str, project: str = DEFAULT_PROJECT) -> tuple[str, R]:
        """Look up an object by name and return its ID and record.

        Raises:
            NotFound: No object has that name.
        """
        id = self.find(table.kind, name, project)
        record = None if id is None else self.get(table, id)
        if id is None or record is None:
            raise not_found(_NOUNS.get(table.kind) or table.kind.replace("_", " ").capitalize(), name)
        return id, record

    def in_project(self, table: Table[R], project: str) -> Iterator[tuple[str, R]]:
        """Yield (ID, record) for a project's objects in a table, sorted by name. Other projects are not scanned."""
        for _name, entry in self.all(NAMES, names_group(table.kind, project)):
            if (record := self.get(table, entry.id)) is not None:
                yield entry.id, record

    def users(self, target: str) -> list[str]:
        """Return the sorted references (e.g. `container:ID`) of the objects that use `target` (e.g. `profile:ID`)."""
        return sorted(self.raw_records(REFS.name, target))


class _Preview(View):
    """A snapshot of the database as it will be after uncommitted writes."""

    def __init__(
        self,
        state: State,
        writes: Mapping[tuple[str, str], Mapping[str, bytes | None]],
        on_read: Callable[[], None] | None,
        results: _Results,
    ) -> None:
        super().__init__(state, on_read)
        self._writes = writes
        self._results = results

    @property
    def written_keys(self) -> Collection[Key]:
        return [(*group, name) for group, names in self._writes.items() for name in names]

    def raw_record(self, table: str, group: str, name: str) -> RawRecord | None:
        if name not in self._writes.get((table, group), ()):
            return super().raw_record(table, group, name)
        value = self._writes[table, group][name]
        return None if value is None else RawRecord(value, 0)

    def raw_records(self, table: str, group: str) -> Mapping[str, RawRecord]:
        return _with_writes(self.state.group(table, group), self._writes.get((table, group), {}))


def _with_writes(stored: Map[str, RawRecord], writes: Mapping[str, bytes | None]) -> Mapping[str, RawRecord]:
    """Return the records of a group with uncommitted writes and deletions applied."""
    records = stored.mutate()
    for name, value in writes.items():
        if value is not None:
            records[name] = RawRecord(value, 0)
        elif name in records:
            del records[name]
    return records.finish()


class Tx(View):
    """Optimistic read-write transaction. It commits only if nothing that it has read was changed in the meantime.

    Reads see the snapshot plus the transaction's own writes. `peek` reads without conflict detection, for values that
    may safely change, such as counts used for placement. `level` is the schema version required to apply the
    transaction.
    """

    def __init__(self, state: State, on_read: Callable[[], None] | None = None) -> None:
        super().__init__(state, on_read)
        self.peek = View(state, on_read)
        self._preview_results: _Results = {}
        self.level = state.level
        self.member = 0
        """The ID of the member that commits this transaction. The store sets it."""
        self.roles: set[tuple[str, str]] = set()
        """(object ID, role) for each object of another member that this transaction changes. See `phases.act_as`."""
        self.is_mandatory = False
        """Whether this records what has happened on a host, so that budgets and address checks must not refuse it."""
        self.is_routine = False
        """Whether this is frequent bookkeeping, which the history omits."""
        self.generated: set[str] = set()
        """The MAC addresses that this transaction has chosen at random. They need no search for conflicts."""
        self.restored: set[str] = set()
        """The IDs of the instances that this transaction creates from backups, perhaps on the only member left."""
        self.recalled: dict[str, Collection[str]] = {}
        """The IDs of the instances that get settings from a snapshot, a backup or another server, not from a client.

        Each has the UUIDs of the instances with which it has shared DNS aliases before.
        """
        self.follow_ups: dict[str, Callable[[Tx], object]] = {}
        """Pure transaction functions, by description, to run if the client's whole request succeeds."""
        self._expects: dict[tuple[str, ...], Expect | ExpectGroup] = {}
        self._writes: dict[tuple[str, str, str], bytes | None] = {}
        # The same writes, indexed by group: a recovery makes very many.
        self._by_group: dict[tuple[str, str], dict[str, bytes | None]] = {}
        self._events: list[Event] = []

    def raw_record(self, table: str, group: str, name: str) -> RawRecord | None:
        document = self.state.get(table, group, name)
        revision = document.revision if document else 0
        self._expects.setdefault((table, group, name), Expect(table, group, name, revision))
        if (table, group, name) in self._writes:
            value = self._writes[table, group, name]
            return None if value is None else RawRecord(value, 0)
        return document

    def raw_records(self, table: str, group: str) -> Mapping[str, RawRecord]:
        revision = self.state.group_revision(table, group)
        self._expects.setdefault((table, group), ExpectGroup(table, group, revision))
        return _with_writes(self.state.group(table, group), self._by_group.get((table, group), {}))

    def put(self, table: Table[R], id: str, record: R, group: str = "") -> None:
        """Write a record, preserving fields that only newer versions know."""
        self._set(table.name, group, id, table.encode(record, self.raw_record(table.name, group, id)))

    def delete(self, table: Table[R], id: str, group: str = "") -> None:
        """Delete a record. The transaction conflicts if the record is changed concurrently."""
        self.raw_record(table.name, group, id)
        self._set(table.name, group, id, None)

    def _set(self, table: str, group: str, name: str, value: bytes | None) -> None:
        self._preview_results.clear()
        self._writes[table, group, name] = value
        self._by_group.setdefault((table, group), {})[name] = value

    def register_name(
        self, kind: str, name: str, id: str, taken: str = "already exists", *, project: str = DEFAULT_PROJECT
    ) -> None:
        """Register a unique name for an object.

        Raises:
            AlreadyExists: Another object has the name. `taken` is used as the message.
            Invalid: The name cannot be used in a URL path or as a file name.
        """
        if _INVALID_NAME.search(name):
            raise Invalid(
                f"Invalid name {name!r}: it has an empty or too long path component, a '.' or '..' component, "
                "or a control character"
            )
        if self.find(kind, name, project) is not None:
            raise AlreadyExists(taken)
        self.put(NAMES, name, Name(id=id), names_group(kind, project))

    def release_name(self, kind: str, name: str, project: str = DEFAULT_PROJECT) -> None:
        """Remove an object's name from the name index, so that it can be reused."""
        self.delete(NAMES, name, names_group(kind, project))

    def add_reference(self, target: str, user: str) -> None:
        """Record that `user` (e.g. `container:ID`) uses `target` (e.g. `profile:ID`)."""
        self.put(REFS, user, Marker(), target)

    def remove_reference(self, target: str, user: str) -> None:
        """Record that the object `user` no longer uses the object `target`."""
        self.delete(REFS, user, target)

    def claim(self, group: str, resource: str, owner: str) -> None:
        """Claim a unique resource for `owner`, such as address `10.0.0.5` in group `ipv4:NET`.

        Raises:
            AlreadyExists: The resource has another owner.
        """
        held = self.get(CLAIMS, resource, group)
        if held is not None and held.owner != owner:
            raise AlreadyExists(f"{group}/{resource} is in use by {held.owner}")
        self.put(CLAIMS, resource, Marker(owner=owner), group)

    def release(self, group: str, resource: str) -> None:
        """Free a unique resource, such as an IP address, that `claim` has reserved for an owner."""
        self.delete(CLAIMS, resource, group)

    def event(self, action: str, source: str, **context: str) -> None:
        """Add a lifecycle event that cannot be derived from the written records (see `lifecycle_events.py`)."""
        self._events.append(Event(action, source, context))

    @property
    def written_keys(self) -> Collection[Key]:
        """The (table, group, name) of each record that was written or deleted, in order."""
        return self._writes.keys()

    def preview(self) -> View:
        """Return a view that includes this transaction's writes, and whose reads cause no conflicts."""
        return _Preview(self.state, self._by_group, self._on_read, self._preview_results)

    def cached(self, key: Hashable, compute: Callable[[], T]) -> T:
        return compute()

    def fork(self) -> "Tx":
        """Return a copy of this transaction in which to try further writes. The copy must not be committed."""
        fork = Tx(self.state, self._on_read)
        for key, value in self._writes.items():
            fork._set(*key, value)
        return fork

    @property
    def is_empty(self) -> bool:
        """Whether the transaction has nothing to commit."""
        return not self._writes and not self._events and self.level == self.state.level

    def _preconditions(self) -> tuple[Expect | ExpectGroup, ...]:
        if len(self._expects) <= MAX_RECORD_EXPECTS:
            return tuple(self._expects.values())
        large = [
            group for group, count in Counter(key[:2] for key in self._expects).items() if count > MAX_RECORD_EXPECTS
        ]
        return (
            *(expect for key, expect in self._expects.items() if key[:2] not in large),
            *(ExpectGroup(table, group, self.state.group_revision(table, group)) for table, group in large),
        )

    def transaction(self, requestor: str, request: str, member: int) -> Transaction:
        """Build the Raft transaction from the recorded reads, writes and events.

        Args:
            requestor: Requestor to record in the history.
            request: HTTP method and path to record in the history.
        """
        return Transaction(
            id=str(uuid.uuid4()),
            born=self.state.index,
            level=self.level,
            author=requestor,
            at=time.time(),
            member=member,
            request=request,
            expects=self._preconditions(),
            writes=tuple(_write(key, value) for key, value in self._writes.items()),
            events=tuple(self._events),
            is_routine=self.is_routine,
        )


def in_batches(ids: Iterable[str]) -> list[list[str]]:
    """Split IDs into sorted batches small enough for one transaction to delete a few records per ID."""
    sorted_ids = sorted(ids)
    return [sorted_ids[first : first + _BATCH_SIZE] for first in range(0, len(sorted_ids), _BATCH_SIZE)]


def _write(key: tuple[str, str, str], value: bytes | None) -> Put | Delete:
    return Delete(*key) if value is None else Put(*key, value)
