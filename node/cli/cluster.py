"""The `lxd-node cluster` commands: list members, show status, join, remove and leave."""

import socket
import ssl
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import escape_unprintable, format_option, progress, show, show_dropped
from lxdnode.node.members.records import STANDALONE
from lxdnode.node.settings.keys import with_port
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_RENEWED = (
    "The removed member has the cluster's key, so the cluster certificate was replaced: clients must accept the new one"
)
_TO_RENEW = (
    'The removed member has the key of your custom cluster certificate. Replace both with "lxd-node cluster '
    'certificate"'
)

_LIST = ("name", "url", "role", "status", "message", "version", "heartbeat_age", "clock_skew")
_STATUS = ("name", "role", "phase", "heartbeat_age", "clock_skew", "applied", "certificate", "version")


@click.group()
def cluster() -> None:
    """Inspect and manage the cluster and its members."""


@cluster.command("list")
@directory_option
@format_option
def list_members(directory: str | None, style: str) -> None:
    """List the cluster members and show how many more can fail without loss of quorum."""
    client = Client(state_directory(directory))
    rows = _members(client)
    show(rows, _LIST, style)
    if style == "table" and len(rows) > 1:
        click.echo(_fault_tolerance(client.request("GET", "/internal/cluster/status")))


@cluster.command("show")
@directory_option
@click.argument("name")
@format_option
def show_member(directory: str | None, name: str, style: str) -> None:
    """Show the cluster member NAME."""
    matches = [row for row in _members(Client(state_directory(directory))) if row["name"] == name]
    if not matches:
        raise ApiError(f"there is no member called {name}; see lxd-node cluster list")
    show(matches, _LIST, style)


@cluster.command()
@directory_option
@format_option
def status(directory: str | None, style: str) -> None:
    """Show the Raft leader and term, each member's applied index, and problems that need attention."""
    response = Client(state_directory(directory)).request("GET", "/internal/cluster/status")
    if style == "table":
        store = response["store"]
        leader, level = response["leader"] or "(none)", store["level"]
        role = "standalone server" if leader == STANDALONE else f"leader {leader}"
        click.echo(f"{role}, term {store['term']}, index {store['applied']}, schema version {level}")
    show(response["members"], _STATUS, style)
    for line in _problems(response) if style == "table" else ():
        click.echo(escape_unprintable(line))


def _fault_tolerance(response: dict[str, Any]) -> str:
    """Describe how many more members can fail before the cluster loses quorum."""
    if response["excluded"]:
        return str(response["excluded"])
    if response["missing"]:
        return f"the cluster has no quorum and is read-only: start {', '.join(response['missing'])}"
    count = response["raft"]["may_fail"]
    if count:
        return f"{count} more {'member' if count == 1 else 'members'} may fail"
    voters = ", ".join(response["raft"]["voters"])
    return f"no other member may fail: the cluster needs a majority of its voters ({voters}) to accept changes"


def _problems(response: dict[str, Any]) -> Iterator[str]:
    """Yield one line for each problem in the cluster status that needs an administrator's attention."""
    yield from filter(None, (response["outdated"], response["excluded"]))
    if response["store"]["disk_full"]:
        yield (
            "the disk of this member is too full for the database: free up space on the file system of its state "
            "directory"
        )
    if response["certificate"] != "valid":
        yield f"the cluster's certificate: {response['certificate']} (lxd-node cluster certificate)"
    for name, skew in response["wrong_clocks"].items():
        yield f"the clock of {name} is {skew} the leader's: synchronize it (chrony, ntpd)"
    yield from response.get("full_pools", ())  # The daemon may be older than this command.
    for item in response["unknown"]:
        yield f"unknown data without a database record (see lxd-node adopt and lxd-node forget): {item}"
    for item in response["unknown_images"]:
        yield f"files of an unknown image (add it again with lxc image import, or delete them): {item}"


@cluster.command()
@directory_option
def leader(directory: str | None) -> None:
    """Print the name of the cluster's Raft leader."""
    name = Client(state_directory(directory)).request("GET", "/internal/cluster/status")["leader"]
    if not name:
        raise ApiError("the cluster has no leader now: a majority of its voters is not reachable")
    click.echo(name)


