"""Typed tables and transactions: unique names, claims, conflicts and preservation of unknown fields."""

import time

import msgspec
import pytest

from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.store.tables import MAX_RECORD_EXPECTS, Record, Table, Tx, View
from lxdnode.raft.fsm.state import RawRecord, State, apply
from lxdnode.raft.fsm.transaction import Committed, Conflict


class Part(Record, frozen=True):
    status: str = "Pending"


class Thing(Record, frozen=True):
    name: str
    config: dict[str, str] = {}
    parts: dict[str, Part] = {}
    main: Part = Part()


THINGS = Table("things", Thing, "thing")


def commit(state: State, draft: Tx) -> State:
    applied = apply(state, state.index + 1, [draft.transaction("test", "TEST", 1)])
    assert isinstance(applied.outcomes[0], Committed), applied.outcomes
    return applied.state


def with_thing(**fields: object) -> State:
    state = State()
    tx = Tx(state)
    tx.put(THINGS, "1", msgspec.convert({"name": "one", **fields}, Thing))
    tx.register_name("thing", "one", "1")
    return commit(state, tx)


def test_record_is_read_back_by_name() -> None:
    id, thing = View(with_thing(config={"a": "1"})).get_by_name(THINGS, "one")
    assert (id, thing.config) == ("1", {"a": "1"})
    with pytest.raises(NotFound, match="not found"):
        View(State()).get_by_name(THINGS, "one")


def test_duplicate_name_is_rejected() -> None:
    tx = Tx(with_thing())
    with pytest.raises(AlreadyExists):
        tx.register_name("thing", "one", "2")


@pytest.mark.parametrize("name", ["", "/", "a//", "/a", "a//b", ".", "a/..", "a\nb", "a\0", "\x7f"])
def test_name_unreachable_by_url_is_rejected(name: str) -> None:
    with pytest.raises(Invalid, match="Invalid name"):
        Tx(State()).register_name("thing", name, "1")


@pytest.mark.parametrize("name", ["a", "a/b", "a/b/", ".a", "a.b..c", "ä ö", "a\\b", "%2F"])
def test_unusual_but_reachable_name_is_accepted(name: str) -> None:
    tx = Tx(State())
    tx.register_name("thing", name, "1")
    assert commit(State(), tx).get("names", "default/thing", name)


def test_second_concurrent_update_conflicts() -> None:
    state = with_thing()
    drafts = [Tx(state), Tx(state)]
    for number, tx in enumerate(drafts):
        thing = tx.get(THINGS, "1")
        assert thing is not None
        tx.put(THINGS, "1", msgspec.structs.replace(thing, config={"by": str(number)}))
    state = commit(state, drafts[0])
    second = apply(state, state.index + 1, [drafts[1].transaction("test", "TEST", 1)])
    assert isinstance(second.outcomes[0], Conflict)
    assert View(second.state).get(THINGS, "1") == Thing(name="one", config={"by": "0"})


def test_many_reads_of_one_group_make_one_precondition() -> None:
    state = with_thing()
    reader, writer = Tx(state), Tx(state)
    for number in range(MAX_RECORD_EXPECTS + 1):
        reader.get(THINGS, str(number))
    reader.find("thing", "one")
    transaction = reader.transaction("test", "TEST", 1)
    assert len(transaction.expects) == 2
    commit(state, reader)
    writer.delete(THINGS, "1")
    state = commit(state, writer)
    assert isinstance(apply(state, state.index + 1, [transaction]).outcomes[0], Conflict)


def test_peek_adds_no_precondition() -> None:
    state = with_thing()
    tx = Tx(state)
    assert tx.peek.get(THINGS, "1") is not None
    assert tx.is_empty
    assert tx.transaction("test", "TEST", 1).expects == ()


def test_transaction_reads_its_own_uncached_writes() -> None:
    state = with_thing()
    for value in ("x", "y"):
        tx = Tx(state)
        tx.put(THINGS, "2", Thing(name=value))
        result = tx.get(THINGS, "2")
        assert result is not None and result.name == value
        assert [id for id, _thing in tx.all(THINGS)] == ["1", "2"]
        tx.delete(THINGS, "2")
        assert tx.get(THINGS, "2") is None


def test_decode_cache_is_bounded() -> None:
    things = Table("things", Thing)
    for number in range(5000):
        state = State().put(number + 1, "things", "", str(number), things.encode(Thing(name=f"thing {number}")))
        assert View(state).get(things, str(number)) == Thing(name=f"thing {number}")
        assert View(state).get(things, str(number)) is View(state).get(things, str(number))
    assert len(things._cache) <= 32


def test_update_preserves_unknown_fields() -> None:
    future = {
        "name": "one",
        "config": {"old": "1"},
        "colour": "blue",
        "main": {"status": "Created", "since": 5},
        "parts": {"1": {"status": "Created", "since": 6}, "2": {"status": "Created", "since": 7}},
    }
    old = RawRecord(msgspec.msgpack.encode(future), 1)
    thing = THINGS.decode(State(), "", "1", old)
    changed = msgspec.structs.replace(thing, config={"new": "2"}, parts={"1": Part(status="Errored")})
    written = msgspec.msgpack.decode(THINGS.encode(changed, old))
    assert written == {
        "name": "one",
        "config": {"new": "2"},
        "colour": "blue",
        "main": {"status": "Created", "since": 5},
        "parts": {"1": {"status": "Errored", "since": 6}},
    }


def test_claim_has_one_owner() -> None:
    state = State()
    tx = Tx(state)
    tx.claim("ipv4:net", "10.0.0.5", "container:1")
    tx.claim("ipv4:net", "10.0.0.5", "container:1")
    state = commit(state, tx)
    with pytest.raises(AlreadyExists, match=r"ipv4:net/10\.0\.0\.5 is in use by container:1"):
        Tx(state).claim("ipv4:net", "10.0.0.5", "container:2")
    tx = Tx(state)
    tx.release("ipv4:net", "10.0.0.5")
    tx.claim("ipv4:net", "10.0.0.5", "container:2")
    commit(state, tx)


def test_users_are_derived_from_references() -> None:
    state = State()
    tx = Tx(state)
    tx.add_reference("profile:p", "container:b")
    tx.add_reference("profile:p", "container:a")
    state = commit(state, tx)
    assert View(state).users("profile:p") == ["container:a", "container:b"]
    tx = Tx(state)
    tx.remove_reference("profile:p", "container:a")
    assert View(commit(state, tx)).users("profile:p") == ["container:b"]


def test_group_read_time_is_independent_of_other_writes() -> None:
    """A recovery deletes all other members' containers, each with its snapshot group, in one transaction."""
    tx, started = Tx(State()), time.thread_time()
    for group in map(str, range(15_000)):
        tx.delete(THINGS, "1", group)
        assert not tx.raw_records(THINGS.name, group)
    assert time.thread_time() - started < 2
