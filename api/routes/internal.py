"""The /internal endpoints used by cluster members and the `lxd-node` command. They are not part of the public API."""

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.drivers.config import is_true
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.storage.keys import PREALLOCATE
from lxdnode.node.auth.trust import check_still_trusted, is_valid
from lxdnode.node.certificates import tokens
from lxdnode.node.cluster_admin import status
from lxdnode.node.errors import Forbidden, NotFound, Unavailable
from lxdnode.node.members.join_request import JoinPayload
from lxdnode.node.records.certificates import JOIN_TOKENS
from lxdnode.node.records.profiles import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.storage import POOLS
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx
from lxdnode.node.tls.keypair import check

blueprint = ApiBlueprint("internal", __name__)

_PERSIST_TIMEOUT = 4.0
"""Seconds to wait for the disk. The requesting member waits slightly longer."""


class Drop(msgspec.Struct):
    """Request body that identifies a member whose join has failed."""

    number: int


class JoinToken(msgspec.Struct):
    """Request body with a join token, as `lxc cluster add` prints it."""

    token: str = ""


class Certificate(msgspec.Struct):
    """Request body with a PEM certificate (or chain) and its PEM private key."""

    certificate: str = ""
    key: str = ""


@blueprint.api_route("GET", "/internal/ready", permission=Permission.ADMIN)
async def show_ready(request: ApiRequest) -> Response:
    """Check that the daemon is ready: return 200 once autostart instances have started, otherwise 503."""
    if not (request.services.instances.boot.done.is_set() and request.node.ready.is_set()):
        request.node.store.check_quorum()
        raise Unavailable("LXD daemon setup in progress")
    return empty()


@blueprint.api_route("GET", "/internal/kept", permission=Permission.ADMIN)
async def wait_until_persisted(request: ApiRequest) -> Response:
    """Wait until this member has persisted all committed changes, so that it would apply them after a crash."""
    with trio.move_on_after(_PERSIST_TIMEOUT):
        await request.node.log.wait_until_caught_up(known=True)
        await request.services.endpoints.reconcile_certificate()  # The cluster's key pair is also kept in files.
        return empty()
    raise Unavailable("Nothing was changed: a member has not yet written the latest changes to disk. Try again later")


@blueprint.api_route("PUT", "/internal/certificate", permission=Permission.ADMIN, target=True, body=Certificate)
async def replace_certificate(request: ApiRequest) -> Response:
    """Replace a cluster member's individual TLS certificate and key.

    Applies to the member named by `target`, or by default to this member.
    """
    body = await request.json(Certificate)
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    await request.services.endpoints.replace_member_keypair(
        check(body.certificate, body.key), request.caller.author, request.description
    )
    return empty()


@blueprint.api_route("PUT", "/internal/shutdown", permission=Permission.ADMIN)
async def shut_down(request: ApiRequest) -> Response:
    """Stop this member's instances and then its daemon.

    Running operations get `core.shutdown_timeout` minutes to finish, unless `force` is true. The response comes when
    the instances have stopped, as `incus admin shutdown` expects, or at once if `wait` is false.
    """
    if is_true(request.query.get("force")):
        request.node.shutdown_forced.set()
    request.node.shutdown.set()
    if is_true(request.query.get("wait", "true")):
        await request.while_connected(trio.sleep_forever)
    return empty()


@blueprint.api_route("GET", "/internal/cluster/status", permission=Permission.ADMIN)
async def show_status(request: ApiRequest) -> Response:
    """Get the status of the database and the cluster members as this member sees it. Works without quorum."""
    return sync(await status.describe(request.node, request.services.storage))


@blueprint.api_route(
    "POST", "/internal/cluster/accept", permission=Permission.ADMIN, allow_untrusted=True, body=JoinPayload
)
async def accept_member(request: ApiRequest) -> Response:
    """Accept a joining server that is trusted, has a join token or knows the trust password.

    Its TLS client certificate becomes its member certificate.
    """
    joiner = await request.json(JoinPayload)
    # A key from an unfinished join does not count as trusted, or the join could be renewed forever.
    is_trusted = (
        request.caller.trusted if request.caller.member is None else request.node.trust.is_client(request.caller.peer)
    )
    if (secret := tokens.secret_of(joiner.password)) is not None:
        tokens.find(await request.view(), JOIN_TOKENS, secret)
    check = await request.services.configuration.authorize(joiner.password, is_trusted=is_trusted or secret is not None)
    if not request.caller.peer.certificate:
        raise Forbidden("a joining server must present a client certificate")
    if not is_trusted and request.node.ca_certificate is not None and not is_valid(request.caller.peer):
        raise Forbidden("a joining server needs a valid certificate issued by the CA: see lxd-node certificate")

    def authorize(tx: Tx) -> None:
        check_still_trusted(request.caller, tx)
        check(tx)
        if secret is not None:
            tokens.claim(tx, secret, joiner.name, request.caller.peer.fingerprint)

    return sync(await request.services.cluster.accept(joiner, request.caller.peer.certificate, authorize))


@blueprint.api_route(
    "POST", "/internal/cluster/root-pool", permission=Permission.ADMIN, allow_untrusted=True, body=JoinToken
)
async def show_root_pool(request: ApiRequest) -> Response:
    """Describe the pool of the default profile's root disk, or return null, to the holder of a join token.

    A server chooses its disk for that pool before it joins. The token is not used up.
    """
    secret = tokens.secret_of((await request.json(JoinToken)).token)
    if secret is None:
        raise Forbidden("not authorized: this needs a join token")
    view = await request.view()
    tokens.find(view, JOIN_TOKENS, secret)
    devices = view.get_by_name(PROFILES, DEFAULT_PROFILE, DEFAULT_PROJECT)[1].devices.values()
    name = next((device.get("pool", "") for device in devices if is_root(device)), "")
    pool = view.get(POOLS, view.find(POOLS.kind, name) or "")
    return sync(pool and {"name": name, "driver": pool.driver, "preallocate": is_true(pool.config.get(PREALLOCATE))})


@blueprint.api_route("GET", "/internal/cluster/digest", permission=Permission.ADMIN)
async def show_digest(request: ApiRequest) -> Response:
    """Get this member's applied log index and a digest of its database, for comparison with other members."""
    state = request.node.log.state
    return sync({"index": state.index, "digest": await trio.to_thread.run_sync(state.digest)})


@blueprint.api_route("POST", "/internal/cluster/refetch", permission=Permission.ADMIN, allow_untrusted=True)
async def record_database_loss(request: ApiRequest) -> Response:
    """Demote the calling member, which has lost its database, so that it can resynchronize.

    A removed member gets 404. An unknown caller gets 403 and should retry, since this member may not know it yet.
    """
    if request.caller.member is None:
        trust, key = request.node.trust, request.caller.peer.fingerprint
        was_member = trust.former_member_of(key) and await request.node.store.barrier() is None
        if was_member and not trust.member_of(key):
            raise NotFound("This server was removed from the cluster")
        raise Forbidden()
    return sync(await request.services.cluster.begin_resync(request.caller.member, request.query.get("life", "")))


@blueprint.api_route("POST", "/internal/cluster/drop", permission=Permission.ADMIN, body=Drop)
async def drop_member(request: ApiRequest) -> Response:
    """Abort a failed join. Only cluster members, including the joining one, may call this."""
    body = await request.json(Drop)
    if request.caller.member is None:
        raise Forbidden()
    return sync({"joined": await request.services.cluster.removals.abort_join(body.number)})
