"""The `lxd-node protect` and `unprotect` commands, and the requests that `launch` and `compose up` share with them."""

from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from urllib.parse import quote, urlencode

import click

from lxdnode.node.cli import stacks
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, escape_unprintable, progress

ADDRESS_HELP = (
    "A fixed address, at which clients reach the published ports on any member. "
    "Use an unused address of the members' subnet."
)


def parse_address(_context: click.Context, _parameter: click.Parameter, value: str | None) -> str:
    """Return the value of an --address option in canonical form, or ""."""
    try:
        return str(ip_address(value)) if value else ""
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def failover_problems(client: Client, project: str, pools: Iterable[str]) -> list[str]:
    """Return why a new instance with data in these pools could not be protected, each with its remedy."""
    query = urlencode({"project": project, "pools": ",".join(pools)})
    lacks = client.request("GET", f"/1.0/protection?{query}")["failover"]
    return [f"{lack['message']} {lack['remedy']}".rstrip() for lack in lacks]


def _url(project: str, instance: str, **query: str) -> str:
    return f"/1.0/instances/{quote(instance, safe='')}/protection?{urlencode({'project': project, **query})}"


def begin(client: Client, project: str, instance: str, options: Mapping[str, object]) -> str:
    """Ask the server to set up failover and backups for an instance and the instances that fail over with it.

    Returns:
        The URL of the operation that makes the first replica and the first backup.
    """
    return client.start("PUT", _url(project, instance), options)


def finish(client: Client, project: str, operation: str) -> None:
    """Wait for the operation from `begin`, and print what was set up, what is missing, and the costs."""
    try:
        with progress("protecting") as show:
            result = client.wait(operation, lambda metadata: show(metadata.get("backup_progress", "")))
    except ApiError as error:
        raise ApiError(f'{error}\nThe settings are kept. Fix this error, and then run "lxd-node protect"') from error
    report_change(f"Protected {', '.join(result['instances'])}", project)
    lines = [f"  {line}" for line in result["summary"]]
    lines += ["What it costs:", *(f"  {line}" for line in result["costs"])] if result["costs"] else []
    for line in lines:
        echo(escape_unprintable(line))
    for warning in result["warnings"]:
        echo(escape_unprintable(f"Warning: {warning}"), err=True)


def switch_off(client: Client, project: str, instance: str, *, deletes_address: bool = False) -> None:
    """Unprotect an instance and the instances that fail over with it, and print what is kept."""
    before = client.request("GET", _url(project, instance))
    client.request("DELETE", _url(project, instance, addresses=str(deletes_address).lower()))
    report_change(f"Switched off the failover of {', '.join(before['instances'])}", project)
    echo("  The backups and their schedule are kept. To end the schedule, set backups.schedule=@never")
    for fixed in before["addresses"]:
        outcome = (
            "no longer leads to these instances"
            if deletes_address
            else 'is kept. To delete it, run "unprotect --delete-address"'
        )
        echo(escape_unprintable(f"  The address {fixed['address']} {outcome}"))
    if deletes_address and before["addresses"] and before["stack"]:
        echo('  If the stack is from a Compose file, "lxd-node compose up" publishes its ports on its host')


@click.command()
@directory_option
@project_option
@click.option("--address", metavar="ADDRESS", callback=parse_address, help=ADDRESS_HELP)
@click.option("--no-backup", is_flag=True, help="Set up only failover, and do not change the backup settings.")
@click.argument("name")
def protect(directory: str | None, project: str, address: str, no_backup: bool, name: str) -> None:
    """Set up failover and backups for the instance or stack NAME.

    The other instances of the same stack, and instances that share a local volume with NAME, are protected too.
    Instances without a backup schedule get daily backups. The command waits for the first replica and the first backup.
    You can safely repeat it.

    With --address, an instance that publishes no port gets all ports of the fixed address.

    If a prerequisite of failover is missing, the command changes nothing. It lists each missing prerequisite with the
    command that provides it. If only a backup target is missing, everything else is set up.
    """
    client = Client(state_directory(directory))
    instance = stacks.instance_for(client, project, name)
    options = {"address": address, "skip_backups": no_backup, "for_stack": instance != name}
    finish(client, project, begin(client, project, instance, options))


@click.command()
@directory_option
@project_option
@click.option("--delete-address", is_flag=True, help="Also delete the fixed addresses.")
@click.argument("name")
def unprotect(directory: str | None, project: str, delete_address: bool, name: str) -> None:
    """Switch off the failover of the instance or stack NAME, and of what is protected together with it.

    The replica is deleted. The backups, their schedule and the fixed address are kept.
    """
    client = Client(state_directory(directory))
    switch_off(client, project, stacks.instance_for(client, project, name), deletes_address=delete_address)
