"""The `lxd-node failover` commands."""

from functools import partial
from typing import Any
from urllib.parse import quote

import click

from lxdnode.drivers.suggestions import quote_word, shell_command
from lxdnode.node.cli import stacks
from lxdnode.node.cli.addresses import ADDRESSES
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import (
    confirm,
    echo,
    endpoint_cells,
    escape_unprintable,
    format_option,
    format_time,
    progress,
    show,
    yes_option,
)

_COLUMNS = ("project", "name", "location", "status", "standby", "replica_age", "address", "group", "message")
_DIVERGED = "/1.0/diverged-data"


@click.group()
def failover() -> None:
    """Manage protected instances, which restart on another member when their own member fails."""


@failover.command("list")
@directory_option
@format_option
def list_instances(directory: str | None, style: str) -> None:
    """List the instances with cluster.failover=true, and the age of their replicas in seconds.

    The instances of a stack fail over together. Instances that share a volume also fail over together, and the column
    GROUP names them.

    Below the table, the command lists diverged data, and the addresses that would not follow their instance to another
    member.
    """
    rows = Client(state_directory(directory)).request("GET", "/1.0/cluster/failover")
    cells = [row | endpoint_cells(row) for row in rows] if style in ("table", "csv") else rows
    show(_without_stacks_in_groups(cells) if style == "table" else cells, _COLUMNS, style)
    bound = [f"{row['project']}/{row['name']}: {phrase}" for row in rows for phrase in row.get("bound_addresses", ())]
    if bound and style == "table":
        echo("These addresses would not follow their instance to another member:")
        for line in bound:
            echo(f"  {escape_unprintable(line)}")
    left = list({(copy["project"], copy["name"]): copy for row in rows for copy in row["diverged"]}.values())
    if left and style == "table":
        echo(
            "Some writes had not been replicated before a failover, and were kept as diverged data. "
            'See "lxd-node failover diverged":'
        )
        _show_copies(left, "table", "project", "instances")


