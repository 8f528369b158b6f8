"""The `lxd-node logs` command, which prints and follows the output of an instance."""

import time
from collections.abc import Iterator
from urllib.parse import quote, urlencode

import click

from lxdnode.node.cli.arguments import project_option
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, echo_log, escape_unprintable, format_time

_RETRY_INTERVAL = 1.0


@click.command()
@directory_option
@project_option
@click.option("--follow", "-f", is_flag=True, help="Keep printing new output, also across restarts, until interrupted.")
@click.argument("instance")
def logs(directory: str | None, project: str, follow: bool, instance: str) -> None:
    """Print the output of the application in INSTANCE, or the console log of any other instance."""
    for text in read_output(Client(state_directory(directory)), project, instance, follow=follow):
        echo_log(text)


def read_output(client: Client, project: str, instance: str, *, follow: bool, tail: int | None = None) -> Iterator[str]:
    """Yield an instance's output in pieces, for `echo_log`. With `follow`, wait for more and never end.

    If earlier output was written on another member, a note on standard error says so.

    Args:
        tail: Of the output so far, yield only this many of the last lines.
    """
    cursor = ""
    if tail is not None:
        lines: list[str] = []
        for text, cursor in _read_from(client, project, instance, "", follow=False):  # noqa: B007  # It is used below.
            lines = "".join([*lines, text]).splitlines(keepends=True)[-tail:] if tail else []
        yield "".join(lines)
    if follow or tail is None:
        yield from (text for text, _next in _read_from(client, project, instance, cursor, follow=follow))


def _read_from(client: Client, project: str, instance: str, cursor: str, *, follow: bool) -> Iterator[tuple[str, str]]:
    """Yield the pieces of output after a cursor, each with the cursor at its end."""
    is_first = not cursor
    while True:
        query = urlencode({"project": project, "cursor": cursor, "wait": int(follow and not is_first)})
        try:
            part = client.request("GET", f"/1.0/instances/{quote(instance, safe='')}/console/output?{query}")
        except ApiError as error:
            if not follow or not cursor or 400 <= error.code < 500:
                raise
            time.sleep(_RETRY_INTERVAL)  # A daemon is restarting.
            continue
        if is_first and (earlier := part["earlier"]):
            note = f"The output of {instance} before {format_time(earlier['until'])} is not shown"
            echo(escape_unprintable(f"{note}, because it ran on {earlier['location']} until then."), err=True)
        is_first = False
        if not part["output"] and not follow:
            return
        text = part["output"].replace("\r", "")
        cursor = part["cursor"]
        yield text, cursor
