"""The compact table of transaction results used for deduplication."""

import tracemalloc
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lxdnode.raft.fsm.dedup import ResultTable, TxResult
from lxdnode.raft.fsm.transaction import Conflict, Expect

_KEPT = 5
_ids = st.one_of(
    st.integers(0, 30).map(lambda number: str(uuid.UUID(int=number << 64, version=4))),
    st.sampled_from(["", "one", "an id of thirty-six characters, too.", "ä" * 18, "x" * 100]),
)
_steps = st.lists(st.tuples(_ids, st.integers(0, 3), st.booleans()), max_size=40)


@given(_steps)
def test_results_within_window_match_dict_model(steps: list[tuple[str, int, bool]]) -> None:
    responses, model, index = ResultTable(), dict[str, tuple[int, TxResult]](), 100
    for identity, further, refused in steps:
        index += further
        first = index - _KEPT
        known = model.get(identity, (0, 0))
        assert responses.get(identity, first) == (known[1] if known[0] >= first else None)
        if known[0] < first:
            response = Conflict(index, Expect("t", "g", "n", 1)) if refused else index
            model[identity] = (index, response)
            responses = responses.add(identity, index, response, first)
    kept = {identity: response for identity, (given, response) in model.items() if given >= index - _KEPT}
    rows = [row for row in responses.rows(index - _KEPT, index) if row is not None]
    assert {identity: response for _, row in rows for identity, response in row} == kept
    assert [at for at, _ in rows] == sorted({model[identity][0] for identity in kept})
    read = ResultTable.from_rows(rows)
    assert all(read.get(identity, index - _KEPT) == responses.get(identity, index - _KEPT) for identity in model)


def test_old_results_are_evicted() -> None:
    responses = ResultTable()
    for index in range(40_000):
        responses = responses.add(str(uuid.UUID(int=index, version=4)), index, index, index - 10_000)
    assert sum(map(len, responses.buckets.values())) < 44 * 20_000
    assert len([row for row in responses.rows(30_000, 39_999) if row is not None]) == 10_000


@pytest.mark.slow
def test_result_uses_under_80_bytes() -> None:
    tracemalloc.start()
    responses = ResultTable()
    for index in range(20_000):
        responses = responses.add(str(uuid.uuid4()), index, index, 0)
    used, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert used / 20_000 < 80
