"""The `lxd-node cluster` commands: list members, show status, join, remove and leave."""

import re
import socket
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import click

from lxdnode.node.cli import recovery
from lxdnode.node.cli.certificates import cluster_certificate
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, format_option, progress, show, show_dropped, yes_option
from lxdnode.node.settings.addresses import with_port
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_STANDALONE = "none"
_RENEWED = (
    "The removed member still has the cluster's private key, so the cluster certificate will be replaced. "
    "Clients must accept the new certificate"
)
_TO_RENEW = (
    "The removed member still has the private key of your custom cluster certificate. "
    'Afterwards, replace the certificate and the key with "lxd-node cluster certificate"'
)

_LIST = ("name", "url", "role", "status", "message", "version", "heartbeat_age", "clock_skew")
_STATUS = ("name", "role", "phase", "heartbeat_age", "clock_skew", "applied", "certificate", "version")


@click.group(
    commands=[recovery.set_addresses, recovery.recover, recovery.backup, recovery.restore, cluster_certificate]
)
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
        try:
            echo(_fault_tolerance(client.request("GET", "/internal/cluster/status")))
        except ApiError as error:
            if error.code != 403:  # Every client may see the members, but only administrators the state of Raft.
                raise


@cluster.command("show")
@directory_option
@click.argument("name")
@format_option
def show_member(directory: str | None, name: str, style: str) -> None:
    """Show the cluster member NAME."""
    matches = [row for row in _members(Client(state_directory(directory))) if row["name"] == name]
    if not matches:
        raise ApiError(f"there is no member called {name}. See: lxd-node cluster list")
    show(matches, _LIST, style)


@cluster.command("evacuation-plan")
@directory_option
@click.option("--action", default="", help="Use this action for all instances, instead of their cluster.evacuate.")
@click.argument("name")
@format_option
def evacuation_plan(directory: str | None, action: str, name: str, style: str) -> None:
    """Show what "lxd-node cluster evacuate NAME" would do with each instance and fixed address."""
    url = f"/1.0/cluster/members/{quote(name, safe='')}/evacuation?mode={quote(action, safe='')}"
    plan = Client(state_directory(directory)).request("GET", url)
    rows = [row | {"volumes": " ".join(row["volumes"])} for row in plan["instances"]]
    for row in plan["addresses"]:
        rows.append(row | {"name": row["address"], "action": "migrate" if row["target"] else "fail"})
    show(rows, ("project", "name", "status", "action", "target", "volumes", "reason"), style)


@cluster.command()
@directory_option
@format_option
def status(directory: str | None, style: str) -> None:
    """Show the Raft leader and term, and the state of each member. "lxd-node status" lists problems."""
    response = Client(state_directory(directory)).request("GET", "/internal/cluster/status")
    if style == "table":
        store = response["store"]
        leader, level = response["leader"] or "(none)", store["level"]
        role = "standalone server" if leader == _STANDALONE else f"leader {leader}"
        echo(f"{role}, term {store['term']}, index {store['applied']}, schema version {level}")
    show(response["members"], _STATUS, style)
    if style == "table":
        echo('To see the problems of the cluster, run "lxd-node status".')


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


@cluster.command()
@directory_option
def leader(directory: str | None) -> None:
    """Print the name of the cluster's Raft leader."""
    name = Client(state_directory(directory)).request("GET", "/internal/cluster/status")["leader"]
    if not name:
        raise ApiError("the cluster has no leader now: a majority of its voters is not reachable. See: lxd-node status")
    echo(name)


@cluster.command()
@directory_option
@click.argument("token")
@click.option("--address", "own", metavar="HOST[:PORT]", help="Address of this server (default: detected).")
@click.option(
    "--witness", is_flag=True, help="Join only as a voter for the quorum, without instances, pools or networks."
)
@click.option(
    "--pool",
    "pools",
    multiple=True,
    metavar="NAME:KEY=VALUE",
    help="A setting of a pool on this member, such as its source.",
)
@click.option(
    "--network", "networks", multiple=True, metavar="NAME:KEY=VALUE", help="A setting of a network on this member."
)
@click.option("--name", help="Without a token: name of this member (default: the host name).")
@click.option("--password", help="Without a token: trust password of the cluster (default: prompt).")
@click.option("--fingerprint", help="Without a token: fingerprint of the cluster's certificate (default: prompt).")
def join(
    directory: str | None,
    token: str,
    witness: bool,
    pools: tuple[str, ...],
    networks: tuple[str, ...],
    **given: str | None,
) -> None:
    """Join this server to a cluster.

    To get a TOKEN, run `lxd-node cluster add NAME` on a cluster member. If TOKEN is `-`, the token is read from
    standard input. To join with the trust password instead, give a member's address (host[:port]) as TOKEN.

    If you join with a token on a terminal, the command asks which disk to use for the pool of the default profile,
    unless you have set that with --pool.

    The command does nothing if this server is already in that cluster.
    """
    from lxdnode.node.cli.join import choose_disk, with_token  # A client's installation cannot import it.

    client, token = Client(state_directory(directory)), input() if token == "-" else token
    # An empty list would require this server to have the cluster's pools and networks already.
    member_config = [{"entity": "storage-pool", "name": "", "key": "source", "value": ""}]
    member_config += [*_member_config("storage-pool", pools), *_member_config("network", networks)]
    body: dict[str, Any] = {
        "server_name": given["name"],
        "server_address": with_port(given["own"] or ""),
        "member_config": member_config,
        "witness": witness,
    }
    if token.startswith("eyJ"):  # The base64 encoding of a JSON object.
        body = with_token(client, token, body)
    else:
        body = _with_password(client, with_port(token), body, given["password"], given["fingerprint"])
    if _is_in_cluster(directory, body["cluster_certificate"]):
        echo(f"this server is already a member of the cluster at {body['cluster_address']}")
        return
    if "cluster_token" in body and not witness:
        body["member_config"] = member_config + choose_disk(client, token, member_config)
    with progress("joining"):
        client.request("PUT", "/1.0/cluster", body)
    echo(f"{body['server_name']} is now a member of the cluster at {body['cluster_address']}")


