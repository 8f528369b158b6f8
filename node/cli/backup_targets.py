"""The `lxd-node backup target` commands, and the options that describe a repository."""

import base64
import hashlib
import os
import secrets
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import click

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.arguments import parse_settings
from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import (
    confirm,
    echo,
    format_option,
    object_format_option,
    progress,
    show,
    show_object,
    yes_option,
)

_TARGETS = "/1.0/backup-targets"
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_VARIABLES = {
    "s3": {"s3.access_key": "AWS_ACCESS_KEY_ID", "s3.secret_key": "AWS_SECRET_ACCESS_KEY"},
    "rest": {"rest.username": "RESTIC_REST_USERNAME", "rest.password": "RESTIC_REST_PASSWORD"},
}
"""The environment variable for each credential, by the kind of location. They are restic's own."""


def run_operation(client: Client, what: str, method: str, path: str, body: object = None) -> Any:
    """Run an operation with a progress display, and return its metadata. An interrupt cancels it."""
    return follow(client, what, client.start(method, path, body))


def follow(client: Client, what: str, operation: str) -> Any:
    """Show the progress of a running operation, and return its metadata. An interrupt cancels the operation."""
    with progress(what) as detail:
        return client.wait(operation, lambda metadata: detail(metadata.get("backup_progress", "")))


@dataclass(frozen=True)
class Login:
    """The options for logging in to the server of a backup repository. Secrets are never command-line arguments."""

    ssh_identity: Path | None
    ssh_host_key: str | None
    ca_file: Path | None

    def fields(self, location: str, *, is_new: bool = True) -> dict[str, dict[str, str]]:
        """Return the `config` and `credentials` of an API request, prompting for what a new target needs."""
        kind = location.partition(":")[0]
        variables = _VARIABLES.get(kind, {})
        credentials = {name: os.environ[variable] for name, variable in variables.items() if os.environ.get(variable)}
        config = {"tls.ca_certificate": _read(self.ca_file)} if self.ca_file else {}
        if kind == "s3" and is_new:
            for name, variable in variables.items():
                if name not in credentials and not sys.stdin.isatty():
                    raise click.UsageError(
                        f"A backup target on S3 needs credentials. Set the environment variable {variable}"
                    )
                credentials[name] = credentials.get(name) or click.prompt(variable, hide_input=True)
        if self.ssh_identity:
            credentials["ssh.private_key"] = _read(self.ssh_identity)
        elif kind == "sftp" and is_new:
            raise click.UsageError(
                "A backup target on SFTP needs --ssh-identity, with the file of your private SSH key"
            )
        if self.ssh_host_key or (kind == "sftp" and is_new):
            config["ssh.host_key"] = self.ssh_host_key or _ask_for_host_key(location)
        return {"config": config, "credentials": credentials}


