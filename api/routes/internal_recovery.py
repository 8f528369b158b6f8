"""Internal endpoints of the `lxd-node` command for cluster recovery, new addresses, and database backups."""

from collections.abc import AsyncIterator

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.cluster_admin.new_addresses import set_addresses
from lxdnode.node.cluster_admin.recovery import Recovery

blueprint = ApiBlueprint("internal_recovery", __name__)

BACKUP_LIMIT = 1 << 30
"""Maximum size in bytes of a database backup to restore. It never contains image or instance data."""


@blueprint.api_route("GET", "/internal/cluster/standing", permission=Permission.ADMIN, allow_untrusted=True)
async def show_log_position(request: ApiRequest) -> Response:
    """Get this member's Raft log position, which surviving members compare during a recovery.

    An untrusted caller gets 403, or 404 if it may have joined while this member was offline.
    """
    if not request.caller.trusted:
        _recovery(request).reject_non_member(request.caller.peer.fingerprint)
    return sync(_recovery(request).raft_position())


@blueprint.api_route("GET", "/internal/cluster/recover", permission=Permission.ADMIN)
async def show_losses(request: ApiRequest) -> Response:
    """List the objects that would be lost by recovering the cluster from this member.

    With `?without=MEMBER`, list instead the objects that would be lost by removing that member.
    """
    if removed := request.query.get("without"):
        await request.view()
        return sync(_recovery(request).member_losses(removed))
    return sync(_recovery(request).losses())


@blueprint.api_route("POST", "/internal/cluster/recover", permission=Permission.ADMIN)
async def recover(request: ApiRequest) -> Response:
    """Recover from loss of quorum by restarting the cluster database from this member's copy.

    Fails with 412 if another surviving member has a more recent Raft log.
    """
    return sync(await _recovery(request).recover())


class AddressesPut(msgspec.Struct):
    """The new `host[:port]` of members, by name."""

    addresses: dict[str, str]


@blueprint.api_route("PUT", "/internal/cluster/addresses", permission=Permission.ADMIN, body=AddressesPut)
async def put_addresses(request: ApiRequest) -> Response:
    """Tell this member the new addresses of the members, including its own. This needs no quorum."""
    body = await request.json(AddressesPut)
    return sync(await set_addresses(request.node, request.services.endpoints, body.addresses))


@blueprint.api_route("GET", "/internal/cluster/backup", permission=Permission.ADMIN)
async def back_up(request: ApiRequest) -> Response:
    """Download an online backup of the cluster database as one checksummed file."""
    await request.view()
    frames = await _recovery(request).back_up()

    async def body() -> AsyncIterator[bytes]:
        for frame in frames:
            yield frame
            await trio.lowlevel.checkpoint()

    return raw(body())


@blueprint.api_route("POST", "/internal/cluster/restore", permission=Permission.ADMIN)
async def restore(request: ApiRequest) -> Response:
    """Restore the cluster database from a backup, in a new epoch. `?dry_run=1` only describes the changes."""
    data = await request.body(BACKUP_LIMIT)
    if request.query.get("dry_run"):
        return sync(await _recovery(request).plan_restore(data))
    return sync(await _recovery(request).restore(data))


def _recovery(request: ApiRequest) -> Recovery:
    recovery: Recovery = request.services.recovery
    return recovery