def _member_config(entity: str, options: tuple[str, ...]) -> Iterator[dict[str, str]]:
    for option in options:
        if (match := re.fullmatch(r"(?P<name>[^:=]+):(?P<key>[^=]+)=(?P<value>.*)", option)) is None:
            raise click.UsageError(f'"{option}" is not of the form NAME:KEY=VALUE')
        yield {"entity": entity, **match.groupdict()}


def _with_password(
    client: Client, address: str, body: dict[str, Any], password: str | None, fingerprint: str | None
) -> dict[str, Any]:
    from lxdnode.node.cli.join import confirm_certificate, fetch_certificate, own_address

    if password is None:
        password = click.prompt("Password", hide_input=True)
    certificate = fetch_certificate(address)
    confirm_certificate(certificate, fingerprint)
    return body | {
        "enabled": True,
        "server_name": body["server_name"] or socket.gethostname(),
        "server_address": body["server_address"] or own_address(client, address),
        "cluster_address": address,
        "cluster_certificate": certificate,
        "cluster_password": password,
    }


@cluster.command()
@directory_option
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove the member even if it has instances or is unreachable.")
@yes_option
def remove(directory: str | None, name: str, force: bool, yes: bool) -> None:
    """Remove the member NAME from the cluster.

    The member's trash is emptied. With --force, objects that exist only on that member are dropped from the database,
    and the cluster's certificate is replaced. The command shows these consequences before it changes anything.
    """
    from lxdnode.node.tls.keypair import is_autogenerated  # Slow to import, and only this command needs it.

    client, path = Client(state_directory(directory)), f"/1.0/cluster/members/{quote(name, safe='')}"
    lost = client.request("GET", f"/internal/cluster/recover?without={quote(name, safe='')}")
    presented = client.request("GET", "/1.0")["environment"]["certificate"]
    if force:
        show_dropped(lost)
        effect = f"All logins to the web UI will be revoked\n{_RENEWED if is_autogenerated(presented) else _TO_RENEW}"
    else:
        effect = (
            f"{name} will be reset to a standalone server. The removal is refused while {name} has instances or volumes"
        )
        trash = client.request("GET", "/1.0/trash?recursion=1&all-projects=true")
        trashed = ", ".join(f"{entry['project']}/{entry['name']}" for entry in trash if entry["location"] == name)
        effect += trashed and f"\nIts trash will be deleted permanently, except on shared pools: {trashed}"
    confirm(client, f"Remove {name} from the cluster?", yes, effect=effect, is_routine=not force)
    with progress("removing"):
        client.request("DELETE", path + ("?force=1" if force else ""))
    echo(f"{name} was removed")


@cluster.command()
@directory_option
@yes_option
def leave(directory: str | None, yes: bool) -> None:
    """Convert this server to a standalone server after it was removed from its cluster or left out of a recovery.

    The server keeps its instances and volumes, and starts the instances that are set to autostart. If you have
    recreated an instance in the cluster in the meantime, that instance then exists twice. Instances that may have
    failed over stay stopped, and get boot.autostart=false.

    If this server's database lacks the server's latest changes, only the data on the pools is kept. Recover that data
    with `lxd-node adopt`.
    """
    client = Client(state_directory(directory))
    effect = "The server keeps its instances and starts those set to autostart, even if the cluster has recreated them"
    confirm(client, "Make this server standalone?", yes, effect=effect, is_routine=True)
    with progress("leaving"):
        client.request("PUT", "/1.0/cluster", {"enabled": False})
    echo(
        "This server is now standalone and has kept all its data. "
        'If an instance or a volume is not listed, recover it with "lxd-node adopt"'
    )


def _is_in_cluster(directory: str | None, certificate: str) -> bool:
    """Return whether this server is already in the cluster with this certificate, e.g. after an interrupted join."""
    state = state_directory(directory)
    if not Client(state).request("GET", "/1.0/cluster")["enabled"]:
        return False
    own = (state / "cluster.crt").read_text()
    return fingerprint_of_pem(own) == fingerprint_of_pem(certificate)


def _members(client: Client) -> list[dict[str, Any]]:
    rows = client.request("GET", "/1.0/cluster/members?recursion=1")
    return [{"name": row["server_name"], **row} for row in rows]