def login_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options for logging in to a backup server to a command, which receives them as one `Login`."""

    @click.option("--ssh-identity", type=_FILE, help="SFTP: a private key without a passphrase.")
    @click.option("--ssh-host-key", help='SFTP: the server\'s public key, such as "ssh-ed25519 AAAA...".')
    @click.option("--ca-file", type=_FILE, help="S3 and REST: a certificate to trust instead of the system's.")
    @wraps(command)
    def with_login(ssh_identity: Path | None, ssh_host_key: str | None, ca_file: Path | None, **options: Any) -> None:
        command(login=Login(ssh_identity, ssh_host_key, ca_file), **options)

    return with_login


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError as error:
        raise ApiError(f"{path}: {error.strerror}") from error


def read_key(file: Path | None) -> str:
    """Return the key of an existing repository, from a file or a prompt."""
    return _read(file) if file else str(click.prompt("The repository's key", hide_input=True)).strip()


def _ask_for_host_key(location: str) -> str:
    try:
        url = urlsplit(location)
        argv = ["ssh-keyscan", "-p", str(url.port or 22), "--", url.hostname or ""]
        lines = subprocess.run(argv, capture_output=True, text=True, check=False).stdout.splitlines()
    except (OSError, ValueError) as error:
        raise ApiError(
            f"Cannot fetch the SSH host key of the backup server: {error}. "
            "Install openssh-client, or use --ssh-host-key"
        ) from None
    keys = sorted(line.split()[1:3] for line in lines if not line.startswith("#") and len(line.split()) >= 3)
    if not keys:
        raise ApiError(f"{url.hostname} does not answer on SSH. Check the location: sftp://USER@HOST[:PORT]/PATH")
    kind, key = next((key for key in keys if key[0] == "ssh-ed25519"), keys[0])
    fingerprint = base64.b64encode(hashlib.sha256(base64.b64decode(key)).digest()).decode().rstrip("=")
    confirm(
        url.hostname,
        f"Is SHA256:{fingerprint} the fingerprint of this server's {kind} key?",
        False,
        option="--ssh-host-key",
    )
    return f"{kind} {key}"


def _new_key(client: Client, file: Path | None) -> str:
    """Return the key in a file, or else a new one that the administrator has been given."""
    if file and file.exists():
        return _read(file)
    key = secrets.token_urlsafe(32)
    if file is None:
        if not sys.stdin.isatty():
            raise click.UsageError(
                "There is no terminal to show the new encryption key on. Name a file for the key with --key-file"
            )
        echo(f"The backups will be encrypted with this key. Without it, nothing can be restored:\n\n  {key}\n")
        confirm(client, "Have you saved the key outside this cluster?", False, option="--key-file")
        return key
    try:
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as opened:
            opened.write(f"{key}\n")
            opened.flush()
            os.fsync(opened.fileno())
    except OSError as error:
        raise ApiError(f"{file}: {error.strerror}") from error
    echo(f"A new key is in {file}. Copy it to a safe place outside this cluster: without it, nothing can be restored")
    return key


def _url(name: str) -> str:
    return f"{_TARGETS}/{quote(name, safe='')}"


@click.group()
def target() -> None:
    """Manage the backup targets, which are the repositories that store the off-site backups."""


@target.command()
@directory_option
@click.option(
    "--key-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The file with the encryption key of the backups. If the file does not exist, a new key is written to it.",
)
@click.option(
    "--append-only", is_flag=True, help="Never delete expired backups, because the backup server refuses deletions."
)
@click.option("--description", default="", help="A description of the target.")
@login_options
@click.argument("name")
@click.argument("location")
@click.argument("settings", nargs=-1, metavar="[KEY=VALUE]...")
def add(
    directory: str | None,
    key_file: Path | None,
    append_only: bool,
    description: str,
    login: Login,
    name: str,
    location: str,
    settings: tuple[str, ...],
) -> None:
    """Add the target NAME, after checking that all members can use it. An empty LOCATION gets a new repository.

    \b
    LOCATION is one of:
      /DIRECTORY                       on a file system that all members have mounted
      sftp://USER@HOST[:PORT]/PATH     with --ssh-identity
      s3:https://HOST/BUCKET[/PREFIX]  with $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY
      rest:https://HOST/PATH           with $RESTIC_REST_USERNAME and $RESTIC_REST_PASSWORD, if needed
    """
    client = Client(state_directory(directory))
    fields = login.fields(location)
    fields["config"] |= parse_settings(settings) | ({"append_only": "true"} if append_only else {})
    body = {"name": name, "location": location, "description": description, "key": _new_key(client, key_file), **fields}
    run_operation(client, "checking the target", "POST", _TARGETS, body)
    echo(f'Added backup target "{name}"')
    if not client.request("GET", "/1.0")["config"].get("backups.schedule"):
        remote = [client.prefix] if client.prefix else []
        command = shell_command("lxd-node config set", *remote, "backups.schedule", "@daily")
        echo(f"To back up everything each day, run: {command}")


@target.command("list")
@directory_option
@format_option
def list_targets(directory: str | None, style: str) -> None:
    """List the backup targets."""
    rows = Client(state_directory(directory)).request("GET", f"{_TARGETS}?recursion=1")
    rows = [row | {"problem": row["damage"] or row["error"]} for row in rows]
    show(rows, ("name", "location", "verified_at", "pruned_at", "problem"), style)


@target.command("show")
@directory_option
@object_format_option
@click.argument("name")
def show_target(directory: str | None, style: str, name: str) -> None:
    """Show the backup target NAME, without its key and credentials."""
    show_object(Client(state_directory(directory)).request("GET", _url(name)), style)


@target.command("set")
@directory_option
@click.option("--location", help="The repository's new location.")
@click.option("--key-file", type=_FILE, help="The file with another encryption key that opens the same repository.")
@click.option("--credentials", is_flag=True, help="Take new credentials for S3 or REST from the environment.")
@click.option("--description", help="A description of the target.")
@login_options
@click.argument("name")
@click.argument("settings", nargs=-1, metavar="[KEY=VALUE]...")
def set_target(
    directory: str | None,
    location: str | None,
    key_file: Path | None,
    credentials: bool,
    description: str | None,
    login: Login,
    name: str,
    settings: tuple[str, ...],
) -> None:
    """Change the backup target NAME. An empty VALUE restores the default."""
    client = Client(state_directory(directory))
    current = client.request("GET", _url(name))["location"]
    fields = login.fields(location or current if credentials else "", is_new=False)
    if credentials and not fields["credentials"]:
        raise click.UsageError(
            '--credentials found no credentials in the environment variables. See "lxd-node backup target add --help"'
        )
    fields["config"] |= parse_settings(settings)
    body = {"location": location or "", "key": _read(key_file) if key_file else "", "description": description}
    run_operation(client, "checking the target", "PATCH", _url(name), body | fields)


@target.command()
@directory_option
@yes_option
@click.argument("name")
def remove(directory: str | None, yes: bool, name: str) -> None:
    """Remove the backup target NAME and forget its key. The backups stay in the repository."""
    client = Client(state_directory(directory))
    location = client.request("GET", _url(name))["location"]
    effect = f"The backups in {location} can then be read only with your copy of the key"
    confirm(client, f"Remove the backup target {name}?", yes, effect=effect)
    client.request("DELETE", _url(name))


def _maintenance_command(action: str, doing: str, done: str, help: str) -> None:
    @target.command(action, help=help)
    @directory_option
    @click.argument("name")
    def command(directory: str | None, name: str) -> None:
        run_operation(Client(state_directory(directory)), doing, "POST", _url(name), {"action": action})
        echo(done)


_maintenance_command(
    "check",
    "checking",
    "All reachable members can use the target",
    "Check that all members can use the target NAME, and list its backups again.",
)
_maintenance_command(
    "verify", "verifying", "No damage was found", "Read back the data on the target NAME now, to check it for damage."
)
_maintenance_command("prune", "pruning", "Pruned", "Delete the data of expired backups from the target NAME now.")
