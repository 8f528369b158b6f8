"""Request and response types for off-site backups. Sizes are in bytes."""

from datetime import datetime
from typing import Literal

import msgspec

from lxdnode.node.offsite_backups.catalog import Condition
from lxdnode.node.offsite_backups.coverage import State
from lxdnode.node.offsite_backups.restore_plan import RestoreChange
from lxdnode.node.records.offsite_backups import Kind


class BackupTargetPatch(msgspec.Struct):
    """Changes to a backup target. `config` and `credentials` are merged, and an empty value removes its key."""

    description: str | None = None
    location: str = ""
    key: str = ""
    config: dict[str, str] = {}
    credentials: dict[str, str] = {}


class BackupTargetsPost(BackupTargetPatch):
    """A new backup target. The client chooses the key of a new repository, and must keep it: no response has it."""

    name: str = ""


class BackupTargetPost(msgspec.Struct):
    """Maintenance of a backup target."""

    action: Literal["check", "verify", "prune"]


class BackupTarget(msgspec.Struct):
    """A backup target.

    Attributes:
        credentials: The names of the credentials that are set.
        damage: What the last verification has found, or "".
        error: Why the last verification or pruning has failed, or "".
    """

    name: str
    description: str
    location: str
    config: dict[str, str]
    credentials: list[str]
    verified_at: datetime | None
    pruned_at: datetime | None
    damage: str
    error: str


class BackupVolume(msgspec.Struct):
    """A custom volume in a backup. It has its present name and member if it still exists."""

    id: str
    pool: str
    name: str
    location: str


class OffsiteBackup(msgspec.Struct):
    """A complete off-site backup.

    Attributes:
        name: The object's present name, or its last one if it has been deleted.
        location: The member that had the object.
        added: The size of the data that was new to the repository. It is 0 for restricted clients.
        group: The other instances in the backup. Each lists it too, with another suffix in its `id`.
        stack: The stack that the instance was in, or "". The backup has that whole stack.
    """

    id: str
    target: str
    kind: Kind
    project: str
    name: str
    pool: str
    location: str
    created_at: datetime
    size: int
    added: int
    volumes: list[BackupVolume]
    status: Condition
    group: list[str]
    stack: str


class OffsiteBackupsPost(msgspec.Struct):
    """A request to back up one object now. `pool` is that of a volume, and `backup_target` is "" for all targets."""

    kind: Kind = "instance"
    name: str = ""
    pool: str = ""
    backup_target: str = ""


class OffsiteRestorePost(msgspec.Struct):
    """A request to restore a backup. By default, everything gets its last name, and its saved project and pool.

    The instances that share its volumes are restored too, unless `keep_volumes`, `volume` or `path` is given.

    Attributes:
        stack: Restore the instance's whole stack, with its networks and its address. `name` is then that of the stack,
            and another name gives a copy that is cut off from the original. `replace` stops the stack by itself.
        start: Whether to start the instances of the stack that were running. By default, only a copy is not started.
        replace: Overwrite an existing, stopped instance and its volumes, or an unused volume.
        no_snapshot: Do not keep what `replace` overwrites as a snapshot for seven days.
        overwrite_volumes: Volumes, as POOL/NAME, that may be written although they serve other instances or are not
            those that were saved.
        keep_volumes: Attach the volumes that exist, instead of restoring them.
        keep_addresses: Keep an instance's addresses, DNS aliases and stack although it gets another `name`.
        volume: Restore only this volume of an instance's backup, by its name or ID.
        volume_names: New names for volumes, by their IDs in the backup.
        path: Restore only this file or directory, into the existing instance or volume.
        destination: Another path for it.
        dry_run: Change nothing. The operation only checks the request, and reports the plan.
        plan: The plan of a dry run. The restore fails rather than overwrite anything else.
    """

    name: str = ""
    stack: bool = False
    start: bool | None = None
    project: str = ""
    pool: str = ""
    replace: bool = False
    no_snapshot: bool = False
    overwrite_volumes: list[str] = []
    keep_volumes: bool = False
    keep_addresses: bool = False
    volume: str = ""
    volume_names: dict[str, str] = {}
    path: str = ""
    destination: str = ""
    dry_run: bool = False
    plan: list[RestoreChange] | None = None


class OffsiteTestPost(msgspec.Struct):
    """A request for a restore test. The defaults are the instance's `backups.test.*` keys. `timeout` is in seconds."""

    command: str = ""
    timeout: int = 0


class BackupSubject(msgspec.Struct):
    """The state of an object's backups on one target.

    Attributes:
        operation: The URL of a running backup, or "".
        uncovered: Describes the data of an instance that no backup covers, such as directories of the host.
        group: The other instances that are backed up with it, because they are in its stack or share volumes.
        stack: The name of an instance's stack, or "".
    """

    kind: Kind
    project: str
    name: str
    pool: str
    location: str
    target: str
    schedule: str
    status: State
    message: str
    last_backup_at: datetime | None
    next_backup_at: datetime | None
    tested_at: datetime | None
    operation: str
    uncovered: list[str]
    group: list[str]
    stack: str


class BackupStatus(msgspec.Struct):
    """The state of all objects' backups. They are `paused` while a disaster recovery is unconfirmed."""

    paused: bool
    subjects: list[BackupSubject]


class RecoveryPost(BackupTargetPatch):
    """The repository for a disaster recovery.

    Attributes:
        before: Unix time after which backups are ignored, or 0.
        members: New members by the names of old ones.
        configuration: ID of the backup of the database to restore, as the plan has it.
    """

    before: float = 0.0
    members: dict[str, str] = {}
    configuration: str = ""
