"""The order in which a task must take this member's locks, so that no two tasks wait for each other.

`Locks` logs an error if a task breaks the order, and then takes the lock anyway. The tests fail on that error.
"""

from enum import IntEnum, auto

OUT_OF_ORDER = "lock is taken out of order"
"""The message that is logged when a task takes locks out of order."""


class Rank(IntEnum):
    """The position of a lock in the lock order. A task may wait only for a rank above all the locks it holds."""

    MEMBERSHIP = auto()
    SERVER = auto()
    BATCH = auto()
    """Locks for work that locks instances one after another, such as the change of a profile."""
    REPLICATION = auto()
    INSTANCE = auto()
    VOLUME = auto()
    SENT = auto()
    RECEIVED = auto()
    STEP = auto()
    """Locks for one step of the work on an instance or volume, such as setting up its pool or unpacking its image."""
    IMAGE = auto()
    MOUNT = auto()
    LEAF = auto()
    """Locks under which no other lock is taken."""


_PREFIXES = {
    Rank.MEMBERSHIP: ("cluster", "removal"),
    Rank.SERVER: ("certificate", "configuration", "evacuation"),
    Rank.BATCH: ("evacuation:", "profile:", "publish", "start:", "unknown", "updates:"),
    Rank.REPLICATION: ("replication-",),
    Rank.SENT: ("sent-",),
    Rank.RECEIVED: ("received-",),
    Rank.STEP: (
        "daemon storage",
        "download:",
        "fill:",
        "network:",
        "pool:",
        "restored files:",
        "size:",
        "streams:",
        "trash:",
        "unpack:",
    ),
    Rank.IMAGE: ("image:", "image-volume:"),
    Rank.MOUNT: ("mounted:",),
    Rank.LEAF: ("image-list:", "login ", "logs:", "maas:", "report:"),
}
"""How the names of the locks of each rank begin. The locks of instances and custom volumes are named by their IDs."""
_RANKS = {prefix: rank for rank, prefixes in _PREFIXES.items() for prefix in prefixes}


def rank_of(name: str) -> Rank | None:
    """Return the rank of a named lock, or None if the order does not list it."""
    return _RANKS.get(max(filter(name.startswith, _RANKS), key=len, default=""))


def is_in_order(held: Rank, wanted: Rank, *, may_share_rank: bool = False) -> bool:
    """Return whether a task that holds a lock of the rank `held` may wait for a lock of the rank `wanted`."""
    return held < wanted or (held is wanted and may_share_rank)
