"""The `lxd-node health` command."""

from urllib.parse import quote

import click

from lxdnode.node.cli.arguments import project_option
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, escape_unprintable, format_option, show


@click.command()
@directory_option
@project_option
@format_option
@click.argument("name", default="")
def health(directory: str | None, project: str, style: str, name: str) -> None:
    """List the health of a project's running instances.

    With NAME, show only that instance, including the output of a failed health check.
    """
    client = Client(state_directory(directory))
    query = f"project={quote(project, safe='')}"
    if name:
        instances = [client.request("GET", f"/1.0/instances/{quote(name, safe='')}?recursion=1&{query}")]
    else:
        instances = client.request("GET", f"/1.0/instances?recursion=2&{query}")
    rows = [
        {"name": instance["name"], "stack": instance.get("stack", "")} | instance["state"]["health"]
        for instance in sorted(instances, key=lambda instance: instance["name"])
        if "health" in (instance["state"] or {})
    ]
    if name and not rows:
        raise ApiError(f'Instance "{name}" is not running, or has no health check')
    show(rows, ("name", "status", "failures", "message"), style)
    if name and style == "table":
        for line in rows[0]["output"].splitlines():
            echo(escape_unprintable(line))
