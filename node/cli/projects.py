"""The `lxd-node project` commands, for what the `lxc` of LXD 5.0 cannot do."""

from contextlib import ExitStack
from urllib.parse import quote, urlencode

import click

from lxdnode.drivers.config import is_false, is_true
from lxdnode.node.cli.arguments import parse_settings
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo

_OWN_NETWORK = "overlay0"


@click.group()
def project() -> None:
    """Manage projects, which separate teams or applications."""


@project.command()
@directory_option
@click.option("-c", "--config", multiple=True, metavar="KEY=VALUE", help="A configuration key. Can be repeated.")
@click.option("-s", "--storage", "pool", help="The storage pool to use, instead of the default project's pool.")
@click.option("-n", "--network", help="The managed network to use, instead of the default project's network.")
@click.argument("name")
def create(directory: str | None, config: tuple[str, ...], pool: str | None, network: str | None, name: str) -> None:
    """Create the project NAME with a root disk and a NIC.

    Both devices go into the project's default profile, so that you can launch instances in the project at once. With
    features.networks=true, the NIC is connected to a new overlay of the project.
    """
    client = Client(state_directory(directory))
    keys = parse_settings(config)
    if is_false(keys.get("features.profiles")):
        raise click.UsageError(
            "With features.profiles=false, the project cannot have its own root disk and NIC. "
            "Create such a project with: lxc project create"
        )
    has_networks = is_true(keys.get("features.networks"))
    if has_networks:
        network = network or _OWN_NETWORK
    if not pool or not network:
        devices = [device for _, device in sorted(client.request("GET", "/1.0/profiles/default")["devices"].items())]
        pool = pool or next((device.get("pool") for device in devices if device.get("path") == "/"), None)
        parents = (
            device.get("parent") if device.get("nictype") == "bridged" else device.get("network") for device in devices
        )
        network = network or next(filter(None, parents), None)
    if not pool:
        raise click.UsageError("The default profile has no root disk. Name a storage pool with --storage")
    if not network:
        raise click.UsageError("The default profile has no NIC on a managed network. Name a network with --network")
    # A restricted project refuses a NIC whose network does not exist, and its own network cannot exist before it.
    body = {"name": name, "config": keys, "storage": pool, "network": "" if has_networks else network}
    client.request("POST", "/1.0/projects", body)
    if has_networks:
        _add_overlay(client, name, network)
    echo(f"Created project {name}, with root disks in {pool} and NICs on {network}")


def _add_overlay(client: Client, project: str, network: str) -> None:
    """Create a new project's overlay, and a NIC on it in the default profile. A failure deletes the project."""
    query = urlencode({"project": project})
    with ExitStack() as undo:
        undo.callback(client.request, "DELETE", f"/1.0/projects/{quote(project, safe='')}")
        client.request("POST", f"/1.0/networks?{query}", {"name": network, "type": "overlay"})
        undo.callback(client.request, "DELETE", f"/1.0/networks/{quote(network, safe='')}?{query}")
        nic = {"type": "nic", "network": network, "name": "eth0"}
        client.request("PATCH", f"/1.0/profiles/default?{query}", {"devices": {"eth0": nic}})
        undo.pop_all()
