"""How a member sees the log at a moment, as one value."""

from dataclasses import dataclass
from typing import Self

from lxdnode.raft.driver import Driver
from lxdnode.raft.transaction import Members


@dataclass(frozen=True, slots=True)
class Status:
    """How this member sees the log. `missing` names the voters that a majority lacks; `needs_level` the level that
    stopped it from applying; `removed`: the others said that it is no member any more; `superseded`: the cluster was
    recovered without it. `held`, as leader: up to which index each member has the log on its disk.
    `disk_full`: it has no room for the journal or a change, or had none for a snapshot that it still lacks."""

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

    @classmethod
    def of(cls, driver: Driver, *, is_cramped: bool = False) -> Self:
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
            missing=driver.missing,
            removed=driver.halt.removed,
            needs_level=driver.halt.needs_level,
            superseded=driver.halt.superseded,
            disk_full=is_cramped or driver.disk_full or driver.receiver.unfit > core.applied,
            held={member: core.match(member) for member in journal.members.all},
        )
