"""The reasons for deleting data that are stored in the database.

A record in the phase `deleting` keeps its reason, so that an interrupted deletion can be resumed with it.

`node/storage/deletions.py` has the other reasons, and the functions that take them.
"""

import msgspec


class Requested(msgspec.Struct, frozen=True, tag=True):
    """Deletion reason: a user has asked for it, or has made the instance ephemeral. `requestor` is "" if unknown."""

    requestor: str = ""

    def __str__(self) -> str:
        return f"requested by {self.requestor or 'a user'}"


class Expired(msgspec.Struct, frozen=True, tag=True):
    """Deletion reason: a retention period has ended, or the trash is over its limit.

    `rule` names the rule that applied, such as `trash.retention`.
    """

    rule: str

    def __str__(self) -> str:
        return f"expired by {self.rule}"


class Scratch(msgspec.Struct, frozen=True, tag=True):
    """Deletion reason: the data is temporary or a cache, or the work that has created it is being undone."""


class Moved(msgspec.Struct, frozen=True, tag=True):
    """A custom volume has been copied to the volume with the ID `successor`, which has taken its place.

    This alone does not justify deleting the old volume. The successor may be lost before the deletion, so
    `Retirement.retire` must first confirm that the successor still exists.
    """

    successor: str


RecordedReason = Requested | Expired | Scratch