def _without_stacks_in_groups(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Leave an instance's own stack out of its `group`, because a table shows that stack already."""
    stack_of = {(row["project"], row["name"]): row["stack"] for row in rows if row.get("stack")}
    return [
        row | {"group": [name for name in row["group"] if stack_of.get((row["project"], name)) != row.get("stack", "")]}
        for row in rows
    ]


@failover.command()
@directory_option
@project_option
@click.argument("name")
def replicate(directory: str | None, project: str, name: str) -> None:
    """Update the replica of the stack or instance NAME now, and wait until it is complete."""
    client = Client(state_directory(directory))
    with progress("replicating"):
        client.request("POST", _url(project, stacks.instance_for(client, project, name), "replica"))
    report_change(f"Replicated {name}", project)


@failover.command()
@directory_option
@project_option
@yes_option
@click.option(
    "--copy",
    metavar="COPY",
    default="",
    help="If the instance has no replica: the older copy of its data to start from.",
)
@click.argument("name")
def force(directory: str | None, project: str, yes: bool, copy: str, name: str) -> None:
    """Fail over the stack or instance NAME now, after showing how much data could be lost.

    An instance fails over with its stack, and with the instances that share its volumes. The instance starts on another
    member as soon as it is certain that the instance has stopped on its current member.

    If the instance's member is offline and no replica can take over, the command lists the older copies on the members,
    each with the period of its writes. The copy that you choose is started. The other copies are kept as diverged data.
    """
    client = Client(state_directory(directory))
    statuses = client.request("GET", "/1.0/cluster/failover")
    own = [status for status in statuses if status["project"] == project]
    status = next((status for key in ("name", "stack") for status in own if status.get(key) == name), None)
    if status is None:
        raise ApiError(f'Project "{project}" has no stack or instance "{name}" with cluster.failover=true')
    name = status["name"]
    if status["group"]:
        echo(f"{name} fails over together with {', '.join(status['group'])}, so all of them stop.")
    if status["copies"]:
        copy = _choose_copy(status, copy, may_ask=not yes)
    elif status["replica_taken_at"]:
        echo(
            f"The replica on {status['standby']} is from {format_time(status['replica_taken_at'])}. "
            f"Unless {status['location']} can still send them, the writes of the last {status['replica_age']} seconds "
            "will be missing. Those writes stay on that member as diverged data."
        )
    where = f"from {copy}" if copy else "on another member"
    confirm(client, f"Stop {name} of project {project} on {status['location']}, and start it {where}?", yes)
    with progress(f"waiting until {name} has certainly stopped, and failing over"):
        client.request("POST", _url(project, name, "failover"), {"accept_loss": True, "copy": copy})
    status = client.request("GET", _url(project, name, "state"))["failover"]
    data = "the replica's data" if status["last_failover"]["lost_since"] else "all of its data"
    data = f"the data of {copy}" if copy else data
    echo(f"{name} of project {project} is now on {status['location']}, with {data}")
    if status["group"]:
        echo(f"{', '.join(status['group'])} failed over with it")


def _choose_copy(status: dict[str, Any], given: str, *, may_ask: bool) -> str:
    """List the copies from which an instance can start, and return the name that was given or that the user enters."""
    echo(f"{status['location']} is offline, and no replica can be started. These older copies of the data exist:")
    _show_copies(status["copies"], "table", "type")
    echo(f"The copies that you do not choose are kept, and so is the data on {status['location']} if it returns.")
    if given:
        return given
    usable = [copy["name"] for copy in status["copies"] if not copy["problem"]]
    if not usable:
        raise ApiError(
            "None of these copies can be started. "
            f"Fix the problem that is listed for a copy, or start {status['location']} again"
        )
    if not may_ask:
        raise ApiError(f"Choose the copy to start with --copy, such as: --copy {quote_word(usable[0])}")
    return str(click.prompt("Copy to start", type=click.Choice(usable)))


def _show_copies(copies: list[dict[str, Any]], style: str, *first: str) -> None:
    """Print copies in a format of `show`, with the columns `first` before the usual ones."""
    show(copies, (*first, "name", "location", "since", "until", "problem"), style)


@failover.group()
def diverged() -> None:
    """Recover or delete diverged data: the writes that a failover has left behind on an instance's old member."""


@diverged.command("list")
@directory_option
@project_option
@click.option("--all-projects", is_flag=True, help="List the diverged data of all projects.")
@format_option
def list_diverged(directory: str | None, project: str, all_projects: bool, style: str) -> None:
    """List the diverged data, with its member and the period of the writes that exist nowhere else."""
    query = "all-projects=true" if all_projects else f"project={quote(project, safe='')}"
    _show_copies(
        Client(state_directory(directory)).request("GET", f"{_DIVERGED}?{query}"), style, "project", "instances"
    )


@diverged.command("open")
@directory_option
@project_option
@click.argument("name")
def open_diverged(directory: str | None, project: str, name: str) -> None:
    """Turn the diverged data NAME into stopped instances, with their snapshots and custom volumes.

    Use "lxd-node file pull" to read the files of a stopped container and of its volumes. When you are done,
    delete the new instances and their volumes.

    Nothing is started. The new instances have no network, so that they cannot write to the live service if you start
    them. To connect one on purpose, run "lxd-node config device add INSTANCE lan nic network=NETWORK".
    """
    client = Client(state_directory(directory))
    copy = client.request("GET", _diverged_url(project, name))
    with progress("opening"):
        client.request("POST", _diverged_url(project, name))
    volumes = f", with the custom volumes {', '.join(copy['volumes'])}," if copy["volumes"] else ""
    report_change(f"Opened {', '.join(copy['opens_as']) or name} on {copy['location']}{volumes}", project)
    if copy["opens_as"]:
        option = "" if project == "default" else project
        example = shell_command("lxd-node file pull -r", f"{copy['opens_as'][0]}/PATH", ".", project=option)
        echo(f"Nothing was started. To copy files out of a stopped container and its volumes, run: {example}")
        connect = shell_command(
            "lxd-node config device add", copy["opens_as"][0], "lan", "nic", "network=NETWORK", project=option
        )
        echo(f"Opened instances have no network, to protect the live service. To connect one anyway, run: {connect}")


@diverged.command("discard")
@directory_option
@project_option
@yes_option
@click.argument("name")
def discard_diverged(directory: str | None, project: str, yes: bool, name: str) -> None:
    """Delete the diverged data NAME permanently.

    If the member that has the data is offline, the data is deleted when that member returns.
    """
    client = Client(state_directory(directory))
    _show_copies([client.request("GET", _diverged_url(project, name))], "table", "project", "instances")
    confirm(client, "Permanently delete the only copy of these writes?", yes)
    client.request("DELETE", _diverged_url(project, name))
    report_change(f"Discarded {name}", project)


def _diverged_url(project: str, name: str) -> str:
    return f"{_DIVERGED}/{quote(name, safe='')}?project={quote(project, safe='')}"


@failover.command()
@directory_option
def drain(directory: str | None) -> None:
    """Move this member's running protected instances and its fixed addresses to other members.

    Each instance is shut down, replicated with all of its data, and started again. An instance that cannot be moved
    without losing data keeps running here.

    "systemctl stop lxd-node" runs this command before it stops the daemon.
    """
    client = Client(state_directory(directory))
    server = client.request("GET", "/1.0")
    if not int(server["config"].get("cluster.healing_threshold") or 0):
        return
    errors = []
    tried = set[tuple[str, str]]()  # A group moves as a whole, and asking again would move it back.
    for status in client.request("GET", "/1.0/cluster/failover"):
        url = partial(_url, status["project"], status["name"])
        try:
            is_own = status["location"] == server["environment"]["server_name"]
            is_due = is_own and (status["project"], status["name"]) not in tried
            if is_due and client.request("GET", url("state"))["status"] != "Stopped":
                tried.update((status["project"], name) for name in status["group"])
                names = ", ".join(sorted([status["name"], *status["group"]]))
                with progress(f"moving {names}"):
                    if status["standby"]:  # Its first replication may still be running.
                        client.request("POST", url("replica"))
                    client.request("POST", url("failover"), {})
                if client.request("GET", url("state"))["failover"]["location"] == status["location"]:
                    raise ApiError(
                        f'Instance "{status["name"]}" did not start on its standby, so it has returned to this member'
                    )
                echo(f"Moved {names} of project {status['project']}")
        except ApiError as error:
            errors.append(str(error))
    for held in client.request("GET", ADDRESSES):
        try:
            if (held["location"], held["status"]) == (server["environment"]["server_name"], "Protected"):
                client.request("POST", f"{ADDRESSES}/{held['address']}", {})
                echo(f"Moved the address {held['address']}")
        except ApiError as error:
            errors.append(str(error))
    if errors:
        raise ApiError(". ".join(errors))


def _url(project: str, name: str, resource: str) -> str:
    return f"/1.0/instances/{quote(name, safe='')}/{resource}?project={quote(project, safe='')}"
