"""The `lxd-node history` command, which shows the audit history of database changes."""

import difflib
import re
from collections.abc import Callable, Iterator
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import click
import yaml

from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, escape_unprintable, format_option, format_time, show

_COLUMNS = ("index", "time", "author", "member", "action")
_PAGE = 1000
_LAST = 20
F = TypeVar("F", bound=Callable[..., Any])


def history_options(command: F) -> F:
    """Add the history filter and output options to a command."""
    options = (
        click.option(
            "--since", metavar="INDEX|TIME", help="Show changes after this log index, or from this time (UTC)."
        ),
        click.option("--until", metavar="INDEX|TIME", help="Show changes up to this log index or time."),
        click.option(
            "--object", metavar="URL|KEY", help="Show changes to one object: /1.0/instances/web, or TABLE/GROUP/NAME."
        ),
        click.option(
            "--author",
            help="Filter by name, email address or requestor, such as unix:UID, certificate:FINGERPRINT, oidc:ID or "
            "member:NAME.",
        ),
        click.option(
            "--limit",
            type=click.IntRange(1),
            help=f"Maximum number of changes (default without --since: the last {_LAST}).",
        ),
        click.option("--diff", is_flag=True, help="Show a diff of each changed record."),
        format_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group(invoke_without_command=True)
@directory_option
@history_options
@click.option(
    "--all", "has_steps", is_flag=True, help="Also list intermediate steps and the members' internal changes."
)
@click.pass_context
def history(
    context: click.Context, /, directory: str | None, style: str, diff: bool, has_steps: bool, **wanted: Any
) -> None:
    """Show the history of changes to the cluster: what changed, when, and who requested it.

    The table summarizes each action in words. --diff, JSON and YAML show every database transaction as it is stored.

    Examples:

        lxd-node history --diff

        lxd-node history --since 2026-01-31T12:00 --author unix:0

        lxd-node history --since 0 --object /1.0/profiles/web --format json
    """
    if context.invoked_subcommand:
        context.obj = directory
        return
    client = Client(state_directory(directory))
    is_stored_form = diff or style in ("json", "yaml")
    path = "/internal/history" if is_stored_form else "/1.0/history"
    wanted["steps"] = "" if is_stored_form or has_steps else "false"
    rows = collect(lambda values: client.request("GET", f"{path}?{urlencode(values)}"), wanted)
    print_history(rows, style, diff)


@history.command()
@directory_option
@click.argument("id")
@click.pass_obj
def revert(outer_directory: str | None, /, directory: str | None, id: str) -> None:
    """Revert the configuration change ID, which you find in the INDEX column of the history.

    Only the values that this change has set are restored. The command fails if any of those values has changed again
    since.
    """
    client = Client(state_directory(directory or outer_directory))
    client.request("POST", f"/1.0/history/{quote(id, safe='')}/revert")
    echo(f"Reverted change {id}")


def collect(fetch_page: Callable[[dict[str, str]], Any], wanted: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield history entries, fetching them page by page with `fetch_page`.

    For a range of changes that is no longer in the history, yield {"gap": [first, last]}.
    """
    left = wanted["limit"] or (None if wanted["since"] else _LAST)
    values = {name: str(value) for name, value in wanted.items() if value}
    while left is None or left > 0:
        page = min(_PAGE, left or _PAGE)
        response = fetch_page({**values, "limit": str(page)})
        rows, gaps = response["entries"], response["gaps"]
        wanted_rows = rows if left is None else rows[:left]
        for row in wanted_rows:
            while gaps and gaps[0][1] <= row["index"]:
                yield _gap(*gaps.pop(0))
            yield _with_member_names(row, response["members"])
        yield from (_gap(*gap) for gap in gaps)
        if len(rows) < page or "since" not in values:
            return
        left = None if left is None else left - len(rows)
        values["since"] = str(rows[-1]["index"])


def _with_member_names(row: dict[str, Any], members: dict[str, str]) -> dict[str, Any]:
    """Add `member_name` to a history entry, and give it an `author_name` if a member has made the change itself."""
    names = {"member_name": members.get(str(row["member"]), f"(removed, ID {row['member']})")}
    kind, _colon, id = row["author"].partition(":")
    if kind == "member" and not row.get("author_name"):  # A member may finish the work of a person.
        names["author_name"] = members.get(id, "")
    return row | names


def format_author(row: dict[str, Any]) -> str:
    """Format the `author` and `author_name` of an API object for a table. --author accepts the name and the ID.

    The name of a certificate is shown with its fingerprint, because anybody can call a certificate "root". The name of
    an account is unique, and needs no such addition.
    """
    kind = row["author"].partition(":")[0]
    name = str(row.get("author_name", ""))
    if kind == "member" and name == row.get("member_name"):
        return f"member:{name}"
    if name and kind in ("password", "member"):
        return name
    id = re.sub(r"^(\w+:[0-9a-f]{12})[0-9a-f]{20,}$", r"\1", row["author"])
    return f"{name} ({id})" if name else id


def _gap(after: int, index: int) -> dict[str, Any]:
    return {"gap": [after + 1, index]}


def print_history(rows: Iterator[dict[str, Any]], style: str, diff: bool) -> None:
    """Print history entries in the requested format, or as diffs."""
    if style in ("json", "yaml"):
        show(list(rows), _COLUMNS, style)
    elif diff:
        for row in rows:
            echo(_format_diff(row))
    else:
        show([_table_row(row) for row in rows], _COLUMNS, style)


def _table_row(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a history entry to a compact table row."""
    if "gap" in row:
        return {"index": row["gap"][0], "action": _gap_message(row)}
    return {
        **row,
        "index": row.get("id", row["index"]),
        "time": row["at"],
        "author": format_author(row),
        "member": row["member_name"],
        "action": row["request"],
    }


def _gap_message(row: dict[str, Any]) -> str:
    first, last = row["gap"]
    return f"(changes {first} to {last} are no longer in the history)"


def _format_diff(row: dict[str, Any]) -> str:
    if "gap" in row:
        return f"{_gap_message(row)}\n"
    author = format_author(row)
    lines = [f"{row.get('id', row['index'])}  {format_time(row['at'])}  {author}  member {row['member_name']}"]
    lines += [row["request"]]
    for change in row["changes"]:
        lines += [f"  {change['key']}", *(f"    {line}" for line in _difference(change["before"], change["after"]))]
    lines += [f"  {event['action']} {event['source']}" for event in row["events"]]
    return "\n".join(map(escape_unprintable, lines)) + "\n"


def _difference(before: Any, after: Any) -> list[str]:
    """Return the lines of a unified diff between two records, rendered as YAML."""
    old, new = ([] if side is None else _lines(side) for side in (before, after))
    compared = list(difflib.unified_diff(old, new, lineterm="", n=2))
    return [line for line in compared if not line.startswith(("---", "+++", "@@"))]


def _lines(document: Any) -> list[str]:
    text: str = yaml.safe_dump(document, sort_keys=True, allow_unicode=True)
    return [line for line in text.splitlines() if line != "..."]
