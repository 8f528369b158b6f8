"""Database records of off-site backups. Times are Unix timestamps, where 0 means never.

The repository is the source of truth. `SERIES` and `BACKUPS` are a catalogue of it, which `catalog.py` can rebuild.
"""

from typing import Literal

from msgspec.structs import replace

from lxdnode.node.store.tables import Record, Table, Tx, View

Kind = Literal["instance", "volume", "image", "configuration"]
"""The kind of object that a backup contains. `configuration` is the cluster's database."""
Purpose = Literal["backup", "read", "prune"]
SCHEDULE = "backups.schedule"


class Secret(Record, frozen=True):
    """The key of a repository, and the credentials for its server by name."""

    key: str = ""
    credentials: dict[str, str] = {}


class Target(Record, frozen=True):
    """Database record of a backup target, keyed by its ID. `secret` is never shown.

    Attributes:
        repository: The ID of the restic repository that was last found at `location`. A location can have several
            spellings, so only this ID tells whether two targets would prune each other's backups.
    """

    name: str = ""
    description: str = ""
    location: str = ""
    config: dict[str, str] = {}
    secret: Secret = Secret()
    created_at: float = 0.0
    repository: str = ""


class Outcome(Record, frozen=True):
    """The result of recurring work on off-site backups, such as a restore test.

    Attributes:
        error: Why the last attempt has failed, or "" if it succeeded.
        output: The end of the output of a restore test's failed command. It may contain the guest's secrets.
    """

    succeeded_at: float = 0.0
    failed_at: float = 0.0
    error: str = ""
    output: str = ""


class TargetState(Record, frozen=True):
    """Database record of a target's maintenance, keyed by target ID.

    Attributes:
        damage: The errors that the last complete verification has found, or "". No backup expires while there are
            errors.
        sequence: The last sequence number that a backup to this target was given.
    """

    verification: Outcome = Outcome()
    pruning: Outcome = Outcome()
    damage: str = ""
    sequence: int = 0


class Series(Record, frozen=True):
    """Database record of the backups of one object on one target, keyed by `project_id` and `key`.

    Attributes:
        target: ID of the target.
        subject: ID of the object, which may have been deleted.
        project_id: Decides which clients see the backups, because a project's name can be reused. It is "" for the
            configuration and for another cluster's backups, which only administrators see.
        project: The project's name at the last backup. For a volume, `pool` is the pool's name at that time.
        name: The object's name at the last backup, or the name that an instance had when it left the project.
        is_foreign: Another cluster has written the backups, so they never expire.
    """

    target: str = ""
    subject: str = ""
    kind: Kind = "instance"
    project_id: str = ""
    project: str = ""
    name: str = ""
    pool: str = ""
    is_foreign: bool = False
    backup: Outcome = Outcome()
    test: Outcome = Outcome()

    @property
    def key(self) -> str:
        """The key that identifies one object's backups on one target. It groups their records in `BACKUPS`."""
        return f"{self.target}:{self.project_id}:{self.subject}"


class Wait(Record, frozen=True):
    """Database record of a scheduled object that lacks a sufficient backup, keyed by its ID and by `wait_key`.

    Attributes:
        last: ID of the object's newest backup, which lacks a volume or is from the future, or "" if it has no backup.
        since: When that was first noticed.
    """

    series: Series
    last: str
    since: float


def wait_key(series: Series) -> str:
    """Return the key of the `Wait` record that says since when an object has lacked a backup on one target."""
    return f"{series.target}:{series.project_id}"


class VolumeRef(Record, frozen=True):
    """A custom volume in a backup, as it was named then."""

    id: str = ""
    project: str = ""
    pool: str = ""
    name: str = ""


class InstanceRef(Record, frozen=True):
    """One of the instances in a backup of several instances, as it was at the time of the backup."""

    id: str = ""
    name: str = ""
    was_running: bool = False
    stack: str = ""


