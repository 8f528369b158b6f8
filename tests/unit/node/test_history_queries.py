"""History queries: row selection, row content and gap reporting."""

import random
from collections import deque
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

from lxdnode.drivers.config import HIDDEN
from lxdnode.node.errors import Invalid
from lxdnode.node.history.queries import MAX_SHOWN_BYTES, QueryResult, find, parse_query
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.settings import CLUSTER, SETTINGS, Setting
from lxdnode.node.store.tables import COMMIT_MARKERS, Marker, Tx, View
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, encode, pack
from lxdnode.raft.history.files import Chunk, HistoryEntry, HistoryFiles
from tests.harness.raft.fake_disk import MemoryDisk

NOON = 1_800_000_000.0


class FakeHistory:
    """A history on an in-memory disk, with one chunk per change at one-second intervals."""

    def __init__(self) -> None:
        self.state = State(index=1)
        self.disk = MemoryDisk(random.Random(1))
        self.files = HistoryFiles(self.disk, segment_limit=2000)
        self.after = 1

    def change(self, rule: Any, author: str = "unix:0", request: str = "TEST") -> None:
        tx = Tx(self.state)
        rule(tx)
        at = NOON + self.state.index
        change = msgspec.structs.replace(tx.transaction(author, request, 1), at=at)
        applied = apply(self.state, self.state.index + 1, [change])
        self.state = applied.state
        archived = HistoryEntry(self.state.index, pack([encode(change)], SCHEMA_VERSION), applied.replaced)
        self.files.write(deque([Chunk(self.after, self.state.index, at, (archived,))]), sync=True)
        self.after = self.state.index

    def skip(self, count: int) -> None:
        """Simulate installing a snapshot that skips `count` entries."""
        self.state = apply(self.state, self.state.index + count, []).state
        self.after = self.state.index

    def ask(self, **values: str) -> QueryResult:
        return find(self.disk, parse_query(values, View(self.state)))


def _profile(name: str, description: str) -> Any:
    def rule(draft: Tx) -> None:
        id = draft.find("profile", name)
        if id is None:
            draft.register_name("profile", name, id := f"id-{name}")
        draft.put(PROFILES, id, Profile(name=name, description=description))

    return rule


@pytest.fixture
def told() -> FakeHistory:
    """A history with indexes 2 to 21, in which three authors alternately update profiles a and b."""
    created = FakeHistory()
    for number in range(20):
        name = "ab"[number % 2]
        created.change(_profile(name, str(number)), author=f"unix:{number % 3}", request=f"PUT /1.0/profiles/{name}")
    return created


def _indexes(found: QueryResult) -> list[int]:
    return [row.index for row in found.entries]


def test_limit_returns_last_rows_or_first_rows_after_since(told: FakeHistory) -> None:
    assert _indexes(told.ask(limit="3")) == [19, 20, 21]
    assert _indexes(told.ask(since="5", limit="3")) == [6, 7, 8]
    assert _indexes(told.ask(since="18")) == [19, 20, 21]
    assert _indexes(told.ask(until="4")) == [2, 3, 4]
    assert told.ask().gaps == told.ask(since="3").gaps == []


def test_since_and_until_accept_timestamps(told: FakeHistory) -> None:
    moment = datetime.fromtimestamp(NOON + 10, UTC)
    assert _indexes(told.ask(since=moment.isoformat())) == list(range(11, 22))
    assert _indexes(told.ask(since=moment.isoformat().replace("+00:00", ""), limit="2")) == [11, 12]
    assert _indexes(told.ask(until=moment.isoformat().replace("+00:00", "Z"))) == list(range(2, 12))


@pytest.mark.parametrize("object", ["/1.0/profiles/b", "/1.0/profiles/b/", "profiles//id-b", "id-b"])
def test_filter_by_object(told: FakeHistory, object: str) -> None:
    assert _indexes(told.ask(object=object)) == list(range(3, 22, 2))
    told.change(_profile("b", "by the daemon"), request="start")
    assert _indexes(told.ask(object=object))[-1] == 22
    assert told.ask(object="/1.0/profiles/c").entries == []


def test_filter_by_requestor(told: FakeHistory) -> None:
    assert _indexes(told.ask(author="unix:1", since="10")) == [12, 15, 18, 21]


def test_row_has_records_before_and_after(told: FakeHistory) -> None:
    (row,) = told.ask(since="3", limit="1").entries
    assert (row.author, row.request, row.at) == ("unix:2", "PUT /1.0/profiles/a", "2027-01-15T08:00:03+00:00")
    (change,) = row.changes
    assert (change.key, change.before["description"], change.after["description"]) == ("profiles//id-a", "0", "2")
    created = told.ask(since="1", limit="1").entries[0].changes
    assert [one.before for one in created] == [None, None]
    told.change(lambda draft: draft.delete(PROFILES, "id-a"))
    (deleted,) = told.ask(since="21").entries[0].changes
    assert deleted.after is None and deleted.before["description"] == "18"


def test_secret_and_large_values_are_hidden(told: FakeHistory) -> None:
    told.change(lambda draft: draft.put(SETTINGS, "core.trust_password", Setting(value="hash"), CLUSTER))
    told.change(_profile("a", "x" * MAX_SHOWN_BYTES))
    secret, large = told.ask(since="21").entries
    assert (secret.changes[0].before, secret.changes[0].after) == (None, HIDDEN)
    assert (
        large.changes[0].after == f"({MAX_SHOWN_BYTES + 56} bytes)" and large.changes[0].before["description"] == "18"
    )


def test_gaps_within_queried_range_are_reported(told: FakeHistory) -> None:
    told.skip(9)
    told.change(_profile("a", "after"))
    told.change(_profile("a", "the gap"))
    assert told.ask(since="19").gaps == told.ask(limit="3").gaps == [(21, 30)]
    assert told.ask(limit="2").gaps == told.ask(since="3", limit="9").gaps == []
    assert told.ask(since="25").gaps == [(25, 30)]
    told.files.prune(NOON + 60 * 86400)
    told.change(_profile("a", "young"))
    assert told.ask(since="0").gaps == [(1, 32)]


@pytest.mark.parametrize(
    "values", [{"since": "soon"}, {"until": "1.5x"}, {"until": "9" * 5000}, {"limit": "0"}, {"limit": "9999"}]
)
def test_invalid_query_is_rejected(told: FakeHistory, values: dict[str, str]) -> None:
    with pytest.raises(Invalid, match=next(iter(values))):
        told.ask(**values)


def test_secret_keys_show_only_whether_they_changed(told: FakeHistory) -> None:
    for value in ("old", "new"):
        profile = Profile(name="p", config={"environment.A": value, "user.meta-data": "same", "user.note": value})
        told.change(lambda tx, profile=profile: tx.put(PROFILES, "secrets", profile))
    (change,) = told.ask().entries[-1].changes
    assert change.before["config"] == {"environment.A": HIDDEN, "user.meta-data": HIDDEN, "user.note": "old"}
    assert change.after["config"] == change.before["config"] | {
        "environment.A": "(hidden, changed)",
        "user.note": "new",
    }


def test_commit_markers_are_hidden(told: FakeHistory) -> None:
    def rule(draft: Tx) -> None:
        draft.put(COMMIT_MARKERS, "id", Marker(), "1")
        _profile("a", "new")(draft)

    told.change(rule)
    assert [change.key for change in told.ask(limit="1").entries[0].changes] == ["profiles//id-a"]
