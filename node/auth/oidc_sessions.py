"""Browser sessions of OIDC users: the authorization code flow with PKCE, and renewal at the provider.

A login in progress has no state on the server, because the web UI keeps the PKCE verifier. Any member can therefore
finish the login, and anonymous clients cannot use up the server's memory. The provider's tokens never reach the
browser.

The web UI asks for each renewal, and the session's secret decrypts the stored refresh token. Rejected: renewal by the
leader, which needs usable refresh tokens in the database and keeps abandoned sessions alive. Rejected: opaque access
tokens, because `userinfo` does not tell their audience.
"""

import base64
import hashlib
import hmac
import secrets
import time
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import urlencode

import msgspec
from cryptography.fernet import Fernet

from lxdnode.node.auth import identities, logins
from lxdnode.node.auth.oidc_provider import Provider, Tokens
from lxdnode.node.errors import Forbidden
from lxdnode.node.records.auth import IDENTITIES, LOGINS, OIDC, RENEWAL, IdentityRecord, Login
from lxdnode.node.settings import oidc as oidc_settings
from lxdnode.node.settings.keys import LOGIN_EXPIRY
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx

_DEFAULT_LIFETIME = 3600
"""The most seconds for which a renewal without an ID token is valid."""


class Authorization(msgspec.Struct):
    """What the web UI needs to start a single sign-on.

    The page stores the PKCE `verifier`, and sends the browser to the provider's `url`. When the browser returns, the
    page accepts the result only if it carries the same `state`.
    """

    url: str
    state: str
    verifier: str


async def begin(provider: Provider, redirect_uri: str) -> Authorization:
    """Start a login, or raise Unavailable if the provider is down."""
    endpoint = (await provider.rediscover()).metadata.authorization_endpoint
    state = secrets.token_urlsafe(16)
    verifier = secrets.token_urlsafe(32)
    parameters = {
        "response_type": "code",
        "client_id": provider.settings.client_id,
        "redirect_uri": redirect_uri,
        "scope": " ".join(provider.settings.scopes),
        "state": state,
        "nonce": _nonce(verifier),
        "code_challenge": _digest(verifier),
        "code_challenge_method": "S256",
    }
    if provider.settings.audience:
        parameters["audience"] = provider.settings.audience
    return Authorization(f"{endpoint}{'&' if '?' in endpoint else '?'}{urlencode(parameters)}", state, verifier)


def _digest(text: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")


def _nonce(verifier: str) -> str:
    """Return the nonce, which ties a code to the page that asked for it even if the provider ignores PKCE."""
    return _digest(f"nonce {verifier}")


async def finish(
    store: Store, provider: Provider, code: str, verifier: str, redirect_uri: str, address: str
) -> tuple[str, Login]:
    """Exchange the authorization code of the browser at `address` for a session, and return its secret and its record.

    Raises:
        Forbidden: The code is used or belongs to another page or site, or the user is blocked.
        Unauthorized: The provider's ID token is invalid.
        Unavailable: The provider is down, or there is no quorum.
    """
    tokens = await provider.request_tokens(
        grant_type="authorization_code", code=code, code_verifier=verifier, redirect_uri=redirect_uri
    )
    claims = await provider.verify(tokens.id_token or "", [provider.settings.client_id])
    if claims.get("nonce") != _nonce(verifier):
        raise Forbidden("This login was started on another page of the browser: log in again from this page")
    user = await provider.user(claims, tokens.access_token)
    secret = logins.new_secret()

    def create(tx: Tx) -> Login:
        if oidc_settings.read(partial(value_of, tx, 0)) != provider.settings:
            raise Forbidden("The login configuration has just changed: log in again")
        identities.check_not_blocked(tx, user.id)
        identities.record_login(tx, user)
        until = time.time() + 3600 * int(value_of(tx, 0, LOGIN_EXPIRY))
        login = _confirmed(logins.new_session(tx, user.author, secret, until, address), secret, tokens, claims)
        logins.add_session(tx, logins.id_of(secret), login)
        return login

    with identities.acting_as(user, address):
        return secret, await store.transact(create, requestor=user.author, request="login")


async def renew(store: Store, provider: Provider, secret: str, address: str) -> Login:
    """Have the provider confirm a session's user and groups if that is due, and return the session's record.

    Calls for one session must not overlap, because a provider may accept each refresh token only once.

    Raises:
        Forbidden: The session has ended. It ends now if the provider refuses.
        Unauthorized: The provider's ID token is invalid.
        Unavailable: The provider is down, or there is no quorum.
    """
    login = logins.renewable(store.view(), secret)
    if time.time() < login.renew_at:
        return login
    store.check_quorum()  # The next refresh token would be lost.
    id = logins.id_of(secret)
    record = store.view().get(IDENTITIES, login.author.partition(":")[2], OIDC)
    if record is None:
        raise Forbidden(logins.ENDED)
    try:
        tokens, claims = await _refresh(record, provider, login, secret)
    except Forbidden:
        with identities.acting_as(record, address):
            await store.transact(lambda tx: logins.delete(tx, id), requestor=login.author, request="end refused login")
        raise
    user = await provider.user(claims, tokens.access_token)

    def extend(tx: Tx) -> Login:
        renewed = _confirmed(logins.renewable(tx, secret), secret, tokens, claims)
        identities.record_login(tx, user)
        tx.put(LOGINS, id, renewed)
        return renewed

    if not identities.login_change(store.view(), user):
        return await store.transact(extend, requestor=RENEWAL, request="renew login")
    with identities.acting_as(user, address):
        return await store.transact(extend, requestor=login.author, request="renew login")


async def _refresh(
    record: IdentityRecord, provider: Provider, login: Login, secret: str
) -> tuple[Tokens, dict[str, Any]]:
    if record.issuer != provider.settings.issuer:
        raise Forbidden(logins.ENDED)
    refresh_token = _cipher(secret).decrypt(login.refresh_token).decode()
    tokens = await provider.request_tokens(grant_type="refresh_token", refresh_token=refresh_token)
    if not tokens.id_token:  # It is optional here (OpenID Connect Core, section 12.2).
        now = int(time.time())
        return tokens, {"sub": record.subject, "iat": now, "exp": now + _DEFAULT_LIFETIME}
    claims = await provider.verify(tokens.id_token, [provider.settings.client_id])
    if claims["sub"] != record.subject:
        raise Forbidden(logins.ENDED)
    return tokens, claims


def _confirmed(login: Login, secret: str, tokens: Tokens, claims: Mapping[str, Any]) -> Login:
    """Return a session that is valid for as long as the provider's new tokens are."""
    now = time.time()
    lifetime = min(claims["exp"] - claims["iat"], tokens.expires_in)
    encrypted = tokens.refresh_token and _cipher(secret).encrypt(tokens.refresh_token.encode()).decode()
    return msgspec.structs.replace(
        login,
        expires_at=min(now + lifetime, login.session_until),
        renew_at=now + lifetime * 2 / 3,
        refresh_token=encrypted or login.refresh_token,
    )


def _cipher(secret: str) -> Fernet:
    """Return the cipher of a session's refresh token. Only the browser has its key, so the database cannot leak it."""
    return Fernet(base64.urlsafe_b64encode(hmac.digest(secret.encode(), b"refresh token", "sha256")))
