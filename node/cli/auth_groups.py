"""The `lxd-node auth group` commands."""

from typing import Any
from urllib.parse import unquote

import click

from lxdnode.node.cli import auth_arguments as arguments
from lxdnode.node.cli.auth_arguments import identity_url, object_url, on_instance, on_project
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, format_option, show, yes_option

_GROUPS = "/1.0/auth/groups"
_MAPPINGS = "/1.0/auth/identity-provider-groups"


@click.group()
def group() -> None:
    """Manage groups, which give their members any set of permissions."""


@group.command("list")
@directory_option
@format_option
def list_groups(directory: str | None, style: str) -> None:
    """List the groups with their permissions, and the groups of the identity provider that are mapped to them."""
    rows = Client(state_directory(directory)).request("GET", f"{_GROUPS}?recursion=1")
    for row in rows:
        row["allows"] = [_describe(permission) for permission in row["permissions"]]
        row["members"] = sum(map(len, row["identities"].values()))
    show(rows, ("name", "allows", "members", "identity_provider_groups", "description"), style)


def _describe(permission: dict[str, str]) -> str:
    return f"{permission['entitlement']}:{unquote(permission['url'])}"


@group.command()
@directory_option
@click.option("--description", default="", help="What the group is for.")
@click.argument("name", metavar="GROUP")
def create(directory: str | None, description: str, name: str) -> None:
    """Create a group without permissions."""
    Client(state_directory(directory)).request("POST", _GROUPS, {"name": name, "description": description})


@group.command()
@directory_option
@click.argument("name", metavar="GROUP")
@click.argument("new_name")
def rename(directory: str | None, name: str, new_name: str) -> None:
    """Rename a group. It keeps its members."""
    Client(state_directory(directory)).request("POST", object_url(_GROUPS, name), {"name": new_name})


@group.command()
@directory_option
@click.argument("name", metavar="GROUP")
@yes_option
def delete(directory: str | None, name: str, yes: bool) -> None:
    """Delete a group. Its members lose its permissions."""
    client = Client(state_directory(directory))
    permissions = client.request("GET", object_url(_GROUPS, name))["permissions"]
    effect = f"The members of {name} will lose its permissions: {', '.join(map(_describe, permissions)) or 'none'}"
    confirm(client, f"Delete the group {name}?", yes, effect=effect, is_routine=True)
    client.request("DELETE", object_url(_GROUPS, name))


@group.command()
@directory_option
@on_project
@on_instance
@click.argument("name", metavar="GROUP")
@click.argument("entitlement")
def allow(directory: str | None, project: str | None, instance: str | None, name: str, entitlement: str) -> None:
    """Give the group NAME an entitlement. `lxd-node auth entitlements` lists the entitlements."""
    permission = arguments.permission(entitlement, project, instance)
    Client(state_directory(directory)).request("PATCH", object_url(_GROUPS, name), {"permissions": [permission]})
    echo(f'Group "{name}" now has {_describe(permission)}')


@group.command()
@directory_option
@on_project
@on_instance
@click.argument("name", metavar="GROUP")
@click.argument("entitlement")
def disallow(directory: str | None, project: str | None, instance: str | None, name: str, entitlement: str) -> None:
    """Undo `auth group allow` with the same arguments."""
    unwanted = _describe(arguments.permission(entitlement, project, instance))

    def change(old: dict[str, Any]) -> dict[str, Any]:
        kept = [permission for permission in old["permissions"] if _describe(permission) != unwanted]
        if kept == old["permissions"]:
            raise ApiError(f'Group "{name}" does not have the permission {unwanted}. See: lxd-node auth group list')
        return {"description": old["description"], "permissions": kept}

    Client(state_directory(directory)).update(object_url(_GROUPS, name), change)
    echo(f'Group "{name}" no longer has {unwanted}')


@group.command()
@directory_option
@click.argument("name", metavar="GROUP")
@click.argument("who")
def add(directory: str | None, name: str, who: str) -> None:
    """Add an identity, or everyone in provider-group/NAME, to a group."""
    client = Client(state_directory(directory))
    url = _member_url(client, who)
    mapped = arguments.provider_group(who)
    if mapped is None or client.exists(url):
        client.request("PATCH", url, {"groups": [name]})
    else:
        client.request("POST", _MAPPINGS, {"name": mapped, "groups": [name]})


@group.command()
@directory_option
@click.argument("name", metavar="GROUP")
@click.argument("who")
def remove(directory: str | None, name: str, who: str) -> None:
    """Take an identity or provider-group/NAME out of a group."""

    def change(old: dict[str, Any]) -> dict[str, Any]:
        if name not in old["groups"]:
            raise ApiError(f'"{who}" was not added to group "{name}". See: lxd-node auth identity list')
        return {"groups": [group_name for group_name in old["groups"] if group_name != name]}

    client = Client(state_directory(directory))
    client.update(_member_url(client, who), change)


def _member_url(client: Client, who: str) -> str:
    mapped = arguments.provider_group(who)
    return identity_url(client, who) if mapped is None else object_url(_MAPPINGS, mapped)
