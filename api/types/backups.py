"""Request and response types of /1.0/instances/NAME/backups."""

from datetime import UTC, datetime

import msgspec

from lxdnode.api.types.bounds import Name

NEVER = datetime(1, 1, 1, tzinfo=UTC)
"""Go's zero time, which means "never"."""


class BackupsPost(msgspec.Struct):
    """Request to create an instance backup. An empty `name` is generated; `expires_at` is a newer name for `expiry`."""

    name: Name = ""
    expiry: datetime | None = None
    expires_at: datetime | None = None
    container_only: bool = False
    instance_only: bool = False
    optimized_storage: bool = False
    compression_algorithm: str = ""


class BackupPost(msgspec.Struct):
    """Request to rename an instance backup."""

    name: Name = ""


class Backup(msgspec.Struct):
    """An instance backup. `container_only` is the older name of `instance_only`."""

    name: str
    created_at: datetime
    expires_at: datetime
    container_only: bool
    instance_only: bool
    optimized_storage: bool


class LegacyBackup(msgspec.Struct):
    """An instance backup under /1.0/containers. `name` has the form `INSTANCE/BACKUP`."""

    name: str
    creation_date: datetime
    expiry_date: datetime
    container_only: bool
    optimized_storage: bool
