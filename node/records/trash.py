"""Database records of the trash, which keeps deleted instances and custom volumes. See node/projects/trash.py."""

from typing import Literal

from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.instances import Instance, Status
from lxdnode.node.records.storage import Volume
from lxdnode.node.store.tables import Record, Table

EntryType = Literal["instance", "volume"]


class TrashedObject(Record, frozen=True):
    """Database record of a deleted instance or custom volume, keyed by its ID. Times are Unix timestamps.

    Attributes:
        project: ID of the project, whose name may be changed or reused.
        pool: ID of the pool.
        member: ID of the member that has the data, or that deletes it from a shared pool.
        stored_as: Name of the volume on the host. `lxd-node adopt` accepts it, should the record be lost.
        size: Bytes that the object allocated from `limits.disk`, or 0 if it had no size.
        record_size: Bytes that its records count towards `limits.database`.
        in_transit: The instance or volume also has its ordinary record, because it is being deleted or restored.
        deletion: Why the data is to be deleted, once the entry has been discarded. This is final.
    """

    type: EntryType
    name: str
    project: str
    pool: str
    member: int
    stored_as: str
    deleted_at: float
    deleted_by: str
    expires_at: float
    size: int = 0
    record_size: int = 0
    in_transit: bool = True
    deletion: RecordedReason | None = None

    @property
    def is_discarded(self) -> bool:
        return self.deletion is not None


class Contents(Record, frozen=True):
    """The last records of an object in the trash, under the same key as its `TrashedObject`.

    These records are large, and are written only once.

    Attributes:
        profiles: The names of the instance's profiles, in the order of their IDs in its record.
        volumes: The IDs of the instance's attached custom volumes, by device.
        overlay_addresses: The IP addresses of the instance's NICs on overlays, by device.
        alias_sharers: The UUIDs of the instances with which the instance has shared DNS aliases.
    """

    instance: Instance | None = None
    status: Status | None = None
    profiles: list[str] = []
    volumes: dict[str, str] = {}
    overlay_addresses: dict[str, list[str]] = {}
    alias_sharers: list[str] = []
    volume: Volume | None = None


TRASH = Table("trash", TrashedObject, "trash")
CONTENTS = Table("trash-contents", Contents)
