"""The `lxd-node auth` commands, which grant roles, explain access and manage identities."""

import base64
import json
from typing import Any, TextIO
from urllib.parse import urlencode

import click

from lxdnode.node.cli import auth_arguments as arguments
from lxdnode.node.cli import ui
from lxdnode.node.cli.auth_arguments import IDENTITIES, find_identity, identity_url, on_instance, on_project
from lxdnode.node.cli.auth_groups import group
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, escape_unprintable, format_option, show, yes_option

_GRANTS = "/1.0/auth/grants"
_EXIT_DENIED = 3


@click.group(commands=[group])
def auth() -> None:
    """Decide who may do what.

    IDENTITY is the name of an account or certificate, a verified email address, or an ID. WHO is an IDENTITY, or
    provider-group/NAME for everyone in a group of the identity provider.
    """


@auth.command()
@directory_option
@format_option
def roles(directory: str | None, style: str) -> None:
    """List the common roles."""
    rows = Client(state_directory(directory)).request("GET", "/1.0/auth/roles")
    show([row | {"on": row["entity_type"]} for row in rows], ("name", "on", "description"), style)


@auth.command()
@directory_option
@format_option
def entitlements(directory: str | None, style: str) -> None:
    """List the entitlements, which are the single permissions that `auth explain` and `auth group allow` take."""
    entities = Client(state_directory(directory)).request("GET", "/1.0/metadata/configuration")["entities"]
    rows = [entitlement | {"on": kind} for kind, entity in entities.items() for entitlement in entity["entitlements"]]
    show(rows, ("name", "on", "description"), style)


@auth.command()
@directory_option
@on_project
@on_instance
@click.argument("who")
@click.argument("role")
def grant(directory: str | None, project: str | None, instance: str | None, who: str, role: str) -> None:
    """Grant ROLE to a person, a certificate or provider-group/NAME.

    `lxd-node auth roles` lists the roles. For example:

    \b
    lxd-node auth grant alice@example.com admin
    lxd-node auth grant provider-group/staff viewer
    lxd-node auth grant ci operator --project web
    lxd-node auth grant bob@example.com user --project web --instance db
    """
    role = _change_role(directory, _GRANTS, who, {"role": role} | arguments.scope(project, instance))
    echo(escape_unprintable(f"Granted {role} to {who}"))


@auth.command()
@directory_option
@on_project
@on_instance
@click.argument("who")
@click.argument("role")
def revoke(directory: str | None, project: str | None, instance: str | None, who: str, role: str) -> None:
    """Undo `auth grant` with the same arguments. Open terminals and event streams are closed."""
    role = _change_role(directory, f"{_GRANTS}/revoke", who, {"role": role} | arguments.scope(project, instance))
    echo(escape_unprintable(f"Revoked {role} from {who}"))


def _change_role(directory: str | None, url: str, who: str, role: dict[str, str]) -> str:
    """Grant or revoke a role, print the warnings, and return the role's description."""
    client = Client(state_directory(directory))
    name = arguments.provider_group(who)
    holder = {"identity": find_identity(client, who)} if name is None else {"provider_group": name}
    result = client.request("POST", url, role | holder)
    for warning in result["warnings"]:
        echo(f"Warning: {escape_unprintable(warning)}", err=True)
    return str(result["description"])


@auth.command("list")
@directory_option
@format_option
def list_grants(directory: str | None, style: str) -> None:
    """List who has which common role.

    A certificate can also have access without a role. To see that access, run `lxd-node config trust list`.
    """
    rows = Client(state_directory(directory)).request("GET", _GRANTS)
    for row in rows:
        row["who"] = arguments.shorten(row["identity"]) if row["identity"] else f"provider-group/{row['name']}"
    show(rows, ("name", "who", "role", "project", "instance", "group"), style)


@auth.command()
@directory_option
@on_project
@on_instance
@click.argument("who", metavar="IDENTITY")
@click.argument("entitlement")
def explain(directory: str | None, project: str | None, instance: str | None, who: str, entitlement: str) -> int:
    """Explain why an identity has or lacks an entitlement, such as can_exec.

    `lxd-node auth entitlements` lists the entitlements. The exit code is 0 if the identity has the entitlement, and 3
    if it does not.
    """
    client = Client(state_directory(directory))
    url = arguments.permission(entitlement, project, instance)["url"]
    query = urlencode({"identity": find_identity(client, who), "url": url, "entitlement": entitlement})
    explanation = client.request("GET", f"/1.0/auth/explain?{query}")
    echo("Allowed" if explanation["allowed"] else "Denied")
    for reason in explanation["reasons"]:
        echo(f"  {escape_unprintable(reason)}")
    return 0 if explanation["allowed"] else _EXIT_DENIED


