"""What a person reads of the history: a row for each change, with its documents before and after.

Owns the rows, which of them a question selects, and what is never shown; refuses to know where the files are."""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import chain, pairwise
from typing import Any

import msgspec

from lxdnode.node.errors import Invalid
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.settings.keys import SECRETS
from lxdnode.node.settings.records import SETTINGS
from lxdnode.node.storage.records import Volume, names_of
from lxdnode.node.store.documents import NAMES, RECEIPTS, Name, View, names_group
from lxdnode.raft import archive
from lxdnode.raft.archive import Archived, Chunk
from lxdnode.raft.disk import Disk
from lxdnode.raft.transaction import Put, Transaction

HIDDEN = "(hidden)"
LARGE = 16 * 1024
"""Bytes of a document above which only its size is shown."""
MOST = 1000
"""Rows of one answer."""
_DIGITS = 18
_NAME_KINDS = {
    "containers/([^/]+)": "container",
    "containers/([^/]+)/snapshots/([^/]+)": "snapshot",
    "profiles/([^/]+)": "profile",
    "networks/([^/]+)": "network",
    "storage-pools/([^/]+)": "pool",
    "cluster/members/([^/]+)": "member",
    "images/aliases/(.+)": "image_alias",
}
"""The kind of name (see `View.find`) by the pattern of an object's URL below /1.0."""


class Alteration(msgspec.Struct, frozen=True):
    """A document, `table/group/name`, as it was and as it is now; null where there was or is none."""

    key: str
    before: Any
    after: Any


class Entry(msgspec.Struct, frozen=True):
    """One change: the index of the log that brought it, when (RFC 3339), who asked which member for what, the
    documents that it wrote and the lifecycle events that it meant. Several can have one index; `place` counts them."""

    index: int
    place: int
    at: str
    author: str
    member: int
    request: str
    changes: list[Alteration]
    events: list[dict[str, Any]]


class Found(msgspec.Struct, frozen=True):
    """Rows in the order of their indexes, and the parts of the log between them that are not known here: behind the
    first index of each pair, up to the second."""

    entries: list[Entry]
    gaps: list[tuple[int, int]]


@dataclass(frozen=True)
class Question:
    """Which rows: behind `since`, up to `until` (indexes or seconds since the epoch), of one object or author.

    `forward`: the first `limit` of them, all of one index or none; else the last `limit`. `ids` are those that the
    object's name stands for now. Times are exact, indexes are behind the one given."""

    since: int = 0
    until: int | None = None
    since_at: float = 0.0
    until_at: float = float("inf")
    object: str = ""
    author: str = ""
    limit: int = MOST
    forward: bool = False
    ids: frozenset[str] = frozenset()
    names: frozenset[tuple[str, str, str]] = frozenset()
    """The keys (table, group, name) of the records that map the object's name to its ID."""


def ask(values: Mapping[str, str], view: View) -> Question:
    """The question that parameters ask: since, until (INDEX or time), object (a URL, `table/group/name` or an id),
    author, limit. With `since` the first rows behind it are answered, else the last. Invalid with what is wrong."""
    since, since_at = _moment("since", values.get("since", ""))
    until, until_at = _moment("until", values.get("until", ""))
    object = _canonical(values.get("object", "").rstrip("/"))
    names = _names_of(object, view)
    limit = values.get("limit", "") or str(MOST)
    if not limit.isdecimal() or not 0 < int(limit) <= MOST:
        raise Invalid(f"limit '{limit}' is not a number from 1 to {MOST}")
    return Question(
        since or 0,
        until,
        0.0 if since_at is None else since_at,
        float("inf") if until_at is None else until_at,
        object,
        values.get("author", ""),
        int(limit),
        bool(values.get("since")),
        frozenset(filter(None, (view.find(*name) for name in names))),
        frozenset((NAMES.name, names_group(kind), name) for kind, name in names),
    )


