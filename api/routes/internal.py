"""The /internal endpoints used by cluster members and the `lxd-node` command. They are not part of the public API."""

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import route
from lxdnode.node.auth.trust import check_still_trusted, is_valid
from lxdnode.node.cluster import status
from lxdnode.node.errors import Forbidden, NotFound, Unavailable
from lxdnode.node.members.join_request import JoinPayload
from lxdnode.node.store.tables import View
from lxdnode.node.tls.keypair import check

_PERSIST_TIMEOUT = 4.0
"""Seconds to wait for the disk. The requesting member waits slightly longer."""


class Drop(msgspec.Struct):
    """Request body that identifies a member whose join has failed."""

    number: int


class Certificate(msgspec.Struct):
    """Request body with a PEM certificate (or chain) and its PEM private key."""

    certificate: str = ""
    key: str = ""


@route("GET", "/internal/ready")
async def show_ready(call: ApiRequest) -> Response:
    """Check that the daemon is ready: return 200 once autostart containers have started, otherwise 503."""
    if not call.parts.containers.boot.done.is_set():
        call.node.store.check_quorum()
        raise Unavailable("LXD daemon setup in progress")
    return empty()


@route("GET", "/internal/transaction")
async def new_transaction_id(call: ApiRequest) -> Response:
    """Get a transaction ID for the X-LXD-Node-Transaction header, which makes a write request safe to retry."""
    return sync(call.node.store.new_id())


@route("GET", "/internal/kept")
async def wait_until_persisted(call: ApiRequest) -> Response:
    """Wait until this member has persisted all committed changes, so that it would apply them after a crash."""
    with trio.move_on_after(_PERSIST_TIMEOUT):
        await call.node.log.wait_until_caught_up(known=True)
        return empty()
    raise Unavailable("Nothing was changed: a member has not yet written the latest changes to disk. Try again later")


@route("PUT", "/internal/certificate", target=True, body=Certificate)
async def replace_certificate(call: ApiRequest) -> Response:
    """Replace the own certificate and key of this member, or of the member `target`."""
    body = await call.json(Certificate)
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    await call.parts.endpoints.replace_member_keypair(
        check(body.certificate, body.key), call.caller.author, call.request
    )
    return empty()


@route("PUT", "/internal/shutdown")
async def shut_down(call: ApiRequest) -> Response:
    """Stop this member's containers and then its daemon. The response is sent first."""
    call.node.shutdown.set()
    return empty()


@route("GET", "/internal/cluster/status")
async def show_status(call: ApiRequest) -> Response:
    """Get the status of the database and the cluster members as this member sees it. Works without quorum."""
    return sync(await status.describe(call.node, call.parts.storage, call.parts.images))


@route("POST", "/internal/cluster/accept", guest=True, body=JoinPayload)
async def accept_member(call: ApiRequest) -> Response:
    """Accept a joining server that is trusted or knows the trust password.

    Its TLS client certificate becomes its member certificate.
    """
    joiner = await call.json(JoinPayload)
    # A key from an unfinished join does not count as trusted, or the join could be renewed forever.
    is_trusted = call.caller.trusted if call.caller.member is None else call.node.trust.is_client(call.caller.peer)
    check = await call.parts.configuration.authorize(joiner.password, is_trusted=is_trusted)
    if not call.caller.peer.certificate:
        raise Forbidden("a joining server must present a client certificate")
    if not is_trusted and call.node.ca_certificate is not None and not is_valid(call.caller.peer):
        raise Forbidden("a joining server needs a valid certificate issued by the CA: see lxd-node certificate")

    def check_both(view: View) -> None:
        check_still_trusted(call.caller, view)
        check(view)

    return sync(await call.parts.cluster.accept(joiner, call.caller.peer.certificate, check_both))


@route("GET", "/internal/cluster/digest")
async def show_digest(call: ApiRequest) -> Response:
    """Get this member's applied log index and a digest of its database, for comparison with other members."""
    state = call.node.log.state
    return sync({"index": state.index, "digest": await trio.to_thread.run_sync(state.digest)})


@route("POST", "/internal/cluster/refetch", guest=True)
async def record_database_loss(call: ApiRequest) -> Response:
    """Demote the calling member, which has lost its database, so that it can resynchronize.

    A removed member gets 404. An unknown caller gets 403 and should retry, since this member may not know it yet.
    """
    if call.caller.member is None:
        trust, key = call.node.trust, call.caller.peer.fingerprint
        was_member = trust.former_member_of(key) and await call.node.store.barrier() is None
        if was_member and not trust.member_of(key):
            raise NotFound("This server was removed from the cluster")
        raise Forbidden()
    return sync(await call.parts.cluster.begin_resync(call.caller.member, call.query.get("life")))


@route("POST", "/internal/cluster/drop", body=Drop)
async def drop_member(call: ApiRequest) -> Response:
    """Abort a failed join. Only cluster members, including the joining one, may call this."""
    body = await call.json(Drop)
    if call.caller.member is None:
        raise Forbidden()
    return sync({"joined": await call.parts.cluster.removals.abort_join(body.number)})
