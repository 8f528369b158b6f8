"""The endpoints with which the web UI logs in at the identity provider."""

import time
from typing import Any, cast
from urllib.parse import urlencode

import msgspec
import quart
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import MAX_VALUE_LENGTH, ApiRequest
from lxdnode.api.responses import redirect, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.auth import logins, oidc_sessions
from lxdnode.node.auth.oidc_provider import Provider
from lxdnode.node.auth.oidc_sessions import Authorization
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.records.auth import Login

blueprint = ApiBlueprint("oidc", __name__, needs_project=False)


class CallbackPost(msgspec.Struct):
    """Request to finish a login, with the provider's code and the verifier from the start of the login."""

    code: str = ""
    verifier: str = ""


class RefreshPost(msgspec.Struct):
    """Request to renew the session that has this secret."""

    secret: str = ""


class OidcSession(msgspec.Struct):
    """A browser's session. The times are seconds from now. `renew_in` is null if it cannot be renewed."""

    secret: str
    expires_in: float
    renew_in: float | None


@blueprint.api_route("GET", "/oidc/login", permission=Permission.CLIENT, allow_untrusted=True, extension="oidc")
async def open_login(request: ApiRequest) -> Response:
    """Redirect to the web UI, which starts a login at once. This is the address for a provider's portal."""
    return redirect("/ui/#sso")


@blueprint.api_route(
    "POST", "/oidc/login", permission=Permission.CLIENT, allow_untrusted=True, extension="oidc", response=Authorization
)
async def begin_login(request: ApiRequest) -> Response:
    """Start a login at the identity provider. It always returns to the site that the request was sent to."""
    async with request.slot_released():
        return sync(await oidc_sessions.begin(_provider(request), _redirect_uri()))


@blueprint.api_route("GET", "/oidc/callback", permission=Permission.CLIENT, allow_untrusted=True, extension="oidc")
async def return_to_ui(request: ApiRequest) -> Response:
    """Pass the provider's answer to the web UI, which alone knows whether it has started this login."""
    answer = {name: request.query.get(name, "") for name in ("state", "code", "error", "error_description")}
    return redirect(f"/ui/#{urlencode(answer)}")


@blueprint.api_route(
    "POST",
    "/oidc/callback",
    permission=Permission.CLIENT,
    allow_untrusted=True,
    extension="oidc",
    body=CallbackPost,
    response=OidcSession,
)
async def finish_login(request: ApiRequest) -> Response:
    """Exchange the provider's code for a session. This works once."""
    body = await request.json(CallbackPost)
    provider = _provider(request)
    if not (0 < len(body.code) <= MAX_VALUE_LENGTH and 0 < len(body.verifier) <= MAX_VALUE_LENGTH):
        raise Invalid("Cannot finish the login: give the provider's code, and the verifier from POST /oidc/login")
    secret, login = await oidc_sessions.finish(
        request.node.store, provider, body.code, body.verifier, _redirect_uri(), request.caller.peer.address
    )
    return _render(secret, login)


@blueprint.api_route(
    "POST",
    "/oidc/refresh",
    permission=Permission.CLIENT,
    allow_untrusted=True,
    extension="oidc",
    body=RefreshPost,
    response=OidcSession,
)
async def renew_session(request: ApiRequest) -> Response:
    """Renew a session at the identity provider if that is due, even after the session has expired."""
    secret = (await request.json(RefreshPost)).secret
    provider = _provider(request)
    logins.renewable(await request.view(), secret)  # Only its owner may wait without a concurrency slot.
    async with request.slot_released(), request.node.locks.hold_briefly(f"login {logins.id_of(secret)}"):
        login = await oidc_sessions.renew(request.node.store, provider, secret, request.caller.peer.address)
    return _render(secret, login)


def _provider(request: ApiRequest) -> Provider:
    if "origin" in request.headers:
        raise Forbidden("A page of another site cannot log in: open /ui/ on this server")
    if (provider := request.node.trust.oidc.provider) is None:
        raise Invalid("Single sign-on is not configured: set oidc.issuer and oidc.client.id")
    return provider


def _redirect_uri() -> str:
    return f"{cast(dict[str, Any], quart.request.scope)['lxdnode.site'].decode('latin1')}/oidc/callback"


def _render(secret: str, login: Login) -> Response:
    now = time.time()
    return sync(OidcSession(secret, login.expires_at - now, login.renew_at - now if login.refresh_token else None))
