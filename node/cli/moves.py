"""The `lxd-node move` command."""

from urllib.parse import quote, urlencode

import click

from lxdnode.node.cli import stacks
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, progress


@click.command()
@directory_option
@project_option
@click.option("--target", metavar="MEMBER", required=True, help="The member to move to, or @GROUP for any in a group.")
@click.argument("name")
def move(directory: str | None, project: str, target: str, name: str) -> None:
    """Move the stack or instance NAME to another member.

    An instance moves with its stack, and with the instances that share its volumes. The data is copied while the
    instances run. The instances are then stopped, and started in order on the other member. If the move fails, all of
    the instances stay on their current member.

    If you give a new name or another option, such as --storage, lxc moves only that one instance. See "lxc move
    --help".
    """
    client = Client(state_directory(directory))
    url = f"/1.0/instances/{quote(stacks.instance_for(client, project, name), safe='')}"
    body = {"migration": True, "live": False, "with_group": True}
    with progress(f"Moving {name}"):
        result = client.request("POST", f"{url}?{urlencode({'project': project, 'target': target})}", body)
    report_change(f"Moved {', '.join(result['instances'])} to {result['location']}", project)
    if result["notice"]:
        echo(f"{result['notice']}.")
