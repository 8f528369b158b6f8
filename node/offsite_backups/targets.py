"""The configuration keys of backup targets, and their queries and transaction functions."""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec

from lxdnode.drivers.config import InvalidKey, Key, Table, between, boolean, is_true, parse_bits
from lxdnode.drivers.restic.access import CA_CERTIFICATE, CREDENTIALS, HOST_KEY, REGION, kind_of
from lxdnode.drivers.storage.snapshot_keys import check_backup_schedule
from lxdnode.node.errors import Invalid
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.offsite_backups import (
    BACKUPS,
    JOBS,
    PENDING,
    RECOVERY,
    SERIES,
    TARGET_STATES,
    TARGETS,
    Series,
    Target,
    TargetState,
)
from lxdnode.node.store.tables import Tx, View

_MAX_KEPT = 1000
_MAX_SECRET = 16384
_KINDS_OF_KEY = {HOST_KEY: ("sftp",), REGION: ("s3",), CA_CERTIFICATE: ("s3", "rest")}


def _rate(value: str) -> None:
    parse_bits(value)


def _host_key(value: str) -> None:
    if value and not re.fullmatch(r"[\w.@-]+ [A-Za-z0-9+/]+=*( [ -~]*)?", value, re.ASCII):
        raise ValueError('expected a public key such as "ssh-ed25519 AAAA..."')


def _region(value: str) -> None:
    if not re.fullmatch(r"[\w-]*", value, re.ASCII):
        raise ValueError("expected a name such as eu-central-1")


def _certificate(value: str) -> None:
    if value and "-----BEGIN CERTIFICATE-----" not in value:
        raise ValueError("expected a certificate in PEM format")


def _keep(period: str, default: int, doc: str, minimum: int = 0) -> Key:
    return Key(f"keep.{period}", between("number of backups", minimum, _MAX_KEPT), str(default), live=True, doc=doc)


TARGET_KEYS = Table(
    'Invalid backup target configuration key "{key}"',
    [
        Key("append_only", boolean, "false", live=True, doc="The target refuses deletions, so it is never pruned"),
        _keep("last", 3, "Number of newest backups to keep of each object", minimum=1),
        _keep("daily", 7, "Number of days for which to keep the last backup of the day"),
        _keep("weekly", 4, "Number of weeks for which to keep the last backup of the week"),
        _keep("monthly", 6, "Number of months for which to keep the last backup of the month"),
        Key("limits.download", _rate, live=True, doc="Bandwidth of each restore or verification, such as `100Mbit`"),
        Key("limits.upload", _rate, live=True, doc="Bandwidth of each backup, such as `100Mbit`"),
        Key("prune.schedule", check_backup_schedule, "@daily", live=True, doc="When to delete expired backups' data"),
        Key(REGION, _region, live=True, doc="Region of the bucket, if its server does not name it"),
        Key(HOST_KEY, _host_key, live=True, doc="Public key of the SFTP server. Required for SFTP"),
        Key(CA_CERTIFICATE, _certificate, live=True, doc="Certificate to trust instead of the system's, in PEM format"),
        Key("verify.percent", between("percentage", 1, 100), "100", live=True, doc="Part of the data to read back"),
        Key("verify.schedule", check_backup_schedule, "@weekly", live=True, doc="When to verify the repository"),
        Key("user.*", live=True, doc="Free-form user data"),
    ],
    invalid='Invalid value for backup target configuration key "{key}": {error}',
)


def setting(target: Target, name: str) -> str:
    """Return the value of a target's configuration key, or its default."""
    return TARGET_KEYS.value(target.config, name)


def is_append_only(target: Target) -> bool:
    """Return whether nothing may be deleted from a target."""
    return is_true(setting(target, "append_only"))


def state_of(view: View, id: str) -> TargetState:
    """Return the state of the maintenance of the target with an ID."""
    return view.get(TARGET_STATES, id) or TargetState()


def maintenance_error(target: Target, state: TargetState) -> str:
    """Return why the last verification or pruning of a target has failed, or ""."""
    return state.verification.error or ("" if is_append_only(target) else state.pruning.error)


def target_url(name: str) -> str:
    """Return the API URL of a target."""
    return url("backup-targets", name)


