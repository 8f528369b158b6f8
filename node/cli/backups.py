"""The `lxd-node backup` commands."""

import shlex
from typing import Any
from urllib.parse import quote, urlencode

import click

from lxdnode.drivers.config import format_size
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.arguments import current_project, project_option, report_change
from lxdnode.node.cli.backup_recovery import recover
from lxdnode.node.cli.backup_targets import follow, run_operation, target
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, escape_unprintable, format_option, format_time, show, yes_option

_BACKUPS = "/1.0/offsite-backups"
_SEE_LIST = 'See "lxd-node backup list"'
_PROTECTED = ("OK", "Excluded")
_ACTIONS = {
    "create": "Create",
    "overwrite": "Overwrite",
    "attach": "Attach the existing",
    "create-empty": "Create an empty",
    "stop": "Stop",
    "skip": "Do not restore the",
}
_some_project = click.option("--project", help="Cover only this project, instead of all projects.")
_backup_option = click.option("--backup", "id", metavar="ID", help="The backup to use, instead of the newest.")
_from_option = click.option("--from", "source", metavar="TARGET", help="Use only the backups on this target.")


@click.group(commands=[target, recover])
def backup() -> None:
    """Back up stacks, instances, volumes, images and the configuration off-site, and restore them.

    Two commands protect everything: `lxd-node backup target add` and `lxd-node config set backups.schedule @daily`.
    """


def _scope(project: str | None) -> dict[str, str]:
    return {"project": project} if project else {"all-projects": "true"}


def _label(row: dict[str, Any]) -> str:
    return escape_unprintable(
        f"{row['kind']} {row['project']}/{row['name']}" if row["project"] else "the configuration"
    )


def _whole_label(row: dict[str, Any]) -> str:
    """Name what is backed up with an object: its stack, or else the object itself."""
    return _label(row | {"kind": "stack", "name": row["stack"]} if row.get("stack") else row)


@backup.command()
@directory_option
@format_option
@_some_project
def status(directory: str | None, style: str, project: str | None) -> None:
    """Show whether each object has a recent backup, and list the data that no backup covers.

    The exit code is 1 if an object has no recent backup, unless that object has opted out of backups.
    """
    rows = Client(state_directory(directory)).request("GET", f"/1.0/backup-status?{urlencode(_scope(project))}")
    rows = rows["subjects"]
    columns = ("project", "kind", "name", "target", "schedule", "status", "last_backup_at", "next_backup_at")
    show(rows, columns, style)
    for row in rows:
        if row["status"] == "OK" and row["message"]:
            echo(f"Note: {_label(row)}: {escape_unprintable(row['message'])}", err=True)
    for line in dict.fromkeys(f"{_label(row)} uses {data}" for row in rows for data in row["uncovered"]):
        echo(f"Not in any backup: {escape_unprintable(line)}", err=True)
    problems: dict[str, list[str]] = {}
    for row in rows:
        if row["status"] not in _PROTECTED:
            problems.setdefault(row["message"], []).append(_whole_label(row))
    for message, labels in problems.items():
        echo(f"{', '.join(dict.fromkeys(labels))}: {escape_unprintable(message)}", err=True)
    if problems:
        raise click.exceptions.Exit(1)


@backup.command()
@directory_option
@_some_project
@click.option(
    "--to",
    "destination",
    metavar="TARGET",
    default="",
    help="Back up only to this backup target, instead of to all targets.",
)
@click.option("--target", "member", default="", help="The member that has the named volumes.")
@click.argument("names", nargs=-1)
def run(directory: str | None, project: str | None, destination: str, member: str, names: tuple[str, ...]) -> None:
    """Back up NAMES now, or everything that has not opted out of backups.

    Each name is a stack, an instance, POOL/VOLUME, or `configuration`. Names are looked up in the current project,
    unless you give --project.

    The instances of a stack are backed up together, and so are instances that share a volume.
    """
    client = Client(state_directory(directory))
    if names:
        subjects = _named_subjects(client, names, project or current_project(), member)
    else:
        subjects = _all_subjects(client, project)
    subjects = _once_per_group(subjects)
    is_clustered = client.request("GET", "/1.0/cluster")["enabled"]
    # The configuration comes last, so that it has whatever the other backups need.
    rounds = (
        [subject for subject in subjects if subject["project"]],
        [subject for subject in subjects if not subject["project"]],
    )
    failures = sum(_back_up(client, some, destination, is_clustered) for some in rounds)
    if failures:
        raise ApiError(f"{failures} of {len(subjects)} backups have failed")


