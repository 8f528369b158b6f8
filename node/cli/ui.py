"""The `lxd-node ui` command."""

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.settings.keys import with_port


@click.command()
@directory_option
@click.option("--address", metavar="HOST[:PORT]", help="The address at which your browser reaches this server.")
def ui(directory: str | None, address: str | None) -> None:
    """Print a link that logs a browser in to the web UI as an administrator. It works once, within an hour."""
    client = Client(state_directory(directory))
    addresses = client.request("GET", "/1.0")["environment"]["addresses"]
    if not (address or addresses):
        raise ApiError("this server does not listen on the network. Run: lxc config set core.https_address :8443")
    path = client.request("POST", "/1.0/logins")["path"]
    click.echo(f"https://{with_port(address) if address else addresses[0]}{path}")
