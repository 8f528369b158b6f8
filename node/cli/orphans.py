"""The `lxd-node adopt` and `forget` commands for orphaned volumes, such as those newer than a restored backup."""

from collections.abc import Sequence
from typing import Any

import click

from lxdnode.node.cli.client import ApiError, Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import confirm, echo, progress, yes_option

_dry_run = click.option("--dry-run", is_flag=True, help="Only show what would be done.")
_names = click.argument("names", nargs=-1, metavar="[NAME]...")


@click.command()
@directory_option
@_dry_run
@yes_option
@_names
def adopt(directory: str | None, dry_run: bool, yes: bool, names: Sequence[str]) -> None:
    """Recover instances, snapshots and custom volumes that exist on this member's pools but not in the database.

    The configuration of each object is taken from a database that `lxd-node cluster restore` or `recover` has saved, or
    else from the pool, where each instance has a backup.yaml. If neither has the configuration, it is guessed.

    NAME is an instance (including its snapshots), INSTANCE/SNAPSHOT, a volume, or a full name from the listing.
    Without NAME, everything is recovered.
    """
    client = Client(state_directory(directory))
    selected = _choose(client, names)
    for item in selected:
        echo(f"{item['name']}: {item['source'] or 'not possible, ' + item['problem']}")
    adoptable = [item["name"] for item in selected if not item["problem"]]
    if dry_run or not adoptable:
        return
    confirm(client, "Adopt them?", yes)
    _run_action(client, "adopt", adoptable)


@click.command()
@directory_option
@_dry_run
@yes_option
@_names
def forget(directory: str | None, dry_run: bool, yes: bool, names: Sequence[str]) -> None:
    """Delete data that exists on this member's pools but not in the database.

    NAME is required and has the same form as for `adopt`.
    """
    client = Client(state_directory(directory))
    selected = _choose(client, names)
    for item in selected:
        echo(item["name"])
    if dry_run or not selected:
        return
    if not names:
        raise ApiError("Nothing was deleted. Name the data to delete: lxd-node forget NAME...")
    confirm(client, "Permanently delete the data that is listed above?", yes)
    _run_action(client, "forget", [item["name"] for item in selected])


def _choose(client: Client, names: Sequence[str]) -> list[dict[str, Any]]:
    """Return the orphaned volumes that match the given names, or all of them if there are no names.

    Raises:
        ApiError: A name is ambiguous or matches nothing.
    """
    with progress("looking"):
        items = client.request("GET", "/internal/unknown")
    if not names:
        return list(items)
    chosen: set[str] = set()
    for name in names:
        matches = [item["name"] for item in items if name in (item["name"], _short(item["name"]))]
        if len(matches) != 1:
            raise ApiError(
                f"{name} is ambiguous: it may be {' or '.join(matches)}. Use the full name"
                if matches
                else f"no unknown volume is named {name}. To list the unknown volumes, run: lxd-node adopt --dry-run"
            )
        chosen |= {item["name"] for item in items if _belongs(item["name"], matches[0])}
    return [item for item in items if item["name"] in chosen]


def _short(name: str) -> str:
    """Strip the pool and volume type from a name of the form POOL/TYPE/NAME."""
    return name.split("/", 2)[2]


def _belongs(name: str, chosen: str) -> bool:
    """Return whether the volume `name` is the volume `chosen` or one of its snapshots."""
    return name == chosen or name.startswith(chosen.replace("/containers/", "/snapshots/", 1) + "/")


def _run_action(client: Client, action: str, names: list[str]) -> None:
    with progress(action):
        done = client.request("POST", f"/internal/unknown/{action}", {"names": names})
    failed = [f"{item['name']}: {item['problem']}" for item in done if item["problem"]]
    echo(f"{len(done) - len(failed)} done")
    if failed:
        raise ApiError("; ".join(failed))
