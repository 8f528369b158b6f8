"""The `lxd-node usage` command, which shows what takes the space in a storage pool."""

from urllib.parse import quote

import click

from lxdnode.drivers.config import format_size
from lxdnode.node.cli.client import Client, state_directory
from lxdnode.node.cli.daemon import directory_option
from lxdnode.node.cli.output import format_option, show


@click.command()
@directory_option
@click.option("--target", metavar="MEMBER", default="", help="Measure on this cluster member instead of the local one.")
@format_option
@click.argument("pool")
def usage(directory: str | None, target: str, style: str, pool: str) -> None:
    """Show what takes the space in POOL, which must be on btrfs or ZFS.

    The command also updates the disk usage that is shown for the pool's instances, volumes and trash entries. On btrfs,
    the command can take minutes.
    """
    url = f"/1.0/storage-pools/{quote(pool, safe='')}/usage?target={quote(target, safe='')}"
    rows = Client(state_directory(directory)).request("POST", url)["contents"]
    if style in ("table", "csv"):
        rows = [row | {"used": format_size(row["used"])} for row in rows]
    show(rows, ("category", "used"), style)
