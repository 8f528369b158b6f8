"""The files of a container that runs while it moves to another member: rsync sends them while it runs, and what differs
afterwards while it stands still.

Rejected: tar's incremental backups, which go by the times of files and the numbers of directories. What was renamed
while tar read was missing then, and what a program wrote by a memory mapping."""

from pathlib import Path
from urllib.parse import quote

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import rsync, tree
from lxdnode.node.members.peers import Peers
from lxdnode.node.migration.dial import upgraded
from lxdnode.node.migration.files import Files
from lxdnode.node.wire.sockets import Socket

logger = structlog.get_logger(__name__)
_FEATURES = frozenset({"xattrs", "delete", "links", "acls"})


async def send(volume: Path, socket: Socket, *, is_last: bool) -> None:
    """Sends a volume to the member at the other end. `is_last`: it stands still, and every file is compared.
    DriverError or NodeError; the other end hears only that it breaks off."""
    try:
        await rsync.send(volume, Files(socket), features=features(is_last))
    except DriverError as error:
        logger.warning("files of a move not sent", volume=str(volume), error=str(error))
        raise


async def receive(peers: Peers, member: int, id: str, volume: Path, *, is_last: bool) -> None:
    """Makes a volume equal to that of a container which another member sends, or ready for the last pass.
    DriverError or NodeError."""
    path = f"/internal/containers/{quote(id, safe='')}/files?last={int(is_last)}"
    async with peers.connected(member) as stream, upgraded(stream, path) as socket:
        await rsync.receive(volume, Files(socket), features=features(is_last), list_first=True)
    if not is_last:
        await tree.prepare_refill(volume)  # Now, while the container still runs.


def features(is_last: bool) -> frozenset[str]:
    """What both ends tell rsync."""
    return _FEATURES | {"checksum"} if is_last else _FEATURES
