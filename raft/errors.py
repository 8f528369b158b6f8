"""Exceptions raised by the Raft layer. Transaction outcomes, including conflicts, are returned as values."""

from collections.abc import Sequence


class RaftError(Exception):
    """Base class of Raft errors.

    Where a subclass guarantees that a transaction was not proposed, that covers only the failed call. An earlier
    attempt with the same transaction ID may still be in the log.
    """


class NotProposed(RaftError):
    """The transaction was not proposed because there is no quorum. `missing` lists the unreachable voters' IDs."""

    def __init__(
        self, missing: Sequence[int], reason: str = "no quorum: a majority of the voters is unreachable"
    ) -> None:
        self.missing = tuple(missing)
        names = ", ".join(str(member) for member in self.missing)
        super().__init__(f"{reason} (missing members: {names})" if names else reason)


class DiskFull(RaftError):
    """The transaction was not proposed because this member's disk is full."""

    def __init__(self) -> None:
        super().__init__("the disk of this member is full")


class Outdated(RaftError):
    """The transaction was not proposed because this daemon is too old for the cluster.

    A committed entry requires schema version `needed`. The member stops applying entries until it is upgraded.
    """

    def __init__(self, needed: int) -> None:
        self.needed = needed
        super().__init__(
            f"the Raft log requires schema version {needed}, which this version of lxd-node does not support"
        )


class Superseded(RaftError):
    """The transaction was not proposed because a cluster recovery excluded this member."""

    def __init__(self) -> None:
        super().__init__("the cluster was recovered without this member")


class OutcomeUnknown(RaftError):
    """The transaction was proposed, but its outcome did not arrive in time. Retrying with the same ID is safe."""

    def __init__(self, transaction: str) -> None:
        super().__init__(f"outcome unknown, transaction {transaction}")


class Stale(RaftError):
    """The leader did not confirm a read in time, so the local state at log index `index` may be out of date."""

    def __init__(self, index: int) -> None:
        self.index = index
        super().__init__(f"no response from the leader; the local database is at index {index}")


class TooLarge(RaftError):
    """A transaction exceeds the size limit.

    `object` is its largest record, as table/group/name. `size` and `limit` are in bytes.
    """

    def __init__(self, object: str, size: int, limit: int) -> None:
        self.object, self.size, self.limit = object, size, limit
        super().__init__(f"the change to {object} is too large: {size} bytes, but a transaction is limited to {limit}")


class MembershipRefused(RaftError):
    """The requested cluster membership change is not allowed. The message gives the reason."""


class HandshakeRejected(RaftError):
    """The Raft handshake failed because the peer has an unexpected cluster ID, epoch or member ID."""