class Backup(Record, frozen=True):
    """Database record of a complete backup, keyed by its series' key and its ID.

    The backup of a group is stored once, and is listed in the series of each instance: see `listings`.

    Attributes:
        sequence: A number that orders the backups. It is higher than that of every earlier backup in the repository or
            the cluster.
        created_at: When the data was captured, by the clock of its member, which may have been wrong.
        location: Name of the member that had the object.
        size: Bytes in all files, without the holes of sparse ones.
        added: Bytes that the repository did not have yet, before compression.
        is_missing: The backup has disappeared from the repository.
        group: All instances in the backup, if there are several.
        stack: The stack of the instance under which the backup is listed, or "". The backup has all instances of that
            stack.
    """

    id: str = ""
    sequence: int = 0
    created_at: float = 0.0
    location: str = ""
    size: int = 0
    added: int = 0
    volumes: list[VolumeRef] = []
    was_running: bool = False
    is_missing: bool = False
    group: list[InstanceRef] = []
    stack: str = ""

    @property
    def order(self) -> tuple[int, float]:
        """The sort key that puts older backups first. The time decides only between equal sequence numbers."""
        return self.sequence, self.created_at


def listings(series: Series, backup: Backup) -> list[tuple[Series, Backup]]:
    """Return the catalogue entries for a stored backup: one entry for each instance or volume that it is listed under.

    In a backup of several instances, all instances but the first list the backup under the ID `ID-NUMBER`.
    """
    return [
        (
            replace(series, subject=instance.id, name=instance.name),
            replace(
                backup,
                id=f"{backup.id}-{number}" if number else backup.id,
                was_running=instance.was_running,
                stack=instance.stack,
            ),
        )
        for number, instance in enumerate(backup.group)
    ] or [(series, backup)]


def stored_id(id: str) -> str:
    """Return a backup's ID in the repository, given one of the IDs under which it is listed."""
    return id.partition("-")[0]


def position_in_group(id: str) -> int:
    """Return which instance of a backup the backup ID `id` stands for, as an index into `Backup.group`.

    A backup of several instances is listed under a different ID for each instance.
    """
    return int(id.partition("-")[2] or 0)


class Job(Record, frozen=True):
    """Database record of work that uses a repository, keyed by target ID and job ID. A backup has its job's ID.

    Attributes:
        incarnation: The incarnation of the daemon that does the work.
        series: The key of the series to which a backup adds.
        operation: URL of the operation.
        is_waiting: Pruning waits for other jobs, and only keeps new backups from starting.
    """

    purpose: Purpose = "read"
    member: int = 0
    incarnation: int = 0
    series: str = ""
    operation: str = ""
    is_waiting: bool = False


class PendingRecovery(Record, frozen=True):
    """Database record of a disaster recovery, until the administrator confirms that the old cluster is gone.

    Attributes:
        target: ID of the target from which the cluster is being restored.
        configuration: ID of the backup of the database.
        before: Later backups are not used. 0 for no limit.
    """

    target: str = ""
    configuration: str = ""
    before: float = 0.0


TARGETS = Table("backup-targets", Target, "backup_target")
TARGET_STATES = Table("backup-target-states", TargetState)
SERIES = Table("backup-series", Series)
BACKUPS = Table("offsite-backups", Backup)
WAITS = Table("backup-waits", Wait)
JOBS = Table("backup-jobs", Job)
RECOVERY = Table("backup-recovery", PendingRecovery)
PENDING = "pending"
"""The ID of the only record in `RECOVERY`."""


def is_paused(view: View) -> bool:
    """Return whether this cluster was recovered from backups, and the old cluster is not yet confirmed to be gone.

    Until then, backups, autostart and fixed addresses are paused, so that they cannot disturb the old cluster.
    """
    return view.get(RECOVERY, PENDING) is not None


def pass_on_waits(tx: Tx, id: str, successor: str) -> None:
    """Keep the time since which a volume has lacked a backup, when a move gives the volume the new ID `successor`."""
    for key, wait in list(tx.all(WAITS, id)):
        tx.delete(WAITS, key, id)
        if not wait.last:
            tx.put(WAITS, key, replace(wait, series=replace(wait.series, subject=successor)), successor)


def keep_last_name(tx: Tx, project_id: str, instance_id: str, name: str) -> None:
    """Keep the backups of an instance under its name, when it is deleted or moves to another project.

    After a rename, the backups would otherwise be listed under the old name again, and be restored into whichever
    instance has that name now.
    """
    for target in tx.peek.raw_records(TARGETS.name, ""):
        key = Series(target=target, project_id=project_id, subject=instance_id).key
        series = tx.get(SERIES, key, project_id)
        if series and series.name != name:
            tx.put(SERIES, key, replace(series, name=name), project_id)
