"""Types and encoding of transactions and Raft log entries. The encoding must stay readable by future versions."""

from collections.abc import Sequence
from typing import Any

import msgspec

# Larger transactions are rejected before they are proposed. Split larger work into several (raft/DESIGN.md,
# "Transactions").
TRANSACTION_LIMIT = 512 * 1024

# Lowest schema version of a database that this daemon opens. It is that of release 0.1.0. Raising it would lock
# users out of their data, so change a stored format only in a way that keeps tests/saved_states working.
OLDEST_SCHEMA_VERSION = 13

# Highest schema version that this daemon supports. Transactions, entries and snapshots record the version they require
# (raft/DESIGN.md, "Versions").
SCHEMA_VERSION = OLDEST_SCHEMA_VERSION


class Expect(msgspec.Struct, frozen=True, tag="document", tag_field="kind"):
    """Transaction precondition: a record was last written at log index `revision`, or is absent if that is 0."""

    table: str
    group: str
    name: str
    revision: int


class ExpectGroup(msgspec.Struct, frozen=True, tag="group", tag_field="kind"):
    """Transaction precondition: a group was last modified at log index `revision`, or never if that is 0."""

    table: str
    group: str
    revision: int


class Put(msgspec.Struct, frozen=True, tag="put", tag_field="kind"):
    table: str
    group: str
    name: str
    value: bytes


class Delete(msgspec.Struct, frozen=True, tag="delete", tag_field="kind"):
    table: str
    group: str
    name: str


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """A lifecycle event that each member emits to its own listeners when it applies the transaction.

    `location` and `requestor` are stored once per transaction. `Transaction.attributed_events` fills them in.
    """

    action: str
    source: str
    context: dict[str, Any] = {}
    location: str = ""
    requestor: dict[str, str] = {}


class Transaction(msgspec.Struct, frozen=True, kw_only=True):
    """An atomic change to the database. All non-deterministic values are fixed before it enters the log.

    `author`, `at` (Unix time), `member` and `request` are informational and do not affect the outcome.

    Attributes:
        id: A random UUID. A transaction is applied at most once, however often its ID is proposed.
        born: The applied log index when the transaction was created.
        level: Schema version required to apply it. A value above the cluster's version raises that version.
        location: Name of the member that caused the events.
        requestor: The client that caused the change, or {} if there is none.
        is_update: A client has asked for just this change. It is neither a step of other work nor a rollback.
        is_routine: The history omits it. It is so frequent that it would displace other changes, and has no events.
    """

    id: str
    born: int
    level: int
    author: str
    at: float
    member: int
    request: str
    expects: tuple[Expect | ExpectGroup, ...] = ()
    writes: tuple[Put | Delete, ...] = ()
    events: tuple[Event, ...] = ()
    location: str = ""
    requestor: dict[str, str] = {}
    is_update: bool = False
    is_routine: bool = False

    @property
    def attributed_events(self) -> list[Event]:
        """The events, each with the transaction's location and requestor."""
        return [
            Event(event.action, event.source, event.context, self.location, self.requestor) for event in self.events
        ]


class Committed(msgspec.Struct, frozen=True, tag="committed", tag_field="kind"):
    """Transaction outcome: applied at log index `index`, which is the revision of everything it wrote."""

    index: int


class Conflict(msgspec.Struct, frozen=True, tag="conflict", tag_field="kind"):
    """Transaction outcome: a precondition failed at log index `index`, and nothing was written.

    `expect` is the first precondition that failed.
    """

    index: int
    expect: Expect | ExpectGroup


class Expired(msgspec.Struct, frozen=True, tag="expired", tag_field="kind"):
    """Transaction outcome: rejected because it is too old to be checked for being a duplicate.

    This attempt wrote nothing, but an earlier attempt may have been applied.
    """

    index: int


Outcome = Committed | Conflict | Expired


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Transaction)


def encode(transaction: Transaction) -> bytes:
    return _encoder.encode(transaction)


def decode(data: bytes) -> Transaction:
    """Decode a transaction, ignoring fields added by newer versions.

    Raises:
        msgspec.DecodeError: The data is not a transaction.
    """
    return _decoder.decode(data)


# A log entry holds either a batch of transactions, or one transaction and the membership change that it makes. Its
# first byte is pysyncobj's command type.

ENTRY_LIMIT = 1024 * 1024

_REGULAR = b"\x00"
NO_OP = b"\x01"  # Appended by pysyncobj when a leader is elected.
_MEMBERS = b"\x04"  # Unused by pysyncobj. Lets membership entries be found without decoding every entry.


class Members(msgspec.Struct, frozen=True):
    """Raft configuration: the member IDs of the voters and of the non-voting learners, in ascending order."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()

    def __contains__(self, member: object) -> bool:
        return member in self.voters or member in self.learners

    @property
    def all(self) -> frozenset[int]:
        return frozenset(self.voters) | frozenset(self.learners)

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1


class LogPayload(msgspec.Struct, frozen=True):
    level: int
    transactions: tuple[Transaction, ...]
    members: Members | None = None


class _Packed(msgspec.Struct):
    level: int
    transactions: list[msgspec.Raw]
    members: Members | None = None


class _Level(msgspec.Struct):
    level: int


class _MembersOnly(msgspec.Struct):
    members: Members


_entry_decoder = msgspec.msgpack.Decoder(LogPayload)
_level_decoder = msgspec.msgpack.Decoder(_Level)
_members_decoder = msgspec.msgpack.Decoder(_MembersOnly)
_EMPTY = LogPayload(0, ())


def pack(transactions: Sequence[bytes], level: int, members: Members | None = None) -> bytes:
    """Build a log entry from encoded transactions. `level` is the highest schema version that they require."""
    packed = _Packed(level, [msgspec.Raw(data) for data in transactions], members)
    return (_REGULAR if members is None else _MEMBERS) + _encoder.encode(packed)


def required_schema_version(command: bytes) -> int:
    """Return the schema version required to apply a log entry. Works for entries of any version."""
    return 0 if command[:1] == NO_OP else _level_decoder.decode(command[1:]).level


def members_of(command: bytes) -> Members | None:
    """Return the new Raft configuration set by a log entry, or None if the entry does not change membership."""
    return _members_decoder.decode(command[1:]).members if command[:1] == _MEMBERS else None


def unpack(command: bytes) -> LogPayload:
    """Decode a log entry whose schema version is supported. A no-op entry has no transactions."""
    return _EMPTY if command[:1] == NO_OP else _entry_decoder.decode(command[1:])
