"""The endpoints for browser logins."""

import time
from contextlib import suppress
from datetime import datetime

import msgspec
from cryptography import x509
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.drivers.config import is_true
from lxdnode.node.auth import directory, identity, logins
from lxdnode.node.auth.trust import grants
from lxdnode.node.errors import Forbidden, Unavailable
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.records.auth import Login
from lxdnode.node.settings.keys import LOGIN_EXPIRY
from lxdnode.node.store.tables import View

blueprint = ApiBlueprint("logins", __name__, needs_project=False)


class LoginInfo(msgspec.Struct):
    """A browser login. Until it is `redeemed`, it is an unused link, and `expires_at` is that link's expiry.

    Attributes:
        author_name: The name of the account, user or certificate that `author` stands for, or "".
        address: From where the person has logged in, or "" for a link.
        current: The caller uses this login.
    """

    id: str
    author: str
    redeemed: bool
    created_at: datetime
    expires_at: datetime
    author_name: str
    address: str
    current: bool


class LoginLink(msgspec.Struct):
    """A new login link. `path` is to be appended to the address of any member.

    A `local` login is valid only on the member that issued it, until its daemon stops.
    """

    id: str
    token: str
    path: str
    local: bool
    expires_at: datetime


class RedeemPost(msgspec.Struct):
    """Request to use a login link."""

    token: str = ""


class Session(msgspec.Struct):
    """A browser's session. Requests send `Authorization: Bearer SECRET`.

    A websocket can instead offer the subprotocols `lxd-node` and `bearer.SECRET`.
    """

    secret: str
    expires_at: datetime


@blueprint.api_route("GET", "/1.0/logins", permission=Permission.CLIENT, response=list[LoginInfo])
async def list_logins(request: ApiRequest) -> Response:
    """List the browser logins. A restricted client gets only its own, and so does any client with `own=true`."""
    view = await request.view()
    known = request.node.trust.browser_logins.all(view).items()
    caller = request.caller
    sees_all = caller.is_admin and not is_true(request.query.get("own"))
    visible = sorted(
        (pair for pair in known if sees_all or pair[1].author == caller.author), key=lambda pair: pair[1].created_at
    )
    return sync(
        [_render(view, caller, id, login) if request.recursion else f"/1.0/logins/{id}" for id, login in visible]
    )


def _render(view: View, caller: identity.Caller, id: str, login: Login) -> LoginInfo:
    entry = directory.entry_of(view, identity.Identity.parse(login.author))
    return LoginInfo(
        id=id,
        author=login.author,
        redeemed=login.is_redeemed,
        created_at=to_datetime(login.created_at),
        expires_at=to_datetime(login.expires_at),
        author_name=(entry.trusted_name or entry.name) if entry else "",
        address=login.address,
        current=id == caller.session,
    )


@blueprint.api_route("POST", "/1.0/logins", permission=Permission.CLIENT, response=LoginLink)
async def create_login(request: ApiRequest) -> Response:
    """Create a single-use link that logs a browser in to the web UI with the caller's rights.

    Without quorum, a caller on the Unix socket gets a `local` login.
    """
    caller = request.caller
    if caller.expires_at:  # The provider could not end the new login.
        raise Forbidden("An OIDC user cannot create a login link: open /ui/, and log in with single sign-on")
    if caller.session or caller.is_daemon:  # The new login would outlive its requestor.
        raise Forbidden(
            'A browser login or a cluster member cannot create a login link. Run "lxd-node ui" in a terminal instead'
        )
    token, until = logins.new_secret(), _session_limit(request)
    try:
        login = await request.transact(lambda tx: logins.create(tx, caller, token, until))
    except Unavailable:
        if caller.peer.kind != "unix":  # This member may have missed the client's revocation.
            raise
        token, login = request.node.trust.browser_logins.create_local(caller, until)
    id = logins.id_of(token)
    return sync(LoginLink(id, token, f"/ui/#login={token}", logins.is_local(id), to_datetime(login.expires_at)))


def _session_limit(request: ApiRequest) -> float:
    """Return the Unix time at which a new login ends. It must not outlast the credentials that requested it."""
    caller, settings = request.caller, request.node.settings
    until = time.time() + 3600 * settings.number(LOGIN_EXPIRY)
    if caller.login:
        return min(until, time.time() + settings.number("candid.expiry"))
    if caller.peer.certificate:
        return min(until, x509.load_der_x509_certificate(caller.peer.certificate).not_valid_after_utc.timestamp())
    return until


@blueprint.api_route(
    "POST", "/1.0/logins/redeem", permission=Permission.CLIENT, allow_untrusted=True, body=RedeemPost, response=Session
)
async def redeem_login(request: ApiRequest) -> Response:
    """Exchange the token of a login link for a session. This works once, and only for this server's own pages."""
    token, view = (await request.json(RedeemPost)).token, await request.view()
    known = request.node.trust.browser_logins
    login = known.find(view, token, is_redeemed=False)
    if (
        "origin" in request.headers
        or login is None
        or grants(view, identity.Identity.parse(login.author, login.candid_revision)) is None
    ):
        raise Forbidden(logins.INVALID_LINK)
    secret = logins.new_secret(logins.id_of(token))
    if logins.is_local(logins.id_of(token)):
        redeemed = known.redeem_local(view, token, secret)
    else:
        redeemed = await request.node.store.transact(
            lambda tx: logins.redeem(tx, token, secret), requestor=login.author, request=request.description
        )
    return sync(Session(secret, to_datetime(redeemed.expires_at)))


@blueprint.api_route("POST", "/1.0/logins/current/activity", permission=Permission.CLIENT)
async def report_activity(request: ApiRequest) -> Response:
    """Report that a person is using the caller's login. No other request keeps a login from ending as idle."""
    id = request.caller.session
    if request.node.trust.browser_logins.note_activity(request.node.store.view(), id):
        with suppress(Unavailable):  # This member remembers the activity, and the next report tries again.
            await request.transact(lambda tx: logins.record_activity(tx, id))
    return empty()


@blueprint.api_route("DELETE", "/1.0/logins/<id>", permission=Permission.CLIENT)
async def revoke_login(request: ApiRequest) -> Response:
    """Revoke a login or an unused link, and close its connections. The ID `current` is the caller's own session."""
    id = request.caller.session if request.arguments["id"] == "current" else request.arguments["id"]
    if logins.is_local(id):
        request.node.trust.browser_logins.revoke_local(request.caller, id)
    else:
        await request.transact(lambda tx: logins.revoke(tx, request.caller, id))
    return empty()
