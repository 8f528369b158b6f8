"""History and counter invariants that a Raft simulation checks after all faults have ended."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from lxdnode.raft.fsm.state import State
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import FIRST_LOG_INDEX
from lxdnode.raft.storage.snapshot_file import name_of
from tests.harness.raft.actors import Member

if TYPE_CHECKING:
    from tests.harness.raft.simulation import Simulation


def check_history(world: Simulation, member: Member) -> None:
    """Check that a member's history matches the committed entries and has no unexplained gaps.

    A gap is allowed where an installed snapshot skipped entries, at the start after a full disk, or after a failed
    sync.
    """
    known, at = FIRST_LOG_INDEX, f"the history of member {member.number}"
    for chunk in (chunk for chunks in history_files.read_oldest_first(member.disk, 0) for chunk in chunks):
        given_up = (known == FIRST_LOG_INDEX and member.disk.was_full) or member.disk.was_failing
        whole = chunk.after <= known or _was_sent(world, member, chunk.after) or given_up
        world.require(whole, f"{at} lacks what follows {known}, up to {chunk.after}")
        known = max(known, chunk.index)
        for entry in chunk.entries:
            world.require(world.committed[entry.index] == entry.command, f"{at} tells another entry at {entry.index}")
    written = member.running.archive.written
    world.require(known >= written or _was_sent(world, member, written), f"{at} ends at {known}")


def _was_sent(world: Simulation, member: Member, index: int) -> bool:
    """Return whether a member received a snapshot at `index`.

    A member that crashes right after storing the file never installs it, but restarts from it.
    """
    return index in world.installed[member.number] or name_of(index) in member.disk.received


def check_counters(world: Simulation, state: State) -> None:
    """Check that no transaction was applied twice: each counter equals its number of markers."""
    raised: dict[str, int] = defaultdict(int)
    for document in state.group("done", "").values():
        raised[document.value.decode()] += 1
    for name, document in state.group("counters", "").items():
        world.require(int(document.value) == raised[name], f"counter {name} was raised twice by one")
