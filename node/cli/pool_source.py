"""Choose where a new storage pool is on this host: on a free disk, or in a loop file. For `init` and `cluster join`."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from lxdnode.drivers.config import format_size
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.output import echo, escape_unprintable

_FILE = "file"
_MIN_GIB = 5
_HOST_GIB = 20
"""Space that the pool leaves to the host if it can, for images, logs, exports and the database."""


def suggested_size(directory: Path) -> str:
    """Return the default size, such as `80GiB`, for a loop file in a state directory."""
    return f"{size_for(shutil.disk_usage(directory).free >> 30)}GiB"


def size_for(free_gib: int) -> int:
    """Return the default size of a loop file in GiB: half of the file system's free space, and at least 5.

    A pool can grow later, but cannot shrink. So the host keeps the other half, and on a small disk more than half.
    """
    return max(min(free_gib // 2, free_gib - _HOST_GIB), _MIN_GIB)


def _free_disks(client: Client) -> list[Mapping[str, Any]]:
    """Return the blank disks that are large enough for a pool. Without a list, the user can still name one."""
    try:
        disks = client.request("GET", "/1.0/resources/free")["disks"]
    except ApiError:
        return []
    return [disk for disk in disks if disk["size"] >= _MIN_GIB << 30]


def ask(client: Client, pool: str, *, is_preallocated: bool) -> dict[str, str]:
    """Ask where a pool is to be, and return its `source` or the `size` of its loop file.

    The default is always the file, because a disk without a signature can still hold someone's data.
    """
    directory = client.socket.parent
    disks = _free_disks(client)
    echo("These disks look unused:" if disks else "No unused disk was found.")
    for disk in disks:
        echo(escape_unprintable(f"  {disk['path']}  {format_size(disk['size'])}  {disk['model']}".rstrip()))
    kind = "preallocated" if is_preallocated else "sparse"
    question = escape_unprintable(f'Disk for the storage pool "{pool}", or "{_FILE}" for a {kind} file in {directory}')
    while True:
        choice = click.prompt(question, default=_FILE, value_proc=_disk_or_file)
        if choice == _FILE:
            return {"size": ask_size(directory)}
        if click.confirm(f"Format {choice}, and erase everything on it?", default=False):
            return {"source": choice}


def ask_size(directory: Path) -> str:
    """Ask for the size of a loop file in a state directory."""
    return str(click.prompt("Size in GiB of the new loop device", default=suggested_size(directory), value_proc=_size))


def block_device(path: str) -> str:
    """Return the absolute path of a block device, or raise click.BadParameter."""
    if not Path(path).is_block_device():
        raise click.BadParameter(f'"{path}" is not a block device')
    return str(Path(path).absolute())


def _disk_or_file(text: str) -> str:
    return text if text == _FILE else block_device(text)


def _size(value: str) -> str:
    number = value.removesuffix("GiB").strip()
    if not number.isdecimal() or int(number) < 1:
        raise click.BadParameter("Enter a whole number of GiB, at least 1")
    return f"{number}GiB"
