"""The endpoints for accounts, which log in with a password. LXD does not have them."""

import secrets
from datetime import datetime
from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.auth import address_prefix
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.auth_roles import entity_of, require_permission_manager
from lxdnode.node.auth import accounts, common_roles, directory, password_logins, password_strength
from lxdnode.node.auth.password_logins import Attempt, SecondFactorNeeded
from lxdnode.node.certificates import tokens
from lxdnode.node.errors import Forbidden, Invalid, Unavailable
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.records.auth import PASSWORD
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.store.tables import Tx

blueprint = ApiBlueprint("accounts", __name__, needs_project=False)
_INVITATIONS = "/1.0/auth/invitations"
_open = partial(blueprint.api_route, "POST", permission=Permission.CLIENT, allow_untrusted=True)


class InvitationsPost(msgspec.Struct):
    """Request for a new account with one of the common roles, or with `reset`, for a new invitation to an existing one.

    A reset deletes the account's password and second factor and ends its sessions, but keeps its roles.
    """

    name: str = ""
    role: str = ""
    project: str = ""
    instance: str = ""
    reset: bool = False


class NewInvitation(msgspec.Struct):
    """An invitation, which works once. `path` is to be appended to the address of any member.

    Attributes:
        fingerprint: That of the server's certificate, for the person to compare with what the browser shows.
        role: A phrase for the granted role, or "" after a reset.
    """

    name: str
    path: str
    fingerprint: str
    expires_at: datetime
    role: str
    warnings: list[str]


class InvitationPost(msgspec.Struct):
    """Request to look at an invitation."""

    token: str = ""


class InvitationInfo(msgspec.Struct):
    """What a person needs to know to accept an invitation."""

    name: str
    needs_second_factor: bool
    min_password_length: int


class CredentialsPost(msgspec.Struct, kw_only=True):
    """A password and a `code`, which may be a recovery code. `totp_key` is the base32 key of a new second factor.

    `browser` is a random value that the client keeps. After a login with it, others' failures cause no wait.
    """

    password: str = ""
    code: str = ""
    totp_key: str = ""
    browser: str = ""


class AcceptPost(CredentialsPost):
    """Request to accept an invitation."""

    token: str = ""


class PasswordPost(CredentialsPost):
    """Request to log in."""

    name: str = ""


class PasswordSession(msgspec.Struct):
    """A browser's session. With `needs_second_factor`, there is none yet: repeat the request with a `totp_key`."""

    secret: str = ""
    needs_second_factor: bool = False


@blueprint.api_route(
    "POST", _INVITATIONS, permission=Permission.CREATE_IDENTITIES, body=InvitationsPost, response=NewInvitation
)
async def invite(request: ApiRequest) -> Response:
    """Invite a person to set a password. This takes `permission_manager`, because the link logs in as that person."""
    require_permission_manager(request)
    body = await request.json(InvitationsPost)
    if body.reset == bool(body.role):
        raise Invalid('An invitation needs either a "role" for a new account, or "reset" for an existing one')
    entity = entity_of(body.project, body.instance)
    secret = secrets.token_urlsafe(32)

    def write(tx: Tx) -> NewInvitation:
        entry = directory.find(tx, PASSWORD, body.name.lower() if body.reset else accounts.create(tx, body.name))
        if body.reset:
            tokens.revoke_with_logins(tx, entry.author)
            tx.event("identity-updated", url("auth", "identities", PASSWORD, entry.id))
            warnings = [f'The invitation works only after "{entry.name}" is unblocked'] if entry.record.blocked else []
            if entry.author == request.caller.author:  # The invitation would lose its author with the password.
                raise Invalid(
                    'You cannot reset your own account. Ask another administrator, or use "lxd-node auth reset"'
                )
        else:
            holder = common_roles.find_holder(tx, f"{PASSWORD}/{entry.id}", "")
            warnings = common_roles.grant(tx, holder, body.role, entity)
        return NewInvitation(
            name=entry.name,
            path=f"/ui/#invitation={entry.id}.{secret}",
            fingerprint=request.node.server_keypair.fingerprint,
            expires_at=to_datetime(accounts.invite(tx, entry.id, secret, request.caller).expires_at),
            role="" if body.reset else common_roles.describe(body.role, entity),
            warnings=warnings,
        )

    return sync(await request.transact(write))


@_open(f"{_INVITATIONS}/show", body=InvitationPost, response=InvitationInfo)
async def show_invitation(request: ApiRequest) -> Response:
    """Get the account of an invitation. The token is in the body, so that it appears in no log."""
    _check_own_site(request)
    token = (await request.json(InvitationPost)).token
    view = await request.view()
    record = password_logins.invited(view, token)
    return sync(InvitationInfo(record.name, accounts.needs_second_factor(view, record), password_strength.MIN_LENGTH))


@_open(f"{_INVITATIONS}/accept", body=AcceptPost, response=PasswordSession)
async def accept_invitation(request: ApiRequest) -> Response:
    """Set the password and optionally the second factor of an invited account, and log in. This works once."""
    _check_own_site(request)
    body = await request.json(AcceptPost)
    await request.view()
    secret, _login = await request.services.password_logins.accept(body.token, _attempt(request, body))
    return sync(PasswordSession(secret))


@_open("/1.0/logins/password", body=PasswordPost, response=PasswordSession)
async def log_in(request: ApiRequest) -> Response:
    """Log in with a password, and a code if the account has a second factor. After failures, this returns 429."""
    _check_own_site(request)
    body = await request.json(PasswordPost)
    await request.view()
    if request.stale is not None and request.node.log.status().leader is None:
        # Otherwise the right password would count as a failure, and its error would differ from that of a wrong one.
        raise Unavailable(
            'A password works only while the cluster has quorum. To log in now, run "lxd-node ui" on this member, and '
            "open the link that it prints"
        )
    try:
        secret, _login = await request.services.password_logins.log_in(body.name, _attempt(request, body))
    except SecondFactorNeeded:
        return sync(PasswordSession(needs_second_factor=True))
    return sync(PasswordSession(secret))


def _check_own_site(request: ApiRequest) -> None:
    if "origin" in request.headers:
        raise Forbidden("A page of another site cannot log in: open /ui/ on this server")


def _attempt(request: ApiRequest, body: CredentialsPost) -> Attempt:
    address = request.caller.peer.address
    source = address_prefix(address.rpartition(":")[0].strip("[]"))
    return Attempt(body.password, body.code, body.totp_key, address, source, body.browser)
