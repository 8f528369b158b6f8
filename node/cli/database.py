"""The `lxd-node store` commands, which read the database files directly, whether or not the daemon is running."""

import json
from pathlib import Path
from typing import Any

import click
import msgspec

from lxdnode.node.cli.client import ApiError, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.history import collect, history_options, print_history
from lxdnode.node.cli.output import echo
from lxdnode.node.errors import Invalid
from lxdnode.node.history import queries
from lxdnode.node.records.schema_version import check_not_too_old, check_stored_version
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from lxdnode.raft.history import files as history_files
from lxdnode.raft.recovery import Contents
from lxdnode.raft.storage.framing import CorruptionError


@click.group()
def store() -> None:
    """Verify and dump this member's copy of the cluster database and its history."""


@store.command()
@directory_option
@click.argument("backup", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
def verify(directory: str | None, backup: Path | None) -> None:
    """Read the database, or the file BACKUP, and verify all checksums."""
    contents = _read(directory, backup)
    identity, documents = contents.identity, sum(1 for _ in _records(contents))
    echo(f"cluster {identity.cluster}, epoch {identity.epoch}, member {identity.member}")
    echo(f"entries up to {contents.position.index} of term {contents.position.term}, {contents.commit} committed")
    echo(f"{documents} records, digest {contents.state.digest()}")


@store.command()
@directory_option
@click.argument("backup", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path))
def dump(directory: str | None, backup: Path | None) -> None:
    """Print every record in the database, or in the file BACKUP, as one line of JSON."""
    for row in _records(_read(directory, backup)):
        echo(json.dumps(row, default=repr))


@store.command()
@directory_option
@history_options
def history(directory: str | None, style: str, diff: bool, **wanted: Any) -> None:
    """Show the change history like `lxd-node history`, but read it from disk so the daemon need not be running."""
    contents = _read(directory, None)
    assert contents.disk is not None, "only a backup has no history files"
    disk, tail = contents.disk, history_files.clip(contents.tail, 0, contents.commit)

    def ask(values: dict[str, str]) -> Any:
        view = View(contents.state)
        try:
            matches = queries.find(disk, queries.parse_query(values, view), [tail])
        except Invalid as error:
            raise ApiError(str(error)) from error
        return msgspec.to_builtins(queries.with_member_names(view, matches))

    print_history(collect(ask, wanted), style, diff)


def _read(directory: str | None, backup: Path | None) -> Contents:
    path = backup or state_directory(directory) / "raft"
    try:
        if not backup:
            check_stored_version(path)
            return recovery.read(path)
        contents = recovery.read_backup(backup.read_bytes())
        check_not_too_old(contents.state.level, f"The backup {backup}")
        return contents
    except Invalid as error:
        raise ApiError(str(error)) from error
    except (CorruptionError, OSError) as error:
        raise ApiError(f"{path}: {error}") from error


def _records(contents: Contents) -> Any:
    state = contents.state
    for table in sorted(state.tables):
        for group in sorted(state.groups(table)):
            for name, document in sorted(state.group(table, group).items()):
                value = queries.decode_redacted(table, name, document.value)
                yield {"table": table, "group": group, "name": name, "revision": document.revision, "value": value}
