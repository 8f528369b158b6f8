"""Authenticate command-line clients by the access tokens of an OpenID Connect provider.

Verifying a token can need the network, but a request is authenticated several times, by synchronous code. `prepare`
therefore verifies the token once before each request, and stores the result for `verified` and `check`.
"""

import hashlib
import time
from collections.abc import Mapping
from functools import partial
from typing import TypeVar

import msgspec

from lxdnode.node.auth import identities, logins
from lxdnode.node.auth.oidc_provider import Discovered, Provider
from lxdnode.node.errors import NodeError, Unauthorized
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.settings import oidc as oidc_settings
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.store import Store

T = TypeVar("T")
_MAX_VERDICTS = 2048


class VerifiedToken(msgspec.Struct, frozen=True):
    """The user of an access token, its expiry in Unix time, and the keys against which it was checked."""

    user: identities.User
    expires_at: float
    checked_against: Discovered


class OidcLogins:
    """Verifies access tokens, and records their users."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._settings = settings
        self._provider: Provider | None = None
        # Kept apart, so that a flood of bad tokens evicts no good one.
        self._verified: dict[bytes, VerifiedToken] = {}
        self._refused: dict[bytes, tuple[type[NodeError], str]] = {}

    @property
    def provider(self) -> Provider | None:
        """The configured identity provider, or None if single sign-on is off."""
        current = oidc_settings.read(self._settings.get)
        if current is None:
            self._provider = None
        elif self._provider is None or self._provider.settings != current:
            self._provider = Provider(current, partial(Proxies.from_settings, self._settings.get))
        return self._provider

    def token_of(self, headers: Mapping[str, str]) -> str | None:
        """Return a request's access token, "" if its client asks where to log in, or None if it does not use OIDC."""
        scheme, _, token = headers.get("authorization", "").partition(" ")
        return token if scheme.lower() == "bearer" and not logins.is_secret(token) and self.provider else None

    async def prepare(self, token: str, address: str) -> None:
        """Verify the access token of the client at an address, and bring the record of its user up to date."""
        key = _key(token)
        try:
            verified = await self._verify(token)
            await self._record(verified.user, address)
        except NodeError as error:
            self._verified.pop(key, None)
            _remember(self._refused, key, (type(error), str(error)))
        else:
            self._refused.pop(key, None)
            _remember(self._verified, key, verified)

    async def _verify(self, token: str) -> VerifiedToken:
        if (provider := self.provider) is None:
            raise Unauthorized
        discovered = await provider.discover()
        if (known := self.verified(token)) and known.checked_against is discovered:
            return known
        settings = provider.settings
        audiences = [settings.audience] if settings.audience else [settings.device_client_id, settings.client_id]
        claims = await provider.verify(token, audiences, for_access=True)
        if claims["exp"] <= time.time():
            raise Unauthorized
        return VerifiedToken(await provider.user(claims, token), claims["exp"], discovered)

    async def _record(self, user: identities.User, address: str) -> None:
        if identities.login_change(self._store.view(), user):
            with identities.acting_as(user, address):
                await self._store.transact(
                    lambda tx: identities.record_login(tx, user), requestor=user.author, request="login"
                )

    def verified(self, token: str) -> VerifiedToken | None:
        """Return the result of `prepare` for a token, or None if the token was refused or has expired since."""
        verified = self._verified.get(_key(token))
        return verified if verified and verified.expires_at > time.time() else None

    def check(self, headers: Mapping[str, str]) -> None:
        """Raise the reason why the client of a request is untrusted, if it uses OIDC.

        Raises:
            Unauthorized: It must log in, or refresh its token.
            Forbidden: The user is blocked.
            Unavailable: The provider is down, or the user cannot be recorded without quorum.
        """
        if (token := self.token_of(headers)) is None:
            return
        if verified := self.verified(token):
            identities.check_not_blocked(self._store.view(), verified.user.id)
        elif refusal := self._refused.get(_key(token)):
            kind, message = refusal
            raise kind(message)
        else:
            raise Unauthorized

    def challenge(self) -> dict[str, str]:
        """Return the response headers that tell the clients of LXD and of Incus where to log in."""
        if (provider := self.provider) is None:
            return {}
        settings = provider.settings
        common = {"issuer": settings.issuer, "clientid": settings.device_client_id, "audience": settings.audience}
        return {
            "WWW-Authenticate": "Bearer",
            **{f"X-{client}-OIDC-{name}": value for client in ("LXD", "Incus") for name, value in common.items()},
            "X-LXD-OIDC-scopes": msgspec.json.encode(settings.scopes).decode(),
            "X-Incus-OIDC-scopes": ",".join(settings.scopes),
        }


def _key(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def _remember(verdicts: dict[bytes, T], key: bytes, verdict: T) -> None:
    """Store a verdict, and drop the least recently stored if there are too many."""
    verdicts.pop(key, None)
    verdicts[key] = verdict
    if len(verdicts) > _MAX_VERDICTS:
        del verdicts[next(iter(verdicts))]
