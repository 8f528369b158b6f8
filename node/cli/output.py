"""Output helpers for the command line: tables, JSON, YAML, CSV and progress indicators."""

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import click
import yaml

format_option = click.option(
    "--format",
    "style",
    type=click.Choice(["table", "json", "yaml", "csv"]),
    default="table",
    show_default=True,
    help="Output format.",
)


def show(rows: Sequence[dict[str, Any]], columns: Sequence[str], style: str) -> None:
    """Print rows in the given format. Tables and CSV show only `columns`; JSON and YAML show all fields."""
    if style == "json":
        click.echo(json.dumps(rows, indent=2))
    elif style == "yaml":
        click.echo(yaml.safe_dump(list(rows), sort_keys=False), nl=False)
    elif style == "csv":
        for row in rows:
            click.echo(",".join(_text(row.get(column)) for column in columns))
    else:
        _show_table(rows, columns)


def _show_table(rows: Sequence[dict[str, Any]], columns: Sequence[str]) -> None:
    # rich is slow to import, and most commands do not need it.
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(*(column.replace("_", " ").upper() for column in columns))
    for row in rows:
        table.add_row(*(Text(_text(row.get(column))) for column in columns))
    # Do not wrap at 80 columns without a terminal: scripts parse the lines.
    Console(width=None if sys.stdout.isatty() else 200).print(table)


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "YES" if value else "NO"
    if isinstance(value, list):
        return " ".join(map(_text, value))
    return "" if value is None else escape_unprintable(str(value))


def escape_unprintable(text: str) -> str:
    """Escape non-printable characters, so that untrusted text cannot send control sequences to the terminal."""
    return "".join(item if item.isprintable() else ascii(item)[1:-1] for item in text)


def escape_lines(text: str) -> str:
    """Like `escape_unprintable`, but keep line breaks, and expand tabs."""
    return "\n".join(map(escape_unprintable, text.expandtabs().split("\n")))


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
        click.echo("Dropped from the database (the data stays on disk):")
    for member in sorted(lost):
        click.echo(f"  {escape_unprintable(member)}")
