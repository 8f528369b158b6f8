"""The rules for the output of all commands: tables and other formats, times, questions, progress and help."""

import csv
import inspect
import io
import json
import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

import click
import yaml

TIME_FORMAT = "%Y-%m-%d %H:%M:%S UTC"
"""The format of every time in a table, in CSV and in a sentence. The daemon's messages use the same format."""
_TIME_COLUMN = re.compile(r".*_at|time|since|until")
_GAP = "  "
_MIN_WRAP_WIDTH = 24
"""The fewest terminal columns into which text is wrapped. A time fits."""
_EXIT_DECLINED = 130
_CLEAR_LINE = "\r\x1b[K"


def _format_option(*styles: str) -> Callable[[Any], Any]:
    return click.option(
        "--format", "style", type=click.Choice(styles), default=styles[0], show_default=True, help="Output format."
    )


format_option = _format_option("table", "json", "yaml", "csv")
"""The --format option, for a command that prints its rows with `show`."""
object_format_option = _format_option("yaml", "json")
"""The --format option, for a command that prints an object with `show_object`."""
yes_option = click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
"""The --yes option, for a command that asks with `confirm`."""


def show(rows: Sequence[dict[str, Any]], columns: Sequence[str], style: str) -> None:
    """Print rows in the given format. Tables and CSV show only `columns`; JSON and YAML show all fields.

    The columns `time`, `since`, `until` and `*_at` hold what `format_time` takes. If any row has a `stack`, a table
    puts the rows of each stack together, and names the stack in a column before `name`.
    """
    if style in ("json", "yaml"):
        show_object(list(rows), style)
        return
    if style == "table" and "name" in columns and "stack" not in columns and any(row.get("stack") for row in rows):
        position = columns.index("name")
        columns = (*columns[:position], "stack", *columns[position:])
        rows = _with_stacks_together(rows)
    cells = [[_cell(column, row.get(column)) for column in columns] for row in rows]
    if style == "csv":
        text = io.StringIO()
        csv.writer(text, lineterminator="\n").writerows(map(_escape_within_lines, row) for row in cells)
        click.echo(text.getvalue(), nl=False)
    else:
        header = [column.replace("_", " ").upper() for column in columns]
        click.echo("\n".join(_table_lines([header, *cells], _terminal_width())))


