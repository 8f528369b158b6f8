"""The `lxd-node address` commands."""

from urllib.parse import quote

import click

from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import format_option, progress, show

ADDRESSES = "/1.0/cluster/addresses"
_COLUMNS = ("address", "project", "network", "type", "instances", "location", "interface", "status", "message")


@click.group()
def address() -> None:
    """Manage fixed addresses: the addresses of your LAN that lead to an instance on any member."""


@address.command("list")
@directory_option
@format_option
def list_addresses(directory: str | None, style: str) -> None:
    """List the fixed addresses, the member that has each address, and whether the address would fail over."""
    show(Client(state_directory(directory)).request("GET", ADDRESSES), _COLUMNS, style)


@address.command()
@directory_option
@click.option("--target", default="", help="The member to move the address to (default: any other member).")
@click.option(
    "--force", is_flag=True, help="Confirm that the unresponsive member that has the address is switched off."
)
@click.argument("listen_address")
def move(directory: str | None, target: str, force: bool, listen_address: str) -> None:
    """Move LISTEN_ADDRESS to another member, once the member that has the address has stopped answering for it."""
    url = f"{ADDRESSES}/{quote(listen_address, safe='')}"
    with progress(f"moving {listen_address}"):
        Client(state_directory(directory)).request("POST", url, {"target": target, "force": force})
