"""The client of an OpenID Connect provider: discovery, signing keys, and the token and userinfo endpoints."""

import math
from base64 import b64encode
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import msgspec
import trio
from joserfc import jwk

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.auth import oidc_jwt
from lxdnode.node.auth.identities import User
from lxdnode.node.errors import Forbidden, NodeError, Unauthorized, Unavailable
from lxdnode.node.http import client as http_client
from lxdnode.node.http.connection import HttpResponse
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.settings.oidc import OidcSettings, is_secure_url

T = TypeVar("T")
_TIMEOUT = 10.0
_RESPONSE_LIMIT = 2**18
_MAX_NAME = 255
KEYS_MAX_AGE = 300.0
"""Seconds after which the keys are fetched again before use, so that a withdrawn key stops working."""
MIN_FETCH_INTERVAL = 2.0
"""Seconds between fetches of the keys. Anyone can trigger one, by sending a token with an unknown key."""


class Metadata(msgspec.Struct, frozen=True):
    """The provider's discovery document."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class Discovered(msgspec.Struct, frozen=True):
    """The metadata and the signing keys that an identity provider publishes."""

    metadata: Metadata
    keys: jwk.KeySet


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


class Tokens(msgspec.Struct):
    """A response of the token endpoint. `expires_in` is the lifetime of the access token in seconds."""

    access_token: str = ""
    id_token: str | None = None
    refresh_token: str | None = None
    expires_in: float = math.inf
    error: str = ""


class Provider:
    """The identity provider under one set of settings. Its methods raise Unavailable if it fails or is unreachable."""

    def __init__(self, settings: OidcSettings, proxies: Callable[[], Proxies]) -> None:
        self.settings = settings
        self._proxies = proxies
        self._lock = trio.Lock()
        self._discovered: Discovered | None = None
        self._fetched_at = -math.inf
        self._failure = ""

    async def discover(self) -> Discovered:
        """Return the provider's metadata and keys. While the provider is down, return the last known values."""
        if self._discovered is None:
            return await self.rediscover()
        if not self._lock.locked() and trio.current_time() - self._fetched_at >= KEYS_MAX_AGE:
            await self._update()
        return self._discovered

    async def rediscover(self) -> Discovered:
        """Return the metadata and the keys as the provider publishes them now."""
        await self._update()
        if self._failure or self._discovered is None:
            raise Unavailable(self._failure)
        return self._discovered

    async def _update(self) -> None:
        async with self._lock:
            if trio.current_time() - self._fetched_at < MIN_FETCH_INTERVAL:
                return
            try:
                self._discovered = await self._fetch()
                self._failure = ""
            except Unavailable as error:
                self._failure = str(error)
            self._fetched_at = trio.current_time()

    async def _fetch(self) -> Discovered:
        metadata = await self._get(f"{self.settings.issuer.rstrip('/')}/.well-known/openid-configuration", Metadata)
        if metadata.issuer != self.settings.issuer:
            raise self._unavailable(f'it calls itself "{metadata.issuer}", which must be the value of oidc.issuer')
        urls = [metadata.authorization_endpoint, metadata.token_endpoint, metadata.jwks_uri]
        for url in (*urls, *filter(None, [metadata.userinfo_endpoint])):
            if not is_secure_url(url):
                raise self._unavailable(f'its endpoint "{url}" does not use https')
        published = await self._get(metadata.jwks_uri, _KeySet)
        keys = await trio.to_thread.run_sync(oidc_jwt.import_keys, published.keys)
        if keys is None:
            raise self._unavailable("it publishes no RSA or EC signing key")
        return Discovered(metadata, keys)

    async def verify(self, token: str, audiences: list[str], *, for_access: bool = False) -> dict[str, Any]:
        """Return the claims of a token for one of the audiences, or raise Unauthorized. See `oidc_jwt.verify`."""
        if token.count(".") != 2:
            raise Unauthorized(
                "The OIDC token is not a signed JWT. Configure the identity provider to issue access tokens as JWTs"
            )
        for discover in (self.discover, self.rediscover):  # The provider may have a new key.
            keys = (await discover()).keys
            verify = partial(oidc_jwt.verify, token, keys, self.settings.issuer, audiences, for_access=for_access)
            claims = await compute(verify, queue="oidc")
            if claims is not None:
                return claims
        raise Unauthorized(
            f"The OIDC token is not signed with an RSA or EC key of {self.settings.issuer}: log in again"
        )

    async def user(self, claims: Mapping[str, Any], access_token: str) -> User:
        """Return the user whom a token's verified claims describe.

        If the claims lack the email address or the groups, the provider's userinfo endpoint is asked for them.
        """
        groups_claim = self.settings.groups_claim
        lacks_groups = bool(groups_claim) and groups_claim not in claims
        lacks_email = "email" not in claims or "email_verified" not in claims
        if lacks_groups or lacks_email:
            try:
                userinfo = await self._userinfo(access_token, claims["sub"])
                claims = {**userinfo, **claims}
                if lacks_email and "email" in userinfo:  # Its `email_verified` is about its own address.
                    claims |= {"email": userinfo["email"], "email_verified": userinfo.get("email_verified")}
            except Unavailable:
                if lacks_groups:  # An outage must not be recorded as the loss of all groups.
                    raise
        listed = claims.get(groups_claim)
        groups = listed if isinstance(listed, list | dict) else [listed]  # Zitadel's roles are the keys of an object.
        # Administrators grant access by email address, so a user must not be able to pose under that of another.
        names = (_text(claims.get(claim)) for claim in ("name", "preferred_username"))
        email = _text(claims.get("email"))
        is_verified = bool(email) and claims.get("email_verified") in (True, "true")
        is_denied = claims.get("email_verified") in (False, "false")
        is_trusted = self.settings.trusts_email and not is_denied
        return User(
            issuer=self.settings.issuer,
            subject=claims["sub"],
            name=next((name for name in names if name and "@" not in name), ""),
            email=email if is_verified or is_trusted else "",
            is_email_verified=is_verified,
            is_email_denied=is_denied,
            provider_groups=sorted(set(map(_text, groups)) - {""}),
            issued_at=claims["iat"],
        )

    async def _userinfo(self, access_token: str, subject: str) -> dict[str, Any]:
        url = (await self.discover()).metadata.userinfo_endpoint
        if not url:
            return {}
        response = await self._request(url, {"authorization": f"Bearer {access_token}"})
        if response.status != 200:  # Some providers accept no token there that has another audience.
            return {}
        claims = self._decode(url, response, dict[str, Any])
        return claims if claims.get("sub") == subject else {}

    async def request_tokens(self, **form: str) -> Tokens:
        """Exchange an authorization code or a refresh token, given in `form`, for tokens at the identity provider.

        Raises:
            Forbidden: The code or the refresh token is invalid, or its user has been removed.
        """
        metadata = (await self.discover()).metadata
        secret = self.settings.client_secret
        headers = {"content-type": "application/x-www-form-urlencoded"}
        if secret and "client_secret_basic" in metadata.token_endpoint_auth_methods_supported:
            credentials = f"{quote(self.settings.client_id, safe='')}:{quote(secret, safe='')}"
            headers["authorization"] = f"Basic {b64encode(credentials.encode()).decode()}"
        else:
            form |= {"client_id": self.settings.client_id} | ({"client_secret": secret} if secret else {})
        response = await self._request(metadata.token_endpoint, headers, urlencode(form).encode())
        tokens = self._decode(metadata.token_endpoint, response, Tokens)
        if tokens.error in ("invalid_client", "unauthorized_client"):
            raise self._unavailable(f"it answers {tokens.error}: check oidc.client.id and oidc.client.secret")
        if response.status != 200 or not tokens.access_token:
            raise Forbidden(
                f"The identity provider refused the login ({tokens.error or response.status}): log in again"
            )
        return tokens

    async def _get(self, url: str, kind: type[T]) -> T:
        response = await self._request(url, {})
        if response.status != 200:
            raise self._unavailable(f"{url} has status {response.status}")
        return self._decode(url, response, kind)

    async def _request(self, url: str, headers: Mapping[str, str], body: bytes = b"") -> HttpResponse:
        try:
            with trio.fail_after(scaled_timeout(_TIMEOUT)):
                response = await http_client.fetch(
                    url,
                    http_client.ConnectionOptions(proxies=self._proxies()),
                    limit=_RESPONSE_LIMIT,
                    method="POST" if body else "GET",
                    headers={"accept": "application/json", **headers},
                    body=body,
                )
        except trio.TooSlowError:
            raise self._unavailable(f"{url} does not respond") from None
        except NodeError as error:
            raise self._unavailable(str(error)) from None
        if response.status >= 500 or response.status == 429:
            raise self._unavailable(f"{url} has status {response.status}")
        return response

    def _decode(self, url: str, response: HttpResponse, kind: type[T]) -> T:
        try:
            return response.decode(kind)
        except NodeError as error:
            raise self._unavailable(f"{url}: {error}") from None

    def _unavailable(self, reason: str) -> Unavailable:
        return Unavailable(
            f"Cannot use the identity provider {self.settings.issuer}: {reason}. "
            "Certificates and the Unix socket still work"
        )


def _text(claim: object) -> str:
    """Return a claim if it is fit for logs and terminals, and otherwise ""."""
    return claim if isinstance(claim, str) and len(claim) <= _MAX_NAME and claim.isprintable() else ""
