"""Compact table of recent transaction results by transaction ID, used to detect duplicate transactions.

There may be a million results. A persistent map from ID to result takes 300 bytes for each; this table takes about 50,
because each hash bucket is one byte string of records sorted by log index. The caller passes the oldest index that is
still valid, and older records are dropped when their bucket is next written.
"""

import hashlib
import zlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Self

import msgspec
from immutables import Map

from lxdnode.raft.fsm.transaction import Conflict

TxResult = int | Conflict  # An int n stands for Committed(n).
ResultRow = tuple[int, list[tuple[str, TxResult]]]  # A log index and its (transaction ID, result) pairs.

_KEY = 36  # Length of a UUID in text form.
_RECORD = _KEY + 8  # The key plus an 8-byte log index.
_BUCKETS = 4096
_SORT_BATCH = 16_384  # Number of results sorted in one pass.
_BUCKETS_PER_YIELD = 64  # Number of buckets that can be scanned in about a millisecond.


class ResultTable(msgspec.Struct, frozen=True):
    """Immutable map from transaction ID to transaction result.

    `details` holds the cases that do not fit in a fixed-size record: a result other than a commit at the record's
    index, or an ID that is not a UUID.
    """

    buckets: Map[int, bytes] = msgspec.field(default_factory=Map)
    details: Map[bytes, tuple[str, TxResult]] = msgspec.field(default_factory=Map)

    @classmethod
    def from_rows(cls, rows: Iterable[ResultRow]) -> Self:
        """Build the result table from rows sorted by log index."""
        held: dict[int, list[bytes]] = {}
        details: dict[bytes, tuple[str, TxResult]] = {}
        for index, results in rows:
            for tx_id, result in results:
                key = _key(tx_id)
                held.setdefault(_bucket(key), []).append(_record(key, index))
                if _needs_details(key, tx_id, index, result):
                    details[key] = (tx_id, result)
        return cls(Map({bucket: b"".join(records) for bucket, records in held.items()}), Map(details))

    def get(self, tx_id: str, first: int) -> TxResult | None:
        """Return a transaction's result, or None unless it was recorded at log index `first` or later."""
        key = _key(tx_id)
        records = self.buckets.get(_bucket(key), b"")
        offset = records.find(key)
        while offset % _RECORD:  # Not found (-1), or a match that spans two records.
            if offset < 0:
                return None
            offset = records.find(key, offset + 1)
        index = _index(records, offset)
        if index < first:
            return None
        return self.details[key][1] if key in self.details else index

    def add(self, tx_id: str, index: int, result: TxResult, first: int) -> Self:
        """Return a copy of the table with one more transaction result.

        `index` must not be lower than any index in the table. Results older than index `first` may be dropped.
        """
        key = _key(tx_id)
        bucket = _bucket(key)
        records, details = self.buckets.get(bucket, b""), self.details
        if records and _index(records, 0) < first:
            kept = _first_offset(records, first)
            for removed in _keys(records[:kept]):
                details = details.delete(removed) if removed in details else details
            records = records[kept:]
        if _needs_details(key, tx_id, index, result):
            details = details.set(key, (tx_id, result))
        return type(self)(self.buckets.set(bucket, records + _record(key, index)), details)

    def rows(self, first: int, last: int) -> Iterator[ResultRow | None]:
        """Yield the transaction results for log indexes `first` through `last`, in index order.

        Also yields None about once per millisecond of work, so that the caller can pause.
        """
        held = sum(map(len, self.buckets.values())) // _RECORD
        window = max((last + 1 - first) * _SORT_BATCH // max(held, _SORT_BATCH), 1)
        for start in range(first, last + 1, window):
            end = min(start + window, last + 1)
            by_index: dict[int, list[tuple[str, TxResult]]] = {}
            for number, records in enumerate(self.buckets.values()):
                for offset in range(_first_offset(records, start), _first_offset(records, end), _RECORD):
                    index = _index(records, offset)
                    key = records[offset : offset + _KEY]
                    by_index.setdefault(index, []).append(self.details.get(key) or (key.decode(), index))
                if number % _BUCKETS_PER_YIELD == 0:
                    yield None
            for index in sorted(by_index):
                yield index, by_index[index]


def _key(tx_id: str) -> bytes:
    key = tx_id.encode()
    return key if len(key) == _KEY else hashlib.sha256(key).hexdigest()[:_KEY].encode()


def _bucket(key: bytes) -> int:
    return zlib.crc32(key) % _BUCKETS


def _record(key: bytes, index: int) -> bytes:
    return key + index.to_bytes(8, "big")


def _needs_details(key: bytes, tx_id: str, index: int, result: TxResult) -> bool:
    return result != index or key != tx_id.encode()


def _index(records: bytes, offset: int) -> int:
    return int.from_bytes(records[offset + _KEY : offset + _RECORD], "big")


def _first_offset(records: bytes, index: int) -> int:
    """Return the byte offset of the first record whose log index is at least `index`."""
    offsets = range(0, len(records), _RECORD)
    return bisect_left(offsets, index, key=lambda offset: _index(records, offset)) * _RECORD


def _keys(records: bytes) -> list[bytes]:
    return [records[offset : offset + _KEY] for offset in range(0, len(records), _RECORD)]
