"""Reasons why a member has stopped accepting writes."""

from lxdnode.raft.consensus.election import Election


class HaltReasons:
    """Flags that record why this member has stopped accepting writes.

    Attributes:
        removed: Other members reported that this member was removed from the cluster.
        needs_level: A committed entry requires this newer schema version. The log is kept, but nothing more is applied.
        superseded: A cluster recovery started a new epoch without this member (raft/DESIGN.md, "Recovery").
    """

    def __init__(self, election: Election) -> None:
        self._election = election
        self.removed = False
        self.needs_level: int | None = None
        self.superseded = False
        self.is_halted = False
        """Whether this member must reject writes even if it has quorum."""

    def mark_removed(self) -> None:
        self.removed = self._election.barred = True

    def mark_outdated(self, level: int) -> None:
        self.needs_level, self.is_halted, self._election.barred = level, True, True

    def mark_superseded(self) -> None:
        self.superseded = self.is_halted = self._election.barred = True
