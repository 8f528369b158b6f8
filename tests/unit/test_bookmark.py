"""The bookmark of the store: what a start makes of it, and that it never goes back."""

import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.node.store.bookmark import Bookmarker, read_bookmark
from lxdnode.raft.journal import Bookmark, Head, Identity, Journal
from lxdnode.raft.transaction import NO_OP, Members, pack

OWN = Identity("cluster", 1, 1)


def journal(*voters: int) -> Journal:
    """With the entries 2 to 5 of term 3 on its disk, none of them known as committed."""
    made = Journal(Head(OWN, 1, 0, Members(voters), 3, None))
    for index in range(2, 6):
        made.add(NO_OP, index, 3)
    made.take()
    made.complete()
    return made


def bookmarker(directory: Path, applied: int, identity: Identity = OWN) -> Bookmarker:
    state, bookmark = SimpleNamespace(index=applied), Bookmark(identity, applied, 3)
    store: Any = SimpleNamespace(log=SimpleNamespace(identity=identity, state=state, bookmark=lambda: bookmark))
    return Bookmarker(directory, store)


@pytest.mark.parametrize(
    ("bookmark", "commit"),
    [
        (Bookmark(OWN, 4, 3), 4),
        (Bookmark(OWN, 4, 4), 1),
        (Bookmark(OWN, 6, 3), 1),
        (Bookmark(Identity("cluster", 2, 1), 4, 3), 1),
    ],
    ids=["held", "another entry is there", "not held", "of another epoch"],
)
def test_a_log_is_committed_up_to_a_bookmark_whose_entry_it_holds(bookmark: Bookmark, commit: int) -> None:
    (found := journal(1, 2, 3)).recall(bookmark)
    assert found.commit == commit


def test_who_is_the_only_voter_in_memory_alone_needs_one() -> None:
    """A start would find three, and apply only what it knows as committed."""
    (found := journal(1, 2, 3)).add(pack([], 1, Members((1,))), 6, 3)
    assert found.members.voters == (1,) and found.bookmark(5) == Bookmark(OWN, 5, 3)


def test_the_only_voter_needs_none() -> None:
    assert journal(1).bookmark(4) is None
    assert journal(1, 2, 3).bookmark(4) == journal(2).bookmark(4) == Bookmark(OWN, 4, 3)


def test_older_documents_do_not_move_it_back(tmp_path: Path) -> None:
    bookmarker(tmp_path, 9).move_now()
    (behind := bookmarker(tmp_path, 7)).move_now()
    assert behind.is_ahead and read_bookmark(tmp_path) == Bookmark(OWN, 9, 3)
    assert not bookmarker(tmp_path, 9).is_ahead


def test_that_of_another_log_is_replaced(tmp_path: Path) -> None:
    bookmarker(tmp_path, 9).move_now()
    (joined := bookmarker(tmp_path, 2, other := Identity("other", 1, 4))).move_now()
    assert not joined.is_ahead and read_bookmark(tmp_path) == Bookmark(other, 2, 3)


def test_a_file_that_a_power_cut_has_left_empty_is_none(tmp_path: Path) -> None:
    (tmp_path / "bookmark").touch()
    assert read_bookmark(tmp_path) is None


async def test_who_wait_for_a_slow_disk_share_one_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A note waits for them on the loop."""
    syncs, state = list[int](), SimpleNamespace(index=0)

    def sync(file: int) -> None:
        syncs.append(file)
        time.sleep(0.3)

    monkeypatch.setattr(os, "fdatasync", sync)
    store: Any = SimpleNamespace(log=SimpleNamespace(bookmark=lambda: Bookmark(OWN, state.index, 3)))
    moved = Bookmarker(tmp_path, store)
    async with trio.open_nursery() as nursery:
        for index in range(1, 11):
            state.index = index
            nursery.start_soon(moved.move)
            await trio.testing.wait_all_tasks_blocked()
        state.index = 11
        moved.move_now()
    assert len(syncs) <= 3 and read_bookmark(tmp_path) == Bookmark(OWN, 11, 3)
