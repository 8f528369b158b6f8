"""Transfer an instance's files with rsync during a move between members, on pools that cannot replicate.

In a live move, the first passes run while the instance is running, and the final one while it is frozen.
Incremental tar was rejected: it relies on timestamps and directory inode numbers, so it missed files renamed during the
read and data written through mmap.
"""

from pathlib import Path
from urllib.parse import quote

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.node.http.operation_websockets import Socket
from lxdnode.node.members.peers import Peers
from lxdnode.node.migration_protocol.dial import open_member_websocket
from lxdnode.node.migration_protocol.fs_channel import FilesystemChannel

logger = structlog.get_logger(__name__)
_FEATURES = frozenset({"xattrs", "delete", "links", "acls"})


async def send(volume: Path, socket: Socket, *, is_last: bool, in_place: bool = False, no_disk: bool = False) -> None:
    """Send one rsync pass of a volume to the target member.

    Args:
        is_last: No further pass corrects this one, so every file is compared by checksum.
        in_place: The target overwrites changed files in place.
        no_disk: Leave out the disk image, which a running virtual machine sends itself.

    Raises:
        DriverError: rsync failed. The target sees only a broken connection.
        NodeError: The connection failed.
    """
    try:
        await rsync.send(volume, FilesystemChannel(socket), features=features(is_last, in_place, no_disk))
    except DriverError as error:
        logger.warning("failed to send files for a live move", volume=str(volume), error=str(error))
        raise


async def receive(
    peers: Peers,
    member: int,
    id: str,
    volume: Path,
    *,
    is_last: bool,
    snapshot: str = "",
    custom: str = "",
    in_place: bool = False,
    no_disk: bool = False,
    basis: Path | None = None,
) -> None:
    """Receive one rsync pass of an instance's volume, or of its named snapshot, from another member.

    With `custom`, the ID of a custom volume that moves along, the pass is of that volume, and `snapshot` is an ID too.
    After a pass that is not the last, the volume is prepared for the next one. See `rsync.Destination` for `basis`.

    Raises:
        DriverError: rsync failed.
        NodeError: The connection failed.
    """
    compares = is_last and basis is None
    query = f"last={int(compares)}&snapshot={quote(snapshot, safe='')}&in_place={int(in_place)}&custom={custom}"
    path = f"/internal/containers/{quote(id, safe='')}/files?{query}&no_disk={int(no_disk)}"
    async with peers.connected(member) as stream, open_member_websocket(stream, path) as socket:
        target = rsync.Destination(volume, basis=basis)
        agreed = features(compares, in_place, no_disk)
        await rsync.receive(target, FilesystemChannel(socket), features=agreed, list_first=True)
    if not is_last:
        await fsutil.prepare_for_rsync(volume)  # Do it now, while the instance is still running.


def features(is_last: bool, in_place: bool = False, no_disk: bool = False) -> frozenset[str]:
    """Return the optional rsync features that the source and the target of a move use for one rsync run."""
    optional = {"checksum": is_last, "in_place": in_place, "no_disk": no_disk}
    return _FEATURES.union(name for name, is_used in optional.items() if is_used)
