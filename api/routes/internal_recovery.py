"""Internal endpoints for cluster recovery, database backup and restore, used by the `lxd-node` command."""

from collections.abc import AsyncIterator

import trio
from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, sync
from lxdnode.api.route import route
from lxdnode.node.cluster.recovery import Recovery

BACKUP_LIMIT = 1 << 30
"""Maximum size in bytes of a database backup to restore. It never contains image or container data."""


@route("GET", "/internal/cluster/standing", guest=True)
async def show_log_position(call: ApiRequest) -> Response:
    """Get this member's Raft log position, which surviving members compare during a recovery.

    An untrusted caller gets 403, or 404 if it may have joined while this member was offline.
    """
    if not call.caller.trusted:
        _recovery(call).reject_non_member(call.caller.peer.fingerprint)
    return sync(_recovery(call).raft_position())


@route("GET", "/internal/cluster/recover")
async def show_losses(call: ApiRequest) -> Response:
    """List the objects that a recovery on this member would drop, or with `?without=MEMBER`, that member's removal."""
    if removed := call.query.get("without"):
        await call.view()
        return sync(_recovery(call).member_losses(removed))
    return sync(_recovery(call).losses())


@route("POST", "/internal/cluster/recover")
async def recover(call: ApiRequest) -> Response:
    """Make this member writable in a new epoch. Fails with 412 if another surviving member has a more recent log."""
    return sync(await _recovery(call).recover())


@route("GET", "/internal/cluster/backup")
async def back_up(call: ApiRequest) -> Response:
    """Download an online backup of the cluster database as one checksummed file."""
    await call.view()
    frames = _recovery(call).back_up()

    async def body() -> AsyncIterator[bytes]:
        for frame in frames:
            yield frame
            await trio.lowlevel.checkpoint()

    return raw(body())


@route("POST", "/internal/cluster/restore")
async def restore(call: ApiRequest) -> Response:
    """Restore the cluster database from a backup, in a new epoch. `?dry_run=1` only lists what would be dropped."""
    data = await call.body(BACKUP_LIMIT)
    if call.query.get("dry_run"):
        return sync(await trio.to_thread.run_sync(_recovery(call).losses, data))
    return sync(await _recovery(call).restore(data))


def _recovery(call: ApiRequest) -> Recovery:
    found: Recovery = call.parts.recovery
    return found
