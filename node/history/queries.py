"""Query the change history and render its entries for users, with secrets redacted."""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import chain, islice, pairwise
from typing import Any
from urllib.parse import parse_qsl, unquote

import msgspec

from lxdnode.drivers.config import HIDDEN
from lxdnode.node.errors import Invalid
from lxdnode.node.history.edits import edits_of
from lxdnode.node.records.auth import CREDENTIALS, LOGINS, RENEWAL
from lxdnode.node.records.certificates import TOKEN_TABLES
from lxdnode.node.records.images import REGISTRIES
from lxdnode.node.records.instance_keys import INSTANCE_KEYS
from lxdnode.node.records.lifecycle_events import person_of
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import ENDPOINTS
from lxdnode.node.records.notifications import CHANNELS
from lxdnode.node.records.offsite_backups import TARGETS
from lxdnode.node.records.projects import (
    ALLOCATION_LOCKS,
    HELD_ALLOCATIONS,
    IMAGES_FEATURE,
    NETWORKS_FEATURE,
    PROFILES_FEATURE,
    VOLUMES_FEATURE,
    effective_project,
    project_of_url,
    with_project,
)
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.records.storage import Volume, name_index
from lxdnode.node.settings.keys import SECRETS
from lxdnode.node.store.tables import COMMIT_MARKERS, DEFAULT_PROJECT, NAMES, Name, View, names_group
from lxdnode.raft.fsm.transaction import Put, Transaction
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import Chunk, HistoryEntry
from lxdnode.raft.storage.disk import Disk

_CHANGED = "(hidden, changed)"
REPLICATION = "replication"
"""The author recorded for changes to standby replicas. A query shows these changes only if it asks for this author."""
MAX_SHOWN_BYTES = 16 * 1024
"""For records larger than this many bytes, the history shows only the size."""
MAX_ENTRIES = 1000
"""Maximum number of history entries in one response."""
ENTRY_ID = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,9}))?")
"""The form of a history entry's ID: its log index, followed by its `HistoryItem.place` unless that is 0."""
_DIGITS = 18
_CREATION = re.compile(r"(POST /1\.0/(networks|storage-pools)|PUT /1\.0/cluster)(\?.*)?")
_SHORT_AUTHOR = re.compile(r"\w+:[0-9a-f]{12}")
"""A requestor whose fingerprint is abbreviated, as in the table of `lxd-node history`."""
_FEATURES = {
    "/1.0/images/": IMAGES_FEATURE,
    "/1.0/(networks|network-acls)/": NETWORKS_FEATURE,
    "/1.0/profiles/": PROFILES_FEATURE,
    "/1.0/storage-pools/[^/]+/volumes/custom/": VOLUMES_FEATURE,
}
"""The project feature without which an object belongs to the default project, by the start of its URL."""
_GLOBAL = re.compile(r"/1\.0/((projects|certificates|cluster|notification-channels)/.*|storage-pools/[^/]+)")
_NAME_KINDS = {
    "containers/([^/]+)": "container",
    "containers/([^/]+)/snapshots/([^/]+)": "snapshot",
    "placement-groups/([^/]+)": "placement_group",
    "profiles/([^/]+)": "profile",
    "projects/([^/]+)": "project",
    "registries/([^/]+)": "registry",
    "networks/([^/]+)": "network",
    "network-acls/([^/]+)": "network_acl",
    "notification-channels/([^/]+)": "notification_channel",
    "storage-pools/([^/]+)": "pool",
    "cluster/members/([^/]+)": "member",
    "images/aliases/(.+)": "image_alias",
}
"""The kind of name (see `View.find`) by the pattern of an object's URL below /1.0."""


class RecordChange(msgspec.Struct, frozen=True):
    """Old and new value of the record `table/group/name`. A value is null if the record did not exist."""

    key: str
    before: Any
    after: Any


