"""Request and response types of the trash."""

from datetime import datetime
from typing import Annotated

import msgspec

from lxdnode.api.types.bounds import BOUNDED, Name


class TrashEntry(msgspec.Struct):
    """A deleted instance or custom volume that can be restored.

    Attributes:
        type: `instance` or `volume`.
        location: The cluster member that has the data.
        size: The bytes that it takes from `limits.disk`, or 0 if it had no size.
        used: The bytes that it uses on disk, without its snapshots. Null if that is unknown, or its member is offline.
        measured_at: When `used` was measured.
        deleted_by: The client that deleted it. A restricted client sees only itself here.
        snapshots: The number of its snapshots.
    """

    id: str
    type: str
    name: str
    project: str
    pool: str
    location: str
    size: int
    used: int | None
    measured_at: datetime | None
    snapshots: int
    deleted_at: datetime
    deleted_by: str
    expires_at: datetime


class TrashEntryFull(TrashEntry):
    """A trash entry with the object's own configuration. A volume has no devices and no profiles."""

    description: str
    config: dict[str, str]
    devices: dict[str, dict[str, str]]
    profiles: list[str]


class TrashEntryPost(msgspec.Struct):
    """Request body to restore a trash entry.

    Attributes:
        name: The name to restore it under, or "" for the one that it had.
        without_config: Keys to leave out of an instance, for example because its project now forbids them.
        without_devices: Devices to leave out of an instance.
        without_profiles: Profiles to leave out of an instance.
    """

    name: Name = ""
    without_config: Annotated[list[Name], BOUNDED] = []
    without_devices: Annotated[list[Name], BOUNDED] = []
    without_profiles: Annotated[list[Name], BOUNDED] = []
