"""Raft safety rules, each with a schedule that passes with the rule enabled and fails without it.

Many of the rules correct defects in pysyncobj.
"""

from collections.abc import Callable, Collection
from typing import Any

import pytest

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.proposals import Proposals, Unreachable
from lxdnode.raft.consensus.pysyncobj_adapter import Consensus
from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.consensus.reads import ReadBarriers
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members, pack
from lxdnode.raft.storage.log import Diverged
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.transactions import member_put, transaction

Schedule = Callable[[Collection[str]], None]
SCHEDULES: list[tuple[str, Schedule]] = []


def needs(rule: str) -> Callable[[Schedule], Schedule]:
    def register(schedule: Schedule) -> Schedule:
        SCHEDULES.append((rule, schedule))
        return schedule

    return register


def _follow(lone: ScriptedMember, leader: int, term: int, last: int, commit: int = 0) -> None:
    """Have `leader` fill the log up to index `last` with entries of `term`."""
    start = lone.driver.journal.last
    entries = [entry(index, term) for index in range(start + 1, last + 1)]
    lone.append(leader, start, entries, term=term, commit_index=commit)
    assert lone.driver.journal.last == last


# Terms (Raft paper 5.1)


@needs("reject_stale_term")
def deposed_leader_learns_newer_term(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 5, 4)
    standalone.append(3, 4, [entry(5, 3)], term=3)
    assert standalone.driver.journal.last == 4
    assert standalone.sent("stale", to=3) == [{"type": "stale", "term": 5}]


