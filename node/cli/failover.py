"""The `lxd-node failover` commands."""

from urllib.parse import quote

import click

from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import format_option, progress, show

_COLUMNS = ("project", "name", "location", "status", "standby", "replica_age", "message")


@click.group()
def failover() -> None:
    """Inspect the containers that restart on another member when theirs fails."""


@failover.command("list")
@directory_option
@format_option
def list_containers(directory: str | None, style: str) -> None:
    """List the containers with cluster.failover=true, and the age of their replicas in seconds."""
    show(Client(state_directory(directory)).request("GET", "/1.0/cluster/failover"), _COLUMNS, style)


@failover.command()
@directory_option
@click.option("--project", default="default", help="The container's project.")
@click.argument("name")
def replicate(directory: str | None, project: str, name: str) -> None:
    """Update the replica of the container NAME now, and wait until it is complete."""
    path = f"/1.0/instances/{quote(name, safe='')}/replica?project={quote(project, safe='')}"
    with progress("replicating"):
        Client(state_directory(directory)).request("POST", path)