class HistoryItem(msgspec.Struct, frozen=True):
    """One committed transaction in the history, with the records it wrote and the lifecycle events it emitted.

    `index` is its Raft log index, and `place` is its position among the transactions at that index. `at` is an RFC 3339
    time, `author` is the requestor, and `member` is the member that received the request. `revertible` says that
    it is a configuration change, though a later change may still prevent its revert.

    `author_name` is the name or email address that the client had at the time, or "". `is_step` marks the
    bookkeeping of the daemons, and the intermediate steps of an action that another entry reports.
    """

    id: str
    index: int
    place: int
    at: str
    author: str
    member: int
    request: str
    changes: list[RecordChange]
    events: list[dict[str, Any]]
    revertible: bool
    author_name: str = ""
    is_step: bool = False


class QueryResult(msgspec.Struct, frozen=True):
    """Result of a history query: entries in log order, and the index ranges (start, end] missing on this member.

    `members` has the names of the cluster's members by the IDs that the entries use.
    """

    entries: list[HistoryItem]
    gaps: list[tuple[int, int]]
    members: dict[str, str] = {}


@dataclass(frozen=True)
class HistoryQuery:
    """Filter for a history query.

    Attributes:
        since: Log index after which entries are returned.
        until: Last log index to return.
        since_at: Earliest Unix time, inclusive.
        until_at: Latest Unix time, inclusive.
        forward: Return the first `limit` entries, never splitting a log index, instead of the last `limit`.
        ids: IDs that the name of `object` currently refers to.
        has_steps: Include the entries with `HistoryItem.is_step`.
    """

    since: int = 0
    until: int | None = None
    since_at: float = 0.0
    until_at: float = float("inf")
    object: str = ""
    author: str = ""
    limit: int = MAX_ENTRIES
    forward: bool = False
    has_steps: bool = True
    ids: frozenset[str] = frozenset()
    names: frozenset[tuple[str, str, str]] = frozenset()
    """The keys (table, group, name) of the records that map the object's name to its ID."""


def parse_query(values: Mapping[str, str], view: View) -> HistoryQuery:
    """Parse the URL parameters of a history query.

    The parameters are `since` and `until` (log index or time), `object` (URL, table/group/name or ID), `author`,
    `steps` and `limit`. With `since`, the query selects the oldest matching entries; otherwise the newest.

    Raises:
        Invalid: A parameter is malformed.
    """
    since, since_at = _parse_bound("since", values.get("since", ""))
    until, until_at = _parse_bound("until", values.get("until", ""))
    url = values.get("object", "")
    path = _canonical(url.partition("?")[0].rstrip("/"))
    project, target = _owner(view, path, project_of_url(url)), dict(parse_qsl(url.partition("?")[2])).get("target", "")
    object, names = with_project(path, project), _names_of(path, view)
    if "/volumes/custom/" in path and (own := _names_on(view, names, target, project)):
        object, names = url, own  # No event has this URL, which excludes other members' volumes of the same name.
    limit = values.get("limit", "") or str(MAX_ENTRIES)
    if not limit.isdecimal() or not 0 < int(limit) <= MAX_ENTRIES:
        raise Invalid(f"limit '{limit}' is not a number from 1 to {MAX_ENTRIES}")
    return HistoryQuery(
        since or 0,
        until,
        0.0 if since_at is None else since_at,
        float("inf") if until_at is None else until_at,
        object,
        _parse_author(view, values.get("author", "")),
        int(limit),
        bool(values.get("since")),
        values.get("steps") != "false",
        frozenset(filter(None, (view.find(*name, project) for name in names))),
        frozenset((NAMES.name, names_group(kind, project), name) for kind, name in names),
    )


def with_member_names(view: View, result: QueryResult) -> QueryResult:
    """Return the result of a query with the names of the cluster's members filled in as `members`."""
    return msgspec.structs.replace(result, members={id: member.name for id, member in view.all(MEMBERS)})


