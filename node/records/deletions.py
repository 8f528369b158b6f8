"""The reasons for a deletion that a record in the phase `deleting` keeps, for whoever resumes the deletion.

`node/storage/deletions.py` has the other reasons, and the functions that take them.
"""

import msgspec


class Requested(msgspec.Struct, frozen=True, tag=True):
    """A user has asked for the deletion, or has made the instance ephemeral. `requestor` is "" if it is unknown."""

    requestor: str = ""

    def __str__(self) -> str:
        return f"requested by {self.requestor or 'a user'}"


class Expired(msgspec.Struct, frozen=True, tag=True):
    """A retention period has ended, or the trash is over its limit. `rule` names which, such as `trash.retention`."""

    rule: str

    def __str__(self) -> str:
        return f"expired by {self.rule}"


class Scratch(msgspec.Struct, frozen=True, tag=True):
    """The data is temporary or a cache, or the work that has created it is being undone."""


class Moved(msgspec.Struct, frozen=True, tag=True):
    """A custom volume has been copied to the volume with the ID `successor`, which has taken its place.

    This is not a reason yet. The successor may be lost before the deletion, so `Retirement.retire` must confirm it.
    """

    successor: str


RecordedReason = Requested | Expired | Scratch
