"""The `lxd-node placement-group` commands, for `lxc` versions that lack them."""

from urllib.parse import quote

import click

from lxdnode.node.cli.arguments import parse_settings, project_option, report_change
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import format_option, show


@click.group("placement-group")
def placement_group() -> None:
    """Keep instances apart or together. An instance or profile joins a group with the key placement.group."""


@placement_group.command("list")
@directory_option
@project_option
@format_option
def list_groups(directory: str | None, project: str, style: str) -> None:
    """List a project's placement groups."""
    groups = Client(state_directory(directory)).request("GET", f"{_url(project)}&recursion=1")
    rows = [group | group["config"] | {"users": len(group["used_by"])} for group in groups]
    show(rows, ("name", "policy", "rigor", "users", "description"), style)


@placement_group.command()
@directory_option
@project_option
@click.argument("name")
@click.argument("settings", nargs=-1, metavar="KEY=VALUE...")
def create(directory: str | None, project: str, name: str, settings: tuple[str, ...]) -> None:
    """Create the placement group NAME, with policy=spread or compact, and rigor=strict or permissive."""
    Client(state_directory(directory)).request(
        "POST", _url(project), {"name": name, "config": parse_settings(settings)}
    )
    report_change(f"Created placement group {name}", project)


@placement_group.command("set")
@directory_option
@project_option
@click.argument("name")
@click.argument("settings", nargs=-1, required=True, metavar="KEY=VALUE...")
def set_keys(directory: str | None, project: str, name: str, settings: tuple[str, ...]) -> None:
    """Change keys of the placement group NAME. No instance is moved."""
    Client(state_directory(directory)).request("PATCH", _url(project, name), {"config": parse_settings(settings)})
    report_change(f"Updated placement group {name}", project)


@placement_group.command()
@directory_option
@project_option
@click.argument("name")
def delete(directory: str | None, project: str, name: str) -> None:
    """Delete the placement group NAME, which must not be in use."""
    Client(state_directory(directory)).request("DELETE", _url(project, name))
    report_change(f"Deleted placement group {name}", project)


def _url(project: str, name: str = "") -> str:
    return f"/1.0/placement-groups{name and '/'}{quote(name, safe='')}?project={quote(project, safe='')}"