def _parse_author(view: View, author: str) -> str:
    """Return the requestor `member:ID` for `member:NAME`, and any other author unchanged."""
    kind, _, name = author.partition(":")
    number = view.find("member", name) if kind == "member" else None
    return f"member:{number}" if number else author


def _owner(view: View, path: str, project: str) -> str:
    """Return the project that holds the object which `project` sees at a path."""
    feature = next((feature for start, feature in _FEATURES.items() if re.match(start, path)), None)
    if feature:
        return effective_project(view, project, feature)
    return DEFAULT_PROJECT if _GLOBAL.fullmatch(path) else project


def _names_on(view: View, names: set[tuple[str, str]], member: str, project: str) -> set[tuple[str, str]]:
    """Return those names of volumes that exist on the named member."""
    number = view.find("member", member)
    return {name for name in names if name[0].endswith(f":{number}") and view.find(*name, project)}


def _parse_bound(name: str, text: str) -> tuple[int | None, float | None]:
    """Parse a log index or an ISO 8601 time (UTC by default) into (index, None) or (None, Unix time)."""
    if not text:
        return None, None
    if text.isdecimal() and len(text) <= _DIGITS:
        return int(text), None
    try:
        time = datetime.fromisoformat(text.removesuffix(" UTC"))
    except ValueError:
        raise Invalid(f"{name} '{text}' is neither an index nor a time such as 2026-01-31T12:00:00Z") from None
    return None, (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()


def find(disk: Disk, query: HistoryQuery, more: Sequence[list[Chunk]] = ()) -> QueryResult:
    """Run a history query against the history files on `disk`, followed by the newer chunks in `more`."""
    seen: list[Chunk] = []
    former = _former_ids(chain(history_files.read_oldest_first(disk, query.since), more), query.names)
    query = replace(query, ids=query.ids | former)

    def looked_at(segments: Iterable[list[Chunk]]) -> Iterator[list[Chunk]]:
        for chunks in segments:
            seen.extend(msgspec.structs.replace(chunk, entries=()) for chunk in chunks)
            yield chunks

    if query.forward:
        rows = _first(looked_at(chain(history_files.read_oldest_first(disk, query.since), more)), query)
        begin = max(query.since, history_files.FIRST_LOG_INDEX)
    else:
        rows = _last(looked_at(chain(more, history_files.read_newest_first(disk))), query)
        begin = rows[0].index if rows else history_files.FIRST_LOG_INDEX
    end = rows[-1].index if rows else max((chunk.index for chunk in seen), default=begin)
    seen.sort(key=lambda chunk: chunk.after)
    gaps = [(begin, seen[0].after)] if seen and query.forward else []
    gaps += [(first.index, other.after) for first, other in pairwise(seen)]
    return QueryResult(rows, [(max(a, begin), b) for a, b in gaps if a < b and b > begin and a < end])


def find_transaction(disk: Disk, id: str) -> tuple[Transaction, tuple[bytes | None, ...]] | None:
    """Return the transaction of the history entry `id` and the values that it replaced, or None if there is none."""
    if (match := ENTRY_ID.fullmatch(id)) is None:
        return None
    index, place = int(match[1]), int(match[2] or 0)
    chunks = chain.from_iterable(history_files.read_oldest_first(disk, index - 1))
    entry = next((entry for chunk in chunks for entry in chunk.entries if entry.index >= index), None)
    return next(islice(entry.transactions(), place, None), None) if entry and entry.index == index else None


def _first(segments: Iterable[list[Chunk]], query: HistoryQuery) -> list[HistoryItem]:
    """Return the oldest matching history entries. `segments` must be ordered oldest first."""
    matches: list[HistoryItem] = []
    for chunks in segments:
        for entry in _candidates(chunks, query):
            matches += _rows(entry, query)
            if len(matches) >= query.limit:
                return matches
    return matches


def _last(segments: Iterable[list[Chunk]], query: HistoryQuery) -> list[HistoryItem]:
    """Return the newest matching history entries in chronological order. `segments` must be ordered newest first."""
    matches = deque[HistoryItem]()
    for chunks in segments:
        for entry in reversed(list(_candidates(chunks, query))):
            matches.extendleft(reversed(_rows(entry, query)))
            if len(matches) >= query.limit:
                return list(matches)[-query.limit :]
    return list(matches)


def _candidates(chunks: Iterable[Chunk], query: HistoryQuery) -> Iterator[HistoryEntry]:
    for chunk in chunks:
        if chunk.at < query.since_at:
            continue
        for entry in chunk.entries:
            if entry.index > query.since and (query.until is None or entry.index <= query.until):
                yield entry


def _rows(entry: HistoryEntry, query: HistoryQuery) -> list[HistoryItem]:
    return [
        render(entry.index, position, transaction, before)
        for position, (transaction, before) in enumerate(entry.transactions())
        if query.since_at <= transaction.at <= query.until_at
        and _is_by(transaction, query.author)
        and (query.has_steps or not _is_step(transaction, before))
        and (not query.object or _concerns(transaction, query))
    ]


def _is_by(transaction: Transaction, author: str) -> bool:
    if not author:
        return transaction.author not in (REPLICATION, RENEWAL)
    if _SHORT_AUTHOR.fullmatch(author):
        return transaction.author.startswith(author)
    # A client that names itself `unix:0` must not appear among the changes of root.
    return author == transaction.author or (":" not in author and author == person_of(transaction.requestor))


def _former_ids(segments: Iterable[list[Chunk]], names: frozenset[tuple[str, str, str]]) -> frozenset[str]:
    """Search the history for the IDs of all objects that have ever had a name listed in `names`.

    This includes deleted and renamed objects. Most transactions refer to an object only by its ID, and the database no
    longer has the ID of a deleted object.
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


def _concerns(transaction: Transaction, query: HistoryQuery) -> bool:
    object, ids = query.object, query.ids
    for write in transaction.writes:
        # Snapshots and backups are grouped by the ID of their instance, and volumes by that of their pool.
        if write.name in ids or write.group in ids or object in (_key(write), write.name):
            return True
        if (write.table, write.group, write.name) in query.names:
            return True
    paths = [transaction.request.partition(" ")[2], *(event.source for event in transaction.events)]
    return object.startswith("/") and any(_is_below(_canonical(path), object) for path in paths)


def _is_below(url: str, parent: str) -> bool:
    """Return whether a URL is `parent` or a part of it, in the same project."""
    (path, _, query), (parent_path, _, parent_query) = url.partition("?"), parent.partition("?")
    return query == parent_query and f"{path}/".startswith(f"{parent_path}/")


def _canonical(url: str) -> str:
    """Return a URL under /1.0/instances as the equivalent under /1.0/containers, which the history stores."""
    return re.sub("^/1.0/instances(?=/|$)", "/1.0/containers", url)


def _names_of(url: str, view: View) -> set[tuple[str, str]]:
    """Return the (kind, name) pairs under which the database knows the object at a URL."""
    for pattern, kind in _NAME_KINDS.items():
        if match := re.fullmatch(f"/1.0/{pattern}", url):
            return {(kind, unquote("/".join(match.groups())))}
    match = re.fullmatch("/1.0/storage-pools/([^/]+)/volumes/custom/([^/]+)", url)
    if match and (pool := view.find("pool", unquote(match[1]))):  # Each member can have a volume of this name.
        volumes = (
            Volume(name=unquote(match[2]), member=member.number, kind="custom") for _, member in view.all(MEMBERS)
        )
        return {(name_index(pool, volume), volume.name) for volume in volumes}
    return set()


def _key(write: Any) -> str:
    return f"{write.table}/{write.group}/{write.name}"


def render(index: int, position: int, transaction: Transaction, before: Sequence[bytes | None]) -> HistoryItem:
    """Render a committed transaction as a history entry."""
    return HistoryItem(
        f"{index}.{position}" if position else str(index),
        index,
        position,
        datetime.fromtimestamp(transaction.at, UTC).isoformat(),
        transaction.author,
        transaction.member,
        transaction.request,
        [
            RecordChange(
                _key(write),
                _display_value(write, old),
                _display_value(write, write.value if isinstance(write, Put) else None, old),
            )
            for write, old in zip(transaction.writes, before, strict=True)
            if write.table not in (COMMIT_MARKERS.name, ALLOCATION_LOCKS.name, HELD_ALLOCATIONS.name)
        ],
        [{"action": event.action, "source": event.source, "context": event.context} for event in transaction.events],
        _is_revertible(transaction, before),
        person_of(transaction.requestor),
        _is_step(transaction, before),
    )


def _is_step(transaction: Transaction, before: Sequence[bytes | None]) -> bool:
    if _is_revertible(transaction, before):
        return False
    if transaction.events:  # These two events mark the end of a change that is an earlier entry.
        is_end = [event.action for event in transaction.events] in (["network-updated"], ["storage-pool-updated"])
        return is_end and transaction.author.startswith("member:")
    tables = {write.table for write in transaction.writes}
    if CREDENTIALS.name in tables:
        return False
    # A client's request is an action, unless it only begins a creation, whose event comes at the end.
    is_request = transaction.request.partition(" ")[2].startswith("/")
    return not is_request or bool(_CREATION.fullmatch(transaction.request))


def _is_revertible(transaction: Transaction, before: Sequence[bytes | None]) -> bool:
    try:
        return bool(edits_of(transaction, before))
    except Invalid:
        return False


def _display_value(write: Any, value: bytes | None, replaced: bytes | None = None) -> Any:
    """Return a record's value for display: redacted, or just its size if it is large."""
    if value is None:
        return None
    if len(value) > MAX_SHOWN_BYTES:
        return f"({len(value)} bytes)"
    return decode_redacted(write.table, write.name, value, replaced)


def decode_redacted(table: str, name: str, value: bytes, replaced: bytes | None = None) -> Any:
    """Decode a stored record, redacting secret keys, tokens and the cluster's private key.

    Args:
        replaced: The record's previous value. A secret of an instance or profile then shows whether it has changed.
    """
    if table == CREDENTIALS.name or (table == SETTINGS.name and name in SECRETS):
        return HIDDEN
    decoded = _without_secret_keys(msgspec.msgpack.decode(value), replaced and msgspec.msgpack.decode(replaced))
    if isinstance(decoded, dict) and decoded.get("private_key"):
        decoded["private_key"] = HIDDEN
    if any(table == known.name for known in (*TOKEN_TABLES, ENDPOINTS, TARGETS, REGISTRIES)):
        decoded["secret"] = HIDDEN
    if table == CHANNELS.name:
        decoded["secrets"] = dict.fromkeys(decoded["secrets"], HIDDEN)
    if table == LOGINS.name:
        decoded["secret_hash"] = HIDDEN
        decoded.pop("refresh_token", None)
    return decoded


def _without_secret_keys(value: Any, old: Any, name: object = None) -> Any:
    """Hide the secret keys of instances at any depth, because snapshots, the trash and others have copies of them."""
    if isinstance(value, dict):
        before = old if isinstance(old, dict) else {}
        return {field: _without_secret_keys(item, before.get(field), field) for field, item in value.items()}
    if isinstance(value, list):
        return [_without_secret_keys(item, None) for item in value]
    key = INSTANCE_KEYS.find(name) if isinstance(name, str) and isinstance(value, str) else None
    if key is None or not key.secret:
        return value
    return HIDDEN if old in (None, value) else _CHANGED
