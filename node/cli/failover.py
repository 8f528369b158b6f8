"""The `lxd-node failover` commands."""

from datetime import datetime
from functools import partial
from urllib.parse import quote

import click

from lxdnode.node.cli.addresses import ADDRESSES
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import escape_unprintable, format_option, progress, show

_COLUMNS = ("project", "name", "location", "status", "standby", "replica_age", "message")


@click.group()
def failover() -> None:
    """Manage the instances that restart on another member when theirs fails."""


@failover.command("list")
@directory_option
@format_option
def list_instances(directory: str | None, style: str) -> None:
    """List the instances with cluster.failover=true, and the age of their replicas in seconds.

    Below the table are the addresses that would not follow their instance to another member.
    """
    rows = Client(state_directory(directory)).request("GET", "/1.0/cluster/failover")
    show(rows, _COLUMNS, style)
    bound = [f"{row['project']}/{row['name']}: {phrase}" for row in rows for phrase in row.get("bound_addresses", ())]
    if bound and style == "table":
        click.echo("These addresses would not follow their instance. Those on an overlay network do:")
        for line in bound:
            click.echo(f"  {escape_unprintable(line)}")


@failover.command()
@directory_option
@project_option
@click.argument("name")
def replicate(directory: str | None, project: str, name: str) -> None:
    """Update the replica of the instance NAME now, and wait until it is complete."""
    with progress("replicating"):
        Client(state_directory(directory)).request("POST", _url(project, name, "replica"))
    report_change(f"Replicated {name}", project)


@failover.command()
@directory_option
@project_option
@click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
@click.argument("name")
def force(directory: str | None, project: str, yes: bool, name: str) -> None:
    """Fail over the instance NAME now, after showing how much could be lost.

    It starts on another member once its own has confirmed that it is stopped, or that member's lease has expired.
    """
    client = Client(state_directory(directory))
    statuses = client.request("GET", "/1.0/cluster/failover")
    status = next((one for one in statuses if (one["project"], one["name"]) == (project, name)), None)
    if status is None:
        raise ApiError(f'Project "{project}" has no instance "{name}" with cluster.failover=true')
    if status["replica_taken_at"]:
        taken_at = datetime.fromisoformat(status["replica_taken_at"])
        click.echo(
            f"The replica on {status['standby']} is from {taken_at:%F %T} UTC. "
            f"Unless {status['location']} can still send them, the writes of the last {status['replica_age']} seconds "
            "will be missing. They then stay on that member as diverged data."
        )
    if not yes:
        click.confirm(
            f"Stop {name} of project {project} on {status['location']}, and start it on another member?", abort=True
        )
    with progress(f"waiting until {name} has certainly stopped, and failing over"):
        client.request("POST", _url(project, name, "failover"), {"accept_loss": True})
    status = client.request("GET", _url(project, name, "state"))["failover"]
    data = "the replica's data" if status["last_failover"]["lost_since"] else "all of its data"
    click.echo(f"{name} of project {project} is now on {status['location']}, with {data}")


@failover.command()
@directory_option
def drain(directory: str | None) -> None:
    """Move this member's running protected instances, with all of their data, and its external addresses.

    Each is shut down, replicated and started again. One that cannot be moved without a loss keeps running here.
    "systemctl stop lxd-node" does this first.
    """
    client = Client(state_directory(directory))
    server = client.request("GET", "/1.0")
    if not int(server["config"].get("cluster.healing_threshold") or 0):
        return
    errors = []
    for status in client.request("GET", "/1.0/cluster/failover"):
        url = partial(_url, status["project"], status["name"])
        try:
            is_own = status["location"] == server["environment"]["server_name"]
            if is_own and client.request("GET", url("state"))["status"] != "Stopped":
                with progress(f"moving {status['name']}"):
                    if status["standby"]:  # Its first replication may still be running.
                        client.request("POST", url("replica"))
                    client.request("POST", url("failover"), {})
                if client.request("GET", url("state"))["failover"]["location"] == status["location"]:
                    raise ApiError(f'Instance "{status["name"]}" did not start on its standby, and has come back')
                click.echo(f"Moved {status['name']} of project {status['project']}")
        except ApiError as error:
            errors.append(str(error))
    for held in client.request("GET", ADDRESSES):
        try:
            if (held["location"], held["status"]) == (server["environment"]["server_name"], "Protected"):
                client.request("POST", f"{ADDRESSES}/{held['address']}", {})
                click.echo(f"Moved the address {held['address']}")
        except ApiError as error:
            errors.append(str(error))
    if errors:
        raise ApiError(". ".join(errors))


def _url(project: str, name: str, resource: str) -> str:
    return f"/1.0/instances/{quote(name, safe='')}/{resource}?project={quote(project, safe='')}"
