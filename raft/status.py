"""Point-in-time Raft status of a member."""

from dataclasses import dataclass
from typing import Self

from lxdnode.raft.consensus.raw_node import RawNode
from lxdnode.raft.fsm.transaction import Members


@dataclass(frozen=True, slots=True)
class Status:
    """This member's current view of the Raft cluster.

    Attributes:
        missing: The unreachable voters if quorum is lost, otherwise empty.
        removed: Other members reported that this member was removed.
        needs_level: Unsupported schema version that stopped this member from applying entries.
        superseded: A cluster recovery excluded this member.
        disk_full: There is no space for the log, for a write, or for a snapshot that is still needed.
        held: On the leader, the highest log index on each member's disk.
    """

    member: int
    term: int
    leader: int | None
    applied: int
    commit: int
    last: int
    members: Members
    connected: tuple[int, ...]
    missing: tuple[int, ...]
    removed: bool
    needs_level: int | None
    superseded: bool
    disk_full: bool
    held: dict[int, int]

    @property
    def has_quorum(self) -> bool:
        """Whether this member knows a leader and reaches a majority of the voters."""
        return self.leader is not None and not self.missing

    @classmethod
    def from_node(cls, driver: RawNode, *, is_low_on_space: bool = False) -> Self:
        core, journal = driver.core, driver.journal
        return cls(
            member=driver.identity.member,
            term=core.term,
            leader=core.leader,
            applied=core.applied,
            commit=core.commit,
            last=journal.last,
            members=journal.members,
            connected=tuple(sorted(driver.connected)),
            missing=driver.unreachable_voters,
            removed=driver.halt.removed,
            needs_level=driver.halt.needs_level,
            superseded=driver.halt.superseded,
            disk_full=is_low_on_space or driver.lacks_space,
            held={member: core.match_index(member) for member in journal.members.all},
        )
