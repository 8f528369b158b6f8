"""/internal: what members ask of each other, and the lxd-node command of its daemon. Not part of the public API."""

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import Call
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import route
from lxdnode.node.cluster import status
from lxdnode.node.errors import Forbidden, NotFound, Unavailable
from lxdnode.node.members.joiner import Joiner
from lxdnode.node.members.trust import check_lasts, is_valid
from lxdnode.node.store.documents import View
from lxdnode.node.wire.keypair import check

_KEPT_LIMIT = 4.0
"""Seconds; who asks waits a little longer."""


class Drop(msgspec.Struct):
    """The number of a member whose join has failed."""

    number: int


class Certificate(msgspec.Struct):
    """A certificate, which may be a chain, and its key, both PEM."""

    certificate: str = ""
    key: str = ""


@route("GET", "/internal/ready")
async def show_ready(call: Call) -> Response:
    """200 once the containers that start with the daemon have done so; else why they have not."""
    if not call.parts.containers.boot.done.is_set():
        call.node.store.check_quorum()
        raise Unavailable("LXD daemon setup in progress")
    return empty()


@route("GET", "/internal/transaction")
async def give_transaction(call: Call) -> Response:
    """An id for the header X-LXD-Node-Transaction: a write under it can be repeated, also when no answer came."""
    return sync(call.node.store.new_id())


@route("GET", "/internal/kept")
async def await_kept(call: Call) -> Response:
    """200 once this member would know all that is committed by now after a crash, without the others."""
    with trio.move_on_after(_KEPT_LIMIT):
        await call.node.log.caught_up(known=True)
        return empty()
    raise Unavailable("Nothing was changed: the disk of a member is behind. Try again later")


@route("PUT", "/internal/certificate", target=True, body=Certificate)
async def replace_certificate(call: Call) -> Response:
    """Gives this member, or the one that `target` names, another certificate and key of its own."""
    body = await call.json(Certificate)
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    await call.parts.endpoints.replace_own(check(body.certificate, body.key), call.caller.author, call.request)
    return empty()


@route("PUT", "/internal/shutdown")
async def shut_down(call: Call) -> Response:
    """Stops the containers of this member, then ends its daemon; answers before it does."""
    call.node.shutdown.set()
    return empty()


@route("GET", "/internal/cluster/status")
async def show_status(call: Call) -> Response:
    """How the store and the members do, from this member's own state: it answers without a quorum too."""
    return sync(await status.describe(call.node, call.parts.storage, call.parts.images))


@route("POST", "/internal/cluster/accept", guest=True, body=Joiner)
async def accept_member(call: Call) -> Response:
    """Lets a server join that is trusted or knows the trust password; it shows the key that it will have here."""
    joiner = await call.json(Joiner)
    # The key of an unfinished join does not count: it could renew that for ever.
    is_trusted = call.caller.trusted if call.caller.member is None else call.node.trust.is_client(call.caller.peer)
    check = await call.parts.configuration.admit(joiner.password, is_trusted=is_trusted)
    if not call.caller.peer.certificate:
        raise Forbidden("a joining server must show its certificate")
    if not is_trusted and call.node.authority is not None and not is_valid(call.caller.peer):
        raise Forbidden("a joining server needs a valid certificate that the CA has issued: see lxd-node certificate")

    def check_both(view: View) -> None:
        check_lasts(call.caller, view)
        check(view)

    return sync(await call.parts.cluster.accept(joiner, call.caller.peer.certificate, check_both))


@route("GET", "/internal/cluster/digest")
async def show_digest(call: Call) -> Response:
    """The index that this member has applied, and a checksum of all it holds there: the same on every member."""
    state = call.node.log.state
    return sync({"index": state.index, "digest": await trio.to_thread.run_sync(state.digest)})


@route("POST", "/internal/cluster/refetch", guest=True)
async def record_loss(call: Call) -> Response:
    """A member lost its store, and says so itself: it has no vote from here on, and may begin its log anew.

    404 tells one that was removed that nobody waits for it. Who is only not known here yet asks again."""
    if call.caller.member is None:
        trust, key = call.node.trust, call.caller.peer.fingerprint
        was_member = trust.former_member_of(key) and await call.node.store.barrier() is None
        if was_member and not trust.member_of(key):
            raise NotFound("This server was removed from the cluster")
        raise Forbidden()
    return sync(await call.parts.cluster.refetch(call.caller.member, call.query.get("life")))


@route("POST", "/internal/cluster/drop", body=Drop)
async def drop_member(call: Call) -> Response:
    """Forgets a join that has failed; only the joining member itself and other members may ask."""
    body = await call.json(Drop)
    if call.caller.member is None:
        raise Forbidden()
    return sync({"joined": await call.parts.cluster.removals.drop(body.number)})
