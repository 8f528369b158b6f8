"""The `lxd-node ui` commands, which create, list and revoke logins to the web UI."""

import os
import socket
import sys
from contextlib import suppress
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, urlsplit

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.history import format_author
from lxdnode.node.cli.output import ask, echo, escape_unprintable, format_option, format_time, show
from lxdnode.node.settings.addresses import with_port

_LOCAL_NOTE = (
    "This member cannot write to the cluster database, probably for lack of quorum. The login is therefore valid only "
    "on this member, and only until its daemon restarts."
)


_NO_ACCOUNT = 'To create a permanent account with a password, run "lxd-node auth invite NAME admin"'

address_option = click.option(
    "--address", metavar="HOST[:PORT]", help="The address at which a browser reaches this server."
)


@click.group(invoke_without_command=True)
@directory_option
@address_option
@click.pass_context
def ui(context: click.Context, /, directory: str | None, address: str | None) -> None:
    """Print a link that logs a browser in to the web UI with your access. It works once, within an hour.

    If nobody has an account yet, the command offers to invite you to an administrator's account.
    """
    if context.invoked_subcommand:
        context.obj = directory
        return
    client = Client(state_directory(directory))
    site = site_of(client, address)
    if _lacks_accounts(client):
        if not (sys.stdin.isatty() and sys.stdout.isatty()):
            echo(_NO_ACCOUNT, err=True)
        elif name := ask(client, "Name for an administrator's account with a password (empty for a single login)"):
            try:
                invite(client, site, {"name": name, "role": "admin"})
                return
            except ApiError as error:
                if error.code != HTTPStatus.SERVICE_UNAVAILABLE:  # A single login works without quorum.
                    raise
                echo(escape_unprintable(f"Warning: cannot create the account now: {error}"), err=True)
    link = client.request("POST", "/1.0/logins")
    if link["local"]:
        echo(_LOCAL_NOTE, err=True)
    echo(f"{site}{link['path']}")


def _lacks_accounts(client: Client) -> bool:
    """Return whether the caller could create the first way for people to log in."""
    if "oidc" in client.request("GET", "/1.0")["auth_methods"]:
        return False
    is_admin = client.request("GET", "/1.0/auth/identities/current")["access"]["admin"]
    return bool(is_admin) and not client.request("GET", "/1.0/auth/identities/password")


def invite(client: Client, site: str, body: dict[str, Any]) -> None:
    """Create an invitation to an account, and print its link. `site` is the server's `https://HOST:PORT`.

    Only the link goes to standard output. The explanation goes to standard error.
    """
    invitation = client.request("POST", "/1.0/auth/invitations", body)
    for warning in invitation["warnings"]:
        echo(f"Warning: {escape_unprintable(warning)}", err=True)
    role = invitation["role"] and f" as {invitation['role']}"
    expiry = format_time(invitation["expires_at"])
    echo(escape_unprintable(f"Invited {invitation['name']}{role}. The link works once, until {expiry}:"), err=True)
    echo(f"{site}{invitation['path']}")
    echo(f"If the browser warns, the certificate's SHA-256 fingerprint must be {invitation['fingerprint']}", err=True)


def site_of(client: Client, address: str | None) -> str:
    """Return the `https://HOST:PORT` at which a browser reaches the server. `address` is the value of --address.

    Raises:
        ApiError: The server does not listen on the network.
    """
    if client.remote and not client.remote.socket:
        own = urlsplit(client.remote.address).netloc
    else:
        own = _own_address(client.request("GET", "/1.0"))
    return f"https://{with_port(address) if address else own}"


def _own_address(server: dict[str, Any]) -> str:
    """Return the host:port of the API that the user's browser most likely reaches."""
    config = server["config"]
    if config.get("acme.domain") and config.get("core.https_address"):
        return f"{config['acme.domain']}:{with_port(config['core.https_address']).rpartition(':')[2]}"
    addresses: list[str] = server["environment"]["addresses"]
    if not addresses:
        if wildcard := server["config"].get("core.https_address"):
            return f"localhost:{with_port(wildcard).rpartition(':')[2]}"
        if cluster_address := server["config"].get("cluster.https_address"):
            return with_port(cluster_address)
        raise ApiError("this server does not listen on the network. Run: lxd-node config set core.https_address :8443")
    # The first address of a wildcard listener may be that of a bridge for instances.
    by_host = {address.rpartition(":")[0].strip("[]"): address for address in addresses}
    preferred = [*os.environ.get("SSH_CONNECTION", "").split()[2:3], _default_source_address()]
    return next((by_host[host] for host in preferred if host in by_host), addresses[0])


def _default_source_address() -> str:
    """Return the IPv4 address that this host uses for its default route, or "". No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, suppress(OSError):
        probe.connect(("203.0.113.1", 9))
        return str(probe.getsockname()[0])
    return ""


@ui.command("list")
@directory_option
@format_option
@click.pass_obj
def list_logins(outer_directory: str | None, /, directory: str | None, style: str) -> None:
    """List the logins to the web UI, including the links that have not been used yet."""
    logins = Client(state_directory(directory or outer_directory)).request("GET", "/1.0/logins?recursion=1")
    if style in ("table", "csv"):
        for login in logins:
            login["author"] = format_author(login)
    show(logins, ("id", "author", "redeemed", "created_at", "expires_at"), style)


@ui.command()
@directory_option
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Revoke every login that `ui list` shows.")
@click.pass_obj
def revoke(outer_directory: str | None, /, directory: str | None, ids: tuple[str, ...], everything: bool) -> None:
    """Revoke logins to the web UI, and close their terminals and event streams."""
    if bool(ids) == everything:
        raise click.UsageError("Give either the IDs of the logins to revoke, or --all")
    client = Client(state_directory(directory or outer_directory))
    urls = client.request("GET", "/1.0/logins") if everything else [f"/1.0/logins/{quote(id, safe='')}" for id in ids]
    for url in sorted(urls, reverse=True):  # Local logins come first, because they need no quorum.
        client.request("DELETE", url)