def _moment(name: str, text: str) -> tuple[int | None, float | None]:
    """An index, or a time; without a zone it is UTC."""
    if not text:
        return None, None
    if text.isdecimal() and len(text) <= _DIGITS:
        return int(text), None
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise Invalid(f"{name} '{text}' is neither an index nor a time such as 2026-01-31T12:00:00Z") from None
    return None, (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()


def find(disk: Disk, question: Question, more: Sequence[list[Chunk]] = ()) -> Found:
    """The rows of the history on a disk, and behind it of `more` chunks, that a question asks for."""
    seen: list[Chunk] = []
    former = _former_ids(chain(archive.forwards(disk, question.since), more), question.names)
    question = replace(question, ids=question.ids | former)

    def looked_at(segments: Iterable[list[Chunk]]) -> Iterator[list[Chunk]]:
        for chunks in segments:
            seen.extend(msgspec.structs.replace(chunk, entries=()) for chunk in chunks)
            yield chunks

    if question.forward:
        rows = _first(looked_at(chain(archive.forwards(disk, question.since), more)), question)
        begin = max(question.since, archive.BEGINNING)
    else:
        rows = _last(looked_at(chain(more, archive.backwards(disk))), question)
        begin = rows[0].index if rows else archive.BEGINNING
    end = rows[-1].index if rows else max((chunk.index for chunk in seen), default=begin)
    seen.sort(key=lambda chunk: chunk.after)
    gaps = [(begin, seen[0].after)] if seen and question.forward else []
    gaps += [(one.index, other.after) for one, other in pairwise(seen)]
    return Found(rows, [(max(a, begin), b) for a, b in gaps if a < b and b > begin and a < end])


def _first(segments: Iterable[list[Chunk]], question: Question) -> list[Entry]:
    """The first rows, of segments from the oldest on."""
    found: list[Entry] = []
    for chunks in segments:
        for one in _candidates(chunks, question):
            found += _rows(one, question)
            if len(found) >= question.limit:
                return found
    return found


def _last(segments: Iterable[list[Chunk]], question: Question) -> list[Entry]:
    """The last rows, of segments from the newest on; in the order in which they came to be."""
    found = deque[Entry]()
    for chunks in segments:
        for one in reversed(list(_candidates(chunks, question))):
            found.extendleft(reversed(_rows(one, question)))
            if len(found) >= question.limit:
                return list(found)[-question.limit :]
    return list(found)


def _candidates(chunks: Iterable[Chunk], question: Question) -> Iterator[Archived]:
    for chunk in chunks:
        if chunk.at < question.since_at:
            continue
        for one in chunk.entries:
            if one.index > question.since and (question.until is None or one.index <= question.until):
                yield one


def _rows(one: Archived, question: Question) -> list[Entry]:
    return [
        render(one.index, place, transaction, before)
        for place, (transaction, before) in enumerate(one.transactions())
        if question.since_at <= transaction.at <= question.until_at
        and question.author in ("", transaction.author)
        and (not question.object or _concerns(transaction, question))
    ]


def _former_ids(segments: Iterable[list[Chunk]], names: frozenset[tuple[str, str, str]]) -> frozenset[str]:
    """Return the IDs of all objects that had one of these names, including deleted and renamed ones.

    Most transactions refer to an object only by its ID, and the database no longer has the ID of a deleted object.
    """
    if not names:
        return frozenset()
    encoded = {name.encode() for _table, _group, name in names}
    return frozenset(
        msgspec.msgpack.decode(value, type=Name).id
        for chunk in chain.from_iterable(segments)
        for entry in chunk.entries
        if any(name in entry.command for name in encoded)  # Much cheaper than decoding every entry.
        for transaction, before in entry.transactions()
        for write, old in zip(transaction.writes, before, strict=True)
        if (write.table, write.group, write.name) in names
        for value in (old, write.value if isinstance(write, Put) else None)
        if value is not None
    )


def _concerns(transaction: Transaction, question: Question) -> bool:
    object, ids = question.object, question.ids
    for write in transaction.writes:
        # Snapshots and backups are grouped by the ID of their container, and volumes by that of their pool.
        if write.name in ids or write.group in ids or object in (_key(write), write.name):
            return True
        if (write.table, write.group, write.name) in question.names:
            return True
    paths = [transaction.request.partition(" ")[2], *(event.source for event in transaction.events)]
    return object.startswith("/") and any(f"{_canonical(path)}/".startswith(f"{object}/") for path in paths)


def _canonical(url: str) -> str:
    """Return a URL under /1.0/instances as the equivalent under /1.0/containers, which the history stores."""
    return re.sub("^/1.0/instances(?=/|$)", "/1.0/containers", url)


def _names_of(url: str, view: View) -> set[tuple[str, str]]:
    """Return the (kind, name) pairs under which the database knows the object at a URL."""
    for pattern, kind in _NAME_KINDS.items():
        if match := re.fullmatch(f"/1.0/{pattern}", url):
            return {(kind, "/".join(match.groups()))}
    match = re.fullmatch("/1.0/storage-pools/([^/]+)/volumes/custom/([^/]+)", url)
    if match and (pool := view.find("pool", match[1])):  # Each member can have a volume of this name.
        volumes = (Volume(name=match[2], member=member.number, kind="custom") for _, member in view.all(MEMBERS))
        return {(names_of(pool, volume), volume.name) for volume in volumes}
    return set()


def _key(write: Any) -> str:
    return f"{write.table}/{write.group}/{write.name}"


def render(index: int, place: int, transaction: Transaction, before: Iterable[bytes | None]) -> Entry:
    """A transaction that was carried out, as a row."""
    return Entry(
        index,
        place,
        datetime.fromtimestamp(transaction.at, UTC).isoformat(),
        transaction.author,
        transaction.member,
        transaction.request,
        [
            Alteration(_key(write), _shown(write, old), _shown(write, write.value if isinstance(write, Put) else None))
            for write, old in zip(transaction.writes, before, strict=True)
            if write.table != RECEIPTS.name
        ],
        [{"action": one.action, "source": one.source, "context": one.context} for one in transaction.events],
    )


def _shown(write: Any, value: bytes | None) -> Any:
    """A document as a person may see it."""
    if value is None:
        return None
    if len(value) > LARGE:
        return f"({len(value)} bytes)"
    return readable(write.table, write.name, value)


def readable(table: str, name: str, value: bytes) -> Any:
    """What a document holds, without the secrets of settings and the cluster's private key."""
    if table == SETTINGS.name and name in SECRETS:
        return HIDDEN
    decoded = msgspec.msgpack.decode(value)
    if isinstance(decoded, dict) and decoded.get("private_key"):
        decoded["private_key"] = HIDDEN
    return decoded