def _all_subjects(client: Client, project: str | None) -> list[dict[str, Any]]:
    rows = client.request("GET", f"/1.0/backup-status?{urlencode(_scope(project))}")["subjects"]
    if any(not row["target"] for row in rows):
        raise ApiError('There is no backup target. Run "lxd-node backup target add"')
    fields = ("kind", "project", "pool", "name", "location")
    return list({tuple(row[name] for name in fields): row for row in rows if row["status"] != "Excluded"}.values())


def _once_per_group(subjects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Drop each instance that is backed up with an earlier one."""
    covered = set[tuple[str, str]]()
    chosen = []
    for subject in subjects:
        project = subject["project"]
        names = {(project, subject["name"]), (project, _whole_label(subject))}
        if subject["kind"] != "instance" or covered.isdisjoint(names):
            chosen.append(subject)
            covered.update((project, name) for name in (*subject["group"], _whole_label(subject)))
    return chosen


def _named_subjects(client: Client, names: tuple[str, ...], project: str, member: str) -> list[dict[str, Any]]:
    rows = client.request("GET", f"/1.0/backup-status?{urlencode(_scope(project))}")["subjects"]
    instances = {row["name"]: row for row in rows if row["kind"] == "instance"}
    stacks = {row["stack"]: row for row in reversed(instances.values()) if row["stack"]}
    subjects = []
    for name in names:
        found = [row for row in (instances.get(name), stacks.get(name)) if row]
        subjects += found or [_named_subject(client, name, project) | {"location": member, "group": []}]
    return subjects


def _with_group(names: list[str]) -> str:
    return escape_unprintable(f" with {', '.join(names)}") if names else ""


def _named_subject(client: Client, name: str, project: str) -> dict[str, Any]:
    pool, _, volume = name.rpartition("/")
    if name == "configuration" and not client.exists(f"/1.0/instances/{name}?{urlencode({'project': project})}"):
        return {"kind": name, "project": "", "pool": "", "name": name}
    return {"kind": "volume" if pool else "instance", "project": project, "pool": pool, "name": volume}


def _back_up(client: Client, subjects: list[dict[str, Any]], destination: str, is_clustered: bool) -> int:
    """Start the backups of subjects, which the members queue, wait for them, and return how many have failed."""
    failures = 0
    started = {}

    def report(subject: dict[str, Any], error: ApiError) -> None:
        nonlocal failures
        failures += 1
        echo(f"Error: cannot back up {_whole_label(subject)}: {escape_unprintable(str(error))}", err=True)

    for subject in subjects:
        query = {"project": subject["project"] or "default"}
        if subject["kind"] == "volume" and subject["location"] and is_clustered:
            query["target"] = subject["location"]
        body = {name: subject[name] for name in ("kind", "name", "pool")} | {"backup_target": destination}
        try:
            started[client.start("POST", f"{_BACKUPS}?{urlencode(query)}", body)] = subject
        except ApiError as error:
            report(subject, error)
    for operation, subject in started.items():
        try:
            done = follow(client, f"backing up {_whole_label(subject)}", operation)
            others = sorted([subject["name"], *done["group"]]) if subject.get("stack") else done["group"]
            echo(f"Backed up {_whole_label(subject)}{_with_group(others)} as {', '.join(done['backups'])}")
        except ApiError as error:
            report(subject, error)
    return failures


def _list(client: Client, project: str | None, name: str) -> list[dict[str, Any]]:
    query = urlencode({"recursion": "1", "name": name, **_scope(project)})
    return list(client.request("GET", f"{_BACKUPS}?{query}"))


@backup.command("list")
@directory_option
@format_option
@_some_project
@click.argument("name", default="")
def list_backups(directory: str | None, style: str, project: str | None, name: str) -> None:
    """List the backups, newest first.

    With NAME, list only the backups of that stack, instance, image or [POOL/]VOLUME.
    """
    rows = _list(Client(state_directory(directory)), None, name)
    rows = [row for row in rows if project in (None, row["project"])]  # The project may no longer exist.
    if style == "table":
        rows = _once_per_stack(rows)
    if style in ("table", "csv"):
        for row in rows:
            row["volumes"] = " ".join(f"{volume['pool']}/{volume['name']}" for volume in row["volumes"])
            row["group"] = " ".join(row["group"])
            row |= {field: format_size(row[field]) for field in ("size", "added")}
    columns = (
        "id",
        "created_at",
        "project",
        "kind",
        "name",
        "location",
        "volumes",
        "size",
        "added",
        "target",
        "status",
        "group",
    )
    show(rows, columns, style)


def _once_per_stack(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Merge the rows that the instances of a stack have for one backup into a row for the stack."""
    merged: dict[tuple[str, str], dict[str, Any]] = {}
    for row in rows:
        if row["stack"]:
            id = row["id"].partition("-")[0]
            group = sorted([row["name"], *row["group"]])
            whole = {"id": id, "kind": "stack", "name": row["stack"], "stack": "", "group": group}
            merged.setdefault((id, row["stack"]), row | whole)
        else:
            merged[row["id"], ""] = row
    return list(merged.values())


def _choose(
    client: Client,
    project: str,
    name: str,
    id: str | None,
    source: str | None,
    member: str | None = None,
    *,
    only_stack: bool = False,
) -> tuple[dict[str, Any], str]:
    """Return the newest backup of a stack, instance, image or POOL/VOLUME, and the ID of the volume to take or "".

    The backup of a stack is that of any of its instances, with the kind `stack`.

    Args:
        member: Of several members' volumes with that name, choose this one's.
        only_stack: Choose the stack even if an instance has the same name.
    """
    of_stack = None
    pool, _, own = name.rpartition("/")
    newest: dict[str, tuple[dict[str, Any], str]] = {}
    for row in _list(client, None, own):
        if id:  # The instances of a group list one backup with different suffixes.
            is_usable = row["id"].partition("-")[0] == id.partition("-")[0]
        else:
            is_usable = row["status"] != "Missing" and row["project"] == project
        if is_usable and source in (None, row["target"]):
            if name and row["stack"] == name:
                of_stack = of_stack or row | {"kind": "stack"}
            if not pool and row["name"] == own and row["kind"] != "volume" and not only_stack:
                newest.setdefault("", (row, ""))
            for volume in row["volumes"]:
                if (volume["pool"], volume["name"]) == (pool, own):
                    newest.setdefault(volume["location"], (row, volume["id"]))
    if of_stack and newest:
        echo(escape_unprintable(f'Note: "{name}" is also a stack. To restore the whole stack, add --stack'), err=True)
    elif of_stack:
        newest[""] = (of_stack, "")
    if not newest:
        hint = "" if pool else "Name a volume as POOL/VOLUME. "
        raise ApiError(f'Project "{project}" has no backup{f" {id}" if id else ""} of "{name}". {hint}{_SEE_LIST}')
    if len(newest) > 1 and member not in newest:
        raise ApiError(
            f'{" and ".join(sorted(newest))} each had a volume "{name}". '
            f"Choose the member with --target, or the backup with --backup. {_SEE_LIST}"
        )
    row, volume_id = newest.get(member or "") or next(iter(newest.values()))
    if row["status"] == "Suspect":
        echo("Warning: the repository is damaged, so this backup may not be readable", err=True)
    return row, volume_id


def _action_url(client: Client, row: dict[str, Any], action: str, member: str | None = None) -> str:
    """Return the URL that restores or tests a backup."""
    query = {"target": member} if member else {}
    # A restricted client must name the backup's project. An administrator can also restore from a deleted one.
    if row["project"] and client.exists(f"/1.0/projects/{quote(row['project'], safe='')}"):
        query["project"] = row["project"]
    return f"{_BACKUPS}/{row['id']}/{action}?{urlencode(query)}"


@backup.command()
@directory_option
@project_option
@_backup_option
@_from_option
@click.option(
    "--name",
    "new_name",
    default="",
    help="Restore under this name. The volumes and instances that are restored with it get the name as a prefix.",
)
@click.option("--stack", "only_stack", is_flag=True, help="NAME is a stack, even if an instance has the same name.")
@click.option(
    "--start/--no-start",
    default=None,
    help="Whether to start a restored stack (default: yes, unless the stack is a copy).",
)
@click.option("--target-project", default="", help="Another project.")
@click.option("--target", "member", help="Restore on this cluster member.")
@click.option("--storage", default="", help="Restore into this storage pool, which may have any driver.")
@click.option("--replace", is_flag=True, help="Overwrite the existing stack, or stopped instance, and its volumes.")
@click.option(
    "--no-snapshot",
    is_flag=True,
    help="With --replace: take no snapshot of the old data. By default, a snapshot is kept for 7 days.",
)
@click.option(
    "--overwrite-volume",
    "volumes",
    multiple=True,
    metavar="POOL/VOLUME",
    help="Overwrite this volume even if another instance uses it.",
)
@click.option("--keep-volumes", is_flag=True, help="Restore only this instance, and attach the volumes that exist.")
@click.option(
    "--file",
    "path",
    default="",
    metavar="PATH",
    help="Restore only this file or directory, into the existing instance or volume.",
)
@click.option(
    "--file-to", "destination", default="", metavar="PATH", help="With --file: write the file to this path instead."
)
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@yes_option
@click.argument("name")
def restore(
    directory: str | None,
    project: str,
    id: str | None,
    source: str | None,
    new_name: str,
    only_stack: bool,
    start: bool | None,
    target_project: str,
    member: str | None,
    storage: str,
    replace: bool,
    no_snapshot: bool,
    volumes: tuple[str, ...],
    keep_volumes: bool,
    path: str,
    destination: str,
    dry_run: bool,
    yes: bool,
    name: str,
) -> None:
    """Restore a stack, an instance, a volume or an image from a backup.

    Write the NAME of a volume as POOL/VOLUME. A stack or an instance is restored with its volumes.

    The command shows its plan first. On a terminal, it asks before it overwrites or shares anything.

    A restored stack gets its networks and its fixed address back, and is started. Nothing else is started.
    """
    client = Client(state_directory(directory))
    row, volume = _choose(client, project, name, id, source, member, only_stack=only_stack)
    is_stack = row["kind"] == "stack"
    body = {
        "name": new_name,
        "stack": is_stack,
        "start": start,
        "project": target_project,
        "pool": storage,
        "replace": replace,
        "no_snapshot": no_snapshot,
        # NAME is not consent enough for single files, because no snapshot keeps what they overwrite.
        "overwrite_volumes": [*volumes, name] if volume and not (new_name or path) else volumes,
        "keep_volumes": keep_volumes,
        "volume": volume,
        "path": path,
        "destination": destination,
    }
    url = _action_url(client, row, "restore", member)
    plan = run_operation(client, "planning", "POST", url, body | {"dry_run": True})["plan"]
    shown_id = row["id"].partition("-")[0] if is_stack else row["id"]
    echo(f"Backup {shown_id} of {format_time(row['created_at'])}:")
    for change in plan:
        echo(escape_unprintable(f"  {_describe(change)}"))
        for warning in change["warnings"]:
            echo(escape_unprintable(f"    Warning: {warning}"))
        for note in change.get("notes", ()):
            echo(escape_unprintable(f"    Note: {note}"))
    if dry_run:
        return
    is_risky = any(change["action"] == "overwrite" or change["used_by"] or change["warnings"] for change in plan)
    if is_risky:
        confirm(client, "Continue?", yes, is_routine=True)
    done = run_operation(client, f"restoring {escape_unprintable(name)}", "POST", url, body | {"plan": plan})
    instances = [change for change in plan if change["kind"] == "instance" and change["action"] != "stop"]
    group = [] if path else [change["name"] for change in instances]
    others = [other for other in group if is_stack or other != (new_name or name)]
    what = f"stack {new_name or name}" if is_stack else path or new_name or name
    report_change(f"Restored {what}{_with_group(others)}", plan[0]["project"])
    if started := [change["name"] for change in instances if change["starts"]]:
        echo(escape_unprintable(f"Started {', '.join(started)}"))
    elif others:
        echo(escape_unprintable(f"Start the restored instances in this order: {', '.join(group)}"))
    if done.get("snapshot"):
        echo(f"The overwritten data is in the snapshots named {done['snapshot']}")


def _describe(change: dict[str, Any]) -> str:
    """Return the line for one change in the plan of a restore."""
    name = "/".join(filter(None, (change["pool"], change["name"])))
    parts = [
        f"{_ACTIONS[change['action']]} ",
        change["path"] and f"{change['path']} in ",
        f"{change['kind']} {name} of project {change['project']}",
        change["location"] and f" on {change['location']}",
        change["used_by"] and f", which also serves {', '.join(change['used_by'])}",
        change["keeps_snapshot"] and ", after taking a snapshot",
        change["starts"] and ", and start it",
        change["action"] == "create-empty" and ", because the backup leaves it out",
    ]
    return "".join(filter(None, parts))


@backup.command()
@directory_option
@project_option
@_backup_option
@_from_option
@click.option("--timeout", type=int, default=0, help="Retry COMMAND for this many seconds, until it succeeds.")
@click.argument("name")
@click.argument("command", nargs=-1)
def test(
    directory: str | None,
    project: str,
    id: str | None,
    source: str | None,
    timeout: int,
    name: str,
    command: tuple[str, ...],
) -> None:
    """Test the backup of the instance NAME by running COMMAND in a restored copy.

    The copy is started without a network, and is removed afterwards. The default COMMAND is the value of the
    instance's key backups.test.command.
    """
    client = Client(state_directory(directory))
    row = _choose(client, project, name, id, source)[0]
    if row["kind"] == "stack":
        services = ", ".join(sorted([row["name"], *row["group"]]))
        restore = shell_command("lxd-node backup restore", name, flags="--name NAME --start")
        raise ApiError(
            f'"{name}" is a stack, and a test runs in one instance. Name one of {services}, or try the whole stack '
            f'with "{restore}"'
        )
    body = {"command": shlex.join(command), "timeout": timeout}
    result = run_operation(
        client, f"testing {escape_unprintable(name)}", "POST", _action_url(client, row, "test"), body
    )
    for line in result["output"].splitlines():
        echo(escape_unprintable(line))
    echo(f"Backup {row['id']} of {_label(row)} has passed the test")


@backup.command()
@directory_option
@yes_option
@click.argument("id")
def delete(directory: str | None, yes: bool, id: str) -> None:
    """Delete the backup ID from its backup target, even if it is the only backup of its object."""
    client = Client(state_directory(directory))
    url = f"{_BACKUPS}/{quote(id, safe='')}"
    row = client.request("GET", url)
    objects = _label(row) + _with_group(row["group"])
    effect = f"Backup {row['id']} on {row['target']} has {objects} as of {format_time(row['created_at'])}"
    confirm(client, "Permanently delete this backup?", yes, effect=effect)
    run_operation(client, "deleting", "DELETE", url)
    echo(f"Deleted backup {row['id']} of {_label(row)}{_with_group(row['group'])}")
