"""The `lxd-node cluster set-addresses`, `recover`, `backup` and `restore` commands, which bring a cluster back."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, escape_unprintable, progress, show_dropped, yes_option


@click.command("set-addresses")
@directory_option
@click.argument("pairs", metavar="MEMBER=HOST[:PORT]...", nargs=-1, required=True)
def set_addresses(directory: str | None, pairs: tuple[str, ...]) -> None:
    """Tell this member the new addresses of the members, after their hosts have moved to another network.

    Run the same command on every member. The command needs no quorum, removes no member, and can be repeated. The
    cluster resumes as soon as a majority of the voters has the new addresses.

    A member that is not named keeps its address, and a member without a new PORT keeps its port.
    """
    addresses: dict[str, str] = {}
    for pair in pairs:
        name, _equals, address = pair.rpartition("=")
        if not name:
            raise click.UsageError(f'"{pair}" is not of the form MEMBER=HOST[:PORT]')
        if name in addresses:
            raise click.UsageError(f'The member "{name}" is named twice')
        addresses[name] = address
    result = Client(state_directory(directory)).request("PUT", "/internal/cluster/addresses", {"addresses": addresses})
    own = result["name"]
    lines = [f"{own} now listens on {result['addresses'][own]}"]
    lines += [f"{own} connects to {name} at {address}" for name, address in result["addresses"].items() if name != own]
    lines += [f"Note: {note}" for note in result["notes"]]
    lines.append('Run the same command on every other member. Then check the cluster with "lxd-node status".')
    for line in lines:
        echo(escape_unprintable(line))


@click.command()
@directory_option
@yes_option
def recover(directory: str | None, yes: bool) -> None:
    """Make this member writable again after a majority of the voters has been permanently lost.

    The command first tries for a few seconds to contact all members. It refuses to recover if a majority responds,
    because a majority can elect a leader by itself. It also refuses, with exit code 2, if another surviving member has
    a more recent log. The error then names that member.

    After the recovery, the other members are rejected until they are reset and join again. Objects that exist only on
    those members are listed first, and then dropped from the database.
    """
    client = Client(state_directory(directory))
    show_dropped(client.request("GET", "/internal/cluster/recover"))
    effect = "Members that are offline now become read-only when they reach this member, and must join again."
    confirm(client, "Is the majority of the voters permanently lost, and not just disconnected?", yes, effect=effect)
    with progress("comparing the survivors"):
        result = client.request("POST", "/internal/cluster/recover")
    compared = ", ".join(result["asked"]) or "no other member responded"
    echo(f"This member is writable in epoch {result['epoch']}; compared with: {compared}")
    echo(f"All log entries up to {result['index']} are kept. Entries that only the lost members had may be missing.")
    if result["index"] > result["commit"]:
        first = result["commit"] + 1
        echo(f"Entries {first} to {result['index']} may never have been acknowledged to a client, but are now applied.")
    echo(f"The previous database was saved in {result['kept']}")


@click.command()
@directory_option
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def backup(directory: str | None, file: Path) -> None:
    """Write an online backup of the cluster database to FILE. Instance and image data is not included."""
    with progress("backing up"):
        data = Client(state_directory(directory)).fetch("/internal/cluster/backup")
        try:
            with _open_backup_file(file) as opened:
                opened.write(data)
        except OSError as error:
            raise ApiError(f"{file}: {error.strerror}") from error
    echo(f"{file}: {len(data)} bytes", err=True)


def _open_backup_file(file: Path) -> BinaryIO:
    """Open the backup destination for writing.

    A regular file is recreated with mode 0600, because the backup contains the cluster's key and others may be able to
    read the old file or have it open.
    """
    with suppress(FileNotFoundError):
        stat_result = file.lstat()
        if not stat.S_ISREG(stat_result.st_mode) and stat_result.st_uid not in (0, os.geteuid()):
            raise ApiError(f"{file} is not a regular file and is owned by another user: choose another name")
        is_link = stat.S_ISLNK(stat_result.st_mode)
        is_output = is_link and file.exists() and file.samefile("/proc/self/fd/1")  # Never unlink /dev/stdout.
        is_stream = not stat.S_ISREG(stat_result.st_mode) and file.exists() and not file.is_file()
        if is_output or is_stream:
            return file.open("wb")
        file.unlink()
    return open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


@click.command()
@directory_option
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@yes_option
def restore(directory: str | None, file: Path, yes: bool) -> None:
    """Restore the cluster database from the backup FILE, with this server as the only member.

    The server may be a former member or a new server. It keeps its name, addresses and storage pools. A missing pool is
    created if it was in the state directory. Create any other missing pools before you restore.

    Objects whose data is not on this server are listed, and then dropped from the database. Import their exports
    afterwards. Instances that were created since the backup keep their data. Recover them with `lxd-node adopt`.

    When you restore a backup of the same cluster, only certificates that are also trusted now remain trusted. The trust
    password and login settings are unset if they have changed since the backup.
    """
    client = Client(state_directory(directory))
    try:
        data = file.read_bytes()
    except OSError as error:
        raise ApiError(f"{file}: {error.strerror}") from error
    plan = client.request("POST", "/internal/cluster/restore?dry_run=1", data)
    role = f"the only cluster member, {plan['name']} at {plan['address']}" if plan["address"] else "standalone"
    echo(escape_unprintable(f"This server will be {role}"))
    if plan["new_pools"]:
        echo(escape_unprintable(f"Storage pools to be created empty: {', '.join(plan['new_pools'])}"))
    show_dropped(plan["dropped"])
    confirm(client, "Restore the database?", yes, effect=f"All changes made since {file} was written will be lost")
    with progress("restoring"):
        result = client.request("POST", "/internal/cluster/restore", data)
    echo(f"Restored the database to index {result['index']}, in epoch {result['epoch']}")
    echo("Review who is trusted now: lxd-node config trust list, lxd-node auth list, and core.trust_password")
    echo(f"The previous database was saved in {result['kept']}")
    if result["problems"]:
        raise ApiError(
            f"the database was restored, but this server cannot set up: {'; '.join(result['problems'])}. "
            "Correct the host or the configuration. The daemon then tries again by itself"
        )
