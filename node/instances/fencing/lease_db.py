"""The lease protocol, without I/O, so that the Raft simulation runs it too (node/failover/DESIGN.md)."""

import msgspec

from lxdnode.node.records.failover import LEASES, Lease
from lxdnode.node.store.tables import Tx, View


def acquire(tx: Tx, member: int, lease: Lease) -> None:
    """Give a member a new failover lease, which is its time-limited permission to run protected instances.

    This cancels a revocation of the previous lease, and any failover that is not committed yet. The member's deadline
    must already be at most `lease.duration` seconds away.
    """
    tx.put(LEASES, str(member), lease)


def renewed_until(view: View, member: int, token: str, started: float) -> float | None:
    """Return the new deadline of a member's lease, or None if the member must acquire a new one.

    Args:
        view: The database after a read barrier or a commit.
        token: The token of the last acquisition that the member has proposed. An earlier acquisition could be replaced
            at any time.
        started: The member's clock before the barrier or the commit began.
    """
    lease = view.get(LEASES, str(member))
    return started + lease.duration if lease and (lease.token, lease.state) == (token, "active") else None


def revoke(tx: Tx, member: int, token: str) -> None:
    """Revoke a member's failover lease, so that it cannot be renewed and will run out.

    Nothing happens if the member has acquired a new lease in the meantime.
    """
    lease = tx.get(LEASES, str(member))
    if lease and (lease.token, lease.state) == (token, "active"):
        tx.put(LEASES, str(member), msgspec.structs.replace(lease, state="revoked"))


def expire(tx: Tx, member: int, token: str) -> bool:
    """Mark a revoked failover lease as expired, which allows the member's instances to fail over.

    The lease must come from `ExpiryTimer.due`. Returns False if the member has acquired a new lease.
    """
    lease = tx.get(LEASES, str(member))
    if lease is None or (lease.token, lease.state) != (token, "revoked"):
        return False
    tx.put(LEASES, str(member), msgspec.structs.replace(lease, state="expired"))
    return True


class ExpiryTimer:
    """Finds the revoked leases that have certainly run out.

    Every successful renewal began before the revocation was committed, and so before any member saw it. All members
    keep this time, so that a new leader need not start waiting again.
    """

    def __init__(self) -> None:
        self._seen_at: dict[str, float] = {}

    def due(self, view: View, now: float) -> list[tuple[int, str]]:
        """Return (member ID, token) for each revoked lease that has certainly run out.

        `now` is from a monotonic clock, and must be read after `view`.
        """
        revoked = {int(member): lease for member, lease in view.all(LEASES) if lease.state == "revoked"}
        self._seen_at = {lease.token: self._seen_at.get(lease.token, now) for lease in revoked.values()}
        return [
            (member, lease.token)
            for member, lease in revoked.items()
            if now - self._seen_at[lease.token] > lease.longest_remainder
        ]