@cluster.command()
@directory_option
@click.argument("address")
@click.option("--name", help="Name of this member (default: the host name).")
@click.option("--address", "own", metavar="HOST[:PORT]", help="Address of this server, if none is configured yet.")
@click.option("--password", prompt=True, hide_input=True, help="Trust password of the cluster.")
@click.option(
    "--fingerprint", help="Expected fingerprint of the cluster's certificate (default: prompt for confirmation)."
)
def join(
    directory: str | None, address: str, name: str | None, own: str | None, password: str, fingerprint: str | None
) -> None:
    """Join the cluster of the member at ADDRESS (host[:port]). Does nothing if this server is already in it."""
    target = with_port(address)
    certificate = fetch_certificate(target)
    confirm_certificate(certificate, fingerprint)
    if _is_in_cluster(directory, certificate):
        click.echo(f"this server is already a member of the cluster at {target}")
        return
    body = {
        "enabled": True,
        "server_name": name or socket.gethostname(),
        "server_address": with_port(own) if own else "",
        "cluster_address": target,
        "cluster_certificate": certificate,
        "cluster_password": password,
        "member_config": [{"entity": "storage-pool", "name": "", "key": "source", "value": ""}],
    }
    with progress("joining"):
        Client(state_directory(directory)).request("PUT", "/1.0/cluster", body)
    click.echo(f"{body['server_name']} is now a member of the cluster at {target}")


@cluster.command()
@directory_option
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove the member even if it has containers or is unreachable.")
def remove(directory: str | None, name: str, force: bool) -> None:
    """Remove the member NAME from the cluster.

    With --force, objects that exist only on that member are listed and dropped from the database.
    """
    from lxdnode.node.tls.keypair import is_autogenerated  # Slow to import, and only this command needs it.

    client, path = Client(state_directory(directory)), f"/1.0/cluster/members/{quote(name, safe='')}"
    lost = client.request("GET", f"/internal/cluster/recover?without={quote(name, safe='')}") if force else []
    presented = client.request("GET", "/1.0")["environment"]["certificate"]
    with progress("removing"):
        client.request("DELETE", path + ("?force=1" if force else ""))
    click.echo(f"{name} was removed")
    if force:
        show_dropped(lost)
        click.echo(_RENEWED if is_autogenerated(presented) else _TO_RENEW)


@cluster.command()
@directory_option
def leave(directory: str | None) -> None:
    """Convert this server to a standalone server after it was removed from its cluster or left out of a recovery.

    Its containers and volumes are kept, and containers set to autostart are started. A container that was recreated in
    the cluster in the meantime then exists twice. If this server's database lacks its latest changes, only the data is
    kept; recover it with `lxd-node adopt`.
    """
    with progress("leaving"):
        Client(state_directory(directory)).request("PUT", "/1.0/cluster", {"enabled": False})
    click.echo(
        "This server is now standalone and has kept all its data. Use lxd-node adopt to recover anything that is "
        "not listed"
    )


def _is_in_cluster(directory: str | None, certificate: str) -> bool:
    """Return whether this server is already in the cluster with this certificate, e.g. after an interrupted join."""
    state = state_directory(directory)
    if not Client(state).request("GET", "/1.0/cluster")["enabled"]:
        return False
    own = (state / "cluster.crt").read_text()
    return fingerprint_of_pem(own) == fingerprint_of_pem(certificate)


def fetch_certificate(address: str) -> str:
    """Return the PEM certificate presented by the server at host:port."""
    host, _colon, port = address.rpartition(":")
    try:
        return ssl.get_server_certificate((host.strip("[]"), int(port)), timeout=10)
    except (OSError, ValueError) as error:
        raise ApiError(f"cannot connect to {address}: {error}") from error


def confirm_certificate(certificate: str, expected: str | None) -> None:
    """Verify a certificate against the expected fingerprint, or prompt the user if none is given."""
    presented = fingerprint_of_pem(certificate)
    if expected is None:
        click.confirm(f"Is {presented} the fingerprint of the cluster's certificate?", abort=True)
    elif expected.lower().replace(":", "") != presented:
        raise ApiError(f"the server presented certificate {presented}, expected {expected}: is this the right address?")


def _members(client: Client) -> list[dict[str, Any]]:
    rows = client.request("GET", "/1.0/cluster/members?recursion=1")
    return [{"name": row["server_name"], **row} for row in rows]
