"""The `lxd-node certificate` and `lxd-node cluster certificate` commands, which replace TLS certificates."""

from pathlib import Path
from urllib.parse import quote

import click

from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, yes_option

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_EFFECT = "The current key will be deleted. Clients that have pinned the old certificate must accept the new one"


@click.command()
@directory_option
@click.argument("certificate", type=_FILE)
@click.argument("key", type=_FILE)
@click.option(
    "--member", metavar="NAME", help="Replace the certificate of cluster member NAME instead of the local one."
)
@yes_option
def certificate(directory: str | None, certificate: Path, key: Path, member: str | None, yes: bool) -> None:
    """Replace a member's own certificate and key with the PEM files CERTIFICATE and KEY.

    A standalone server presents this certificate to its clients. In a cluster, members use it to authenticate each
    other, and all members must be online.
    """
    path = "/internal/certificate" + (f"?target={quote(member, safe='')}" if member else "")
    client = Client(state_directory(directory))
    confirm(client, f"Replace the certificate of {member or 'the server'}?", yes, effect=_EFFECT, is_routine=True)
    client.request("PUT", path, {"certificate": _text(certificate), "key": _text(key)})
    echo("The certificate was replaced")


@click.command("certificate")
@directory_option
@click.argument("certificate", type=_FILE)
@click.argument("key", type=_FILE)
@yes_option
def cluster_certificate(directory: str | None, certificate: Path, key: Path, yes: bool) -> None:
    """Replace the cluster's certificate and key with the PEM files CERTIFICATE and KEY.

    Offline members switch when they come back. Clients that pinned the old certificate must accept the new one.
    """
    body = {"cluster_certificate": _text(certificate), "cluster_certificate_key": _text(key)}
    client = Client(state_directory(directory))
    confirm(client, "Replace the cluster's certificate?", yes, effect=_EFFECT, is_routine=True)
    client.request("PUT", "/1.0/cluster/certificate", body)
    echo("The cluster's certificate was replaced")


def _text(path: Path) -> str:
    """Read a PEM file, replacing undecodable bytes so that the daemon reports the invalid content."""
    return path.read_text(errors="replace")
