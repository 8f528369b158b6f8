"""The `lxd-node load-balancer` commands, with the arguments of `lxc network load-balancer` in versions that have it."""

from collections.abc import Callable
from functools import wraps
from typing import Any
from urllib.parse import quote

import click

from lxdnode.node.cli.arguments import parse_settings, project_option, report_change
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, format_option, object_format_option, show, show_object, yes_option

_CHANGES = {"POST": "Created", "PATCH": "Updated", "DELETE": "Deleted"}


class _Balancer:
    """The API resource of a load balancer."""

    def __init__(self, directory: str | None, project: str, network: str, address: str) -> None:
        self.client = Client(state_directory(directory))
        self.address = address
        self._project = project
        self._collection = f"/1.0/networks/{quote(network, safe='')}/load-balancers"
        self._query = f"?project={quote(project, safe='')}"
        self.collection_url = self._collection + self._query

    def request(self, method: str, body: object = None, suffix: str = "") -> Any:
        url = f"{self._collection}/{quote(self.address, safe='')}{suffix}{self._query}"
        result = self.client.request(method, self.collection_url if method == "POST" else url, body)
        if method in _CHANGES:
            report_change(f"{_CHANGES[method]} load balancer {self.address}", self._project)
        return result

    def remove(self, field: str, **wanted: str) -> None:
        items = self.request("GET")[field]
        kept = [item for item in items if any(item[key] != value for key, value in wanted.items())]
        if kept == items:
            raise ApiError(f'The load balancer has no {field.removesuffix("s")} "{" ".join(wanted.values())}"')
        self.request("PATCH", {field: kept})


def _with_balancer(command: Callable[..., None]) -> Any:
    """Give a command the arguments that name a load balancer, and pass it that load balancer."""

    @directory_option
    @project_option
    @click.argument("network")
    @click.argument("address")
    @wraps(command)
    def named(directory: str | None, project: str, network: str, address: str, **others: object) -> None:
        command(_Balancer(directory, project, network, address), **others)

    return named


@click.group("load-balancer")
def load_balancer() -> None:
    """Spread the connections to a fixed address over the instances of an overlay."""


@load_balancer.command("list")
@directory_option
@project_option
@format_option
@click.argument("network")
def list_balancers(directory: str | None, project: str, style: str, network: str) -> None:
    """List the load balancers of NETWORK."""
    balancer = _Balancer(directory, project, network, "")
    rows = balancer.client.request("GET", f"{balancer.collection_url}&recursion=1")
    show(rows, ("listen_address", "location", "description"), style)


@load_balancer.command()
@_with_balancer
@click.argument("settings", nargs=-1, metavar="[KEY=VALUE]...")
def create(balancer: _Balancer, settings: tuple[str, ...]) -> None:
    """Create a load balancer that listens on ADDRESS. With healthcheck=true, it probes its backends."""
    body = {"listen_address": balancer.address, "config": parse_settings(settings)}
    balancer.request("POST", body)


@load_balancer.command("show")
@object_format_option
@_with_balancer
def show_balancer(balancer: _Balancer, style: str) -> None:
    """Show a load balancer and the health of its backends."""
    show_object(balancer.request("GET") | balancer.request("GET", suffix="/state"), style)


@load_balancer.command("set")
@_with_balancer
@click.argument("settings", nargs=-1, required=True, metavar="KEY=VALUE...")
def set_keys(balancer: _Balancer, settings: tuple[str, ...]) -> None:
    """Change keys of a load balancer. An empty value unsets a key."""
    balancer.request("PATCH", {"config": parse_settings(settings)})


@load_balancer.command()
@yes_option
@_with_balancer
def delete(balancer: _Balancer, yes: bool) -> None:
    """Delete a load balancer."""
    ports = ", ".join(f"{port['listen_port']}/{port['protocol']}" for port in balancer.request("GET")["ports"])
    effect = f"{balancer.address} will no longer serve its ports: {ports or 'none'}"
    confirm(balancer.client, "Delete the load balancer?", yes, effect=effect, is_routine=True)
    balancer.request("DELETE")


@load_balancer.group()
def backend() -> None:
    """Manage the backends of a load balancer."""


@backend.command("add")
@_with_balancer
@click.argument("name")
@click.argument("target_address")
@click.argument("target_port", default="")
def add_backend(balancer: _Balancer, **fields: str) -> None:
    """Add the backend NAME. Without TARGET_PORT, it gets connections on the listen ports."""
    balancer.request("PATCH", {"backends": [*balancer.request("GET")["backends"], fields]})


@backend.command("remove")
@_with_balancer
@click.argument("name")
def remove_backend(balancer: _Balancer, name: str) -> None:
    """Remove the backend NAME. A backend cannot be removed while a port uses it."""
    balancer.remove("backends", name=name)


@load_balancer.group()
def port() -> None:
    """Manage the ports of a load balancer."""


@port.command("add")
@_with_balancer
@click.argument("protocol")
@click.argument("listen_port")
@click.argument("backends")
def add_port(balancer: _Balancer, protocol: str, listen_port: str, backends: str) -> None:
    """Spread the connections to LISTEN_PORT over the comma-separated BACKENDS.

    If the load balancer already has an entry for LISTEN_PORT, the backends of that entry are replaced.
    """
    ports = balancer.request("GET")["ports"]
    entry = next((port for port in ports if (port["protocol"], port["listen_port"]) == (protocol, listen_port)), None)
    if entry is None:
        ports.append(entry := {"protocol": protocol, "listen_port": listen_port})
    entry["target_backend"] = backends.split(",")
    balancer.request("PATCH", {"ports": ports})


@port.command("remove")
@_with_balancer
@click.argument("protocol")
@click.argument("listen_port")
def remove_port(balancer: _Balancer, **fields: str) -> None:
    """Remove the entry for LISTEN_PORT from a load balancer."""
    balancer.remove("ports", **fields)