def validate(target: Target, state_directory: Path) -> None:
    """Raise Invalid unless a target's name, location, keys and secrets are well-formed and fit together."""
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]{0,62}", target.name, re.ASCII):
        raise Invalid("Invalid backup target name: use at most 63 letters, digits, dots, hyphens and underscores")
    try:
        kind = kind_of(target.location)
        TARGET_KEYS.validate(target.config)
    except (InvalidKey, ValueError) as error:
        raise Invalid(str(error)) from None
    if kind == "directory" and (".." in Path(target.location).parts or target.location.strip("/") == ""):
        raise Invalid('Invalid location: name a directory below /, without ".."')
    if kind == "directory" and Path(target.location).is_relative_to(state_directory):
        raise Invalid(f"Invalid location: backups in {state_directory} would be lost with the server's data")
    if misplaced := sorted(key for key in target.config if kind not in _KINDS_OF_KEY.get(key, (kind,))):
        raise Invalid(f'Key "{misplaced[0]}" does not apply to a target of the kind "{kind}"')
    if kind == "sftp" and HOST_KEY not in target.config:
        raise Invalid(f"A target on SFTP needs {HOST_KEY}: the server's public key, as ssh-keyscan prints it")
    _check_secret(target, kind)


def _check_secret(target: Target, kind: str) -> None:
    secret = target.secret
    if not secret.key or not secret.key.isprintable() or secret.key != secret.key.strip():
        raise Invalid(
            "The repository needs a key for its encryption. Give one line of text, and keep a copy of the key outside "
            "the cluster"
        )
    if any(len(value) > _MAX_SECRET or "\0" in value for value in (secret.key, *secret.credentials.values())):
        raise Invalid(f"A key or credential must have at most {_MAX_SECRET} characters, and no NUL")
    expected = CREDENTIALS[kind]
    if secret.credentials.keys() != set(expected) and (secret.credentials or kind != "rest"):
        needed = f"the credentials {' and '.join(expected)}" if expected else "no credentials"
        raise Invalid(f'A target of the kind "{kind}" takes {needed}')


def add(tx: Tx, id: str, target: Target) -> None:
    """Insert a valid target.

    Raises:
        AlreadyExists: The name is taken.
        Invalid: Another target has the location or the repository.
    """
    tx.register_name(TARGETS.kind, target.name, id, f'Backup target "{target.name}" already exists')
    _put(tx, id, target)
    tx.event("backup-target-created", target_url(target.name))


def update(tx: Tx, id: str, old: Target, new: Target) -> None:
    """Replace a target with a valid one of the same name, unless it has changed since it was `old`."""
    if tx.get(TARGETS, id) != old:
        raise Invalid(f'Backup target "{old.name}" was changed meanwhile by another request. Try again')
    _put(tx, id, new)
    tx.event("backup-target-updated", target_url(new.name))


def record_repository(tx: Tx, id: str, repository: str) -> None:
    """Record the ID of the repository that is now at a target's location.

    Raises:
        Invalid: Another target has that repository.
    """
    if (target := tx.get(TARGETS, id)) and target.repository != repository:
        _put(tx, id, msgspec.structs.replace(target, repository=repository))


def _put(tx: Tx, id: str, target: Target) -> None:
    for other_id, other in tx.all(TARGETS):
        if other_id != id and other.location.rstrip("/") == target.location.rstrip("/"):
            raise Invalid(f'Backup target "{other.name}" has this location already')
        if other_id != id and target.repository and other.repository == target.repository:
            raise Invalid(
                f'Backup target "{other.name}" already has the repository at {target.location}, or a copy of it. Two '
                "targets would delete each other's backups. Use that target, or choose an empty location"
            )
    tx.put(TARGETS, id, target)


def remove(tx: Tx, name: str) -> str:
    """Delete a backup target and return its ID. `deletions_of_orphans` later deletes its backups' records."""
    id, _target = tx.get_by_name(TARGETS, name)
    if (recovery := tx.get(RECOVERY, PENDING)) and recovery.target == id:
        raise Invalid(f'A disaster recovery from "{name}" is in progress. Finish it first: lxd-node backup recover')
    tx.release_name(TARGETS.kind, name)
    tx.delete(TARGETS, id)
    tx.delete(TARGET_STATES, id)
    for job, _record in list(tx.all(JOBS, id)):
        tx.delete(JOBS, job, id)
    tx.event("backup-target-deleted", target_url(name))
    return id


def all_series(view: View) -> Iterator[Series]:
    """Yield every series (the backups of one object on one target), even if its target has been removed."""
    for group in sorted(view.state.groups(SERIES.name)):
        yield from (series for _key, series in view.all(SERIES, group))


def deletions_of_orphans(view: View) -> Iterator[partial[None] | None]:
    """Yield transaction functions that delete the backup records of targets which have been removed.

    For each series of backups whose target still exists, None is yielded, so that the caller can pause a long scan.
    """
    for series in all_series(view):
        yield None if view.get(TARGETS, series.target) else partial(delete_series, series=series)


def delete_series(tx: Tx, series: Series) -> None:
    """Delete the database records of one object's backups on one target. The repository is not changed."""
    for id in list(tx.raw_records(BACKUPS.name, series.key)):
        tx.delete(BACKUPS, id, series.key)
    tx.delete(SERIES, series.key, series.project_id)