@auth.command()
@directory_option
@on_project
@on_instance
@ui.address_option
@click.argument("who", metavar="NAME")
@click.argument("role")
def invite(
    directory: str | None, project: str | None, instance: str | None, address: str | None, who: str, role: str
) -> None:
    """Invite a person to an account that has ROLE.

    The command prints a link, with which the person sets a password and a second factor for the web UI.
    `lxd-node auth roles` lists the roles.
    """
    client = Client(state_directory(directory))
    ui.invite(client, ui.site_of(client, address), {"name": who, "role": role} | arguments.scope(project, instance))


@auth.command()
@directory_option
@ui.address_option
@yes_option
@click.argument("who", metavar="NAME")
def reset(directory: str | None, address: str | None, yes: bool, who: str) -> None:
    """Print a new invitation for a person who has lost a password or phone."""
    client = Client(state_directory(directory))
    site = ui.site_of(client, address)
    client.request("GET", arguments.object_url(f"{IDENTITIES}/password", who.lower()))
    effect = f"{who} will lose the password, the second factor and all logins, but keep the roles"
    confirm(client, f"Reset the account {who}?", yes, effect=effect, is_routine=True)
    ui.invite(client, site, {"name": who, "reset": True})


@auth.command()
@directory_option
@click.argument("who", metavar="IDENTITY")
def block(directory: str | None, who: str) -> None:
    """Lock an identity out, regardless of its groups, and close its terminals and event streams."""
    client = Client(state_directory(directory))
    client.request("PATCH", identity_url(client, who), {"blocked": True})


@auth.command()
@directory_option
@click.argument("who", metavar="IDENTITY")
def unblock(directory: str | None, who: str) -> None:
    """Give a blocked identity its access back."""
    client = Client(state_directory(directory))
    client.request("PATCH", identity_url(client, who), {"blocked": False})


@auth.group()
def identity() -> None:
    """Manage the accounts, the users of single sign-on, and the client certificates."""


@identity.command("list")
@directory_option
@format_option
def list_identities(directory: str | None, style: str) -> None:
    """List the identities."""
    rows = Client(state_directory(directory)).request("GET", f"{IDENTITIES}?recursion=1")
    for row in rows:
        row["who"] = arguments.shorten(arguments.reference(row))
    show(rows, ("who", "name", "email", "type", "groups", "identity_provider_groups", "blocked"), style)


@identity.command()
@directory_option
@click.option("--group", "groups", multiple=True, help="Add the identity to this group. Can be repeated.")
@click.argument("name")
@click.argument("certificate", type=click.File(errors="replace"), required=False)
def create(directory: str | None, groups: tuple[str, ...], name: str, certificate: TextIO | None) -> None:
    """Create a TLS identity, which has no access until it gets a role or a group.

    Without a CERTIFICATE file in PEM format, print a token for `lxd-node remote add REMOTE TOKEN`.
    """
    body: dict[str, Any] = {"name": name.removeprefix("tls/"), "groups": groups}
    body |= {"certificate": certificate.read()} if certificate else {"token": True}
    token = Client(state_directory(directory)).request("POST", f"{IDENTITIES}/tls", body)
    if not certificate:
        echo(base64.b64encode(json.dumps(token).encode()).decode())


@identity.command()
@directory_option
@click.argument("who", metavar="IDENTITY")
@yes_option
def delete(directory: str | None, who: str, yes: bool) -> None:
    """Delete an identity.

    A deleted user of single sign-on can simply log in again. To keep such a user out, use `lxd-node auth block`.
    """
    client = Client(state_directory(directory))
    url = identity_url(client, who)
    found = client.request("GET", url)
    effect = f"{arguments.shorten(arguments.reference(found))} ({found['name']}) will lose all of its roles and groups"
    confirm(client, f"Delete the identity {who}?", yes, effect=effect, is_routine=True)
    client.request("DELETE", url)