@needs("reject_stale_term")
def stale_term_responses_are_ignored(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.elect()
    standalone.acknowledge(2, standalone.driver.journal.last, term=standalone.driver.core.term - 1)
    assert not standalone.driver.core.has_committed_in_term, "committed by a response from an older term"


@needs("adopt_newer_term")
def leader_steps_down_on_newer_term(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.lead()
    standalone.receive(2, "stale", term=standalone.driver.core.term + 3)
    assert not standalone.driver.core.is_leader


# AppendEntries (Raft paper 5.3, 7)


@needs("keep_matching_entries")
def repeated_append_truncates_nothing(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 10)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 11
    standalone.append(2, 2, [entry(index, 3) for index in range(3, 6)], term=3)
    assert standalone.driver.journal.last == 10, "acknowledged entries were truncated"


@needs("keep_matching_entries")
def conflicting_entries_are_truncated(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 10, commit=5)
    standalone.append(3, 5, [entry(6, 3), entry(7, 3), entry(8, 4)], term=4)
    assert [term for _, _, term in standalone.driver.journal.entries(6, 20)] == [3, 3, 4]
    standalone.append(3, 5, [entry(6, 3), entry(7, 3)], term=4)
    assert standalone.driver.journal.last == 8


@needs("ack_only_matched")
def an_uncompared_tail_is_not_acknowledged(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 10)
    standalone.append(3, 4, [], term=4, commit_index=10)
    response = standalone.sent("next_node_idx", to=3)[-1]
    assert (response["next_node_idx"], standalone.driver.core.commit) == (5, 4)


@needs("commit_only_matched")
def an_append_that_compares_nothing_commits_nothing(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 10, commit=5)
    standalone.receive(3, "append_entries", term=4, commit_index=10)
    assert standalone.driver.core.commit == 5, "a deposed leader's tail was applied"


@needs("fsync_before_ack")
def entries_are_acknowledged_when_they_are_durable(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 4)
    standalone.worker.held = True
    _follow(standalone, 2, 3, 5)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 5
    standalone.worker.held = False
    standalone.settle()
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 6


# Votes (Raft paper 5.2, 5.4; dissertation 4.2.3, 9.6)


def _ask_for_vote(lone: ScriptedMember, member: int, **fields: object) -> None:
    wanted = {"term": lone.driver.core.term + 1, "last_log_index": 100, "last_log_term": 100, **fields}
    lone.receive(member, "request_vote", **wanted)


@needs("fsync_before_vote")
def vote_is_sent_after_fsync(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.worker.held = True
    _ask_for_vote(standalone, 2)
    assert not standalone.sent("response_vote")
    standalone.worker.held = False
    standalone.settle()
    assert standalone.sent("response_vote", to=2)


@needs("require_newer_log_from_non_member")
def non_member_without_newer_log_gets_no_vote(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.driver.set_connected(9, up=True)
    _ask_for_vote(
        standalone, 9, last_log_index=standalone.driver.journal.last, last_log_term=standalone.driver.journal.last_term
    )
    assert not standalone.sent("response_vote")
    assert standalone.driver.core.term == 1


@needs("withhold_vote_during_resync")
def member_with_lost_log_does_not_vote(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off, lost_term=4, copy_until=50)
    standalone.append(2, 1, [(pack([], SCHEMA_VERSION, Members((2, 3, 4), (1,))), 2, 1)], term=4)
    standalone.wait(2)
    standalone.receive(3, "prevote", term=5, last_log_index=9, last_log_term=4)
    _ask_for_vote(standalone, 3, last_log_index=9, last_log_term=4)
    assert not standalone.sent("prevote_ok") + standalone.sent("response_vote")


@needs("withhold_vote_while_leader_is_alive")
def follower_with_live_leader_does_not_vote(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _follow(standalone, 2, 3, 4)
    _ask_for_vote(standalone, 3)
    assert standalone.driver.core.term == 3


@needs("repeat_granted_vote")
def the_same_candidate_gets_its_vote_again(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _ask_for_vote(standalone, 2, term=7)
    _ask_for_vote(standalone, 2, term=7)
    _ask_for_vote(standalone, 3, term=7)
    assert len(standalone.sent("response_vote", to=2)) == 2
    assert not standalone.sent("response_vote", to=3)


def _stand(lone: ScriptedMember, *backers: int) -> None:
    while not lone.sent("prevote"):
        lone.step(0.05)
    for member in backers:
        lone.receive(member, "prevote_ok", asked=lone.driver.core.term)
    assert lone.sent("request_vote")


@needs("count_only_voters")
def non_member_vote_does_not_count(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    _stand(standalone, 2)
    standalone.receive(9, "response_vote")
    assert not standalone.driver.core.is_leader


@needs("count_only_voters")
def the_vote_of_a_learner_does_not_count(off: Collection[str]) -> None:
    standalone = ScriptedMember(voters=(1, 2, 3), learners=(4,), off=off)
    _stand(standalone, 2)
    standalone.receive(4, "response_vote")
    assert not standalone.driver.core.is_leader


@needs("drop_duplicate_votes")
def one_voter_counts_once(off: Collection[str]) -> None:
    standalone = ScriptedMember(voters=(1, 2, 3, 4, 5), off=off)
    _stand(standalone, 2, 3)
    standalone.receive(2, "response_vote")
    standalone.receive(2, "response_vote")
    assert not standalone.driver.core.is_leader


@needs("pre_vote")
def isolated_member_does_not_raise_term(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.wait(10)
    assert standalone.driver.core.term == 1


# AppendEntries responses


@needs("drop_responses_of_removed_members")
def removed_member_response_is_ignored(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.lead()
    standalone.acknowledge(9, 3)


@needs("drop_responses_beyond_log")
def ack_beyond_leader_log_is_ignored(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.lead()
    standalone.acknowledge(2, 50)
    standalone.propose()
    assert not standalone.results, "committed by a response that preceded the entry"


@needs("keep_next_index_on_ack")
def inflight_entries_are_not_resent(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.lead()
    first = standalone.driver.journal.last + 1
    for _ in range(5):
        standalone.propose()
    standalone.acknowledge(2, first)
    standalone.wait(0.2)
    sent = [index for message in standalone.sent("append_entries", to=2) for _, index, _ in message["entries"]]
    assert sorted(sent) == sorted(set(sent))


@needs("limit_next_index_on_rejection")
def lower_of_two_rejections_wins(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.elect()
    core = standalone.driver.core
    core.connect(2, up=False)
    for _ in range(6):
        standalone.propose()
    standalone.acknowledge(2, 3, success=False, reset=True)
    standalone.acknowledge(2, 6, success=False, reset=True, round=core.round)
    assert core.next_index(2) == 4


@needs("drop_duplicate_rejections")
def entries_are_resent_only_after_latest_rejection(off: Collection[str]) -> None:
    standalone = ScriptedMember(off=off)
    standalone.elect()
    for round_, copies in (0, 1), (0, 1), (1, 2):
        standalone.acknowledge(2, 1, success=False, reset=True, round=round_)
        assert sum(bool(message["entries"]) for message in standalone.sent("append_entries", to=2)) == copies


@pytest.mark.parametrize(("rule", "schedule"), SCHEDULES, ids=lambda value: getattr(value, "__name__", value))
def test_schedule_passes_with_rule_and_fails_without(rule: str, schedule: Schedule) -> None:
    schedule(())
    with pytest.raises((AssertionError, KeyError, Diverged)):
        schedule((rule,))


def test_barrier_request_is_dropped_when_link_breaks() -> None:
    """A restarted member reuses its tokens, so the response to an old request could satisfy a new one
    with stale data.
    """
    standalone = ScriptedMember()
    standalone.lead()
    standalone.receive(2, "barrier", token=1)
    standalone.driver.set_connected(2, up=False)
    standalone.driver.set_connected(2, up=True)
    standalone.acknowledge(3, standalone.driver.journal.last, round=standalone.driver.core.round)
    assert not standalone.sent("barrier_ok")
    standalone.receive(2, "barrier", token=1)
    standalone.acknowledge(3, standalone.driver.journal.last, round=standalone.driver.core.round)
    assert len(standalone.sent("barrier_ok")) == 1


def test_proposal_without_link_to_leader_is_not_proposed() -> None:
    standalone = ScriptedMember()
    _follow(standalone, 2, 3, 4)
    standalone.driver.set_connected(2, up=False)
    waiter = standalone.propose()
    assert not waiter.proposed
    standalone.driver.set_connected(3, up=False)
    standalone.settle()
    assert standalone.results == [Unreachable((2, 3))]


def test_learner_needs_only_leader_connection() -> None:
    standalone = ScriptedMember(voters=(2, 3, 4), learners=(1,))
    for member in (3, 4):
        standalone.driver.set_connected(member, up=False)
    assert standalone.driver.unreachable_voters == (3, 4)
    standalone.append(2, 2, term=3)
    assert standalone.driver.unreachable_voters == ()
    standalone.driver.set_connected(2, up=False)
    assert standalone.driver.unreachable_voters == (2, 3, 4)


# Rules that have no switch: the test patches out the code that implements them.

BROKEN: list[tuple[type | object, str, object, Callable[[], None]]] = []


def breaks_without(owner: type | object, name: str, replacement: object) -> Callable[[Callable[[], None]], None]:
    def register(schedule: Callable[[], None]) -> None:
        BROKEN.append((owner, name, replacement, schedule))

    return register


@breaks_without(RawNode, "_compensate_for_lag", lambda driver, now: None)
def paused_member_does_not_suspect_peers() -> None:
    standalone = ScriptedMember()
    standalone.lead()
    standalone.step(3.0)
    assert standalone.driver.core.is_leader, "the leader stepped down before reading pending responses"


@breaks_without(ReadBarriers, "_is_confirmed", lambda reads, round_: True)
def a_leader_without_followers_answers_no_read() -> None:
    standalone = ScriptedMember()
    standalone.lead()
    standalone.driver.reads.begin(lambda: standalone.results.append("read"))
    standalone.results = []
    standalone.wait(0.3)
    assert not standalone.results
    standalone.acknowledge(2, standalone.driver.journal.last, round=standalone.driver.core.round)
    assert standalone.results == ["read"]


@breaks_without(Consensus, "has_committed_in_term", property(lambda core: core.is_leader))
def new_leader_reads_after_committing_in_its_term() -> None:
    standalone = ScriptedMember()
    standalone.elect()
    standalone.results = []
    standalone.driver.reads.begin(lambda: standalone.results.append("read"))
    standalone.settle()
    standalone.acknowledge(2, 2, round=standalone.driver.core.round)
    assert not standalone.results


@breaks_without(membership, "rejection_reason", lambda old, new, leader: None)
def majorities_overlap() -> None:
    standalone = ScriptedMember(voters=(1, 2, 3), learners=(4, 5))
    standalone.lead()
    puts = (member_put(4, voter=True), member_put(5, voter=True))
    standalone.propose(change=transaction(standalone.driver.state, 1, writes=puts))
    assert standalone.driver.journal.members.voters == (1, 2, 3)


def _take_at_once(proposals: Proposals, queued: Any, state: State) -> bytes:
    after = apply(state, proposals.journal.last + 1, [queued.transaction]).state
    return proposals._take([queued], after.level, membership.configuration(after))


@breaks_without(Proposals, "_take_alone", _take_at_once)
def members_change_one_at_a_time() -> None:
    standalone = ScriptedMember(voters=(1, 2, 3), learners=(4, 5))
    standalone.lead()
    for number in (4, 5):
        standalone.propose(change=transaction(standalone.driver.state, 1, writes=(member_put(number, voter=True),)))
    assert standalone.driver.journal.members.voters == (1, 2, 3, 4), "the second change must wait for the first"
    standalone.acknowledge_all()
    standalone.acknowledge_all()
    assert standalone.driver.journal.members.voters == (1, 2, 3, 4, 5)


@pytest.mark.parametrize(
    ("owner", "name", "replacement", "schedule"), BROKEN, ids=lambda value: getattr(value, "__name__", "")
)
def test_schedule_fails_when_rule_is_patched_out(
    owner: object, name: str, replacement: object, schedule: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule()
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError):
        schedule()
