"""Verify JSON Web Tokens with joserfc. These functions run in threads."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from joserfc import jwk, jws, jwt
from joserfc.errors import ClaimError, ExpiredTokenError, JoseError

from lxdnode.node.errors import Unauthorized

# No HMAC: its key would be the provider's public key, or a secret that clients know too.
_ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")
_REGISTRY = jws.JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
_CLOCK_SKEW = 60
_MALFORMED = (JoseError, ValueError, TypeError, KeyError, AttributeError, RecursionError)
"""What joserfc raises for arbitrary JSON in the place of a header or a key."""


def import_keys(published: Iterable[dict[str, Any]]) -> jwk.KeySet | None:
    """Return those of a provider's JSON Web Keys that can verify tokens, or None if there are none."""
    keys: list[jwk.Key] = []
    for key in published:
        if key.get("kty") in ("RSA", "EC") and key.get("use", "sig") == "sig":
            with suppress(*_MALFORMED):
                keys.append(jwk.import_key(key))
    return jwk.KeySet(keys) if keys else None


def is_access_token(header: Mapping[str, Any], claims: Mapping[str, Any]) -> bool:
    """Return whether a JWT is an access token, and not an ID token or a logout token.

    The provider signs all three with the same key and audience, but ID and logout tokens are given to other parties,
    for example in a logout URL. Few providers mark access tokens as RFC 9068 demands. So the marks of Keycloak and
    Cognito count too, and failing those, the claims that only an access token has.
    """
    declared = str(header.get("typ", "")).lower().removeprefix("application/")
    own_mark = claims.get("typ") or claims.get("token_use")
    if "events" in claims or declared not in ("", "jwt", "at+jwt", "bearer"):
        return False
    if own_mark:
        return own_mark in ("Bearer", "access")
    if declared in ("at+jwt", "bearer"):
        return True
    if claims.keys() & {"at_hash", "c_hash"}:
        return False
    return bool(claims.keys() & {"scope", "scp"}) or ("client_id" in claims and "nonce" not in claims)


def verify(
    token: str, keys: jwk.KeySet, issuer: str, audiences: list[str], *, for_access: bool
) -> dict[str, Any] | None:
    """Return a token's claims, or None if none of the keys has signed it. Its times may be off by a minute.

    Raises:
        Unauthorized: It has expired, lacks a claim, or names another issuer or none of the audiences. Or
            `for_access` is set, and it is no access token.
    """
    try:
        decoded = jwt.decode(token, keys, registry=_REGISTRY)
    except _MALFORMED:
        return None
    claims = decoded.claims
    required = jwt.JWTClaimsRegistry(
        leeway=_CLOCK_SKEW,
        iss={"essential": True, "value": issuer},
        aud={"essential": True, "values": audiences},
        sub={"essential": True},
        exp={"essential": True},
        iat={"essential": True},
    )
    try:
        required.validate(claims)
    except ExpiredTokenError:
        raise Unauthorized from None
    except ClaimError as error:
        remedy = (
            f'the provider must name "{audiences[0]}" as the audience, or oidc.audience must be set to the audience '
            "that the provider sends"
        )
        raise Unauthorized(
            f'The claim "{error.claim}" of the OIDC token is missing or wrong: '
            + (remedy if error.claim == "aud" else "check oidc.issuer and the clocks")
        ) from None
    if for_access and not is_access_token(decoded.header, claims):
        raise Unauthorized(
            'The OIDC token is no access token. Configure the identity provider to add a "scope" claim to its access '
            "tokens"
        )
    return claims