def _with_stacks_together(rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Move the rows of each stack up to the first of them, and keep the order otherwise."""
    groups: dict[object, list[dict[str, Any]]] = {}
    for number, row in enumerate(rows):
        groups.setdefault((row.get("project"), row["stack"]) if row.get("stack") else number, []).append(row)
    return [row for group in groups.values() for row in group]


def endpoint_cells(row: dict[str, Any]) -> dict[str, Any]:
    """Return the table cells that say where clients reach an instance, and whether that survives a failover.

    The keys are `address` and `survives_failover`. `row` is an object of the API that may have `endpoints`.
    """
    endpoints = row.get("endpoints") or []
    # A port of the instance survives if any way to it does. A port on 127.0.0.1 concerns no outside client.
    outside = [endpoint for endpoint in endpoints if endpoint["type"] != "local"]
    safe = {(endpoint["protocol"], endpoint["target_ports"]) for endpoint in outside if endpoint["survives_failover"]}
    survives = {
        not safe.isdisjoint([("", ""), (endpoint["protocol"], endpoint["target_ports"])]) for endpoint in outside
    }
    verdict = "PARTLY" if len(survives) > 1 else next(iter(survives), None)
    return {"address": ", ".join(endpoint["description"] for endpoint in endpoints), "survives_failover": verdict}


def show_object(value: object, style: str) -> None:
    """Print a value of the API as one document of `json` or `yaml`."""
    if style == "json":
        click.echo(json.dumps(value, indent=2))
    else:
        click.echo(yaml.safe_dump(value, sort_keys=False), nl=False)


def _terminal_width() -> int:
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else 0


def _table_lines(rows: list[list[str]], width: int) -> Iterator[str]:
    """Align rows for a terminal of a width, or 0 for none. No cell is shortened, and no word is split.

    Only the last column, where messages are, is wrapped. If the others leave no room for that, the lines are wider than
    the terminal, as those of lxc are. There are no borders, because they would take a third of 80 columns.
    """
    from rich.cells import cell_len  # Most commands do not need rich.

    rows = [[escape_unprintable(cell) or "-" for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)][:-1]
    indent = sum(widths) + len(_GAP) * len(widths)
    room = width - indent
    for *cells, last in rows:
        start = "".join(cell + " " * (size - cell_len(cell)) + _GAP for cell, size in zip(cells, widths, strict=True))
        parts = [last]
        if room >= _MIN_WRAP_WIDTH:
            parts = textwrap.wrap(last, room, break_long_words=False, break_on_hyphens=False)
        yield start + "".join(parts[:1])
        yield from (" " * indent + part for part in parts[1:])


def _cell(column: str, value: Any) -> str:
    if _TIME_COLUMN.fullmatch(column):
        return format_time(value)
    if isinstance(value, bool):
        return "YES" if value else "NO"
    if isinstance(value, list):
        return " ".join(map(str, value))
    return "" if value is None else str(value)


def format_time(time: str | float | None) -> str:
    """Format an RFC 3339 time or a Unix time in `TIME_FORMAT`.

    A missing time becomes "". The latest time that the API can express becomes `never`.
    """
    if not time:
        return ""
    parsed = datetime.fromisoformat(time) if isinstance(time, str) else datetime.fromtimestamp(time, UTC)
    if parsed.year == datetime.min.year:  # LXD's value for a time that is not set.
        return ""
    return "never" if parsed.year == datetime.max.year else parsed.astimezone(UTC).strftime(TIME_FORMAT)


def with_local_times(message: str) -> str:
    """Convert the times in a message from the daemon, which are in `TIME_FORMAT`, to the terminal's time zone."""

    def convert(match: re.Match[str]) -> str:
        try:
            return f"{datetime.fromisoformat(match[1] + 'Z').astimezone():%F %T %Z}"
        except (ValueError, OverflowError):  # A message may quote an instance's output.
            return match[0]

    return re.sub(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC", convert, message)


def ask(server: object, question: str) -> str:
    """Ask for an optional text on the terminal, naming the server as `confirm` does."""
    prompt = escape_unprintable(f"On {server}: {question}")
    return str(click.prompt(prompt, default="", show_default=False, err=True)).strip()


def confirm(
    server: object, question: str, yes: bool, *, effect: str = "", is_routine: bool = False, option: str = "--yes"
) -> None:
    """Print what a command is about to do, and end the command unless the user agrees. Call this before any change.

    Without a terminal, the answer is read from standard input, and the command fails if there is no answer. The reason
    is that `ssh HOST COMMAND` has no terminal either, and must not lose data without consent.

    Args:
        server: The `Client` or host that the question is about. The question names this server.
        yes: The user has agreed in advance.
        effect: Lines to print first, even with `yes`, unless the caller has already shown a plan.
        is_routine: Without a terminal, go ahead, as the same command of lxc or Docker does. Do not set this for a
            command that deletes the last copy of data, such as a backup or the trash, or that overrules a member.
        option: The option that a script gives instead of an answer.
    """
    if effect:
        click.echo(escape_lines(effect))
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    if yes or (is_routine and not has_terminal):
        return
    try:
        # On stderr, so that the question is seen even if the output is redirected.
        is_agreed = click.confirm(escape_unprintable(f"On {server}: {question}"), err=True)
    except click.Abort as error:
        if has_terminal or isinstance(error.__context__, KeyboardInterrupt):
            raise
        click.echo(err=True)
        raise click.ClickException(
            f"Nothing was changed: there is no terminal to ask for confirmation. Use {option}"
        ) from None
    if not is_agreed:
        click.echo("Nothing was changed", err=True)
        raise click.exceptions.Exit(_EXIT_DECLINED)


def with_whole_summaries(command: click.Command) -> click.Command:
    """Use the whole first sentence of the help as the summary of a command and its subcommands. click truncates it."""
    paragraph = " ".join(inspect.cleandoc(command.help or "").partition("\n\n")[0].split())
    command.short_help = re.split(r"(?<=\.) ", paragraph)[0]
    if isinstance(command, click.Group):
        for child in command.commands.values():
            with_whole_summaries(child)
    return command


def echo(text: str = "", *, err: bool = False, nl: bool = True, color: str | None = None, bold: bool = False) -> None:
    """Print text like `click.echo`, but escape the control characters other than tabs and line breaks.

    Commands print only through this module, so that text from a server or a tenant cannot control the terminal.
    """
    escaped = "\t".join(map(_escape_within_lines, text.split("\t")))
    if color or bold:
        escaped = click.style(escaped, fg=color, bold=bold)
    click.echo(escaped, err=err, nl=nl)


def echo_log(text: str) -> None:
    """Print the output of an instance. Escape it only for a terminal, so that a file or a pipe gets the original."""
    if sys.stdout.isatty():
        text = escape_lines(click.unstyle(text))
    click.echo(text, nl=False)


def replace_line(text: str) -> None:
    """Overwrite the current line of standard error with a progress report, if standard error is a terminal."""
    if sys.stderr.isatty():
        click.echo(_CLEAR_LINE + escape_unprintable(text), err=True, nl=False)


def show_error(error: click.ClickException) -> None:
    """Print an error as click does, but escaped, because the error may quote a server's text."""
    text = io.StringIO()
    error.show(text)
    echo(text.getvalue(), err=True, nl=False)


def _escape_within_lines(text: str) -> str:
    return "\n".join(map(escape_unprintable, text.split("\n")))


def escape_unprintable(text: str) -> str:
    """Escape non-printable characters, so that untrusted text cannot send control sequences to the terminal."""
    return "".join(item if item.isprintable() else ascii(item)[1:-1] for item in text)


def escape_lines(text: str) -> str:
    """Like `escape_unprintable`, but keep line breaks, and expand tabs."""
    return _escape_within_lines(text.expandtabs())


@contextmanager
def progress(what: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner with a message during the block if stderr is a terminal. Yield a function that adds a detail."""
    from rich.console import Console
    from rich.text import Text

    with Console(stderr=True).status(Text(escape_unprintable(what))) as status:
        yield lambda detail: status.update(Text(escape_unprintable(f"{what}: {detail}" if detail else what)))


def show_dropped(lost: Sequence[str]) -> None:
    """Print the objects that will be dropped from the cluster database. Their data stays on disk."""
    if lost:
        click.echo("To be dropped from the database (the data stays on disk):")
    for member in sorted(lost):
        click.echo(f"  {escape_unprintable(member)}")
