"""The `lxd-node trash` commands, which list, restore and permanently delete deleted instances and volumes."""

from typing import Any
from urllib.parse import quote

import click

from lxdnode.drivers.config import format_size
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import (
    confirm,
    echo,
    escape_unprintable,
    format_option,
    format_time,
    object_format_option,
    show,
    show_object,
    yes_option,
)

_SHORT_ID = 8
_FULL_ID = 36
_all_projects = click.option("--all-projects", is_flag=True, help="Use the trash of every project.")


@click.group()
def trash() -> None:
    """Restore deleted instances and custom volumes. They are kept while trash.retention is set.

    ENTRY is the name that the object had, or the ID from `lxd-node trash list`.
    """


@trash.command("list")
@directory_option
@project_option
@_all_projects
@format_option
def list_entries(directory: str | None, project: str, all_projects: bool, style: str) -> None:
    """List what can be restored, newest first."""
    _show_entries(_entries(Client(state_directory(directory)), project, all_projects), style, all_projects)


def _show_entries(entries: list[dict[str, Any]], style: str, all_projects: bool) -> None:
    if style == "table":
        entries = [entry | {"id": entry["id"][:_SHORT_ID]} for entry in entries]
    if style in ("table", "csv"):
        entries = [entry | {"used": _format_used(entry.get("used"))} for entry in entries]
    columns = ("id", "name", "type", "pool", "location", "used", "snapshots", "deleted_at", "expires_at")
    show(entries, ("project", *columns) if all_projects else columns, style)


def _format_used(used: int | None) -> str:
    return "" if used is None else format_size(used)


@trash.command("show")
@directory_option
@project_option
@object_format_option
@click.argument("entry")
def show_entry(directory: str | None, project: str, style: str, entry: str) -> None:
    """Show ENTRY with its configuration."""
    client = Client(state_directory(directory))
    found = client.request("GET", _url(project, _find(client, project, entry)))
    show_object(found, style)


@trash.command()
@directory_option
@project_option
@click.option(
    "--without-config", multiple=True, metavar="KEY", help="Restore the instance without this configuration key."
)
@click.option(
    "--without-device",
    "without_devices",
    multiple=True,
    metavar="NAME",
    help="Restore the instance without this device.",
)
@click.option(
    "--without-profile",
    "without_profiles",
    multiple=True,
    metavar="NAME",
    help="Restore the instance without this profile.",
)
@click.argument("entry")
@click.argument("name", default="", metavar="[NEW_NAME]")
def restore(directory: str | None, project: str, entry: str, **body: object) -> None:
    """Restore ENTRY with its snapshots.

    An instance is restored together with its deleted volumes, and is not started.
    """
    client = Client(state_directory(directory))
    result = client.request("POST", _url(project, _find(client, project, entry)), body)
    for volume in result["volumes"]:
        echo(escape_unprintable(f"Restored its volume {volume}"))
    report_change(f"Restored {result['name']}", project)
    for warning in result["warnings"]:
        echo(escape_unprintable(f"Warning: {warning}"), err=True)


@trash.command()
@directory_option
@project_option
@click.argument("entries", nargs=-1, required=True, metavar="ENTRY...")
@yes_option
def delete(directory: str | None, project: str, entries: tuple[str, ...], yes: bool) -> None:
    """Delete each ENTRY permanently."""
    client = Client(state_directory(directory))
    chosen = {_find(client, project, entry): entry for entry in entries}
    listed = {entry["id"]: entry for entry in _entries(client, project)}
    _show_entries([listed.get(id, {"id": id}) for id in chosen], "table", False)
    confirm(client, f"Permanently delete this from the trash of project {project}?", yes)
    for id, entry in chosen.items():
        client.request("DELETE", _url(project, id))
        report_change(f"Deleted {entry} from the trash", project)


@trash.command()
@directory_option
@project_option
@_all_projects
@yes_option
def empty(directory: str | None, project: str, all_projects: bool, yes: bool) -> None:
    """Delete everything in the trash permanently."""
    client = Client(state_directory(directory))
    entries = _entries(client, project, all_projects)
    projects = sorted({entry["project"] for entry in entries})
    if entries:
        _show_entries(entries, "table", all_projects)
        question = f"Permanently delete everything in the trash of {', '.join(projects)} (entries: {len(entries)})?"
        confirm(client, question, yes)
    for name in projects:
        client.request("DELETE", _url(name))
        report_change("Emptied the trash", name)


def _entries(client: Client, project: str, all_projects: bool = False) -> list[dict[str, Any]]:
    return list(client.request("GET", f"{_url(project)}&recursion=1{'&all-projects=true' if all_projects else ''}"))


def _find(client: Client, project: str, text: str) -> str:
    """Return the ID of the only entry that has a name, or else whose ID starts with it."""
    entries = _entries(client, project)
    matches = [entry for entry in entries if entry["name"] == text]
    matches = matches or [entry for entry in entries if len(text) >= _SHORT_ID and entry["id"].startswith(text)]
    if len(matches) > 1:
        choices = (
            f"\n  {entry['id'][:_SHORT_ID]}  {entry['type']}, deleted {format_time(entry['deleted_at'])}"
            for entry in matches
        )
        raise ApiError(f'The trash has several entries for "{text}". Give one of these IDs instead:{"".join(choices)}')
    if matches:
        return str(matches[0]["id"])
    if len(text) == _FULL_ID:  # The entry of a failed deletion is not listed.
        return text
    raise ApiError(f'The trash of project "{project}" has no "{text}". See: lxd-node trash list --all-projects')


def _url(project: str, id: str = "") -> str:
    return f"/1.0/trash{id and '/'}{quote(id, safe='')}?project={quote(project, safe='')}"
