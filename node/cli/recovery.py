"""`lxd-node cluster recover`, `backup` and `restore`: what to do when the majority, or the data, is gone for good."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.lifecycle import directory_option
from lxdnode.node.cli.output import progress, show_losses


@click.command()
@directory_option
@click.option("--yes", is_flag=True, help="Do not ask.")
def recover(directory: str | None, yes: bool) -> None:
    """Make this survivor writable when the majority of the voters is gone for good.

    All members are asked for some seconds first. It is refused while a majority answers, since that elects a leader by
    itself, and with exit code 2 when another survivor holds more, which is named. Members of the old epoch are refused
    until they are reset and join again. What only the other members hold is listed first, and given up."""
    client = Client(state_directory(directory))
    show_losses(client.ask("GET", "/internal/cluster/recover"))
    if not yes:
        click.echo("Members that are away now take no changes once they reach this one, and must join anew.")
        click.confirm("Is the majority gone for good, and not only cut off?", abort=True)
    with progress("comparing the survivors"):
        renewed = client.ask("POST", "/internal/cluster/recover")
    compared = ", ".join(renewed["asked"]) or "no other member answered"
    click.echo(f"This member is writable in epoch {renewed['epoch']}; compared with: {compared}")
    click.echo(f"All entries up to {renewed['index']} are kept; what only lost members held cannot be proven kept.")
    if renewed["index"] > renewed["commit"]:
        first = renewed["commit"] + 1
        click.echo(
            f"Entries {first} to {renewed['index']} may never have been acknowledged to anybody; they are in force now."
        )
    click.echo(f"The store before is in {renewed['kept']}")


@click.command()
@directory_option
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def backup(directory: str | None, file: Path) -> None:
    """Write all documents into FILE, while everything runs. Data of containers and images are not in it."""
    with progress("backing up"):
        data = Client(state_directory(directory)).fetch("/internal/cluster/backup")
        try:
            with _opened(file) as opened:
                opened.write(data)
        except OSError as error:
            raise ApiError(f"{file}: {error.strerror}") from error
    click.echo(f"{file}: {len(data)} bytes", err=True)


def _opened(file: Path) -> BinaryIO:
    """Where a backup goes: the cluster's key is in it. A file is made anew, since others may read the old one, or have
    it open."""
    with suppress(FileNotFoundError):
        found = file.lstat()
        if not stat.S_ISREG(found.st_mode) and found.st_uid not in (0, os.geteuid()):
            raise ApiError(f"{file} is no plain file, and another account has made it: choose another name")
        is_link = stat.S_ISLNK(found.st_mode)
        is_output = is_link and file.exists() and file.samefile("/proc/self/fd/1")  # The host needs /dev/stdout.
        is_stream = not stat.S_ISREG(found.st_mode) and file.exists() and not file.is_file()
        if is_output or is_stream:
            return file.open("wb")
        file.unlink()
    return open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


@click.command()
@directory_option
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", is_flag=True, help="Do not ask.")
def restore(directory: str | None, file: Path, yes: bool) -> None:
    """Make the documents of the backup FILE those of this member, alone and in a new epoch.

    Containers that were made since keep their data, of which `lxd-node adopt` makes them again. What the backup has of
    other members is listed first, and given up.

    Of a backup of this cluster only those certificates are trusted that are so now as well. A trust password or
    settings of logins that were changed since are unset."""
    client = Client(state_directory(directory))
    try:
        data = file.read_bytes()
    except OSError as error:
        raise ApiError(f"{file}: {error.strerror}") from error
    show_losses(client.ask("POST", "/internal/cluster/restore?dry_run=1", data))
    if not yes:
        click.confirm(f"What was changed since {file} was written is given up. Go on?", abort=True)
    with progress("restoring"):
        renewed = client.ask("POST", "/internal/cluster/restore", data)
    click.echo(f"The documents of index {renewed['index']} are in force, in epoch {renewed['epoch']}")
    click.echo("Look who is trusted now: lxc config trust list, and core.trust_password in lxc config show")
    click.echo(f"The store before is in {renewed['kept']}")
