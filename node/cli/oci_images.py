"""The `lxd-node pull` and `registry` commands. `lxc` cannot name an OCI registry."""

import sys
from typing import Any, TextIO
from urllib.parse import quote, urlencode

import click

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci.reference import Reference
from lxdnode.node.cli.arguments import project_option, report_change
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import echo, escape_unprintable, format_option, replace_line, show


@click.command()
@directory_option
@project_option
@click.option("--alias", "aliases", multiple=True, help="A name for the image, to use with launch. Can be repeated.")
@click.option(
    "--auto-update", is_flag=True, help="Replace the image when its tag changes. Containers stay as they are."
)
@click.argument("reference")
def pull(directory: str | None, project: str, aliases: tuple[str, ...], auto_update: bool, reference: str) -> None:
    """Import an image from an OCI registry.

    REFERENCE is written as for Docker, such as nginx or ghcr.io/owner/app:1. For a file, use "lxd-node image import".
    """
    body = {
        "source": image_source(reference),
        "aliases": [{"name": name} for name in aliases],
        "auto_update": auto_update,
    }
    client = Client(state_directory(directory))
    result = wait_with_progress(client, client.start("POST", f"/1.0/images?{urlencode({'project': project})}", body))
    echo(f"Image imported into project {project} with fingerprint: {result['fingerprint']}")


def image_source(text: str) -> dict[str, str]:
    """Return the API's `source` object for an OCI image reference, or raise UsageError."""
    try:
        return {"type": "image", "mode": "pull", "protocol": "oci", "alias": str(Reference.parse(text))}
    except InvalidSetting as error:
        raise click.UsageError(escape_unprintable(str(error))) from None


def wait_with_progress(client: Client, operation: str) -> Any:
    """Wait for the operation at a URL and return its metadata. A terminal shows the progress of its download."""

    def display(metadata: dict[str, Any]) -> None:
        replace_line(metadata.get("download_progress", ""))

    try:
        return client.wait(operation, display)
    finally:
        display({})


@click.group()
def registry() -> None:
    """Manage a project's logins to OCI registries."""


@registry.command()
@directory_option
@project_option
@click.option(
    "-u", "--username", default="", help="The user name. The password is asked for, or read from standard input."
)
@click.option(
    "--ca-file", type=click.File(errors="replace"), help="The PEM certificate of a private certificate authority."
)
@click.argument("host")
def login(directory: str | None, project: str, username: str, ca_file: TextIO | None, host: str) -> None:
    """Store or replace the credentials and the certificate for the registry HOST, such as ghcr.io.

    The credentials are not tried until the next pull.
    """
    body = {"username": username, "certificate": ca_file.read() if ca_file else ""}
    if username and sys.stdin.isatty():
        body["password"] = click.prompt("Password", hide_input=True)
    elif username:
        body["password"] = sys.stdin.read().rstrip("\r\n")
    Client(state_directory(directory)).request("PUT", _url(project, host), body)
    report_change(f"Stored the login for {host}", project)


@registry.command()
@directory_option
@project_option
@click.argument("host")
def logout(directory: str | None, project: str, host: str) -> None:
    """Delete the credentials and the certificate for the registry HOST."""
    Client(state_directory(directory)).request("DELETE", _url(project, host))
    report_change(f"Deleted the login for {host}", project)


@registry.command("list")
@directory_option
@project_option
@format_option
def list_registries(directory: str | None, project: str, style: str) -> None:
    """List a project's logins to OCI registries."""
    logins = Client(state_directory(directory)).request("GET", f"{_url(project)}&recursion=1")
    rows = [login | {"authority": "private" if login["certificate"] else "system"} for login in logins]
    show(rows, ("name", "username", "authority"), style)


def _url(project: str, host: str = "") -> str:
    name = quote(host.removeprefix("https://").rstrip("/"), safe="")
    return f"/1.0/registries{name and '/'}{name}?project={quote(project, safe='')}"
